/** A parser for the part of TOML that a contexts file can have: tables, arrays and strings. */

const SPACE = /[ \t]*/y;
const BLANK = /(?:[ \t\n]|#[^\n]*)*/y;
const LINE_END = /(?:#[^\n]*)?(?:\n|$)/y;
const BARE_KEY = /[\w-]+/y;
const BASIC = /"""\n?((?:\\.|[^\\])*?"{0,2})"""|"((?:\\[^\n]|[^"\\\n])*)"/sy;
const LITERAL = /'''\n?(.*?'{0,2})'''|'([^'\n]*)'/sy;
const ESCAPE = /\\(?:u([\da-fA-F]{4})|U([\da-fA-F]{8})|[ \t]*\n\s*|(.))/g;
const ESCAPED: Record<string, string> = { b: "\b", t: "\t", n: "\n", f: "\f", r: "\r", '"': '"', "\\": "\\" };

/**
 * Parses text whose lines end with LF, and returns a function that looks up a string by its key and those of its tables. Throws
 * a `SyntaxError` or `RangeError`, which quotes nothing.
 */
export function parseToml(text: string): (...path: string[]) => string | undefined {
  const strings = new Parser(text).document();
  return (...path) => strings.get(JSON.stringify(path));
}

class Parser {
  readonly #text: string;
  /** Everything that has been defined, by its path as JSON. Tables and arrays have no value. */
  readonly #defined = new Map<string, string | undefined>();
  #at = 0;

  constructor(text: string) {
    this.#text = text;
  }

  document(): Map<string, string | undefined> {
    let table: string[] = [];
    while (this.#take(BLANK) && this.#at < this.#text.length) {
      if (this.#take(/\[/y)) {
        table = this.#key();
        this.#expect(/\]/y);
        this.#define(table);
      } else {
        this.#pair(table);
      }
      this.#expect(LINE_END);
    }
    return this.#defined;
  }

  #pair(table: string[]): void {
    const path = [...table, ...this.#key()];
    this.#expect(/=/y);
    this.#value(path);
  }

  #key(): string[] {
    const parts = [];
    do parts.push(this.#string() ?? this.#expect(BARE_KEY));
    while (this.#take(/\./y));
    return parts;
  }

  #value(path: string[]): void {
    const text = this.#string();
    this.#define(path, text);
    if (text !== undefined) return;
    const isTable = this.#expect(/[[{]/y) === "{";
    const end = isTable ? /\}/y : /\]/y;
    for (let index = 0; this.#take(BLANK) && !this.#take(end); index++) {
      if (isTable) this.#pair(path);
      else this.#value([...path, String(index)]);
      this.#take(BLANK);
      this.#expect(/,|(?=[\]}])/y);
    }
  }

  #string(): string | undefined {
    const literal = this.#take(LITERAL);
    if (literal) return literal[1] ?? literal[2];
    const basic = this.#take(BASIC);
    return (basic?.[1] ?? basic?.[2])?.replace(ESCAPE, (_, short?: string, long?: string, letter?: string) => {
      if (letter) return ESCAPED[letter] ?? invalid();
      const digits = short ?? long;
      return digits ? String.fromCodePoint(parseInt(digits, 16)) : "";
    });
  }

  #define(path: string[], value?: string): void {
    if (this.#defined.has(JSON.stringify(path))) invalid();
    this.#defined.set(JSON.stringify(path), value);
  }

  #expect(pattern: RegExp): string {
    return this.#take(pattern)?.[0] ?? invalid();
  }

  /** Skips spaces, and consumes a match if one follows. */
  #take(pattern: RegExp): RegExpExecArray | null {
    SPACE.lastIndex = this.#at;
    SPACE.test(this.#text);
    pattern.lastIndex = SPACE.lastIndex;
    const found = pattern.exec(this.#text);
    if (found) this.#at = pattern.lastIndex;
    return found;
  }
}

function invalid(): never {
  throw new SyntaxError("invalid TOML");
}
