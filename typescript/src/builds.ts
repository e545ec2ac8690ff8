/** The builds that the cluster runs for templates. */

import { stat } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

import { pack } from "./context.js";
import { errorOf, FarforkError, hasCode } from "./errors.js";
import type { Api, Cancellable, Schemas } from "./http.js";
import { readText } from "./text.js";

/** Credentials for a registry. */
export interface Login {
  host: string;
  user: string;
  password: string;
}

/** The size of a template, and how its container image is pulled. */
export interface SourceOptions {
  ramBytes?: number;
  vcpus?: number;
  diskBytes?: number;
  login?: Login | Login[];
  /** Whether to ask the registry for a newer version of a cached image. */
  pull?: boolean;
}

/** `warm`, `ready` and `main` are shell commands, each of which may take `timeoutMs` (default: 10 minutes). */
export interface DeriveOptions {
  warm?: string;
  ready?: string;
  main?: string;
  network?: boolean;
  allowSecrets?: boolean;
  allowConnections?: boolean;
  timeoutMs?: number;
}

/** A build needs either `base` or `context`. `pull` is true by default only if `base` is an image. */
export interface BuildOptions extends SourceOptions, DeriveOptions, Cancellable {
  /** `docker://IMAGE`, or another template. */
  base?: string;
  /** The directory with the files of a Dockerfile. */
  context?: string;
  /** The Dockerfile's path; CONTEXT/Dockerfile by default. */
  dockerfile?: string;
  target?: string;
  buildArgs?: Record<string, string>;
  /** Values for `RUN --mount=type=secret`, by ID. */
  secrets?: Record<string, string | Uint8Array>;
  noCache?: boolean;
  cpuModel?: Schemas["ModelChoice"];
  /** Receives the steps and their output, except for the commands that derive from another template. */
  onLog?: (text: string) => unknown;
}

type Request = Schemas["ClusterBuildRequest"];

const NO_ROOM = ["QUOTA_EXCEEDED", "NO_PLACE", "EXHAUSTED"];
const ROOM_DELAY_MS = 1000;

export function isImage(source: string): boolean {
  return source.startsWith("docker://");
}

/** Returns whether a source can be forked only after a build. */
export function needsBuild(source: string, { ramBytes, vcpus, diskBytes }: SourceOptions): boolean {
  return isImage(source) || (ramBytes ?? vcpus ?? diskBytes) !== undefined;
}

/** Returns the request for a template of an image, or of another size. */
export function requestFor(source: string, options: SourceOptions): Request {
  return { from: isImage(source) ? { image: source } : { template: source }, ...sourceFields(options) };
}

/** Builds a named template, and returns its full name. */
export async function buildTemplate(api: Api, name: string, options: BuildOptions): Promise<string> {
  const { base, context, warm, ready, main, network, noCache, signal } = options;
  const rules = { allow_secrets: options.allowSecrets, allow_connections: options.allowConnections };
  const start = { warm, ready, main, network, deadline_ms: options.timeoutMs, ...rules };
  const named = { name, start, cpu_model: options.cpuModel, no_cache: noCache };
  if (context !== undefined && base === undefined) {
    const file = options.dockerfile ?? join(context, "Dockerfile");
    if (!(await stat(context)).isDirectory()) {
      throw new TypeError(`the context ${context} is not a directory: pass a Dockerfile's path as dockerfile`);
    }
    const request = { ...named, ...sourceFields(options), from: { dockerfile: dockerfileSource(file, options) } };
    return (await build(api, request, options, await pack(context, file))).template;
  }
  if (base === undefined || context !== undefined) throw new TypeError("pass exactly one of base and context");
  if (options.dockerfile || options.target || options.buildArgs || options.secrets) {
    throw new TypeError("dockerfile, target, buildArgs and secrets need a context");
  }
  if (isImage(base)) {
    // As on the command line, the warm-up runs every time.
    const request = { ...named, ...requestFor(base, options), pull: options.pull ?? true, no_cache: noCache || warm !== undefined };
    return (await build(api, request, options)).template;
  }
  if (options.cpuModel || options.login || options.pull || noCache) {
    throw new TypeError("cpuModel, login, pull and noCache need an image or a Dockerfile");
  }
  const sized = needsBuild(base, options) ? (await build(api, requestFor(base, options), options)).template : base;
  return (await api.call("post", "/v1/templates/{name}/derive", { path: { name: sized }, body: { name, ...start }, signal })).name;
}

/** Runs a build and returns its result. */
export async function build(
  api: Api,
  body: Request,
  { onLog, signal }: Pick<BuildOptions, "onLog" | "signal"> = {},
  context?: AsyncIterable<Uint8Array>,
): Promise<Schemas["Built"]> {
  const content = context && withContext(body, context);
  let isMidLine = false;
  for await (const line of api.lines("post", "/v1/builds", { body, content, signal })) {
    if (!line) continue;
    const event: Schemas["BuildEvent"] = JSON.parse(line);
    if ("done" in event) return event.done;
    if ("error" in event) throw errorOf(event.error);
    if ("warning" in event) process.emitWarning(event.warning, "FarforkWarning");
    const text: string = "step" in event ? `${isMidLine ? "\n" : ""}==> ${event.step}\n` : "output" in event ? event.output : "";
    if (!text) continue;
    isMidLine = !text.endsWith("\n");
    await onLog?.(text);
  }
  throw new FarforkError("NO_ANSWER", "the build ended without a result", "retry: finished steps are cached");
}

/** Runs a build. Retries it for `waitMs` while a quota is reached or the cluster is full. */
export async function buildWhenRoom(
  api: Api,
  body: Request,
  { waitMs = 0, signal }: { waitMs?: number } & Cancellable,
): Promise<Schemas["Built"]> {
  const deadline = performance.now() + waitMs;
  for (;;) {
    try {
      return await build(api, body, { signal });
    } catch (error) {
      if (!hasCode(error, ...NO_ROOM) || performance.now() >= deadline) throw error;
    }
    await setTimeout(ROOM_DELAY_MS, undefined, { signal }).catch(() => signal?.throwIfAborted());
  }
}

function sourceFields({ ramBytes, vcpus, diskBytes, login, pull }: SourceOptions): Omit<Request, "from"> {
  const credentials = Object.fromEntries([login ?? []].flat().map(({ host, user, password }) => [host, { user, secret: password }]));
  return { credentials, vcpus, pull, memory_bytes: ramBytes, disk_bytes: diskBytes };
}

function dockerfileSource(path: string, { target, buildArgs, secrets = {} }: BuildOptions): Schemas["DockerfileSource"] {
  const encoded = Object.entries(secrets).map(([id, value]) => [id, Buffer.from(value).toString("base64")]);
  return { text: readText(path), path, target, arguments: buildArgs, secrets: Object.fromEntries(encoded) };
}

async function* withContext(request: Request, context: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
  yield Buffer.from(`${JSON.stringify(request)}\n`);
  yield* context;
}
