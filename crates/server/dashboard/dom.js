// Builds and updates elements. Strings always become text nodes, never markup.

/** @typedef {Node | string | false | null | undefined} Leaf */
/** @typedef {Leaf | (Leaf | Leaf[])[]} Child */
/** @typedef {Record<string, string | number | boolean | null | undefined>} Attributes */

/**
 * Creates an element. An attribute whose name starts with `--` sets a CSS variable.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string | Attributes} [attributes] A string is the class.
 * @param {...Child} children
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(typeof attributes === "string" ? { class: attributes || null } : attributes)) {
    if (value === false || value === null || value === undefined) continue;
    if (name.startsWith("--")) element.style.setProperty(name, String(value));
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...toNodes(children));
  return element;
}

/** @param {Child} label @param {() => void} action @param {Attributes} [attributes] */
export function button(label, action, attributes = {}) {
  return Object.assign(h("button", { type: "button", ...attributes }, label), { onclick: action });
}

/**
 * Sets an element's children. Existing nodes are updated in place, which preserves focus, selection and open `details`.
 * An element is reused only for the same `data-key` and `href`, so a row or a link never turns into another one.
 * @param {Element} parent
 * @param {...Child} children
 */
export function render(parent, ...children) {
  const unused = Map.groupBy([...parent.childNodes].reverse(), keyOf);
  const nodes = toNodes(children).map((node) => {
    const old = unused.get(keyOf(node))?.pop();
    if (old instanceof HTMLElement && node instanceof HTMLElement) update(old, node);
    else if (old && old.nodeValue !== node.nodeValue) old.nodeValue = node.nodeValue;
    return old ?? node;
  });
  for (const old of [...unused.values()].flat()) old.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    // Moving a node removes its focus, so the focused node stays in place and the others move.
    if (node === next || (node.parentNode === parent && node.contains(document.activeElement))) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {Node} node */
const keyOf = (node) => (node instanceof HTMLElement ? `${node.tagName} ${node.dataset.key} ${node.getAttribute("href")}` : "");

/** @param {HTMLElement} old @param {HTMLElement} wanted */
function update(old, wanted) {
  for (const name of new Set([...old.getAttributeNames(), ...wanted.getAttributeNames()])) {
    const value = wanted.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue;
    if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  old.onclick = wanted.onclick;
  render(old, [...wanted.childNodes]);
}

/** @param {Child[]} children */
function toNodes(children) {
  return children.flat(2).flatMap((child) => (child ? [typeof child === "string" ? new Text(child) : child] : []));
}

/** Returns a function that calls `draw` once before the next frame, however often it is called. @param {() => void} draw */
export function oncePerFrame(draw) {
  let isScheduled = false;
  return () => {
    if (isScheduled) return;
    isScheduled = true;
    requestAnimationFrame(() => {
      isScheduled = false;
      draw();
    });
  };
}
