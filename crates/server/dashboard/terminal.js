// The tab with a shell in a machine: connects a terminal emulator to a WebSocket.

import { openTerminal } from "./api.js";
import { button, h } from "./dom.js";
import { message } from "./format.js";
import { Shells } from "./shells.js";
import { checkbox } from "./widgets.js";

/** @import { Emulator } from "./emulator.js" */

/** The node accepts messages of up to 1 MiB. */
const MESSAGE_BYTES = 64 << 10;

/** Keys that a phone's keyboard lacks, with their input. */
const CONTROL_KEYS = { "^C": "\x03", Esc: "\x1b", Tab: "\t" };
/** The arrow keys, with the final character of their input. */
const ARROW_KEYS = { "←": "D", "↓": "B", "↑": "A", "→": "C" };

/** @type {import("./machine.js").Tab} */
export function terminalTab(root, cluster, id, signal) {
  /** @type {Emulator | undefined} */
  let terminal;
  /** @type {WebSocket | undefined} */
  let socket;
  const shells = new Shells(cluster, id, signal);

  const display = h("div", "display");
  const status = h("p", { id: "terminal-status", class: "muted grow", role: "status" });
  const restart = button("New shell", openShell, { hidden: true });
  const screenReader = checkbox("Screen reader", applyScreenReaderMode);
  root.append(
    h("div", "console", display),
    touchKeys(() => terminal),
    h("div", "toolbar", status, restart, screenReader.label),
  );

  function applyScreenReaderMode() {
    if (terminal) terminal.options.screenReaderMode = screenReader.input.checked;
  }

  async function openShell() {
    status.textContent = "Connecting…";
    restart.hidden = true;

    const module = await import("./emulator.js").catch(() => null);
    if (signal.aborted) return;
    if (!module) {
      // Browsers remember a failed import until the page is loaded again.
      status.textContent = "Cannot load the terminal. Reload the page.";
      return;
    }

    // A new shell must not inherit the modes that a program of the previous one has set.
    terminal?.dispose();
    terminal = new module.Emulator(display);
    terminal.textarea?.setAttribute("aria-describedby", status.id);
    applyScreenReaderMode();

    socket = openTerminal(id, shells.command, terminal.rows, terminal.cols);
    forwardInput(terminal, socket);
    showOutput(terminal, socket);
    terminal.focus();
  }

  /** @param {Emulator} terminal @param {WebSocket} socket */
  function showOutput(terminal, socket) {
    let outcome = "Cannot open a terminal. The machine must be a running Linux guest.";
    let isShellRunning = false;

    socket.binaryType = "arraybuffer";
    socket.onopen = () => {
      isShellRunning = true;
      outcome = "The connection was lost.";
      status.textContent = "Shift+Tab leaves the terminal. Ctrl+Shift+V pastes.";
    };
    socket.onmessage = ({ data }) => {
      if (typeof data === "string") {
        const { exit, error } = JSON.parse(data);
        isShellRunning = !exit;
        outcome = exit ? `The shell exited with status ${exit.status}.` : message(error.message);
      } else {
        terminal.receive(new Uint8Array(data));
      }
    };
    socket.onclose = () => {
      if (isShellRunning) shells.hasOrphans = true;
      status.textContent = outcome;
      restart.hidden = false;
      if (document.activeElement === terminal.textarea) restart.focus();
    };
  }

  signal.addEventListener("abort", () => {
    socket?.close();
    terminal?.dispose();
  });

  openShell();
  return () => terminal?.focus();
}

/** Sends the terminal's input and size to the shell. @param {Emulator} terminal @param {WebSocket} socket */
function forwardInput(terminal, socket) {
  const isOpen = () => socket.readyState === WebSocket.OPEN;

  const sendBytes = (/** @type {Uint8Array<ArrayBuffer>} */ bytes) => {
    for (let at = 0; at < bytes.length && isOpen(); at += MESSAGE_BYTES) {
      socket.send(bytes.subarray(at, at + MESSAGE_BYTES));
    }
  };
  terminal.onData((text) => sendBytes(new TextEncoder().encode(text)));
  // The oldest encoding of mouse events is not UTF-8.
  terminal.onBinary((text) => sendBytes(Uint8Array.from(text, (character) => character.charCodeAt(0))));

  const sendSize = () => {
    if (isOpen()) socket.send(JSON.stringify({ resize: { rows: terminal.rows, columns: terminal.cols } }));
  };
  terminal.onResize(sendSize);
  // The size may have changed while the socket was connecting.
  socket.addEventListener("open", sendSize);
}

/** Returns the buttons that are shown on touch screens. @param {() => Emulator | undefined} currentTerminal */
function touchKeys(currentTerminal) {
  const type = (/** @type {string} */ input) => {
    currentTerminal()?.input(input);
    currentTerminal()?.focus();
  };
  const arrowPrefix = () => (currentTerminal()?.modes.applicationCursorKeysMode ? "\x1bO" : "\x1b[");

  const controls = Object.entries(CONTROL_KEYS).map(([label, input]) => button(label, () => type(input)));
  const arrows = Object.entries(ARROW_KEYS).map(([label, final]) => button(label, () => type(arrowPrefix() + final)));
  return h("div", "toolbar touch", controls, arrows);
}
