/** Tar archives of directories, in the pax format. */

import { createReadStream, type Stats } from "node:fs";
import { lstat, readdir, readlink, realpath, stat } from "node:fs/promises";

const BLOCK_BYTES = 512;

/** A file, directory or symbolic link. Its name begins with `.`, and is bytes because it need not be UTF-8. */
export interface Entry {
  name: Buffer;
  about: Stats;
}

/** Returns the content of a tar archive, or an archive of a directory. */
export async function openArchive(source: string): Promise<AsyncIterable<Uint8Array>> {
  const about = await stat(source);
  if (about.isDirectory()) {
    const root = await realpath(source, "buffer");
    return archive(root, walk(root));
  }
  if (!about.size) throw new TypeError(`${source} must be a directory or a tar archive, not an empty file or a pipe`);
  return createReadStream(source);
}

/** Yields a directory and everything below it, except for the contents of directories that `enters` rejects. */
export async function* walk(root: Buffer, enters?: (name: Buffer) => boolean, name: Buffer = Buffer.from(".")): AsyncGenerator<Entry> {
  const path = join(root, name);
  const about = await lstat(path);
  yield { name, about };
  if (!about.isDirectory() || enters?.(name) === false) return;
  for (const child of (await readdir(path, "buffer")).sort(Buffer.compare)) yield* walk(root, enters, join(name, child));
}

/** Archives directories, files and symbolic links. Hard links become copies, and special files are left out. */
export async function* archive(root: Buffer, entries: Iterable<Entry> | AsyncIterable<Entry>): AsyncGenerator<Uint8Array> {
  for await (const one of entries) yield* blocks(root, one);
  yield Buffer.alloc(2 * BLOCK_BYTES);
}

async function* blocks(root: Buffer, { name, about }: Entry): AsyncGenerator<Uint8Array> {
  const path = join(root, name);
  if (about.isDirectory()) {
    yield entry("5", name, about);
  } else if (about.isSymbolicLink()) {
    yield entry("2", name, about, await readlink(path, "buffer"));
  } else if (about.isFile()) {
    yield entry("0", name, about);
    let size = 0;
    for await (const piece of createReadStream(path)) {
      size += piece.length;
      if (size <= about.size) yield piece;
    }
    if (size !== about.size) throw new Error(`${path} changed while it was read`);
    yield padding(size);
  }
}

function join(directory: Buffer, name: Buffer): Buffer {
  return Buffer.concat([directory, Buffer.from("/"), name]);
}

/** Returns an entry's headers. The values that may not fit the fixed fields are in an extended header. */
function entry(type: string, path: Buffer, about: Stats, linkpath?: Buffer): Buffer {
  const size = about.isFile() ? about.size : 0;
  const fields = Object.entries({ path, size, uid: about.uid, gid: about.gid, ...(linkpath && { linkpath }) });
  const records = Buffer.concat(fields.map(([name, value]) => record(name, value)));
  return Buffer.concat([header("x", records.length, about), records, padding(records.length), header(type, size, about)]);
}

/** Returns a record of an extended header. It begins with its length, which includes that prefix. */
function record(name: string, value: Buffer | number): Buffer {
  const text = Buffer.concat([Buffer.from(` ${name}=`), Buffer.isBuffer(value) ? value : Buffer.from(String(value)), Buffer.from("\n")]);
  const { length } = text;
  return Buffer.concat([Buffer.from(String(length + String(length + String(length).length).length)), text]);
}

function header(type: string, size: number, { mode, uid, gid, mtimeMs }: Stats): Buffer {
  const block = Buffer.alloc(BLOCK_BYTES);
  const octal = (offset: number, digits: number, value: number) =>
    block.write((value >= 0 && value < 8 ** digits ? value : 0).toString(8).padStart(digits, "0"), offset);
  block.write("entry", 0);
  octal(100, 7, mode & 0o7777);
  octal(108, 7, uid);
  octal(116, 7, gid);
  octal(124, 11, size);
  octal(136, 11, Math.floor(mtimeMs / 1000));
  block.write(type, 156);
  block.write("ustar\x0000", 257);
  // The checksum counts its own field as spaces.
  block.fill(" ", 148, 156);
  const checksum = block.reduce((sum, byte) => sum + byte);
  octal(148, 7, checksum);
  return block;
}

function padding(size: number): Buffer {
  return Buffer.alloc((BLOCK_BYTES - (size % BLOCK_BYTES)) % BLOCK_BYTES);
}
