// The panel of one machine, with its tabs.

import { machineActions } from "./actions.js";
import { ApiError, json } from "./api.js";
import { diffTab } from "./diff.js";
import { button, h, render } from "./dom.js";
import { ago, bytes, count, duration, micros, plain, short } from "./format.js";
import { historyTab } from "./history.js";
import { imageNames, keyResolver } from "./images.js";
import { terminalTab } from "./terminal.js";
import { badge, empty, facts, failure, labelChips, link, output } from "./widgets.js";

/**
 * Fills `root` when the tab is first shown. It may return a function that is called each time the tab is shown.
 * @typedef {(root: HTMLElement, cluster: import("./cluster.js").Cluster, id: string, signal: AbortSignal) => (() => void) | void} Tab
 */

/** @type {(...arguments_: Parameters<Tab>) => void} */
export function machinePanel(root, cluster, id, signal) {
  const mayRun = cluster.who.level !== "read";
  const kinds = Object.entries({
    Details: detailsTab,
    ...(mayRun && { Terminal: terminalTab, Diff: diffTab }),
    History: historyTab,
  });
  const panels = kinds.map(([name]) => h("div", { role: "tabpanel", "aria-label": name, class: name.toLowerCase() }));
  const tabs = kinds.map(([name], index) => button(name, () => show(index), { role: "tab" }));
  /** @type {Map<number, ReturnType<Tab>>} */
  const started = new Map();
  const show = (/** @type {number} */ shown) => {
    tabs.forEach((tab, index) => {
      [tab.ariaSelected, tab.tabIndex, panels[index].hidden] = [
        String(index === shown),
        index === shown ? 0 : -1,
        index !== shown,
      ];
    });
    if (!started.has(shown)) started.set(shown, kinds[shown][1](panels[shown], cluster, id, signal));
    started.get(shown)?.();
  };
  const tablist = h("div", { role: "tablist" }, tabs);
  // Arrow keys only move the focus, because showing a tab can start a shell or a diff.
  tablist.onkeydown = ({ key, target }) => {
    const step = key === "ArrowRight" ? 1 : key === "ArrowLeft" ? -1 : 0;
    if (step) tabs.at((tabs.findIndex((tab) => tab === target) + step) % tabs.length)?.focus();
  };
  const title = h("h2", { tabindex: -1 });
  const actions = mayRun ? machineActions(cluster, id, signal) : undefined;
  const close = h("a", { href: "#/machines", class: "button" }, "Close");
  root.append(h("div", "title", title, h("div", "toolbar", actions?.buttons, close), actions?.notice), tablist, ...panels);
  cluster.watch(signal, () => {
    const { name, state, node } = cluster.machines.get(id) ?? {};
    render(
      title,
      h("span", name ? "name" : "mono", name ?? short(id)),
      state && badge(state, state === "running" ? "good" : state === "unknown" ? "warn" : ""),
      node && cluster.nodeTag(node),
    );
  });
  show(0);
}

/** @type {Tab} */
function detailsTab(root, cluster, id, signal) {
  /** @type {string | undefined} */
  let shownState;
  let nextLoadMs = 0;
  const load = async () => {
    const known = cluster.machines.get(id);
    if (root.hidden || (known?.state === shownState && performance.now() < nextLoadMs)) return 200;

    if (known?.state === "paused") {
      render(root, summary(cluster, known), empty("The machine is paused, and uses no memory."));
    } else {
      try {
        render(root, details(cluster, await json(`machines/${id}`, signal)));
      } catch (error) {
        if (!(error instanceof ApiError) || ![400, 404].includes(error.status)) throw error;
        // No node has the details of a machine that has ended while it was paused, or with its node.
        render(root, known?.state === "ended" ? summary(cluster, known) : failure(error));
      }
    }

    shownState = known?.state;
    nextLoadMs = performance.now() + (shownState === "paused" ? 500 : 3000);
    return 200;
  };
  cluster.poll(signal, load, root);
}

/**
 * Lists the facts that need no request.
 * @param {import("./cluster.js").Cluster} cluster @param {import("./cluster.js").Machine} machine
 */
function summary(cluster, machine) {
  return facts({
    ID: h("span", "mono", machine.id),
    State: machine.state,
    Ended: machine.state === "ended" && machine.reason,
    ...origins(cluster, machine),
    Forked: ago(machine.createdMs),
    "Ready in": machine.readyUs !== undefined && micros(machine.readyUs),
  });
}

/** @param {import("./cluster.js").Cluster} cluster @param {import("./cluster.js").Machine} machine */
function origins(cluster, machine) {
  const chips = labelChips(machine.labels);
  return {
    Template: cluster.templateFinder()(machine),
    Tenant: machine.tenant,
    Labels: chips.length > 0 && chips,
    Parent: machine.parent && cluster.machineLink(machine.parent),
  };
}

/** @param {import("./cluster.js").Cluster} cluster @param {Wire.MachineDetails} details */
function details(cluster, { machine, usage, residency, console }) {
  const { ended, ready, task, memory_bytes: ram, vcpus, volumes = [] } = machine;
  const known = cluster.machines.get(machine.id);
  const image = keyResolver(cluster)(cluster.imageKey(machine.tenant, machine.image_digest ?? machine.image));
  return [
    facts({
      ID: h("span", "mono", machine.id),
      State: machine.lifecycle,
      Ended: ended && `${ended.reason}: ${ended.detail}`,
      ...(known && origins(cluster, known)),
      Image: [
        link("images", image, imageNames(cluster).get(image)),
        residency && `, ${residency.settled_percent}% on this node`,
      ],
      Size: `${bytes(ram)} of RAM, ${count(vcpus, "vCPU")}`,
      Volumes:
        volumes.length > 0 &&
        volumes.map(({ name, path, mode = "rw" }) => h("div", "", `${name} at `, h("code", "", path), ` (${mode})`)),
      Task: task && [`${task.task} of job `, link("jobs", task.job)],
      Forked: ago(machine.created_unix_ms),
      "Ready in": machine.ready_us !== undefined && micros(machine.ready_us),
      "Lifetime left": !ended && machine.ends_unix_ms !== undefined && duration(machine.ends_unix_ms - Date.now()),
      "Host name": ready?.hostname,
      Address: ready?.address,
      Memory: usage && `${bytes(usage.private_bytes)} private, ${bytes(usage.pss_bytes)} with its share of shared pages`,
      "CPU time": usage && micros(usage.cpu_us),
    }),
    console.tail && output("Serial console", plain(console.tail)),
  ];
}
