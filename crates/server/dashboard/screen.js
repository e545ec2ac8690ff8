// A terminal emulator without I/O: the subset of xterm's control sequences that shells and full-screen programs use.
// Titles, clipboard access, links and mouse reports are ignored.

import { PLAIN, applyRendition } from "./rendition.js";

/** @typedef {{text: string, style: import("./rendition.js").Style}} Cell The right half of a wide character has no text. */

export const SCROLLBACK_LINES = 1000;
const PARAMETER_CHARS_MAX = 128;
const CELL_CHARS_MAX = 16;
/** The DEC line-drawing set, from "`" on. */
const LINE_DRAWING = "◆▒␉␌␍␊°±␤␋┘┐┌└┼⎺⎻─⎼⎽├┤┴┬│≤≥π≠£·";
const ZERO_WIDTH = /[\p{Mn}\p{Me}\p{Cf}]/u;
export const WIDE =
  /[\p{Emoji_Presentation}\u1100-\u115f\u2e80-\ua4cf\uac00-\ud7a3\uf900-\ufaff\ufe30-\ufe6f\uff00-\uff60\u{20000}-\u{3fffd}]/u;

export class Screen {
  /** @type {Cell[][]} */
  lines = [];
  /** Lines that have scrolled off the top, until the display takes them. @type {Cell[][]} */
  scrolledOff = [];
  rows = 0;
  columns = 0;
  row = 0;
  /** Equals `columns` after a character in the last column; the next character wraps. */
  column = 0;
  /** The modes that are set. Private ones start with `?`. */
  modes = new Set(["?7", "?25"]);

  #style = PLAIN;
  #top = 0;
  #bottom = 0;
  #saved = { row: 0, column: 0, style: PLAIN };
  /** The normal screen while the alternate one is shown. @type {{lines: Cell[][], row: number, column: number} | null} */
  #normal = null;
  #isLineDrawing = false;
  #last = " ";
  /** @type {"text" | "escape" | "sequence" | "string"} */
  #state = "text";
  #pending = "";

  /** @param {number} rows @param {number} columns @param {(text: string) => void} reply Answers the program's queries. */
  constructor(rows, columns, reply) {
    this.reply = reply;
    this.resize(rows, columns);
  }

  /** Changes the size. Lines are cut or padded, not wrapped again. @param {number} rows @param {number} columns */
  resize(rows, columns) {
    [this.rows, this.columns, this.#top, this.#bottom] = [rows, columns, 0, rows - 1];
    for (const buffer of this.#normal ? [this, this.#normal] : [this]) {
      const above = buffer.lines.splice(0, Math.max(0, buffer.row + 1 - rows));
      if (buffer === (this.#normal ?? this)) this.scrolledOff.push(...above);
      buffer.lines = Array.from({ length: rows }, (_, row) =>
        [...(buffer.lines[row] ?? []), ...this.#blanks(columns)].slice(0, columns),
      );
      [buffer.row, buffer.column] = [buffer.row - above.length, Math.min(buffer.column, columns - 1)];
    }
  }

  /** Interprets a program's output. A sequence may be split between calls. @param {string} text */
  write(text) {
    for (const char of text) {
      if (char === "\x1b") [this.#state, this.#pending] = ["escape", ""];
      else if (char === "\x18" || char === "\x1a") this.#state = "text";
      else if (this.#state === "string") this.#state = char === "\x07" ? "text" : "string";
      else if (char < " " || (char >= "\x7f" && char <= "\x9f")) this.#control(char);
      else if (this.#state === "text") this.#print(char);
      else if (char < (this.#state === "escape" ? "0" : "@"))
        this.#pending = (this.#pending + char).slice(0, PARAMETER_CHARS_MAX);
      else {
        const isEscape = this.#state === "escape";
        this.#state = "text";
        if (isEscape) this.#escape(this.#pending + char);
        else this.#sequence(this.#pending, char);
      }
    }
  }

  /** @param {string} char */
  #print(char) {
    if (this.#isLineDrawing) char = LINE_DRAWING[char.charCodeAt(0) - 0x60] ?? char;
    if (char > "~" && ZERO_WIDTH.test(char)) {
      const [line, before] = [this.lines[this.row], this.lines[this.row][this.column - 1]];
      if (before?.text && before.text.length < CELL_CHARS_MAX) line[this.column - 1] = { ...before, text: before.text + char };
      return;
    }
    const width = char > "~" && WIDE.test(char) ? 2 : 1;
    if (this.column + width > this.columns) {
      if (this.modes.has("?7")) this.#escape("E");
      else this.column = this.columns - width;
    }
    if (this.modes.has("4")) this.#shift(this.column, 0, width);
    this.lines[this.row][this.column++] = { text: (this.#last = char), style: this.#style };
    if (width === 2) this.lines[this.row][this.column++] = { text: "", style: this.#style };
  }

  /** @param {string} char */
  #control(char) {
    if (char === "\r") this.column = 0;
    else if (char === "\b") this.#move(this.row, Math.min(this.column, this.columns - 1) - 1);
    else if (char === "\t") this.#move(this.row, (this.column | 7) + 1);
    else if ("\n\v\f".includes(char)) this.#escape("D");
  }

  /** @param {string} name */
  #escape(name) {
    if (name === "[") this.#state = "sequence";
    else if (["]", "P", "X", "^", "_"].includes(name)) this.#state = "string";
    else if (name.startsWith("(")) this.#isLineDrawing = name === "(0";
    else if (name === "7") this.#saved = { row: this.row, column: this.column, style: this.#style };
    else if (name === "8") {
      this.#style = this.#saved.style;
      this.#move(this.#saved.row, this.#saved.column);
    } else if (name === "D" || name === "E") {
      if (this.row === this.#bottom) this.#scrollUp(1);
      this.#move(this.row === this.#bottom ? this.row : this.row + 1, name === "E" ? 0 : this.column);
    } else if (name === "M") {
      if (this.row === this.#top) this.#scroll(this.#top, -1);
      else this.#move(this.row - 1, this.column);
    } else if (name === "c") this.write("\x1b[?1049l\x1b[!p\x1b[H\x1b[J");
  }

  /** Executes a CSI sequence. @param {string} parameters @param {string} final */
  #sequence(parameters, final) {
    const prefix = parameters.replace(/[\d;:]/g, "");
    const numbers = parameters
      .replace(prefix, "")
      .split(";")
      .map((text) => parseInt(text, 10) || 0);
    const { row, rows, columns } = this;
    const [n, column] = [Math.min(numbers[0] || 1, rows * columns), Math.min(this.column, columns - 1)];
    const isInRegion = row >= this.#top && row <= this.#bottom;
    const origin = this.modes.has("?6") ? this.#top : 0;
    const up = Math.max(row - n, isInRegion ? this.#top : 0);
    const down = Math.min(row + n, isInRegion ? this.#bottom : rows);
    switch (prefix + final) {
      case "A":
        return this.#move(up, column);
      case "B":
      case "e":
        return this.#move(down, column);
      case "C":
      case "a":
        return this.#move(row, column + n);
      case "D":
        return this.#move(row, column - n);
      case "E":
        return this.#move(down, 0);
      case "F":
        return this.#move(up, 0);
      case "G":
      case "`":
        return this.#move(row, n - 1);
      case "H":
      case "f":
        return this.#move(origin + n - 1, (numbers[1] || 1) - 1);
      case "d":
        return this.#move(origin + n - 1, column);
      case "Z":
        return this.#move(row, (Math.ceil(column / 8) - n) * 8);
      case "J":
        return this.#eraseScreen(numbers[0]);
      case "K":
        return this.#erase(row, numbers[0] ? 0 : this.column, numbers[0] === 1 ? column + 1 : columns);
      case "X":
        return this.#erase(row, column, column + n);
      case "@":
        return this.#shift(column, 0, n);
      case "P":
        return this.#shift(column, n, 0);
      case "L":
      case "M":
        if (isInRegion) this.#scroll(row, final === "L" ? -n : n);
        return this.#move(row, 0);
      case "S":
        return this.#scrollUp(n);
      case "T":
        return this.#scroll(this.#top, -n);
      case "b":
        return this.write(this.#last.repeat(Math.min(n, columns)));
      case "c":
        return this.reply("\x1b[?1;2c");
      case "n":
        return numbers[0] === 6 && this.reply(`\x1b[${row + 1 - origin};${column + 1}R`);
      case "m":
        return (this.#style = applyRendition(this.#style, parameters));
      case "r":
        return this.#setRegion(n - 1, Math.min(numbers[1] || rows, rows) - 1);
      case "s":
        return this.#escape("7");
      case "u":
        return this.#escape("8");
      case "h":
      case "l":
      case "?h":
      case "?l":
        return numbers.forEach((mode) => this.#setMode(prefix + mode, final === "h"));
      case "!p":
        [this.#top, this.#bottom] = [0, rows - 1];
        return this.write("\x1b[m\x1b(B\x1b[4l\x1b[?1;6;2004l\x1b[?7;25h");
    }
  }

  /** @param {string} mode @param {boolean} isSet */
  #setMode(mode, isSet) {
    if (["?47", "?1047", "?1049"].includes(mode)) {
      if (isSet && !this.#normal) {
        this.#normal = { lines: this.lines, row: this.row, column: this.column };
        this.lines = this.lines.map(() => this.#blanks(this.columns));
      } else if (!isSet && this.#normal) {
        Object.assign(this, this.#normal);
        this.#normal = null;
      }
    } else if (!isSet) this.modes.delete(mode);
    // Insert, application cursor keys, origin, wrap, visible cursor, bracketed paste.
    else if (["4", "?1", "?6", "?7", "?25", "?2004"].includes(mode)) this.modes.add(mode);
  }

  /** @param {number} top @param {number} bottom */
  #setRegion(top, bottom) {
    if (top >= bottom) return;
    [this.#top, this.#bottom] = [top, bottom];
    this.#move(this.modes.has("?6") ? top : 0, 0);
  }

  /** @param {number} row @param {number} column */
  #move(row, column) {
    this.row = Math.max(0, Math.min(this.rows - 1, row));
    this.column = Math.max(0, Math.min(this.columns - 1, column));
  }

  /** @param {number} count */
  #scrollUp(count) {
    if (this.#top === 0 && !this.#normal) {
      this.scrolledOff.push(...this.lines.slice(0, Math.min(count, this.#bottom + 1)));
      if (this.scrolledOff.length > 2 * SCROLLBACK_LINES) this.scrolledOff = this.scrolledOff.slice(-SCROLLBACK_LINES);
    }
    this.#scroll(this.#top, count);
  }

  /** Scrolls the lines from `top` to the end of the region up, or down if `by` is negative. @param {number} top @param {number} by */
  #scroll(top, by) {
    for (let left = Math.min(Math.abs(by), this.#bottom + 1 - top); left > 0; left--) {
      this.lines.splice(by > 0 ? top : this.#bottom, 1);
      this.lines.splice(by > 0 ? this.#bottom : top, 0, this.#blanks(this.columns));
    }
  }

  /** Removes or inserts cells in the cursor's line. @param {number} column @param {number} removed @param {number} inserted */
  #shift(column, removed, inserted) {
    const line = this.lines[this.row].toSpliced(column, removed, ...this.#blanks(Math.min(inserted, this.columns)));
    this.lines[this.row] = [...line, ...this.#blanks(this.columns)].slice(0, this.columns);
  }

  /** @param {number} part 0 from the cursor on, 1 up to the cursor, 2 everything. */
  #eraseScreen(part) {
    if (part > 2) return;
    this.#sequence(String(part), "K");
    for (let row = part ? 0 : this.row + 1; row < (part === 1 ? this.row : this.rows); row++) this.#erase(row, 0, this.columns);
  }

  /** @param {number} row @param {number} start @param {number} end */
  #erase(row, start, end) {
    this.lines[row].fill(this.#blanks(1)[0], start, end);
  }

  /** Returns erased cells, which have the current background. @param {number} count @returns {Cell[]} */
  #blanks(count) {
    const { background } = this.#style;
    return Array(count).fill({ text: " ", style: background ? { ...PLAIN, background } : PLAIN });
  }
}
