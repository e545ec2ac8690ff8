/** Packs a directory as the context of a Dockerfile. */

import { existsSync } from "node:fs";
import { realpath } from "node:fs/promises";

import { archive, type Entry, walk } from "./archive.js";
import { Ignore } from "./ignore.js";

const CONTEXT_BYTES_MAX = 4 * 2 ** 30;
const CONTEXT_FILES_MAX = 500_000;

/**
 * Returns a tar archive, without what `DOCKERFILE.dockerignore` or else `.dockerignore` excludes. The size is checked before any
 * content is read.
 */
export async function pack(directory: string, dockerfile: string): Promise<AsyncIterable<Uint8Array>> {
  const ignore = new Ignore([`${dockerfile}.dockerignore`, `${directory}/.dockerignore`].find(existsSync));
  const root = await realpath(directory, "buffer");
  const relative = (name: Buffer) => name.toString().slice("./".length);
  const isIncluded = (name: Buffer) => !relative(name) || !ignore.excludes(relative(name));
  const entries: Entry[] = [];
  let size = 0;
  for await (const entry of walk(root, (name) => isIncluded(name) || ignore.mayIncludeBelow(relative(name)))) {
    if (!isIncluded(entry.name)) continue;
    entries.push(entry);
    size += entry.about.isFile() ? entry.about.size : 0;
    // The first entry is the root.
    if (size > CONTEXT_BYTES_MAX || entries.length > CONTEXT_FILES_MAX + 1) {
      throw new RangeError("the build context exceeds 4 GiB or 500,000 files: exclude files with .dockerignore");
    }
  }
  return archive(root, entries);
}
