/** Machines and groups of machines. */

import { CommandError, ConflictError, errorOf, FarforkError, hasCode, ifComplete } from "./errors.js";
import type { Api, Cancellable, Schemas } from "./http.js";
import { argumentsOf, type Command, forkFields, joinsOf, mountOf, type Terms } from "./terms.js";

export interface ProgramOptions extends Cancellable {
  env?: Record<string, string>;
  cwd?: string;
  /** By default the container image's user, or else the account `user` if there is one, or else root. */
  user?: string;
  stdin?: string;
}

export interface StreamOptions extends Cancellable {
  timeoutMs?: number;
  /** Receives output as it is written. More is read once a returned promise has settled. */
  onStdout?: (text: string) => unknown;
  onStderr?: (text: string) => unknown;
}

export interface RunOptions extends ProgramOptions, StreamOptions {
  /** Whether a non-zero status throws a `CommandError`; true by default. */
  check?: boolean;
}

export interface FileOptions extends Cancellable {
  /** The user who owns new files, and in whose home a relative path starts. The default is that of `run`. */
  user?: string;
  /** Whether a relative path starts in the directory in which `run` starts instead. */
  fromCwd?: boolean;
}

export interface Result {
  /** The exit status, or the negated signal number if a signal killed the program. */
  status: number;
  stdout: string;
  stderr: string;
}

/** The result of the `command` of a fork or branch. If it could not be run, `status` is 125 and `stderr` has the reason. */
export interface FirstResult extends Result {
  timedOut: boolean;
  /** Whether output was dropped. The machines of one call share a limit of 4 MiB. */
  truncated: boolean;
}

/** @internal */
export type About = Pick<Schemas["Child"], "id" | "name" | "node" | "private_address" | "exec" | "exec_error">;

export interface BranchOptions extends Terms {
  /** Number of children for each combination of values; 1 by default. */
  count?: number;
  vary?: Record<string, readonly unknown[]>;
}

/** A machine or a checkpoint, or the ID of one. */
type Side = { readonly id: string } | string;

export interface DiffOptions extends Cancellable {
  /** By default the state that the machine was forked or branched from. */
  old?: Side;
  paths?: string[];
  exclude?: string[];
  patch?: boolean;
}

export interface MergeOptions extends Cancellable {
  base?: Side;
  paths?: string[];
  exclude?: string[];
  prefer?: Schemas["MergeSide"];
  dryRun?: boolean;
}

/** The images created by a branch to another node. They are removed once all of its children have been killed. */
interface Leftovers {
  images: { id: string; on: string | undefined }[];
  children: Set<string>;
}

const VARIABLES = "/run/farfork-variables";
const VARIABLE_BYTES_MAX = 120 << 10;
/** Guests are untrusted, so what is collected from them is limited. */
const FILE_BYTES_MAX = 1 << 30;
const OUTPUT_LENGTH_MAX = 256 << 20;
const FIRST_OUTPUT_BYTES_MAX = 4 << 20;
/** The status of a first command that could not be run, as on the command line. */
const NOT_RUN_STATUS = 125;
const GONE = ["ENDED", "UNKNOWN_MACHINE"];

/** A microVM. With `await using`, it is killed at the end of the block. */
export class Machine implements AsyncDisposable {
  readonly id: string;
  readonly name: string | undefined;
  /** In a cluster, the ID of the node on which the machine was last seen. */
  node: string | undefined;
  /** The machine's address on its private networks, if it has joined any. */
  privateAddress: string | undefined;
  /** The values from `vary` that `branch` assigned to this machine. */
  varied: Record<string, unknown> = {};
  /** The result of the `command` of the `fork` or `branch` that returned this machine. */
  result: FirstResult | undefined;
  readonly #api: Api;
  readonly #parent: Machine | undefined;
  readonly #path: { id: string };
  #leftovers: Leftovers | undefined;

  /** @internal */
  constructor(api: Api, about: About, parent?: Machine) {
    this.#api = api;
    this.#parent = parent;
    this.#path = { id: about.id };
    this.id = about.id;
    this.name = about.name ?? undefined;
    this.node = about.node ?? undefined;
    this.privateAddress = about.private_address ?? undefined;
    const outcome = about.exec_error ? errorOf(about.exec_error) : about.exec;
    this.result = outcome ? firstResultOf(outcome) : undefined;
  }

  /** Returns the machine's state, labels, published ports and more. */
  async info(): Promise<Schemas["Machine"]> {
    return (await this.#api.call("get", "/v1/machines/{id}", { path: this.#path })).machine;
  }

  /** Runs a program. A timeout or an abort kills it. Output that goes to a callback is not collected in the result. */
  async run(command: Command, options: RunOptions = {}): Promise<Result> {
    const { timeoutMs, signal, check = true } = options;
    const output = { stdout: "", stderr: "" };
    const collect = (name: keyof typeof output) => (text: string) => {
      output[name] += text;
      if (output[name].length > OUTPUT_LENGTH_MAX) throw new FarforkError("GUEST", `${name} exceeds 256 MiB`, "stream it");
    };
    const body = { ...programFields(command, options), timeout_ms: timeoutMs, stream: true };
    const lines = this.#api.lines("post", "/v1/machines/{id}/exec", { path: this.#path, body, signal });
    const end = await relay<"exit">(lines, options.onStdout ?? collect("stdout"), options.onStderr ?? collect("stderr"));
    if (end.exit.timed_out) throw new FarforkError("DEADLINE_EXCEEDED", `the program was killed after ${timeoutMs} ms`);
    const status = end.exit.signal ? -end.exit.signal : Number(end.exit.status);
    if (check && status) {
      throw new CommandError(`the program exited with status ${status}: ${(output.stderr || output.stdout).slice(-2000).trim()}`);
    }
    return { status, ...output };
  }

  /** Starts a program in the background and returns its PID. The program also keeps running in branches. */
  async start(command: Command, options: ProgramOptions = {}): Promise<number> {
    const body = { ...programFields(command, options), background: true };
    return Number((await this.#api.call("post", "/v1/machines/{id}/exec", { path: this.#path, body, signal: options.signal })).pid);
  }

  /** Evaluates code in the template's warm interpreter, and returns its value as that prints it. A timeout or an abort interrupts it. */
  async eval(code: string, { timeoutMs, signal, onStdout, onStderr }: StreamOptions = {}): Promise<string | null> {
    const body = { code, timeout_ms: timeoutMs, stream: true };
    const lines = this.#api.lines("post", "/v1/machines/{id}/eval", { path: this.#path, body, signal });
    const { result } = await relay<"result">(lines, onStdout, onStderr);
    if (result.timed_out) throw new FarforkError("DEADLINE_EXCEEDED", `the code did not finish within ${timeoutMs} ms`);
    if (!result.ok) throw new CommandError(result.traceback || result.error);
    return result.value ?? null;
  }

  /** Reads a file of up to 1 GiB. A missing one has the code `UNKNOWN_FILE`. */
  async read(path: string, options: FileOptions = {}): Promise<Buffer> {
    const request = { path: this.#path, query: fileQuery(path, options), signal: options.signal };
    const pieces = [];
    let size = 0;
    for await (const piece of this.#api.bytes("get", "/v1/machines/{id}/files", request)) {
      size += piece.length;
      if (size > FILE_BYTES_MAX) throw new FarforkError("GUEST", "the file exceeds 1 GiB");
      pieces.push(piece);
    }
    return Buffer.concat(pieces);
  }

  /** Writes a file, creating its parent directories if needed. A failure changes nothing, and an existing file keeps its owner and mode. */
  async write(path: string, data: string | Uint8Array | AsyncIterable<Uint8Array>, options: FileOptions = {}): Promise<void> {
    const content = typeof data === "string" ? Buffer.from(data) : data;
    await this.#api.call("put", "/v1/machines/{id}/files", { path: this.#path, query: fileQuery(path, options), content, signal: options.signal });
  }

  /**
   * Forks the running machine: `count` children for each combination of the values in `vary`.
   *
   * A child's values are in `child.varied`. Programs started in the child also get them as environment variables: strings
   * unchanged, other values as JSON.
   */
  async branch({ count = 1, vary = {}, ...terms }: BranchOptions = {}): Promise<Machines> {
    const { signal } = terms;
    const chosen = combinations(vary).flatMap((values) => Array.from({ length: count }, () => ({ ...values })));
    const { exec, ...fields } = forkFields(terms);
    // The values of `vary` are written after the branch. They replace the file that has `env`, and must precede the command.
    const texts = chosen.map((values) => variablesOf({ ...terms.env, ...values }));
    const inherited = Object.keys(vary).length ? await this.#variables(signal) : undefined;
    const body = { ...fields, exec: inherited ? undefined : exec, count: chosen.length };
    const answer = await this.#api.call("post", "/v1/machines/{id}/branch", { path: this.#path, body, signal });
    const children = new Machines(answer.children.map((child) => new Machine(this.#api, child, this)));
    try {
      await this.#releaseImages(answer, [...children]);
      throwFirst(answer.failures);
      await children.map(async (child, at) => {
        child.varied = chosen[at] ?? {};
        if (!inherited) return;
        await child.write(VARIABLES, Buffer.concat([inherited, Buffer.from(texts[at] ?? "")]), { user: "0", signal });
        if (exec) await child.#runFirst({ ...exec, max_output_bytes: Math.floor(FIRST_OUTPUT_BYTES_MAX / chosen.length) }, signal);
      });
    } catch (error) {
      await children.kill();
      throw error;
    }
    return children;
  }

  /** Returns the machine's ancestors through branches, oldest first, followed by the machine itself. */
  async lineage(): Promise<Machine[]> {
    const parent = this.#parent ?? (await this.#knownParent());
    return [...(parent ? await parent.lineage() : []), this];
  }

  /** Sets the machine's remaining lifetime. `null` means unlimited. */
  async setLifetime(lifetimeMs: number | null): Promise<void> {
    await this.#api.call("post", "/v1/machines/{id}/lifetime", { path: this.#path, body: { lifetime_ms: lifetimeMs } });
  }

  /** Mounts volumes, each given as `NAME:/PATH[:MODE]`. With `fill`, an empty one first gets the files that it covers. */
  async attachVolumes(volumes: string[], { fill = false }: { fill?: boolean } = {}): Promise<void> {
    const body = { volumes: volumes.map(mountOf), fill };
    await this.#api.call("post", "/v1/machines/{id}/volumes/attach", { path: this.#path, body });
  }

  /** Unmounts the volumes at these paths, or else all. Changes to a `cow` volume are discarded. */
  async detachVolumes(paths: string[] = []): Promise<void> {
    await this.#api.call("post", "/v1/machines/{id}/volumes/detach", { path: this.#path, body: { paths } });
  }

  async pause(): Promise<void> {
    await this.#api.call("post", "/v1/machines/{id}/pause", { path: this.#path });
  }

  async resume({ on, lifetimeMs }: { on?: string; lifetimeMs?: number } = {}): Promise<void> {
    const body = { on, lifetime_ms: lifetimeMs };
    this.node = (await this.#api.call("post", "/v1/paused/{id}/resume", { path: this.#path, body })).node;
  }

  /** Boots a machine that has ended unasked from its kept disk. */
  async restart(): Promise<void> {
    this.node = (await this.#api.call("post", "/v1/machines/{id}/start", { path: this.#path })).node;
  }

  /** Replaces the machine's private networks. `network` opens or closes its way out, which by default stays as it is. */
  async setNetworks(join: string[], { aliases, network }: { aliases?: string[]; network?: boolean } = {}): Promise<void> {
    const body = { networks: joinsOf({ join, aliases }), has_way_out: network };
    this.privateAddress = (await this.#api.call("post", "/v1/machines/{id}/networks", { path: this.#path, body })).address ?? undefined;
  }

  /**
   * Saves the machine's current state as a template. A running program that holds the machine's variables prevents that, unless
   * `allowVariables` lets every fork read them.
   */
  async snapshot(name: string, { allowVariables }: { allowVariables?: boolean } = {}): Promise<void> {
    const body = { name, allow_variables: allowVariables };
    await this.#api.call("post", "/v1/machines/{id}/snapshot", { path: this.#path, body });
  }

  /** Returns the files that differ from `old`. Throws `IncompleteError` if the result lacks a change. */
  async diff({ old, paths, exclude, patch, signal }: DiffOptions = {}): Promise<Schemas["DiffAnswer"]> {
    const body = { new: this.id, old: old && idOf(old), paths, exclude, patch };
    return ifComplete(await this.#api.call("post", "/v1/diffs", { body, signal }));
  }

  /** Applies the file changes of `source` to this machine, and returns them. Throws `ConflictError` or `IncompleteError`. */
  async merge(source: Side, { base, paths, exclude, prefer, dryRun, signal }: MergeOptions = {}): Promise<Schemas["MergeAnswer"]> {
    const body = { source: idOf(source), into: this.id, base: base && idOf(base), paths, exclude, prefer, dry_run: dryRun };
    const answer = await this.#api.call("post", "/v1/merges", { body, signal });
    if (answer.conflicts.length) throw new ConflictError(answer.conflicts);
    return ifComplete(answer);
  }

  /** Replaces this machine with `child`, which continues under this machine's ID. The child's own ID ceases to exist. */
  async adopt(child: Machine): Promise<void> {
    await this.#api.call("post", "/v1/machines/{id}/adopt", { path: this.#path, body: { child: child.id } });
  }

  /** Saves the machine's memory, processes and files. */
  async checkpoint(message?: string): Promise<Schemas["Checkpoint"]> {
    return this.#api.call("post", "/v1/machines/{id}/checkpoint", { path: this.#path, body: { message } });
  }

  /** Returns to a checkpoint, by default the last one. Returns the effects since then, which cannot be taken back. */
  async rollback(checkpoint?: Schemas["Checkpoint"] | string): Promise<Schemas["Effect"][]> {
    const body = { checkpoint: checkpoint && idOf(checkpoint) };
    return (await this.#api.call("post", "/v1/machines/{id}/rollback", { path: this.#path, body })).effects;
  }

  /** Returns the history of the machine and its ancestors. */
  async log(): Promise<Schemas["HistoryAnswer"]> {
    return this.#api.call("get", "/v1/histories/{id}", { path: this.#path });
  }

  /** Claims an effect. `is_won` is true for exactly one call among all branches of the machine's lineage. */
  async claim(key: string): Promise<Schemas["ClaimAnswer"]> {
    return this.#api.call("post", "/v1/machines/{id}/claims", { path: this.#path, body: { key } });
  }

  /** Records the result of an effect that this machine has won, for the other branches. */
  async record(key: string, result: string): Promise<void> {
    await this.#api.call("post", "/v1/machines/{id}/claims", { path: this.#path, body: { key, result } });
  }

  /** Moves the running machine to the node `on`, by default any other with room. */
  async move(options: { on?: string } | string = {}): Promise<void> {
    const to = typeof options === "string" ? options : options?.on;
    this.node = (await this.#api.call("post", "/v1/machines/{id}/move", { path: this.#path, body: { to } })).node;
  }

  /** Kills the machine. Does nothing if it has already exited. */
  kill(): Promise<void> {
    return Machine.killAll([this]);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.kill();
  }

  /** @internal */
  static async killAll(machines: readonly Machine[]): Promise<void> {
    if (!machines[0]) return;
    const api = machines[0].#api;
    try {
      const { failures } = await api.call("post", "/v1/machines/kill", { body: { ids: machines.map(idOf) } });
      throwFirst(failures.filter((failure) => !GONE.includes(failure.code)));
    } catch (error) {
      if (!hasCode(error, ...GONE)) throw error;
    }
    for (const machine of machines) {
      const left = machine.#leftovers;
      if (!left?.children.delete(machine.id) || left.children.size) continue;
      for (const { id, on } of left.images) {
        // The image may have been lost with its node.
        await api.call("delete", "/v1/images/{id}", { path: { id }, query: { on } }).catch(() => undefined);
      }
    }
  }

  async #runFirst(body: Schemas["ExecRequest"], signal: AbortSignal | undefined): Promise<void> {
    try {
      this.result = firstResultOf(await this.#api.call("post", "/v1/machines/{id}/exec", { path: this.#path, body, signal }));
    } catch (error) {
      if (!(error instanceof FarforkError)) throw error;
      this.result = firstResultOf(error);
    }
  }

  async #variables(signal: AbortSignal | undefined): Promise<Buffer> {
    try {
      return await this.read(VARIABLES, { signal });
    } catch (error) {
      if (!hasCode(error, "UNKNOWN_FILE")) throw error;
      return Buffer.alloc(0);
    }
  }

  async #releaseImages({ image, on }: Schemas["ForkAnswer"], children: Machine[]): Promise<void> {
    const node = children[0]?.node;
    if (on && image.digest) {
      const id = image.digest;
      const leftovers = { images: [node, this.node].map((on) => ({ id, on })), children: new Set(children.map(idOf)) };
      for (const child of children) child.#leftovers = leftovers;
    } else {
      // The image's memory is freed when its last child exits.
      await this.#api.call("delete", "/v1/images/{id}", { path: { id: image.id }, query: { on: node } });
    }
  }

  async #knownParent(): Promise<Machine | undefined> {
    try {
      const { parent } = await this.info();
      return parent ? new Machine(this.#api, { id: parent }) : undefined;
    } catch (error) {
      if (!hasCode(error, ...GONE, "NOT_READY")) throw error;
      return undefined;
    }
  }
}

/** A group of machines in one cluster. With `await using`, all of them are killed at the end of the block. */
export class Machines implements Iterable<Machine>, AsyncDisposable {
  readonly #all: readonly Machine[];

  constructor(machines: Iterable<Machine>) {
    this.#all = [...machines];
  }

  get length(): number {
    return this.#all.length;
  }

  /** Returns a machine by its position, from the end if that is negative. Throws a `RangeError` if there is none. */
  at(index: number): Machine {
    const machine = this.#all.at(index);
    if (!machine) throw new RangeError(`no machine at index ${index} in a group of ${this.length}`);
    return machine;
  }

  [Symbol.iterator](): Iterator<Machine> {
    return this.#all.values();
  }

  /**
   * Calls `work` for each machine, up to `atOnce` at a time, and returns the results in order.
   *
   * After the first error no further call begins, and it is thrown when the running ones have ended.
   */
  async map<T>(work: (machine: Machine, index: number) => T | Promise<T>, { atOnce = 32 } = {}): Promise<T[]> {
    if (!(atOnce >= 1)) throw new RangeError("atOnce must be positive");
    const waiting = this.#all.entries();
    const results: T[] = [];
    const errors: unknown[] = [];
    const worker = async () => {
      for (const [index, machine] of waiting) {
        if (errors.length) return;
        results[index] = await work(machine, index);
      }
    };
    await Promise.all(Array.from({ length: Math.min(atOnce, this.length) }, () => worker().catch((error) => errors.push(error))));
    if (errors.length) throw errors[0];
    return results;
  }

  /** Kills all machines except `kept`, and returns those. */
  async keep(...kept: Machine[]): Promise<Machines> {
    const ids = new Set(kept.map(idOf));
    await Machine.killAll(this.#all.filter((machine) => !ids.has(machine.id)));
    return new Machines(kept);
  }

  /** Kills all machines except the first one with the highest score, and returns that machine. */
  async keepBest(score: (machine: Machine) => number | Promise<number>): Promise<Machine> {
    const scores = await this.map(score);
    const best = scores.indexOf(Math.max(...scores));
    if (best < 0) throw new RangeError("the group is empty, or a score is not a number");
    return (await this.keep(this.at(best))).at(0);
  }

  /** Kills all machines that have not already exited. */
  kill(): Promise<void> {
    return Machine.killAll(this.#all);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.kill();
  }
}

export function throwFirst([failure]: readonly Schemas["Failure"][]): void {
  if (failure) throw errorOf({ ...failure, message: `${failure.id}: ${failure.message}` });
}

export function idOf(side: Side): string {
  return typeof side === "string" ? side : side.id;
}

function firstResultOf(outcome: Schemas["ExecAnswer"] | FarforkError): FirstResult {
  if (outcome instanceof FarforkError) {
    return { status: NOT_RUN_STATUS, stdout: "", stderr: `${outcome.message}\n`, timedOut: false, truncated: false };
  }
  const { signal, status, stdout, stderr, truncated } = outcome;
  return { status: signal ? -signal : (status ?? NOT_RUN_STATUS), stdout, stderr, timedOut: outcome.timed_out, truncated };
}

function fileQuery(path: string, { user = "", fromCwd }: FileOptions) {
  return { path, user, from_cwd: fromCwd };
}

function programFields(command: Command, { env, cwd, user = "", stdin }: ProgramOptions): Schemas["ExecRequest"] {
  return { command: argumentsOf(command), env, cwd, user, stdin };
}

/** Passes streamed output to the callbacks, and returns the last event. */
async function relay<Last extends "exit" | "result">(
  lines: AsyncIterable<string>,
  onStdout: StreamOptions["onStdout"],
  onStderr: StreamOptions["onStderr"],
): Promise<Extract<Schemas["OutputEvent"], Record<Last, unknown>>> {
  for await (const line of lines) {
    if (!line) continue;
    const event: Schemas["OutputEvent"] = JSON.parse(line);
    if ("stdout" in event) await onStdout?.(event.stdout);
    else if ("stderr" in event) await onStderr?.(event.stderr);
    else if ("error" in event) throw errorOf(event.error);
    else if ("exit" in event || "result" in event) return event as Extract<typeof event, Record<Last, unknown>>;
  }
  throw new FarforkError("NO_ANSWER", "the response ended without a result", "check whether the request took effect before retrying");
}

function combinations(vary: Record<string, readonly unknown[]>): Record<string, unknown>[] {
  let all: Record<string, unknown>[] = [{}];
  for (const [name, values] of Object.entries(vary)) {
    if (!Array.isArray(values)) throw new TypeError("vary must map each name to an array of values");
    all = all.flatMap((chosen) => values.map((value) => ({ ...chosen, [name]: value })));
  }
  return all;
}

function variablesOf(chosen: Record<string, unknown>): string {
  const entries = Object.entries(chosen).map(([name, value]) => {
    const text: string | undefined = typeof value === "string" ? value : JSON.stringify(value);
    if (text === undefined || !/^[^=]+$/.test(name) || (name + text).includes("\0") || Buffer.byteLength(text) > VARIABLE_BYTES_MAX) {
      throw new TypeError("vary or env has a name or value that is not a valid environment variable, or a value over 120 KiB");
    }
    return `${name}=${text}\0`;
  });
  return entries.join("");
}
