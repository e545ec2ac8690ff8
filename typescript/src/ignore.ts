/** The rules of a `.dockerignore` file, as in `crates/dockerfile/src/ignore.rs`. */

import { posix } from "node:path";

import { readText } from "./text.js";

interface Rule {
  /** False for an exception, which is written with `!`. */
  excludes: boolean;
  /** Matches a path and everything below it. */
  whole: RegExp;
  /** The components before any `**`. */
  leading: RegExp[];
}

/** Rules that exclude files from a build context. The last rule that matches a path or one of its parents applies. */
export class Ignore {
  readonly #rules: Rule[] = [];

  constructor(file: string | undefined) {
    for (const [index, line] of (file ? readText(file).split(/[\r\n]/) : []).entries()) {
      const pattern = posix.resolve("/", line.trim().replace(/^!/, "").trim()).slice(1);
      if (!pattern || line.startsWith("#")) continue;
      try {
        this.#rules.push(compile(pattern, !line.trim().startsWith("!")));
      } catch {
        throw new TypeError(`${file}:${index + 1}: invalid pattern ${pattern}`);
      }
    }
  }

  excludes(path: string): boolean {
    return this.#rules.findLast((rule) => rule.whole.test(path))?.excludes ?? false;
  }

  /** Returns whether an exception may match something inside this directory. */
  mayIncludeBelow(directory: string): boolean {
    const names = directory.split("/");
    return this.#rules.some((rule) => !rule.excludes && names.every((name, at) => rule.leading[at]?.test(name) ?? true));
  }
}

function compile(pattern: string, excludes: boolean): Rule {
  // Docker lets `**` cross directories also at the start of a name, as in `**.log`.
  const parts = pattern.replace(/(^|\/)\*\*(?=[^/])/g, "$1**/*").split("/");
  const sources = parts.map((part, at) => {
    if (at === parts.length - 1) return part === "**" ? ".*" : component(part);
    return part === "**" ? "(?:.*/)?" : `${component(part)}/`;
  });
  const leading = parts.includes("**") ? parts.slice(0, parts.indexOf("**")) : parts;
  const anchored = (source: string) => new RegExp(`^${source}$`, "su");
  return { excludes, whole: anchored(`${sources.join("")}(?:/.*)?`), leading: leading.map(component).map(anchored) };
}

/** Converts the pattern for one component of a path to a regular expression. */
function component(pattern: string): string {
  const glob = pattern.replace(/\\(.?)|\[\^/gsu, (found, escaped: string) =>
    found === "[^" ? "[!" : (escaped || "\\").replace(/[*?[]/, "[$&]"),
  );
  return glob.replace(/\*+|\[(?:!.|[^!])[^\]]*\]|./gsu, token);
}

function token(text: string): string {
  if (text === "[") throw new SyntaxError("unclosed character class");
  if (text.startsWith("*")) return "[^/]*";
  if (!text.startsWith("[")) return text === "?" ? "[^/]" : literal(text);
  const isNegated = text[1] === "!";
  const ranges = [...text.slice(isNegated ? 2 : 1, -1).matchAll(/(.)(?:-(.))?/gsu)];
  const members = ranges.map(([, low = "", high = low]) => (codeOf(low) <= codeOf(high) ? `${literal(low)}-${literal(high)}` : ""));
  return `(?!/)[${isNegated ? "^" : ""}${members.join("")}]`;
}

function literal(character: string): string {
  return `\\u{${codeOf(character).toString(16)}}`;
}

function codeOf(character: string): number {
  return character.codePointAt(0) ?? 0;
}
