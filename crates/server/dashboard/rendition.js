// Colours and attributes of terminal text, as set by SGR sequences.

/** @typedef {{colour: string, background: string, flags: string[]}} Style Colours are CSS values, and flags CSS classes. */

/** @type {Style} */
export const PLAIN = { colour: "", background: "", flags: [] };

const PALETTE =
  "2b303b f2777a 7fd18b e9c46a 7aa7ff d49cf0 63d0d8 d5d9e2 7c8496 ff9a9c a3e8ac ffe08f a3c2ff e6bcff 94e8ee ffffff".split(" ");
/** Flags by the code that sets them. That code plus 20 clears one, except that 22 clears both `bold` and `faint`. */
const FLAGS = ["", "bold", "faint", "italic", "underline", "", "", "inverse", "concealed", "struck"];

/** @param {Style} style @param {string} parameters */
export function applyRendition(style, parameters) {
  const groups = parameters.split(";").map((group) => group.split(":").map(Number));
  for (let group; (group = groups.shift());) {
    const [code, ...rest] = group;
    const field = (code >= 40 && code < 50) || code >= 100 ? "background" : "colour";
    if (code === 0) style = PLAIN;
    else if (code < 30) {
      const flag = FLAGS[code % 20];
      const others = style.flags.filter((other) => other !== flag && !(code === 22 && other === "bold"));
      style = { ...style, flags: code < 10 && flag && rest[0] !== 0 ? [...others, flag] : others };
    } else if (code === 38 || code === 48 || code === 58) {
      const [kind, ...values] = rest.length ? rest : groups.splice(0, groups[0]?.[0] === 2 ? 4 : 2).flat();
      if (code !== 58) style = { ...style, [field]: kind === 2 ? `rgb(${values.slice(-3)})` : indexed(values[0] & 255) };
    } else if (code === 39 || code === 49) style = { ...style, [field]: "" };
    else if (code < 48 || (code >= 90 && code < 108))
      style = { ...style, [field]: indexed((code % 10) + (code >= 90 ? 8 : 0)) };
  }
  return style;
}

/** Returns one of xterm's 256 colours. @param {number} index */
function indexed(index) {
  if (index < 16) return `#${PALETTE[index]}`;
  if (index >= 232) return `rgb(${Array(3).fill(8 + 10 * (index - 232))})`;
  return `rgb(${[36, 6, 1].map((step) => Math.floor((index - 16) / step) % 6).map((level) => level && 55 + 40 * level)})`;
}
