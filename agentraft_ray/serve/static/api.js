// The HTTP client: JSON requests, and event streams that resume after a disconnection. The token is
// kept only for the lifetime of the tab.

const KEY = "agentraft-token";
const ASK_MS = 200;
const MAX_SILENCE_MS = 40_000; // The server sends a heartbeat every 15 seconds.
const tabs = new BroadcastChannel("agentraft"); // Reaches only pages from this server.

export class Problem extends Error {
  constructor(status, problem) {
    super(problem.detail || problem.title || `the server responded with ${status}`);
    this.status = status;
    this.kind = problem.type ?? "";
  }
}

export const session = {
  me: null,
  onRefused() {}, // Called when the server no longer accepts the token.
  may(scope) {
    return Boolean(this.me?.scopes.includes(scope));
  },
  set token(text) {
    if (text) sessionStorage.setItem(KEY, text);
    else sessionStorage.removeItem(KEY);
  },
};

tabs.onmessage = ({ data }) => {
  const token = sessionStorage.getItem(KEY);
  if (data === "token?" && token) tabs.postMessage({ token });
  else if (data.token && !token) {
    session.token = data.token;
    location.reload();
  }
};

// Use the token in this page's link. If there is none, request one from the other tabs.
export async function findToken() {
  const [, brought, route = location.pathname] = location.hash.match(/^#token=(.+?)(#\/.*)?$/) ?? [];
  if (brought) {
    session.token = decodeURIComponent(brought);
    history.replaceState(null, "", route); // Keep the token out of the history and copied links.
  }
  if (sessionStorage.getItem(KEY)) return;
  tabs.postMessage("token?");
  await pause(ASK_MS);
}

function headers(more) {
  const token = sessionStorage.getItem(KEY);
  return { ...(token ? { Authorization: `Bearer ${token}` } : {}), ...more };
}

async function refused(answer) {
  let problem = {};
  try {
    problem = await answer.json();
  } catch { /* A proxy's error page is not JSON. */ }
  if (answer.status === 401) session.onRefused();
  return new Problem(answer.status, problem);
}

// A browser's own message for a lost connection is "Failed to fetch".
function request(path, options) {
  return fetch(path, options).catch((error) => {
    throw error instanceof TypeError ? new Problem(503, { detail: "The server does not respond." }) : error;
  });
}

export async function get(path, signal) {
  const answer = await request(path, { headers: headers(), signal });
  if (!answer.ok) throw await refused(answer);
  const text = await answer.text();
  return JSON.parse(text, /[:,[]-?\d{16}/.test(text) ? keepLargeInteger : undefined);
}

// A plain link would not carry the token.
export async function download(path, name) {
  const answer = await request(path, { headers: headers() });
  if (!answer.ok) throw await refused(answer);
  const href = URL.createObjectURL(await answer.blob());
  Object.assign(document.createElement("a"), { href, download: name }).click();
  URL.revokeObjectURL(href);
}

// JavaScript rounds integers above 2 ** 53, so a long id in a call's arguments would be displayed as another id.
function keepLargeInteger(_, value, context) {
  return /^-?\d{16,}$/.test(context?.source ?? "") && !Number.isSafeInteger(value) ? JSON.rawJSON(context.source) : value;
}

// Whether a request may succeed later, because the server or its store was unreachable.
export const isLost = (error) => error instanceof TypeError || (error instanceof Problem && error.status === 503);

// The server recognizes a repeated request by its key, and responds as it did the first time.
export const newKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

// A request that saves a person's work has `saving`: {warn(text), signal}. After a lost connection, it is repeated until its outcome is known, or the page is left.
export async function post(path, body, { keepalive = false, key = newKey(), saving = null } = {}) {
  for (let attempt = 0; ; attempt += 1) {
    try {
      const answer = await request(path, {
        method: "POST",
        keepalive,
        headers: headers({ "Content-Type": "application/json", "Idempotency-Key": key }),
        body: body === undefined ? undefined : JSON.stringify(body),
      });
      if (!answer.ok) throw await refused(answer);
      return await answer.json();
    } catch (error) {
      if (!isLost(error) || (attempt >= 3 && (!saving || saving.signal.aborted))) throw error;
      if (attempt >= 3) saving.warn("The server does not respond, so your work may not be saved yet. Keep this page open: it tries again until it knows.");
      await pause(500 * 2 ** Math.min(attempt, 2));
    }
  }
}

export function pathOf(runId) {
  return `/v1/runs/${/^\.\.?$/.test(runId) ? "~" : ""}${encodeURIComponent(runId)}`; // A bare ".." would be normalized away.
}

export function pause(ms, signal) {
  return new Promise((resolve) => {
    const end = () => { clearTimeout(timer); signal?.removeEventListener("abort", end); resolve(); };
    const timer = setTimeout(end, ms);
    signal?.addEventListener("abort", end);
  });
}

// Follow a stream until it ends or `signal` aborts. `take` receives each {event, id, data}, and
// `state` receives the connection's status.
export async function follow(path, { signal, take, state = () => {} }) {
  let last = null;
  let wait = 1000;
  while (!signal.aborted) {
    try {
      const answer = await fetch(path, { headers: headers(last ? { "Last-Event-ID": last } : {}), signal });
      if (answer.status === 204) return;
      if (!answer.ok) throw await refused(answer);
      state("live");
      wait = 1000;
      for await (const event of frames(answer.body)) {
        if (event.id !== null) last = event.id;
        if (event.event === "end") return;
        take(event);
        if (event.event === "problem") break;
      }
    } catch (error) {
      if (signal.aborted) return;
      if (error instanceof Problem && error.status < 500 && error.status !== 429) {
        state(error.status === 401 ? "no token" : "refused");
        throw error;
      }
    }
    state("reconnecting");
    await pause(wait * (0.75 + Math.random() / 2), signal);
    wait = Math.min(10000, wait * 2);
  }
}

async function* frames(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (;;) {
      // A connection that a sleeping laptop or a router has dropped reports no error.
      const silence = setTimeout(() => reader.cancel().catch(() => {}), MAX_SILENCE_MS);
      const { value, done } = await reader.read().finally(() => clearTimeout(silence));
      if (done) return;
      const parts = (rest + value).split("\n\n");
      rest = parts.pop();
      for (const part of parts) {
        const frame = { event: "", id: null, data: null };
        for (const line of part.split("\n")) {
          const colon = line.indexOf(":");
          const name = line.slice(0, colon);
          const text = line.slice(colon + 1).trimStart();
          if (name === "event") frame.event = text;
          else if (name === "id") frame.id = text;
          else if (name === "data") frame.data = JSON.parse(text);
        }
        if (frame.event) yield frame;
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

// Whether a batch or a run only executes the trials of an evaluation. See `JOBS_PIPELINE`.
export const isEvaluation = ({ pipeline }) => pipeline.startsWith("evaluation of ");
