// The view of nodes and their load, quotas and recent events.

import { h, oncePerFrame, render } from "./dom.js";
import { ago, bytes, count, duration, number } from "./format.js";
import { readableName } from "./names.js";
import { badge, card, empty, facts, heading, link, meter } from "./widgets.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */

/** @type {import("./main.js").View} */
export function nodesView(root, cluster, signal) {
  const overview = h("div", "stack");
  const events = h("div");
  const quotas = h("div", "stack");
  const draw = oncePerFrame(() => {
    const cards = cluster.nodes.map((node) => nodeCard(cluster, node));
    render(overview, totals(cluster), h("div", "grid", cards));
    render(events, activity(cluster));
  });
  root.append(
    heading(
      "Nodes",
      cluster.who.tenant !== null && "The nodes that your tenant is known to use. Their load includes other tenants.",
    ),
    overview,
    h("div", "grid halves", card("Recent events", events), card("Quotas", quotas)),
  );

  cluster.watch(signal, draw);
  cluster.poll(signal, () => cluster.loadNodes(), overview);
  const loadQuotas = async () => {
    const tenants = /** @type {{tenants: Wire.Quota[]} | null} */ (await cluster.ofCluster("quotas"))?.tenants ?? [];
    const hint = cluster.isStandalone ? "Quotas need a cluster." : "No tenant holds resources.";
    render(quotas, tenants.length ? tenants.map(quota) : empty(hint));
    return 10_000;
  };
  cluster.poll(signal, loadQuotas, quotas);
}

/** @param {Cluster} cluster */
function totals({ machines, nodes, isLoaded, silentSinceMs, problems }) {
  const states = { running: 0, paused: 0, ended: 0, unknown: 0 };
  for (const machine of machines.values()) states[machine.state]++;
  const up = nodes.filter((node) => !node.error && (node.member?.life ?? "up") === "up");
  const isConnected = silentSinceMs === null;
  return facts(
    {
      "Nodes up": isConnected && nodes.length ? `${up.length} of ${nodes.length}` : "–",
      "Running machines": isConnected && isLoaded ? number(states.running) : "–",
      "Paused machines": isConnected && isLoaded && !problems.has("paused") ? number(states.paused) : "–",
      "Machines in an unknown state": isConnected && states.unknown > 0 && number(states.unknown),
      "Forks per second": isConnected ? up.reduce((sum, node) => sum + rate(node, "forks"), 0).toFixed(1) : "–",
    },
    "totals",
  );
}

/** @param {import("./cluster.js").Host} node @param {"forks" | "wire_bytes" | "served_bytes"} counter */
function rate({ facts, previous }, counter) {
  if (!facts || !previous || facts.uptime_ms <= previous.uptime_ms) return 0;
  return (1000 * Math.max(0, facts[counter] - previous[counter])) / (facts.uptime_ms - previous.uptime_ms);
}

/** @param {Cluster} cluster @param {import("./cluster.js").Host} node */
function nodeCard(cluster, node) {
  const { id, member, facts: report, error } = node;
  if (cluster.silentSinceMs !== null) {
    return card([cluster.nodeTag(id), id === cluster.who.node ? badge("no response", "bad") : badge("unknown")]);
  }

  const life = member && member.life !== "up" ? member.life : error ? "no response" : "up";
  const title = [
    cluster.nodeTag(id),
    id === cluster.leader && life === "up" && badge("leader", "info"),
    member?.is_draining ? badge("draining", "warn") : member?.is_cordoned && badge("cordoned", "warn"),
    badge(life, life === "up" ? "good" : life === "lost" ? "bad" : "warn"),
  ];
  if (error || !report) return card(title, empty(error ?? ""));
  const { memory, cores, busy_cpu_millis: busy, disk_total_bytes: disk, disk_free_bytes: free } = report;
  const transfer = (/** @type {"wire_bytes" | "served_bytes"} */ counter) =>
    rate(node, counter) ? `${bytes(rate(node, counter))}/s` : bytes(report[counter]);
  return card(
    title,
    h(
      "p",
      "muted",
      [member?.address, member?.role, `v${report.version}`, `up ${duration(report.uptime_ms)}`].filter(Boolean).join(" · "),
    ),
    meter("Machines", report.running, null, number),
    cpuLoad(busy / 1000, cores),
    meter("Machine memory", memory.used_bytes, memory.limit_bytes ?? member?.capacity.memory_bytes ?? memory.total_bytes, bytes),
    memory.available_bytes !== null &&
      meter("Host memory", memory.total_bytes - memory.available_bytes, memory.total_bytes, bytes),
    !!disk && free !== undefined && meter("Disk", disk - free, disk, bytes),
    facts(
      {
        Forks: number(report.forks),
        Images: number(report.images.length),
        Received: transfer("wire_bytes"),
        Sent: transfer("served_bytes"),
      },
      "figures",
    ),
  );
}

/** @param {number} busy CPUs that the node's machines use. @param {number} cores */
function cpuLoad(busy, cores) {
  const percent = (/** @type {number} */ used) => `${Math.round((100 * used) / cores)}%`;
  return meter("CPU load", busy, cores, percent, (limit) => count(limit, "CPU"));
}

/** @param {Wire.Quota} quota */
function quota({ tenant, used, limits }) {
  return h(
    "div",
    "quota",
    h("h3", "", tenant),
    meter("Machines", used.machines, limits.machines, number),
    meter("RAM", used.memory_bytes, limits.memory_bytes, bytes),
    meter("vCPUs", used.vcpus, limits.vcpus, number),
    meter("Stored", used.stored_bytes, limits.stored_bytes, bytes),
    meter("Builds", used.builds, limits.builds, number),
  );
}

/** @param {Cluster} cluster */
function activity(cluster) {
  if (!cluster.activity.length) return empty("No events yet.");
  return h(
    "ul",
    "events",
    cluster.activity.map((event) => {
      const { machine, job, name, reason, message } = event;
      const subject =
        event.count > 1
          ? count(event.count, "machine")
          : machine
            ? link("machines", machine, name ?? cluster.machines.get(machine)?.name)
            : job
              ? link("jobs", job, name)
              : name && readableName(name);
      const note = machine ? reason : (message ?? reason);
      return h(
        "li",
        { "data-key": `${event.type} ${machine ?? job ?? name}` },
        h("code", "", event.type),
        h("span", "", subject, " ", h("span", "muted", note)),
        h("time", "muted", ago(event.unix_ms)),
      );
    }),
  );
}
