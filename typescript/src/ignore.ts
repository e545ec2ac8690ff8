/** The rules of a `.dockerignore` file. `crates/dockerfile/tests/dockerignore.json` has the cases that all clients must pass. */

import { posix } from "node:path";

import { readText } from "./text.js";

/** `**` with its slash, a character class, an escaped character, or any other character. */
const TOKEN = /\*\*\/?|\[(?:\\.|[^\\\]])*\]|\\.|./gsu;
/** A character or a range in a class. */
const MEMBER = /(\\.|.)(?:-(\\.|.))?/gsu;
/** `**` followed by plain text, as in `**.log`. */
const SUFFIX = /^\*\*(?!\/)[^*?[\]\\]+$/;
/** Syntax with which a component may match a slash. */
const SPANNING = /\*\*|[[\\]/;
const WILDCARDS: Record<string, string> = { "**": "(?:.*/)?", "**/": "(?:.*/)?", "*": "[^/]*", "?": "[^/]" };

interface Rule {
  /** False for an exception, which is written with `!`. */
  excludes: boolean;
  /** Matches a path and everything below it. */
  whole: RegExp;
  /** The components before the first that may match a slash. */
  leading: RegExp[];
}

/** Rules that exclude files from a build context. The last rule that matches a path or one of its parents applies. */
export class Ignore {
  readonly #rules: Rule[] = [];

  constructor(file: string | undefined) {
    for (const [index, line] of (file ? readText(file).split(/[\r\n]/) : []).entries()) {
      const place = `${file}:${index + 1}`;
      if (line.includes("\0")) throw new TypeError(`${place}: the line contains a NUL character: save the file as UTF-8`);
      if (line.startsWith("#") || !line.trim()) continue;

      try {
        this.#rules.push(compile(line.trim()));
      } catch {
        throw new TypeError(`${place}: invalid pattern ${line.trim()}`);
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

function compile(line: string): Rule {
  if (line === "!") throw new SyntaxError("an exception needs a pattern");
  const pattern = posix.normalize(line.replace(/^!/, "").trim()).replace(/^\/|\/$/g, "");

  const whole = anchored(`${translate(pattern)}(?:/.*)?`);
  const components = pattern.split("/");
  const spanning = components.findIndex((component) => SPANNING.test(component));
  const leading = spanning < 0 ? components : components.slice(0, spanning);
  return { excludes: !line.startsWith("!"), whole, leading: leading.map(translate).map(anchored) };
}

function anchored(source: string): RegExp {
  return new RegExp(`^${source}$`, "su");
}

/** Converts a pattern to a regular expression. */
function translate(pattern: string): string {
  if (SUFFIX.test(pattern)) return `.*${RegExp.escape(pattern.slice("**".length))}`;

  return pattern.replace(TOKEN, (token, at: number) => (pattern.slice(at) === "**" ? ".*" : translateToken(token)));
}

function translateToken(token: string): string {
  if (["[", "[]", "[^]", "\\"].includes(token)) throw new SyntaxError("incomplete class or escape");
  if (!token.startsWith("[")) return WILDCARDS[token] ?? literal(token);

  const opening = token.startsWith("[^") ? "[^" : "[";
  const members = token.slice(opening.length, -1).replace(MEMBER, (_, low: string, high = low) => `${literal(low)}-${literal(high)}`);
  return `${opening}${members}]`;
}

/** Converts a character, which may be escaped. */
function literal(character: string): string {
  return RegExp.escape(character.replace(/^\\/, ""));
}
