// Lists that survive a reload of the tab: a reviewer's unsent text, and the changed values that are still being verified.

class TabMap extends Map {
  constructor(name) {
    super(JSON.parse(sessionStorage.getItem(name)));
    this.name = name;
  }

  // Set an entry, or delete it if there is no value.
  put(key, value) {
    if (value) this.set(key, value);
    else this.delete(key);
    try {
      sessionStorage.setItem(this.name, JSON.stringify([...this]));
      this.isUnsaved = false;
    } catch {
      this.isUnsaved = true; // The storage is full.
    }
  }
}

export const drafts = new TabMap("agentraft-drafts"); // wait id -> {title, run_id, note, record, answer}
export const submitted = new TabMap("agentraft-submitted"); // wait id -> {title, run_id, step, text, draft, checkedAt, returned, why}

window.addEventListener("beforeunload", (event) => { if (drafts.isUnsaved) event.preventDefault(); });
