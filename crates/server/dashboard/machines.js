// The view of the tree of forks, beside the selected machine.

import { json } from "./api.js";
import { h, oncePerFrame, render } from "./dom.js";
import { count, duration, micros, short } from "./format.js";
import { buildTree } from "./lineage.js";
import { machinePanel } from "./machine.js";
import { Tree } from "./tree.js";
import { badge, checkbox, empty, failure, heading, labelChips } from "./widgets.js";

/** A shorter word would match most IDs by chance. */
const ID_DIGITS_MIN = 4;
const FULL_ID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/;

/** @type {import("./main.js").View} */
export function machinesView(root, cluster, signal) {
  let templateOf = cluster.templateFinder();
  let showsTenants = false;
  let toReveal = "";

  /** @param {import("./lineage.js").Row} row */
  const describe = ({ key, machine, group, matches }) => ({
    colour: cluster.nodeColour(machine?.node),
    cells: machine
      ? [
          machine.name ? h("span", { class: "name clip", title: machine.name }, machine.name) : h("span", "mono", short(key)),
          machine.state !== "running" && badge(machine.state, machine.state === "unknown" ? "warn" : ""),
          h("span", "labels", labelChips(machine.labels).slice(0, 8)),
          h("span", "host", machine.node && cluster.nodeName(machine.node)),
          h("span", "figure", machine.readyUs !== undefined && micros(machine.readyUs)),
          h("span", "figure age", duration(Date.now() - machine.createdMs)),
        ]
      : group && [
          h("strong", "", groupName(group)),
          showsTenants && badge(`tenant ${group.tenant}`, "info"),
          h("span", "muted", count(matches, "machine")),
        ],
  });

  /** @param {import("./cluster.js").Machine} machine */
  const searchText = (machine) =>
    [
      machine.name,
      machine.node && cluster.nodeName(machine.node),
      machine.state,
      `${machine.tenant}/${templateOf(machine) ?? ""}`,
      ...Object.entries(machine.labels).map((label) => label.join("=")),
    ]
      .join(" ")
      .toLowerCase();

  const draw = oncePerFrame(() => {
    templateOf = cluster.templateFinder();
    const words = search.value.toLowerCase().split(" ").filter(Boolean);
    const isWanted = (/** @type {import("./cluster.js").Machine} */ machine) => {
      if (machine.state === "ended" && !ended.input.checked) return false;
      const text = words.length ? searchText(machine) : "";
      return words.every((word) => text.includes(word) || (word.length >= ID_DIGITS_MIN && machine.id.includes(word)));
    };
    const groups = buildTree(cluster.machines, isWanted, templateOf, words);
    showsTenants = groups.some(({ group }) => group && !cluster.isOwn(group.tenant));
    tree.update(groups);
    if (toReveal && tree.reveal(toReveal)) toReveal = "";
    render(
      total,
      cluster.isLoaded &&
        count(
          groups.reduce((sum, group) => sum + group.matches, 0),
          "machine",
        ),
    );
    const hint = words.length
      ? empty("No machine matches the filter.")
      : empty("No machines are running.", "farfork fork TEMPLATE -n 10");
    render(placeholder, !groups.length && (cluster.isLoaded ? hint : empty("Loading…")));
  });

  const tree = new Tree(describe, (id) => (location.hash = `#/machines/${id}`));
  const [total, placeholder, side] = [h("span"), h("div"), h("section", { class: "card panel", "aria-label": "Machine" })];
  const search = h("input", { type: "search", placeholder: "Name, ID, node or label", "aria-label": "Filter" });
  search.oninput = () => {
    tree.resetForFilter(search.value.trim() !== "");
    draw();
  };
  const ended = checkbox("Show ended", () => {
    cluster.wantEnded();
    draw();
  });
  const columns = h(
    "div",
    { class: "columns", "aria-hidden": "true" },
    h("span", "labels", "Machine"),
    h("span", "host", "Node"),
    h("span", "figure", "Ready in"),
    h("span", "figure age", "Age"),
  );
  const list = h("section", "card list", h("div", "toolbar", search, ended.label), columns, placeholder, tree.element);
  root.append(heading("Machines", total), h("div", "split", list, side));
  cluster.watch(signal, draw);
  cluster.poll(signal, async () => (tree.draw(), 1000));

  return (id, signal) => {
    const wasInPanel = side.contains(document.activeElement);
    tree.selected = toReveal = id;
    side.hidden = !id;
    side.replaceChildren();
    if (FULL_ID.test(id)) machinePanel(side, cluster, id, signal);
    else if (id) resolve(side, id, signal);
    // On a narrow screen, the panel replaces the list.
    if (!list.offsetParent || (id && wasInPanel)) side.querySelector("h2")?.focus();
    else if (wasInPanel) tree.element.focus();
    draw();
  };
}

/**
 * Replaces a name or a short ID in the address by the full ID.
 * @param {HTMLElement} panel @param {string} given @param {AbortSignal} signal
 */
async function resolve(panel, given, signal) {
  panel.append(empty("Loading…"));
  try {
    // Unlike a machine's details, its history is also found while it is paused.
    const { id } = /** @type {Wire.History} */ (await json(`histories/${given}`, signal));
    location.replace(`#/machines/${id}`);
  } catch (error) {
    const close = h("a", { href: "#/machines", class: "button" }, "Close");
    if (!signal.aborted) render(panel, h("div", "title", failure(error), close));
  }
}

/** @param {import("./lineage.js").Group} group */
function groupName({ kind, id }) {
  if (kind === "template") return id;
  if (kind === "image" || kind === "job") return `${kind} ${short(id.split("@")[0])}`;
  return { diff: "Readers for diffs", new: "Just started", other: "Origin not listed" }[kind];
}
