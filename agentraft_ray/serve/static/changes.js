// The store's change feed. All pages share one stream.

import { follow } from "./api.js";

const listeners = new Set();
let aborter = null;

export let last = null;

export function onUpdate(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

export function start(state) {
  stop();
  aborter = new AbortController();
  follow("/v1/changes", {
    signal: aborter.signal,
    state,
    take({ event, data }) {
      if (event !== "update") return;
      last = data;
      for (const listener of listeners) listener(data);
    },
  }).catch(() => state("refused"));
}

export function stop() {
  aborter?.abort();
  aborter = null;
}
