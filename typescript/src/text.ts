/** Reads text files: UTF-8, or UTF-16 with a byte order mark. */

import { readFileSync, statSync } from "node:fs";

const TEXT_BYTES_MAX = 512 << 10;

/** Returns text without a byte order mark, whose lines end with LF. Errors never quote it. */
export function readText(path: string): string {
  if (statSync(path).size > TEXT_BYTES_MAX) throw new RangeError(`${path} is larger than 512 KiB`);

  const text = decode(path, readFileSync(path)).replace(/\r\r?\n/g, "\n");
  // A lone CR ends a line only in a file that does not use LF.
  return text.slice(0, -1).includes("\n") ? text : text.replaceAll("\r", "\n");
}

function decode(path: string, data: Buffer): string {
  const encoding = { fffe: "UTF-16LE", feff: "UTF-16BE" }[data.toString("hex", 0, 2)] ?? "UTF-8";
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(data);
  } catch (cause) {
    throw new TypeError(`${path} is not valid ${encoding}: save it as UTF-8`, { cause });
  }
}
