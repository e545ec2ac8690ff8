// The view of the tree of forks, beside the selected machine.

import { h, oncePerFrame, render } from "./dom.js";
import { count, duration, micros, short, shortImage } from "./format.js";
import { buildTree } from "./lineage.js";
import { machinePanel } from "./machine.js";
import { Tree } from "./tree.js";
import { badge, checkbox, empty, heading, labelChips } from "./widgets.js";

/** @type {import("./main.js").View} */
export function machinesView(root, cluster, signal) {
  let imageNames = cluster.imageNames();
  let toReveal = "";

  /** @param {string} key */
  const groupName = (key) => {
    const [kind, id] = key.split(":");
    if (kind === "image") return imageNames.get(id) ?? `image ${shortImage(id)}`;
    return kind === "job"
      ? `job ${short(id)}`
      : ({ diff: "Readers for diffs", new: "Just started" }[kind] ?? "Origin not listed");
  };

  /** @param {import("./lineage.js").Row} row */
  const describe = ({ key, machine, matches }) => ({
    colour: cluster.nodeColour(machine?.node),
    cells: machine
      ? [
          h("span", "mono", short(key)),
          h("span", "labels", machine.state !== "running" && badge(machine.state), labelChips(machine.labels).slice(0, 8)),
          h("span", "host", machine.node && cluster.nodeName(machine.node)),
          h("span", "figure", machine.readyUs !== undefined && micros(machine.readyUs)),
          h("span", "figure age", duration(Date.now() - machine.createdMs)),
        ]
      : [h("strong", "", groupName(key)), h("span", "muted", count(matches, "machine"))],
  });

  /** @param {import("./cluster.js").Machine} machine */
  const searchText = ({ id, node, tenant, state, image = "", origin = image, labels }) =>
    [
      id,
      node && cluster.nodeName(node),
      tenant,
      state,
      imageNames.get(origin),
      ...Object.entries(labels).map((label) => label.join("=")),
    ]
      .join(" ")
      .toLowerCase();

  const draw = oncePerFrame(() => {
    imageNames = cluster.imageNames();
    const words = search.value.toLowerCase().split(" ").filter(Boolean);
    const groups = buildTree(cluster.machines, (machine) => {
      if (machine.state === "ended" && !ended.input.checked) return false;
      const text = words.length ? searchText(machine) : "";
      return words.every((word) => text.includes(word));
    });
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
  const search = h("input", { type: "search", placeholder: "ID, node or label", "aria-label": "Filter" });
  search.oninput = draw;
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
    if (id) machinePanel(side, cluster, id, signal);
    // On a narrow screen, the panel replaces the list.
    if (!list.offsetParent || (id && wasInPanel)) side.querySelector("h2")?.focus();
    else if (wasInPanel) tree.element.focus();
    draw();
  };
}
