/** A request was refused or failed. */
export class FarforkError extends Error {
  override name = "FarforkError";

  constructor(
    /** A stable error code of the API. */
    readonly code: string,
    message: string,
    /** A suggested fix, or an empty string. */
    readonly remedy = "",
    options?: ErrorOptions,
  ) {
    super(remedy ? `${message}; ${remedy}` : message, options);
  }
}

/** A program exited with a non-zero status, or evaluated code raised an exception. */
export class CommandError extends FarforkError {
  override name = "CommandError";

  constructor(message: string) {
    super("GUEST", message);
  }
}

/** A merge has conflicts, and has changed nothing. */
export class ConflictError extends FarforkError {
  override name = "ConflictError";

  constructor(readonly conflicts: readonly { path: string; reason: string }[]) {
    const more = conflicts.length > 1 ? ` and ${conflicts.length - 1} more` : "";
    super("CONFLICT", `conflict in ${conflicts[0]?.path}${more}`, 'pass prefer: "ours" or "theirs", or exclude them');
  }
}

/** A diff or merge lacks some changes. */
export class IncompleteError<Result = unknown> extends FarforkError {
  override name = "IncompleteError";

  constructor(
    /** The cause for each path whose changes are missing. */
    readonly paths: Readonly<Record<string, string>>,
    /** The other changes, which a merge has applied. */
    readonly result: Result,
  ) {
    const [first, ...others] = Object.entries(paths);
    const more = others.length ? ` and ${others.length} more` : "";
    super("INCOMPLETE", `the result lacks ${first?.[0]} (${first?.[1]})${more}`, "copy these paths, or exclude them");
  }
}

/** Returns the result of a diff or merge, or throws `IncompleteError`. */
export function ifComplete<Result extends { changes: unknown; incomplete?: Record<string, string> }>(result: Result): Result {
  if (result.incomplete) throw new IncompleteError(result.incomplete, result);
  return result;
}

export function errorOf(body: { code: string; message: string; remedy: string }): FarforkError {
  return new FarforkError(body.code, body.message, body.remedy);
}

export function hasCode(error: unknown, ...codes: string[]): boolean {
  return error instanceof FarforkError && codes.includes(error.code);
}
