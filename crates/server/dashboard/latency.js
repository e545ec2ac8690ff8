// The view of the time that forks take, as histograms.

import { h, oncePerFrame, render } from "./dom.js";
import { count, micros, number } from "./format.js";
import { isBranch, isDiffReader } from "./lineage.js";
import { card, empty, facts, heading } from "./widgets.js";

/** Buckets in each factor of ten. */
const PER_DECADE = 10;

/** @type {import("./main.js").View} */
export function latencyView(root, cluster, signal) {
  const body = h("div", "stack");
  root.append(
    heading(
      "Latency",
      "Time from the start of a fork on its node until the machine is ready, for running and recently ended machines.",
    ),
    body,
  );
  cluster.wantEnded();
  cluster.watch(
    signal,
    oncePerFrame(() => {
      const machines = [...cluster.machines.values()].filter((machine) => machine.readyUs && !isDiffReader(machine));
      const times = (/** @type {(machine: import("./cluster.js").Machine) => unknown} */ isWanted) =>
        Float64Array.from(machines.filter(isWanted), (machine) => machine.readyUs ?? 0).sort();
      const all = times(() => true);
      if (!all.length) return render(body, h("div", "card", empty("No forks yet.", "farfork fork TEMPLATE -n 10")));
      // All charts share one axis, so that they can be compared.
      const decades = [Math.floor(Math.log10(all[0])), Math.floor(Math.log10(all[all.length - 1])) + 1];
      render(
        body,
        h(
          "div",
          "grid halves",
          card(
            "Forks of templates and images",
            histogram(
              times((machine) => !isBranch(machine, cluster.machines)),
              decades,
            ),
          ),
          card(
            "Branches of running machines",
            histogram(
              times((machine) => isBranch(machine, cluster.machines)),
              decades,
            ),
          ),
        ),
        h(
          "div",
          "grid",
          cluster.nodes.map(({ id }) =>
            card(
              cluster.nodeTag(id),
              histogram(
                times((machine) => machine.node === id),
                decades,
                cluster.nodeColour(id),
              ),
            ),
          ),
        ),
      );
    }),
  );
}

/** @param {Float64Array} sorted Microseconds. @param {number[]} decades Powers of ten at the ends of the axis. @param {string} [colour] */
function histogram(sorted, [low, high], colour = "") {
  if (!sorted.length) return empty("None yet.");
  const buckets = Array((high - low) * PER_DECADE).fill(0);
  for (const us of sorted) buckets[Math.floor((Math.log10(us) - low) * PER_DECADE)]++;
  const [tallest, edge] = [Math.max(...buckets), (/** @type {number} */ index) => micros(10 ** (low + index / PER_DECADE))];
  const labels = buckets.map((forks, index) => `${edge(index)} to ${edge(index + 1)}: ${count(forks, "fork")}`);
  const ticks = scale(tallest);
  const percentile = (/** @type {number} */ percent) => micros(sorted[Math.ceil((sorted.length * percent) / 100) - 1]);
  return [
    facts(
      { Count: number(sorted.length), p50: percentile(50), p90: percentile(90), p99: percentile(99), Max: percentile(100) },
      "figures",
    ),
    h(
      "div",
      { class: "chart", "--steps": ticks.length - 1 },
      h(
        "div",
        { class: "scale muted", "aria-hidden": "true" },
        ticks.map((forks) => h("span", "", number(forks))),
      ),
      h(
        "div",
        { class: `histogram ${colour}`, role: "img", "aria-label": labels.filter((_, index) => buckets[index]).join("; ") },
        buckets.map((forks, index) => h("i", { title: labels[index], "--share": forks && Math.max(0.02, forks / ticks[0]) })),
      ),
      h(
        "div",
        { class: "axis muted", "aria-hidden": "true" },
        Array.from({ length: high - low + 1 }, (_, decade) => h("span", "", h("span", "", edge(decade * PER_DECADE)))),
      ),
    ),
  ];
}

/** Returns at most five round, evenly spaced counts, from at least `tallest` down to 0. @param {number} tallest */
export function scale(tallest) {
  const power = 10 ** Math.max(0, Math.floor(Math.log10(tallest / 4)));
  const step = power * ([1, 2, 5].find((factor) => 4 * factor * power >= tallest) ?? 10);
  const steps = Math.ceil(tallest / step);
  return Array.from({ length: steps + 1 }, (_, index) => (steps - index) * step);
}
