// The tab of the files that a machine has changed.

import { json } from "./api.js";
import { button, h, render } from "./dom.js";
import { bytes, clock, count, number } from "./format.js";
import { effectsTable } from "./history.js";
import { badge, empty, failure } from "./widgets.js";

const CHANGES_MAX = 500;
const LINES_MAX = 2000;
/** Patches are expanded until they have this many lines together. */
const EXPANDED_LINES = 200;

/** @type {import("./machine.js").Tab} */
export function diffTab(root, _cluster, id, signal) {
  const path = h("input", { placeholder: "All paths", "aria-label": "Path", pattern: "/.*", title: "An absolute path" });
  const [form, body] = [h("form", "toolbar", path, h("button", "", "Compare")), h("div", "stack")];
  let latest = new AbortController();
  const compare = async () => {
    latest.abort();
    latest = new AbortController();
    const current = AbortSignal.any([signal, latest.signal]);

    const paths = path.value ? [path.value] : [];
    const scope = `${path.value && `under ${path.value} `}between the machine's fork and ${clock(Date.now())}`;
    body.replaceChildren(empty("Comparing…"));
    try {
      /** @type {Wire.Diff} */
      const { changes, effects, incomplete = {} } = await json("diffs", current, { body: { new: id, patch: true, paths } });
      const cut = changes.length > CHANGES_MAX ? ` The first ${CHANGES_MAX} are shown; enter a path to see others.` : "";
      const listed = new Set(changes.map((change) => change.path));
      const missing = Object.entries(incomplete).filter(([other]) => !listed.has(other));
      let lines = 0;
      const isExpanded = (/** @type {Wire.Change} */ { patch = "" }) => (lines += patch.split("\n").length) < EXPANDED_LINES;
      body.replaceChildren();
      render(
        body,
        h("p", "muted", `${count(changes.length, "change")} ${scope}.${cut}`),
        missing.map(([other, cause]) => h("p", "notice warn", `${other} is not compared: ${cause}.`)),
        changes.slice(0, CHANGES_MAX).map((change) => changeItem(change, isExpanded(change))),
        effectsTable(effects),
      );
    } catch (error) {
      if (!current.aborted) body.replaceChildren(failure(error), button("Try again", compare));
    }
  };
  form.onsubmit = (event) => {
    event.preventDefault();
    compare();
  };
  root.append(form, body);
  return compare;
}

/** @param {Wire.Change} change @param {boolean} isExpanded */
function changeItem({ path, change, old, new: now, patch }, isExpanded) {
  const file = now ?? old;
  const mode = old && now && old.mode !== now.mode && `mode ${old.mode.toString(8)} → ${now.mode.toString(8)}`;
  const summary = [
    badge(change, change === "added" ? "good" : change === "removed" ? "bad" : "warn"),
    h("span", "mono grow", path),
    h("span", "muted", mode || (file?.kind === "file" ? bytes(file.size_bytes) : file?.kind)),
  ];
  if (!patch?.includes("\n@@ ")) return h("div", "item", h("div", "summary", summary));
  const item = h("details", { class: "item", open: isExpanded }, h("summary", "summary", summary));
  item.addEventListener("toggle", () => item.append(patchLines(patch)), { once: true });
  return item;
}

/** @param {string} patch */
function patchLines(patch) {
  const lines = patch.replace(/\n$/, "").split("\n");
  const hunks = lines.slice(
    Math.max(
      0,
      lines.findIndex((line) => line.startsWith("@@")),
    ),
  );
  const tone = (/** @type {string} */ line) => ({ "+": "good", "-": "bad", "@": "muted" })[line[0]] ?? "";
  return h(
    "pre",
    { class: "patch", tabindex: 0 },
    hunks.slice(0, LINES_MAX).map((line) => h("div", tone(line), line)),
    hunks.length > LINES_MAX && h("div", "muted", `${number(hunks.length - LINES_MAX)} more lines; see farfork diff`),
  );
}
