// The store's change feed. All pages share one stream.

import { follow } from "./api.js";

const MAX_UPDATE_GAP_MS = 10_000; // The server sends two updates a second while it can read its store.

const listeners = new Set();
let aborter = null;

export let last = null;

// `listener` receives each update. If it has `is_partial`, changes were missed, so read everything again.
export function onUpdate(listener, signal) {
  listeners.add(listener);
  signal?.addEventListener("abort", () => listeners.delete(listener));
  return () => listeners.delete(listener);
}

export function start(showState) {
  stop();
  aborter = new AbortController();
  const { signal } = aborter;
  let hasGap = true;
  let timer = 0;
  const expectUpdate = () => {
    clearTimeout(timer);
    timer = setTimeout(() => !signal.aborted && showState("not current"), MAX_UPDATE_GAP_MS);
  };
  follow("/v1/changes", {
    signal,
    state(text) {
      hasGap = true;
      clearTimeout(timer);
      if (text === "live") expectUpdate(); // The page is live once an update has arrived.
      else showState(text);
    },
    take({ event, data }) {
      if (event !== "update") return;
      last = { ...data, is_partial: data.is_partial || hasGap };
      hasGap = false;
      showState("live");
      expectUpdate();
      for (const listener of listeners) listener(last);
    },
  }).catch(() => {}); // `follow` has shown the state.
}

export function stop() {
  aborter?.abort();
  aborter = null;
}
