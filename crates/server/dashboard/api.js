// Requests to the node's public API.

const TOKEN_KEY = "farfork.token";
const RETRY_MS_MAX = 30_000;
const SPACING_MS_MAX = 8000;
/** Time after which a node that has not responded to a cheap request counts as silent. */
export const TIMEOUT_MS = 5000;
/** Codes with which `farfork dashboard` reports that it cannot reach the node. Other proxies send no code. */
const PROXY_CODES = ["NO_NODE", "NODE_LOST", undefined];

/** Time between requests. It doubles after a 429 and shrinks slowly, to adapt to the tenant's request rate. */
let spacingMs = 0;
let nextRequestMs = 0;
/** Aborts the reads in progress. After a hang or a partition, their connections may never fail by themselves. */
let reads = new AbortController();

const sleep = (/** @type {number} */ ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** @typedef {{body?: object, method?: string, timeoutMs?: number}} Options By default a GET, or a POST if there is a body. */

/** An error response, or a connection failure if the status is 0. A timeout has the status 504. */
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

/** @param {string} path @param {AbortSignal} [signal] @param {Options} [options] */
async function request(path, signal, { body, method = body ? "POST" : "GET", timeoutMs } = {}) {
  while (performance.now() < nextRequestMs && !signal?.aborted) await sleep(nextRequestMs - performance.now());
  const spacedMs = spacingMs;
  nextRequestMs = performance.now() + spacedMs;

  const headers = new Headers(body && { "content-type": "application/json" });
  if (hasToken()) headers.set("authorization", `Bearer ${sessionStorage.getItem(TOKEN_KEY)}`);
  const isRead = method === "GET";
  const timeout = timeoutMs ? AbortSignal.timeout(timeoutMs) : undefined;
  const signals = [signal, timeout, isRead ? reads.signal : undefined].filter((given) => given !== undefined);
  const options = { method, headers, signal: AbortSignal.any(signals), body: JSON.stringify(body), keepalive: !isRead };
  const response = await fetch(`/v1/${path}`, { ...options, cache: "no-store", redirect: "error" }).catch((error) => {
    if (signal?.aborted) throw error;
    throw timeout?.aborted ? new ApiError(504, { message: "the node does not respond" }) : unreachable();
  });

  spacingMs = response.status === 429 ? Math.min(Math.max(2 * spacedMs, 700), SPACING_MS_MAX) : Math.max(0, spacingMs - 5);
  if (response.ok) return response;
  if (response.status === 401) dispatchEvent(new Event("unauthenticated"));

  const error = new ApiError(response.status, (await response.json().catch(() => null))?.error ?? {});
  throw error.status === 502 && PROXY_CODES.includes(error.code) ? unreachable() : error;
}

const unreachable = () => new ApiError(0, { message: "cannot reach the node" });

/** @template T @param {string} path @param {AbortSignal} [signal] @param {Options} [options] @returns {Promise<T>} */
export async function json(path, signal, options) {
  return (await request(path, signal, options)).json();
}

/** Returns whether the node responds. If it does not, all reads in progress fail. @param {AbortSignal} signal */
export async function ping(signal) {
  try {
    await json("whoami", signal, { timeoutMs: TIMEOUT_MS });
    return true;
  } catch (error) {
    if (error instanceof ApiError && ![0, 504].includes(error.status)) return true;

    reads.abort(unreachable());
    reads = new AbortController();
    return false;
  }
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

/** @param {string} machine @param {string} command @param {number} rows @param {number} columns */
export function openTerminal(machine, command, rows, columns) {
  const query = `rows=${rows}&columns=${columns}&command=${encodeURIComponent(command)}`;
  const url = `${location.origin.replace("http", "ws")}/v1/machines/${machine}/terminal?${query}`;
  const bearer = hasToken() ? [`farfork.bearer.${sessionStorage.getItem(TOKEN_KEY)}`] : [];
  return new WebSocket(url, ["farfork.terminal", ...bearer]);
}

/**
 * Repeats `work` until `signal` aborts, but not while the tab is hidden. Failures lengthen the interval, until the event
 * `reconnected`.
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

    const waited = new AbortController();
    await new Promise((resolve) => {
      setTimeout(resolve, delay);
      addEventListener("reconnected", resolve, { signal: waited.signal });
    });
    waited.abort();
  }
}
