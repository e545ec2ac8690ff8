// The tab with a shell in a machine: connects a screen to a WebSocket, the keyboard and the page.

import { openTerminal } from "./api.js";
import { button, h, oncePerFrame, render } from "./dom.js";
import { message } from "./format.js";
import { encodeKey, encodePaste } from "./keys.js";
import { SCROLLBACK_LINES, Screen, WIDE } from "./screen.js";

/** The node accepts messages of up to 1 MiB. */
const MESSAGE_BYTES = 64 << 10;
const TOUCH_KEYS = { Esc: "Escape", Tab: "Tab", "←": "ArrowLeft", "↓": "ArrowDown", "↑": "ArrowUp", "→": "ArrowRight" };

/** @type {import("./machine.js").Tab} */
export function terminalTab(root, _cluster, id, signal) {
  const input = h("textarea", {
    "aria-label": "Terminal input",
    "aria-describedby": "terminal-status",
    autocapitalize: "off",
    autocomplete: "off",
    autocorrect: "off",
    spellcheck: "false",
  });
  const [scrollback, lines, ruler] = [
    h("div"),
    h("div", "lines"),
    h("span", { class: "ruler", "aria-hidden": "true" }, "0".repeat(10)),
  ];
  const display = h("div", { class: "display", tabindex: -1 }, ruler, scrollback, lines);
  const status = h("p", { id: "terminal-status", class: "muted grow", role: "status" });
  const restart = button("New shell", () => connect(), { hidden: true });
  const touchKey = (/** @type {string} */ label, /** @type {Parameters<typeof encodeKey>[0]} */ key) =>
    button(label, () => (type(encodeKey(key, screen.modes) ?? ""), input.focus()));
  const touchKeys = [
    touchKey("^C", { key: "c", ctrlKey: true }),
    ...Object.entries(TOUCH_KEYS).map(([label, key]) => touchKey(label, { key })),
  ];
  root.append(h("div", "console", input, display), h("div", "toolbar touch", touchKeys), h("div", "toolbar", status, restart));

  /** @type {WebSocket} */
  let socket;
  /** @type {Screen} */
  let screen;
  let wasResized = false;

  const size = () => {
    const { width, height } = ruler.getBoundingClientRect();
    return {
      rows: Math.max(2, Math.floor(display.clientHeight / height)),
      columns: Math.max(2, Math.floor((10 * display.clientWidth) / width)),
    };
  };
  const send = (/** @type {string} */ text) => {
    const bytes = new TextEncoder().encode(text);
    for (let at = 0; at < bytes.length && socket.readyState === WebSocket.OPEN; at += MESSAGE_BYTES)
      socket.send(bytes.subarray(at, at + MESSAGE_BYTES));
  };
  const type = (/** @type {string} */ text) => {
    send(text);
    display.scrollTop = display.scrollHeight;
  };
  const draw = oncePerFrame(() => {
    const isAtEnd = wasResized || display.scrollHeight - display.scrollTop - display.clientHeight < 8;
    wasResized = false;
    scrollback.append(
      ...screen.scrolledOff
        .splice(0)
        .slice(-SCROLLBACK_LINES)
        .map((line) => lineElement(line, -1)),
    );
    [...scrollback.children].slice(0, -SCROLLBACK_LINES).forEach((line) => line.remove());
    const cursor = screen.modes.has("?25") ? Math.min(screen.column, screen.columns - 1) : -1;
    render(
      lines,
      screen.lines.map((line, row) => lineElement(line, row === screen.row ? cursor : -1)),
    );
    if (isAtEnd) display.scrollTop = display.scrollHeight;
  });
  const fit = () => {
    if (!display.clientWidth || socket.readyState !== WebSocket.OPEN) return;
    const { rows, columns } = size();
    if (rows === screen.rows && columns === screen.columns) return;
    screen.resize(rows, columns);
    wasResized = true;
    socket.send(JSON.stringify({ resize: { rows, columns } }));
    draw();
  };

  function connect() {
    const [{ rows, columns }, decoder] = [size(), new TextDecoder()];
    let outcome = "Cannot open a terminal. The machine must be a running Linux guest.";
    [screen, socket] = [new Screen(rows, columns, send), openTerminal(id, rows, columns)];
    [socket.binaryType, status.textContent, restart.hidden] = ["arraybuffer", "Connecting…", true];
    socket.onopen = () => {
      [outcome, status.textContent] = ["The connection was lost.", "Shift+Tab leaves the terminal. Ctrl+Shift+V pastes."];
      fit();
    };
    socket.onmessage = ({ data }) => {
      if (typeof data === "string") {
        const { exit, error } = JSON.parse(data);
        outcome = exit ? `The shell exited with status ${exit.status}.` : message(error.message);
      } else {
        screen.write(decoder.decode(data, { stream: true }));
        draw();
      }
    };
    socket.onclose = () => {
      [status.textContent, restart.hidden] = [outcome, false];
      if (document.activeElement === input) restart.focus();
    };
    input.focus();
  }

  input.onkeydown = (event) => {
    const text = event.isComposing ? null : encodeKey(event, screen.modes);
    if (text === null) return;
    event.preventDefault();
    type(text);
  };
  // Text comes from the field and not from key events, so that dead keys, input methods and phone keyboards work.
  const flush = () => {
    type(input.value.replaceAll("\n", "\r"));
    input.value = "";
  };
  input.addEventListener("input", (event) => /** @type {InputEvent} */ (event).isComposing || flush());
  input.addEventListener("compositionend", flush);
  input.onpaste = (event) => {
    event.preventDefault();
    type(encodePaste(event.clipboardData?.getData("text/plain") ?? "", screen.modes));
  };
  // While text is selected, the focus stays on the display, so that Ctrl+C copies.
  display.onclick = () => getSelection()?.isCollapsed && input.focus();
  display.onkeydown = (event) => event.ctrlKey || event.metaKey || event.shiftKey || input.focus();

  connect();
  const observer = new ResizeObserver(fit);
  observer.observe(display);
  signal.addEventListener("abort", () => {
    observer.disconnect();
    socket.close();
  });
  return () => input.focus();
}

/** @param {import("./screen.js").Cell[]} cells @param {number} cursor Column of the cursor, or -1. */
function lineElement(cells, cursor) {
  /** @type {{text: string, style: import("./rendition.js").Style, kind: string}[]} */
  const runs = [];
  const end = cells.findLastIndex(({ text, style }) => text !== " " || style.background || style.flags.length) + 1;
  cells.slice(0, Math.max(end, cursor + 1)).forEach(({ text, style }, column) => {
    // Other characters may come from fonts with other widths, so each gets a box.
    const kind = (text > "~" ? (WIDE.test(text) ? "box wide" : "box") : "") + (column === cursor ? " cursor" : "");
    const last = runs.at(-1);
    if (!kind && last?.kind === "" && last.style === style) last.text += text;
    else runs.push({ text, style, kind });
  });
  return h(
    "div",
    "",
    runs.map(({ text, style: { colour, background, flags }, kind }) =>
      h("span", { class: [kind, ...flags].join(" "), "--ink": colour || null, "--paper": background || null }, text),
    ),
  );
}
