// Encodes keys and pasted text as xterm does.

/** @type {Record<string, string>} */
const LETTERS = {
  ArrowUp: "A",
  ArrowDown: "B",
  ArrowRight: "C",
  ArrowLeft: "D",
  Home: "H",
  End: "F",
  F1: "P",
  F2: "Q",
  F3: "R",
  F4: "S",
};
/** @type {Record<string, number>} */
const NUMBERS = { Insert: 2, Delete: 3, PageUp: 5, PageDown: 6, F5: 15, F6: 17, F7: 18, F8: 19, F9: 20, F10: 21 };
/** @type {Record<string, string>} */
const CONTROLS = { Enter: "\r", Backspace: "\x7f", Tab: "\t", Escape: "\x1b" };

/**
 * Returns a key's input, or `null` if the browser handles it: text, Shift+Tab, and the shortcuts for copying and pasting.
 * @param {{key: string} & Partial<Record<"ctrlKey" | "altKey" | "shiftKey" | "metaKey", boolean>>} event
 * @param {Set<string>} modes
 */
export function encodeKey({ key, ctrlKey = false, altKey = false, shiftKey = false, metaKey = false }, modes) {
  if (metaKey || (shiftKey && (key === "Tab" || key === "Insert"))) return null;
  const modifiers = 1 + Number(shiftKey) + 2 * Number(altKey) + 4 * Number(ctrlKey);
  if (LETTERS[key]) {
    return (modifiers > 1 ? `\x1b[1;${modifiers}` : modes.has("?1") || key.startsWith("F") ? "\x1bO" : "\x1b[") + LETTERS[key];
  }
  if (NUMBERS[key]) return `\x1b[${NUMBERS[key]}${modifiers > 1 ? `;${modifiers}` : ""}~`;
  if (CONTROLS[key]) return (altKey ? "\x1b" : "") + CONTROLS[key];
  // Ctrl and Alt together are AltGr, which types text.
  if (ctrlKey && !altKey && /^[ @a-z[\\\]^_]$/.test(key)) return String.fromCharCode(key.charCodeAt(0) & 31);
  return altKey && !ctrlKey && /^[a-z.]$/.test(key) ? `\x1b${key}` : null;
}

/** Removes control characters, so that pasted text cannot end a bracketed paste. @param {string} text @param {Set<string>} modes */
export function encodePaste(text, modes) {
  const input = text.replace(/\r?\n/g, "\r").replace(/[^\P{Cc}\r\t]/gu, "");
  return modes.has("?2004") ? `\x1b[200~${input}\x1b[201~` : input;
}
