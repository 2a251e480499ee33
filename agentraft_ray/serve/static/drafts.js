// What a reviewer has typed, kept in the browser so that it survives a reload and reaches a new tab.

import { session } from "./api.js";

const KEPT_MS = 7 * 86_400_000;
const PREFIX = "agentraft-kept:";

// Entries that did not fit into the browser's storage, by their key there.
const unsaved = new Map();

// Each entry has its own key in the storage, so that two tabs do not overwrite each other's entries.
class KeptMap {
  constructor(name) {
    this.name = name;
  }

  // Reviewers may share a browser.
  get prefix() {
    return `${PREFIX}${JSON.stringify([session.me?.name, this.name])}`;
  }

  get(key) {
    return unsaved.get(this.prefix + key) ?? JSON.parse(localStorage.getItem(this.prefix + key))?.value;
  }

  has(key) {
    return this.get(key) !== undefined;
  }

  // Set an entry, or delete it if there is no value.
  put(key, value) {
    const stored = this.prefix + key;
    unsaved.delete(stored);
    if (!value) return localStorage.removeItem(stored);
    try {
      localStorage.setItem(stored, JSON.stringify({ value, at: Date.now() }));
    } catch {
      unsaved.set(stored, value);
    }
  }

  entries() {
    const { prefix } = this;
    const stored = new Set([...Object.keys(localStorage), ...unsaved.keys()]);
    const keys = [...stored].filter((key) => key.startsWith(prefix)).map((key) => key.slice(prefix.length));
    return keys.sort().map((key) => [key, this.get(key)]).filter(([, value]) => value);
  }
}

export const drafts = new KeptMap("drafts"); // wait id -> {title, run_id, note, changes, request}
export const submitted = new KeptMap("submitted"); // wait id -> {title, run_id, step, subject, draft, checkedAt, returned, why}
export const rejections = new KeptMap("rejections"); // wait id -> {title, run_id, step, checkedAt, error}
export const corrections = new KeptMap("corrections"); // digest of a result -> {note, changes}
export const labelDrafts = new KeptMap("label drafts"); // run id of an audited row -> changes
export const givenLabels = new KeptMap("labels"); // path of an audit or a draw -> [{id, title, label, session}]

for (const key of Object.keys(localStorage)) {
  if (key.startsWith(PREFIX) && Date.now() - JSON.parse(localStorage.getItem(key))?.at > KEPT_MS) localStorage.removeItem(key);
}

window.addEventListener("beforeunload", (event) => { if (unsaved.size) event.preventDefault(); });
