// xterm.js, set up for the output of untrusted guests. The page imports this module only when a terminal opens.

import { FitAddon } from "/dashboard/vendor/addon-fit.mjs";
import { Unicode11Addon } from "/dashboard/vendor/addon-unicode11.mjs";
import { Terminal } from "/dashboard/vendor/xterm.mjs";
import { h } from "./dom.js";

const SCROLLBACK_LINES = 1000;

/** Output that may wait for the parser. A WebSocket cannot slow its sender down, so older output is dropped. */
const BACKLOG_BYTES_MAX = 4 << 20;

/** Final characters of the sequences that xterm.js repeats as often as their parameter says: CHT, IL, DL, SU, SD, CBT, REP. */
const REPEATED_SEQUENCES = "ILMSTZb";
const REPEATS_MAX = 1000;

const OSC_HYPERLINK = 8;

/** Unlike `key`, `keyCode` is the same with Caps Lock and with a layout that is not Latin. xterm.js uses it too. */
const KEY_CODE_C = 67;

const THEME = {
  foreground: "#d5d9e2",
  background: "#0b0d12",
  cursor: "#d5d9e2",
  black: "#2b303b",
  red: "#f2777a",
  green: "#7fd18b",
  yellow: "#e9c46a",
  blue: "#7aa7ff",
  magenta: "#d49cf0",
  cyan: "#63d0d8",
  white: "#d5d9e2",
  brightBlack: "#7c8496",
  brightRed: "#ff9a9c",
  brightGreen: "#a3e8ac",
  brightYellow: "#ffe08f",
  brightBlue: "#a3c2ff",
  brightMagenta: "#e6bcff",
  brightCyan: "#94e8ee",
  brightWhite: "#ffffff",
};

// A terminal measures itself when it opens, so its styles must be there first.
await new Promise((resolve, reject) => {
  const link = h("link", { rel: "stylesheet", href: "vendor/xterm.css" });
  link.onload = resolve;
  link.onerror = () => reject(new Error("cannot load xterm.css"));
  document.head.append(link);
});

/** A terminal that fills its container. */
export class Emulator extends Terminal {
  #container;
  #fitAddon = new FitAddon();
  /** @type {(IntersectionObserver | ResizeObserver)[]} */
  #observers = [];

  /** @type {Uint8Array[]} */
  #backlog = [];
  #backlogBytes = 0;
  #isParsing = false;

  /** @param {HTMLElement} container */
  constructor(container) {
    super({
      // For the Unicode add-on, which gives emoji the two cells that programs expect.
      allowProposedApi: true,
      fontFamily: getComputedStyle(container).fontFamily,
      fontSize: 13,
      // xterm.js would log each invalid sequence of a guest.
      logLevel: "off",
      macOptionClickForcesSelection: true,
      scrollback: SCROLLBACK_LINES,
      theme: THEME,
    });
    this.#container = container;

    this.loadAddon(this.#fitAddon);
    this.loadAddon(new Unicode11Addon());
    this.unicode.activeVersion = "11";

    this.#ignoreUnsafeSequences();
    this.attachCustomKeyEventHandler((event) => !this.#isBrowserKey(event));

    this.open(container);
    this.#filterPastes();
    // A selection that stayed would keep Ctrl+C from interrupting.
    container.oncopy = () => this.clearSelection();
    this.#scrollByTouch();
    this.#followContainerSize();
  }

  /** Shows a guest's output. @param {Uint8Array} bytes */
  receive(bytes) {
    this.#backlog.push(bytes);
    this.#backlogBytes += bytes.length;
    while (this.#backlogBytes > BACKLOG_BYTES_MAX) this.#takeOldest();

    if (!this.#isParsing) this.#parseNext();
  }

  /** @override */
  dispose() {
    this.#backlog = [];
    this.#backlogBytes = 0;
    for (const observer of this.#observers) observer.disconnect();
    super.dispose();
  }

  #parseNext() {
    const bytes = this.#takeOldest();
    this.#isParsing = bytes !== undefined;
    if (bytes) this.write(bytes, () => this.#parseNext());
  }

  #takeOldest() {
    const bytes = this.#backlog.shift();
    this.#backlogBytes -= bytes?.length ?? 0;
    return bytes;
  }

  /**
   * xterm.js stops rendering until its own `IntersectionObserver` reports it as visible, and loses its scroll position if
   * it is resized before that. The observer here is created later, and so is called later.
   */
  #followContainerSize() {
    let isVisible = true;
    const fit = () => {
      if (isVisible && this.#container.clientWidth > 0) this.#fitAddon.fit();
    };
    const visibility = new IntersectionObserver((entries) => {
      isVisible = entries[entries.length - 1].isIntersecting;
      fit();
    });

    this.#observers = [visibility, new ResizeObserver(fit)];
    for (const observer of this.#observers) observer.observe(this.#container);
    fit();
  }

  /** A handler that returns `true` keeps its sequence from xterm.js. */
  #ignoreUnsafeSequences() {
    // A guest's text must not become a link.
    this.parser.registerOscHandler(OSC_HYPERLINK, () => true);

    // One sequence with a count of billions would freeze the page.
    for (const final of REPEATED_SEQUENCES) {
      this.parser.registerCsiHandler({ final }, ([count]) => Number(count) > REPEATS_MAX);
    }
  }

  /** Whether the key moves the focus out of the terminal, or copies the selection. @param {KeyboardEvent} event */
  #isBrowserKey({ key, keyCode, ctrlKey, shiftKey }) {
    return (shiftKey && key === "Tab") || (ctrlKey && keyCode === KEY_CODE_C && this.hasSelection());
  }

  /** Removes control characters from pasted text, so that it cannot end a bracketed paste. */
  #filterPastes() {
    const paste = (/** @type {ClipboardEvent} */ event) => {
      event.preventDefault();
      event.stopPropagation();

      const text = event.clipboardData?.getData("text/plain") ?? "";
      this.paste(text.replace(/[\p{Cc}--[\t\n\r]]/gv, ""));
    };
    this.element?.addEventListener("paste", paste, { capture: true });
  }

  /** xterm.js 6.0 scrolls only by wheel and scrollbar. */
  #scrollByTouch() {
    let startY = 0;
    let startLine = 0;

    this.element?.addEventListener("touchstart", ({ touches }) => {
      startY = touches[0].clientY;
      startLine = this.buffer.active.viewportY;
    });
    this.element?.addEventListener("touchmove", ({ touches }) => {
      const lineHeight = this.#container.clientHeight / this.rows;
      this.scrollToLine(startLine + Math.round((startY - touches[0].clientY) / lineHeight));
    });
  }
}
