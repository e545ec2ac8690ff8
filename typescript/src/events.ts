/** The stream of a cluster's events. */

import { setTimeout } from "node:timers/promises";

import { FarforkError, hasCode } from "./errors.js";
import type { Api, Cancellable, Schemas } from "./http.js";

export interface EventsOptions extends Cancellable {
  /** The ID of the last event that was received, or `0` for all retained ones. By default, events begin when the iteration does. */
  after?: string;
  /** Prefixes of the wanted types, such as `machine`. */
  types?: string[];
  /** Whether to wait for further events; true by default. */
  follow?: boolean;
}

/** A node sends a comment every 15 s, so a longer silence means that the connection is dead. */
const IDLE_TIMEOUT_MS = 60_000;
const DELAY_MIN_MS = 100;
const DELAY_MAX_MS = 5000;
const TRANSIENT = ["UNREACHABLE", "NO_ANSWER", "DEADLINE_EXCEEDED", "BUSY", "QUOTA_EXCEEDED", "NO_QUORUM", "STOPPING"];

export async function* events(api: Api, options: EventsOptions): AsyncGenerator<Schemas["ClusterEvent"]> {
  const { follow = true, signal } = options;
  let { after } = options;
  let hasConnected = false;
  for (let delayMs = DELAY_MIN_MS; ; delayMs = Math.min(2 * delayMs, DELAY_MAX_MS)) {
    try {
      for await (const { id, data } of messages(api, { ...options, after })) {
        signal?.throwIfAborted();
        [after, hasConnected, delayMs] = [id ?? after, true, DELAY_MIN_MS];
        if (data) yield JSON.parse(data);
      }
    } catch (error) {
      // A failure of the first connection is final, since the address may be wrong.
      if (!follow || !hasConnected || !hasCode(error, ...TRANSIENT)) throw error;
    }
    if (!follow) return;
    await setTimeout(delayMs, undefined, { signal }).catch(() => signal?.throwIfAborted());
  }
}

export async function position(api: Api): Promise<string> {
  for await (const { id } of messages(api, { follow: false })) {
    if (id) return id;
  }
  throw new FarforkError("NO_ANSWER", "the stream of events ended without a position", "retry the request");
}

/** Yields the fields of each server-sent event on one connection. */
async function* messages(api: Api, { after, types, follow, signal }: EventsOptions): AsyncGenerator<{ id?: string; data?: string }> {
  const query = { after, follow, type: types?.join(",") || undefined };
  let fields: Record<string, string> = {};
  for await (const line of api.lines("get", "/v1/events", { query, signal, idleTimeoutMs: IDLE_TIMEOUT_MS })) {
    if (line) {
      const colon = line.indexOf(":");
      fields[line.slice(0, colon)] = line.slice(colon + 1).trim();
    } else {
      yield fields;
      fields = {};
    }
  }
}
