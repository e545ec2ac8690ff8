/** Jobs, which run one machine per task across all nodes. */

import type { SourceOptions } from "./builds.js";
import { FarforkError } from "./errors.js";
import type { Api, Cancellable, Schemas } from "./http.js";
import { argumentsOf, type Command, resourceFields, type Resources } from "./terms.js";

/**
 * The work of a job, and its limits.
 *
 * Code gets its input in `INPUT` and the task's number in `INDEX`. A command gets its input, as JSON unless it is a string, in
 * the variable FARFORK_INPUT and in the file named by FARFORK_INPUT_FILE.
 */
export type JobOptions = ({ command: Command; eval?: never } | { eval: string; command?: never }) &
  Resources &
  SourceOptions & {
    env?: Record<string, string>;
    /** Labels that a node must have to run tasks. */
    nodeLabels?: Record<string, string>;
    retries?: number;
    /** Wall-clock time, which includes the time in which a task waits for a CPU. */
    taskTimeoutMs?: number;
    /** The maximum number of tasks that run at once. */
    maxParallel?: number;
    /** The maximum size of each task's stored output; 1 MiB by default. */
    outputLimitBytes?: number;
    /** An idempotency key: a retry with it creates no second job. */
    key?: string;
    /** Whether `{index}`, `{input}` and `{input.NAME}` are replaced textually; true by default. */
    placeholders?: boolean;
  };

/** A line of a job's results. */
export interface TaskResult {
  task: number;
  input?: string | null;
  is_success: boolean;
  status?: number | null;
  /** Reason why the task has no exit status, such as `OOM`. */
  reason?: string | null;
  stdout: string;
  stderr: string;
  /** The evaluated code's value, as the interpreter prints it. */
  value?: string | null;
  /** False if the output was truncated at the limit, or lost with the nodes that stored it. */
  is_whole: boolean;
  /** The cause of a failure, processes killed for lack of memory, and outputs that could not be stored. */
  detail?: string | null;
}

/** Tasks have succeeded, but their output is lost or exceeds the default limit. */
export class IncompleteResultsError extends FarforkError {
  override name = "IncompleteResultsError";
  /** If `Job.results` throws this, what it would have returned. */
  results: TaskResult[] = [];

  constructor(tasks: readonly number[]) {
    const more = tasks.length > 1 ? ` and ${tasks.length - 1} more` : "";
    super("RESULTS_MISSING", `the output of task ${tasks[0]}${more} is cut off or lost`, "set outputLimitBytes, or use this error's results");
  }
}

/** A submitted job. It keeps running after this program exits, or stops waiting for it. */
export class Job implements AsyncIterable<TaskResult> {
  readonly id: string;
  readonly #api: Api;

  /** @internal */
  constructor(api: Api, id: string) {
    this.#api = api;
    this.id = id;
  }

  /** Yields results in the order in which their tasks finish. After the last, may throw {@link IncompleteResultsError}. */
  async *follow({ signal }: Cancellable = {}): AsyncGenerator<TaskResult> {
    const request = { path: { id: this.id }, query: { follow: true }, signal };
    const incomplete: number[] = [];
    for await (const line of this.#api.lines("get", "/v1/jobs/{id}/results", request)) {
      if (!line) continue;
      const row = JSON.parse(line);
      if (row.is_success && (row.is_output_lost || (row.cut_bytes && !row.is_cut_requested))) incomplete.push(row.task);

      const text = (name: string): string => row[name] || Buffer.from(row[`${name}_base64`] ?? "", "base64").toString();
      yield { ...row, stdout: text("stdout"), stderr: text("stderr"), is_whole: !row.cut_bytes && !row.is_output_lost };
    }

    if (incomplete.length) throw new IncompleteResultsError(incomplete);
  }

  [Symbol.asyncIterator](): AsyncGenerator<TaskResult> {
    return this.follow();
  }

  /** Waits for all results, and returns them in the order of the inputs. */
  async results(options: Cancellable = {}): Promise<TaskResult[]> {
    const results: TaskResult[] = [];
    try {
      for await (const result of this.follow(options)) results.push(result);
    } catch (error) {
      if (error instanceof IncompleteResultsError) error.results = results;
      throw error;
    } finally {
      results.sort((one, other) => one.task - other.task);
    }
    return results;
  }

  async cancel(): Promise<void> {
    await this.#api.call("post", "/v1/jobs/{id}/cancel", { path: { id: this.id } });
  }
}

export function jobRequest(template: string, inputs: number | Iterable<unknown>, options: JobOptions): Schemas["JobRequest"] {
  const { command, eval: code, env, retries, key, placeholders = true, network } = options;
  if ((command === undefined) === (code === undefined) || typeof inputs === "string") {
    throw new TypeError("pass exactly one of command and eval, and a number or an array as inputs");
  }
  const values = typeof inputs === "number" ? [] : [...inputs];
  // Code that uses only placeholders gets strings unquoted, even among other values.
  const mayReadInput = code !== undefined && (code.includes("INPUT") || !placeholders || !/\{input\.|(?<!\$)\{(input|index)\}/.test(code));
  const isJson = mayReadInput && values.some((value) => typeof value !== "string");
  const list = values.map((value) => (typeof value === "string" && !isJson ? value : JSON.stringify(value)));
  return {
    template,
    inputs: typeof inputs === "number" ? { count: inputs } : { list },
    work: code === undefined ? { exec: argumentsOf(command) } : { eval: code },
    json_inputs: isJson,
    task_deadline_ms: options.taskTimeoutMs,
    max_parallel: options.maxParallel,
    output_limit_bytes: options.outputLimitBytes,
    memory_bytes: options.memoryLimitBytes,
    labels: options.nodeLabels,
    ...{ env, retries, key, placeholders, network },
    ...resourceFields(options),
  };
}
