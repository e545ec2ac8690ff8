// Requests to the node's public API.

const TOKEN_KEY = "farfork.token";
const RETRY_MS_MAX = 30_000;
const SPACING_MS_MAX = 8000;

/** Time between requests. It doubles after a 429 and shrinks slowly, to adapt to the tenant's request rate. */
let spacingMs = 0;
let nextRequestMs = 0;

const sleep = (/** @type {number} */ ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** An error response, or a connection failure if the status is 0. */
export class ApiError extends Error {
  /** @param {number} status @param {Partial<Wire.Error>} body */
  constructor(status, { code, message = `the node responded with status ${status}`, remedy }) {
    super(remedy ? `${message}; ${remedy}` : message);
    this.status = status;
    this.code = code;
  }
}

/** Keeps a token until the tab is closed. @param {string | null} token */
export function setToken(token) {
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  else sessionStorage.removeItem(TOKEN_KEY);
}

export const hasToken = () => sessionStorage.getItem(TOKEN_KEY) !== null;

/** @param {string} path @param {AbortSignal} [signal] @param {object} [body] @param {string} [method] */
async function request(path, signal, body, method = body ? "POST" : "GET") {
  while (performance.now() < nextRequestMs && !signal?.aborted) await sleep(nextRequestMs - performance.now());
  const spacedMs = spacingMs;
  nextRequestMs = performance.now() + spacedMs;
  const headers = new Headers(body && { "content-type": "application/json" });
  if (hasToken()) headers.set("authorization", `Bearer ${sessionStorage.getItem(TOKEN_KEY)}`);
  const options = { method, headers, signal, body: JSON.stringify(body) };
  const response = await fetch(`/v1/${path}`, { ...options, cache: "no-store", redirect: "error" }).catch((error) => {
    throw signal?.aborted ? error : new ApiError(0, { message: "cannot reach the node" });
  });
  spacingMs = response.status === 429 ? Math.min(Math.max(2 * spacedMs, 700), SPACING_MS_MAX) : Math.max(0, spacingMs - 5);
  if (response.ok) return response;
  if (response.status === 401) dispatchEvent(new Event("unauthenticated"));
  throw new ApiError(response.status, (await response.json().catch(() => null))?.error ?? {});
}

/**
 * Sends a request, by default a GET, or a POST if there is a body.
 * @template T @param {string} path @param {AbortSignal} [signal] @param {object} [body] @param {string} [method]
 * @returns {Promise<T>}
 */
export async function json(path, signal, body, method) {
  return (await request(path, signal, body, method)).json();
}

/** Yields the lines of a response in batches, as they arrive. @param {string} path @param {AbortSignal} signal */
export async function* lines(path, signal) {
  const reader = (await request(path, signal)).body?.pipeThrough(new TextDecoderStream()).getReader();
  if (!reader) return;
  try {
    for (let rest = "", chunk; (chunk = (await reader.read()).value) !== undefined;) {
      const batch = chunk.split("\n");
      batch[0] = rest + batch[0];
      rest = batch.pop() ?? "";
      yield batch;
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** @param {string} machine @param {number} rows @param {number} columns */
export function openTerminal(machine, rows, columns) {
  const url = `${location.origin.replace("http", "ws")}/v1/machines/${machine}/terminal?rows=${rows}&columns=${columns}`;
  const bearer = hasToken() ? [`farfork.bearer.${sessionStorage.getItem(TOKEN_KEY)}`] : [];
  return new WebSocket(url, ["farfork.terminal", ...bearer]);
}

/**
 * Repeats `work` until `signal` aborts, but not while the tab is hidden. Failures lengthen the interval.
 * @param {AbortSignal} signal
 * @param {() => Promise<number>} work Returns the time until its next run, in milliseconds.
 * @param {(error: unknown) => void} report Gets each error, and `null` after a success or the abort.
 */
export async function poll(signal, work, report) {
  signal.addEventListener("abort", () => report(null));
  for (let failures = 0; !signal.aborted;) {
    if (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
      continue;
    }
    let delay;
    try {
      delay = await work();
      failures = 0;
      report(null);
    } catch (error) {
      if (signal.aborted) return;
      // Jitter keeps pollers that have hit a rate limit together from retrying together.
      delay = Math.min(1000 * 2 ** failures++, RETRY_MS_MAX) * (1 + Math.random() / 2);
      report(error);
    }
    await sleep(delay);
  }
}
