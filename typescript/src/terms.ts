/** Options that forks, branches and jobs share. */

import type { Cancellable, Schemas } from "./http.js";

/** A shell command, or a program and its arguments. */
export type Command = string | readonly string[];

/** The network, volumes and limits of machines, matching the flags of `farfork fork`. */
export interface Resources {
  /** Maximum private memory of each machine. */
  memoryLimitBytes?: number;
  network?: boolean;
  /** Destinations that may be reached. With `allow`, `deny` defaults to all others. Both need `network`, or `join` in a fork. */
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
  /** The name of a single machine. */
  name?: string;
  /** Variables for all programs that are started later. */
  env?: Record<string, string>;
  /** Runs in each machine. Its outcome is in `machine.result`, and throws nothing. */
  command?: Command;
  /** The user of `command`; by default that of `run`. */
  user?: string;
  /** Time after which `command` is killed; a minute by default. */
  timeoutMs?: number;
  /** The node to run on. */
  on?: string;
  labels?: Record<string, string>;
  lifetimeMs?: number;
  atEnd?: Schemas["AtEnd"];
  /** With `false`, the machines are not saved to a standby, and end with their node. */
  survive?: boolean;
  /** Time without requests, traffic or CPU use after which a machine is paused. The next request resumes it. */
  idleMs?: number;
  publish?: string[];
  /** Time to wait for room, if a quota is reached or the cluster is full. */
  waitMs?: number;
}

/** The private networks of a fork's machines. Branches and jobs cannot join any. */
export interface JoinOptions {
  /** Names of private networks. */
  join?: string[];
  /** Further DNS names of the machines, on all networks of `join`. */
  aliases?: string[];
}

const FIRST_COMMAND_TIMEOUT_MS = 60_000;

export function argumentsOf(command: Command): string[] {
  return typeof command === "string" ? ["/bin/sh", "-c", command] : [...command];
}

export function resourceFields({ network, allow, deny, volumes, cpuLimit, diskRate, networkRate }: Resources, isMember = false) {
  if ((allow || deny) && !network && !isMember) throw new TypeError("allow and deny need network: true, or join in a fork");
  const deniesTheRest = !deny || (!deny.length && !!allow?.length);
  const cpuMillis = cpuLimit === undefined ? undefined : Math.round(cpuLimit * 1000);
  return {
    egress: (allow || deny) && { allow: allow ?? [], deny: deniesTheRest ? ["0.0.0.0/0"] : deny },
    volumes: volumes?.map(mountOf),
    rate_limits: { cpu_millis: cpuMillis, disk_bytes_per_second: diskRate, network_bytes_per_second: networkRate },
  } satisfies Schemas["Terms"];
}

export function forkFields(given: Terms & JoinOptions): Schemas["BranchRequest"] {
  const { name, env, on, network, labels, publish, survive } = given;
  const networks = joinsOf(given);
  const terms = { labels, publish, networks, survive, idle_ms: given.idleMs, lifetime_ms: given.lifetimeMs, at_end: given.atEnd, ...resourceFields(given, networks.length > 0) };
  return { name, env, exec: firstCommand(given), on, network, terms, limit_bytes: given.memoryLimitBytes, wait_ms: given.waitMs };
}

function firstCommand({ command, user, timeoutMs }: Terms): Schemas["ExecRequest"] | undefined {
  if (command !== undefined) return { command: argumentsOf(command), user: user ?? "", timeout_ms: timeoutMs ?? FIRST_COMMAND_TIMEOUT_MS };
  if (user || timeoutMs) throw new TypeError("timeoutMs and user need a command");
  return undefined;
}

export function joinsOf({ join = [], aliases = [] }: JoinOptions): Schemas["NetworkJoin"][] {
  if (!Array.isArray(join) || !Array.isArray(aliases)) throw new TypeError("join and aliases must be arrays");
  if (aliases.length && !join.length) throw new TypeError("aliases need join");

  return join.map((name) => ({ name, aliases }));
}

export function mountOf(volume: string): Schemas["VolumeMount"] {
  const [name, path, mode, ...more] = volume.split(":");
  if (!name || !path || more.length) throw new TypeError("write each volume as NAME:/PATH, NAME:/PATH:ro or NAME:/PATH:cow");
  return { name, path, mode: mode as Schemas["VolumeMode"] | undefined };
}
