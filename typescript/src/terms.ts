/** Options that forks, branches and jobs share. */

import type { Cancellable, Schemas } from "./http.js";

/** A shell command, or a program and its arguments. */
export type Command = string | readonly string[];

/** The network, volumes and rate limits of machines, matching the flags of `farfork fork`. */
export interface Resources {
  network?: boolean;
  /** Destinations that may be reached. With `allow`, `deny` defaults to all others. Both need `network`. */
  allow?: string[];
  deny?: string[];
  /** Each is `NAME:/PATH`, `NAME:/PATH:ro` or `NAME:/PATH:cow`. */
  volumes?: string[];
  /** In CPUs. */
  cpuLimit?: number;
  /** In bytes per second. */
  diskRate?: number;
  /** In bytes per second. */
  networkRate?: number;
}

/** Options for new machines, matching the flags of `farfork fork`. */
export interface Terms extends Resources, Cancellable {
  /** The node to run on. */
  on?: string;
  labels?: Record<string, string>;
  lifetimeMs?: number;
  atEnd?: Schemas["AtEnd"];
  limitBytes?: number;
  publish?: string[];
  /** Time to wait for room, if a quota is reached or the cluster is full. */
  waitMs?: number;
}

export function argumentsOf(command: Command): string[] {
  return typeof command === "string" ? ["/bin/sh", "-c", command] : [...command];
}

export function resourceFields({ network, allow, deny, volumes, cpuLimit, diskRate, networkRate }: Resources) {
  if ((allow || deny) && !network) throw new TypeError("allow and deny need network: true");
  const deniesTheRest = !deny || (!deny.length && !!allow?.length);
  const cpuMillis = cpuLimit === undefined ? undefined : Math.round(cpuLimit * 1000);
  return {
    egress: (allow || deny) && { allow: allow ?? [], deny: deniesTheRest ? ["0.0.0.0/0"] : deny },
    volumes: volumes?.map(mountOf),
    rate_limits: { cpu_millis: cpuMillis, disk_bytes_per_second: diskRate, network_bytes_per_second: networkRate },
  } satisfies Schemas["Terms"];
}

export function forkFields(given: Terms): Schemas["BranchRequest"] {
  const { on, network, labels, publish } = given;
  const terms = { labels, publish, lifetime_ms: given.lifetimeMs, at_end: given.atEnd, ...resourceFields(given) };
  return { on, network, terms, limit_bytes: given.limitBytes, wait_ms: given.waitMs };
}

function mountOf(volume: string): Schemas["VolumeMount"] {
  const [name, path, mode, ...more] = volume.split(":");
  if (!name || !path || more.length) throw new TypeError("write each volume as NAME:/PATH, NAME:/PATH:ro or NAME:/PATH:cow");
  return { name, path, mode: mode as Schemas["VolumeMode"] | undefined };
}
