/** Reads text files as the command line does (`crates/types/src/text.rs`): UTF-8, or UTF-16 with a byte order mark. */

import { readFileSync, statSync } from "node:fs";

const TEXT_BYTES_MAX = 512 << 10;

/** Returns text without a byte order mark, whose lines end with LF. Errors never quote it. */
export function readText(path: string): string {
  if (statSync(path).size > TEXT_BYTES_MAX) throw new RangeError(`${path} is larger than 512 KiB`);
  const decoded = decode(readFileSync(path));
  // UTF-32, and UTF-16 without a byte order mark, decode to text with NUL characters.
  if (decoded === undefined || decoded.slice(0, 2).includes("\0")) throw new TypeError(`${path} is not valid text: save it as UTF-8`);
  const text = decoded.replace(/\r\r?\n/g, "\n");
  // A lone CR ends a line only in a file that does not use LF.
  return text.slice(0, -1).includes("\n") ? text : text.replaceAll("\r", "\n");
}

function decode(data: Buffer): string | undefined {
  const encoding = { fffe: "utf-16le", feff: "utf-16be" }[data.toString("hex", 0, 2)] ?? "utf-8";
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(data);
  } catch {
    return undefined;
  }
}
