// Elements that several views share.

import { h } from "./dom.js";
import { message, number, short } from "./format.js";
import { readableName } from "./names.js";

/** @typedef {import("./dom.js").Child} Child */

const ROWS_MAX = 200;

/** @param {string} title @param {Child} [note] */
export const heading = (title, note) => h("div", "heading", h("h1", { tabindex: -1 }, title), h("p", "muted", note));

/** @param {Child} title @param {...Child} content */
export const card = (title, ...content) => h("section", "card", h("h2", "", title), ...content);

/** @param {string} text @param {"good" | "warn" | "bad" | "info" | ""} [tone] */
export const badge = (text, tone = "") => h("span", `badge ${tone}`, text);

/** @param {string} text @param {string} [command] A command that would fill the view. */
export const empty = (text, command) => h("div", "empty", h("p", "", text), command && h("code", "", command));

/** @param {unknown} error */
export const failure = (error) => h("p", { class: "notice bad", role: "alert" }, message(error));

/** @param {"machines" | "images" | "jobs"} view @param {string} id @param {string | null} [text] */
export const link = (view, id, text) =>
  h("a", { href: `#/${view}/${id}`, class: !text && "mono" }, text || short(id.split("@")[0]));

/** @param {Wire.Labels} labels */
export const labelChips = (labels) =>
  Object.entries(labels).map(([name, value]) =>
    h("span", "chip", `${name}=${name.startsWith("farfork.") ? readableName(value) : value}`),
  );

/** Lists the terms that have a value. @param {Record<string, Child>} terms @param {string} [kind] */
export function facts(terms, kind = "facts") {
  const given = Object.entries(terms).filter(([, value]) => value);
  return h(
    "dl",
    kind,
    given.map(([term, value]) => h("div", { "data-key": term }, h("dt", "", term), h("dd", "", value))),
  );
}

/**
 * @param {string} label @param {number} used @param {number | null} limit
 * @param {(value: number) => string} format @param {(value: number) => string} [formatLimit]
 */
export function meter(label, used, limit, format, formatLimit = format) {
  const share = limit === null ? 0 : Math.min(1, used / limit || 0);
  return h(
    "div",
    "meter",
    h("span", "muted", label),
    h("span", "", format(used), limit !== null && h("span", "muted", ` of ${formatLimit(limit)}`)),
    limit !== null && h("div", "bar", h("i", { class: share > 0.9 && "bad", "--share": share })),
  );
}

/** @param {string[]} columns @param {Child[][]} rows */
export function table(columns, rows) {
  const head = h(
    "thead",
    "",
    h(
      "tr",
      "",
      columns.map((name) => h("th", { scope: "col" }, name)),
    ),
  );
  const body = h(
    "tbody",
    "",
    rows.map((cells) =>
      h(
        "tr",
        "",
        cells.map((cell) => h("td", "", cell)),
      ),
    ),
  );
  return h("div", "scroll", h("table", "", head, body));
}

/** Tabulates the first items. @template T @param {string[]} columns @param {T[]} items @param {(item: T) => Child[]} row */
export const listing = (columns, items, row) =>
  h(
    "div",
    "listing",
    table(columns, items.slice(0, ROWS_MAX).map(row)),
    items.length > ROWS_MAX && empty(`and ${number(items.length - ROWS_MAX)} more`),
  );

/** @param {string} label @param {Child} text */
export const output = (label, text) => h("figure", "", h("figcaption", "", label), h("pre", { tabindex: 0 }, text));

/** @param {string} label @param {() => void} onChange */
export function checkbox(label, onChange) {
  const input = Object.assign(h("input", { type: "checkbox" }), { onchange: onChange });
  return { input, label: h("label", "check", input, label) };
}
