/** TypeScript client for farfork: fork() for microVMs. */

export type { components, paths } from "./api.js";
export type { BuildOptions, DeriveOptions, Login, SourceOptions } from "./builds.js";
export { Client } from "./client.js";
export type { ForkOptions, PrepareOptions, SecretOptions, UsageOptions } from "./client.js";
export { CommandError, ConflictError, FarforkError, IncompleteError } from "./errors.js";
export { IncompleteResultsError } from "./job.js";
export type { EventsOptions } from "./events.js";
export { Group } from "./group.js";
export type { CopyOptions } from "./group.js";
export type { Cancellable, Connection, Schemas } from "./http.js";
export { Job } from "./job.js";
export type { JobOptions, TaskResult } from "./job.js";
export { Machine, Machines } from "./machine.js";
export type {
  BranchOptions,
  DiffOptions,
  FileOptions,
  FirstResult,
  MergeOptions,
  ProgramOptions,
  Result,
  RunOptions,
  StreamOptions,
} from "./machine.js";
export type { Command, JoinOptions, Resources, Terms } from "./terms.js";
