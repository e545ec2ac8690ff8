// Numbers, sizes, times and IDs as text.

const integer = new Intl.NumberFormat("en");
const threeDigits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** @param {number} value */
export const number = (value) => integer.format(value);

/** @param {number} value @param {string} noun */
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number} value */
export function bytes(value) {
  const power = Math.max(0, Math.min(4, Math.floor(Math.log2(value) / 10)));
  return `${threeDigits.format(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} us */
export function micros(us) {
  const power = us < 999.5 ? 0 : us < 999_500 ? 1 : 2;
  return `${threeDigits.format(us / 1000 ** power)} ${["µs", "ms", "s"][power]}`;
}

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86_400)} d`;
}

/** @param {number} unixMs */
export const ago = (unixMs) => `${duration(Date.now() - unixMs)} ago`.replaceAll(" ", "\u00a0");

/** @param {number} unixMs */
export const clock = (unixMs) => new Date(unixMs).toLocaleTimeString();

/** Shortens an ID to its end and a digest to its start, as the command line does. @param {string} id */
export const short = (id) => (id.length === 64 ? id.slice(0, 8) : id.slice(-8));

/** Shortens the key of an image, and keeps its tenant. @param {string} key */
export const shortImage = (key) => key.replace(/^[^@]+/, (id) => short(id));

/** @param {unknown} error */
export function message(error) {
  const text = error instanceof Error ? error.message : String(error);
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Removes colour and cursor sequences from a program's output, and overwritten lines. @param {string} output */
export function plain(output) {
  // eslint-disable-next-line no-control-regex
  const lines = output.replace(/\x1b\[[0-?]*[ -/]*[@-~]/g, "").split("\n");
  return lines.map((line) => line.split("\r").findLast(Boolean) ?? "").join("\n");
}
