// A keyboard-operated tree that has elements only for the rows in view.

import { h, oncePerFrame, render } from "./dom.js";
import { visibleRows } from "./lineage.js";

/** @typedef {import("./lineage.js").Row} Row */

const ROW_PIXELS = 32;
const OVERSCAN_ROWS = 8;
/** Deeper rows are not indented further once their ID, state, node and time would no longer fit. */
const [CELLS_PIXELS, INDENT_PIXELS] = [316, 18];

export class Tree {
  /** Key of the row that is open. */
  selected = "";
  #content = h("div", { class: "rows", role: "presentation", "--row": `${ROW_PIXELS}px`, "--indent": `${INDENT_PIXELS}px` });
  element = h("div", { class: "tree", role: "tree", tabindex: 0, "aria-label": "Machines" }, this.#content);
  /** @type {Row[]} */
  #groups = [];
  /** @type {Row[]} */
  #rows = [];
  /** @type {Set<string>} */
  #collapsedWithoutFilter = new Set();
  #collapsed = this.#collapsedWithoutFilter;
  /** Key of the row that the keyboard is on. */
  #active = "";

  /** @param {(row: Row) => {colour: string, cells: import("./dom.js").Child}} describe @param {(key: string) => void} open */
  constructor(describe, open) {
    this.describe = describe;
    this.open = open;
    this.element.onscroll = () => this.draw();
    this.element.onkeydown = (event) => this.#press(event);
    new ResizeObserver(oncePerFrame(() => this.draw())).observe(this.element);
  }

  /** @param {Row[]} groups */
  update(groups = this.#groups) {
    [this.#groups, this.#rows] = [groups, visibleRows(groups, this.#collapsed)];
    this.#content.style.height = `${this.#rows.length * ROW_PIXELS}px`;
    this.draw();
  }

  /** Expands all rows for a new filter, so that none hides a match, until it is cleared. @param {boolean} hasFilter */
  resetForFilter(hasFilter) {
    this.#collapsed = hasFilter ? new Set() : this.#collapsedWithoutFilter;
    this.element.scrollTop = 0;
  }

  /** Scrolls to a row and puts the keyboard on it. Returns whether it exists. @param {string} key */
  reveal(key) {
    const top = this.#rows.findIndex((row) => row.key === key) * ROW_PIXELS;
    if (top < 0) return false;
    this.#active = key;
    this.element.scrollTop = Math.min(top, Math.max(this.element.scrollTop, top + ROW_PIXELS - this.element.clientHeight));
    this.draw();
    return true;
  }

  draw() {
    // After the tree has shrunk, the old padding still holds the scroll position below the last row.
    const top = Math.min(this.element.scrollTop, this.#rows.length * ROW_PIXELS - this.element.clientHeight);
    const first = Math.max(0, Math.floor(top / ROW_PIXELS) - OVERSCAN_ROWS);
    const rows = this.#rows.slice(first, first + Math.ceil(this.element.clientHeight / ROW_PIXELS) + 2 * OVERSCAN_ROWS);
    const indentsMax = Math.max(1, Math.floor((this.element.clientWidth - CELLS_PIXELS) / INDENT_PIXELS));
    this.#content.style.paddingTop = `${first * ROW_PIXELS}px`;
    render(
      this.#content,
      rows.map((row) => this.#item(row, indentsMax)),
    );
    if (rows.some((row) => row.key === this.#active)) this.element.setAttribute("aria-activedescendant", this.#active);
    else this.element.removeAttribute("aria-activedescendant");
  }

  /** @param {Row} row @param {number} indentsMax */
  #item(row, indentsMax) {
    const { colour, cells } = this.describe(row);
    const guides = [];
    for (let at = row; at.parent && guides.length < indentsMax; at = at.parent) {
      const hasNext = at.position < at.parent.children.length - 1;
      guides.unshift(h("i", `guide ${hasNext ? "through" : ""} ${at === row ? "elbow" : ""}`));
    }
    const attributes = {
      id: row.key,
      "data-key": row.key,
      role: "treeitem",
      class: `${colour} ${row.machine?.state ?? "group"} ${row.key === this.#active ? "active" : ""}`,
      "aria-level": row.depth + 1,
      "aria-posinset": row.position + 1,
      "aria-setsize": (row.parent?.children ?? this.#groups).length,
      "aria-selected": String(row.key === this.selected),
      "aria-expanded": row.children.length > 0 && String(!this.#collapsed.has(row.key)),
    };
    const item = h("div", attributes, guides, h("i", "knot"), cells);
    item.onclick = ({ target }) => {
      this.#active = row.key;
      if (row.children.length && target instanceof Element && target.matches(".knot")) this.#toggle(row);
      else this.#choose(row);
    };
    return item;
  }

  /** @param {KeyboardEvent} event */
  #press(event) {
    const index = this.#rows.findIndex((row) => row.key === this.#active);
    const row = this.#rows[Math.max(0, index)];
    if (!row || event.ctrlKey || event.altKey || event.metaKey) return;
    const page = Math.floor(this.element.clientHeight / ROW_PIXELS);
    const move = (/** @type {number} */ by) =>
      this.reveal(this.#rows[Math.max(0, Math.min(this.#rows.length - 1, index + by))].key);
    const isCollapsed = this.#collapsed.has(row.key);
    /** @type {Record<string, () => unknown>} */
    const actions = {
      ArrowDown: () => move(1),
      ArrowUp: () => move(-1),
      PageDown: () => move(page),
      PageUp: () => move(-page),
      Home: () => move(-Infinity),
      End: () => move(Infinity),
      ArrowRight: () => (isCollapsed ? this.#toggle(row) : row.children.length && move(1)),
      ArrowLeft: () => (row.children.length && !isCollapsed ? this.#toggle(row) : this.reveal((row.parent ?? row).key)),
      Enter: () => this.#choose(row),
    };
    if (!actions[event.key]) return;
    event.preventDefault();
    // If the active row is gone, a key must not open or collapse another row.
    if (this.#active && index < 0 && event.key !== "End") move(-Infinity);
    else actions[event.key]();
  }

  /** @param {Row} row */
  #choose(row) {
    if (row.machine) this.open(row.key);
    else this.#toggle(row);
  }

  /** @param {Row} row */
  #toggle(row) {
    if (!this.#collapsed.delete(row.key)) this.#collapsed.add(row.key);
    this.update();
  }
}
