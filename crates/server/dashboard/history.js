// The tab of a machine's history: its events, checkpoints, connections and claims.

import { ApiError, json } from "./api.js";
import { h, render } from "./dom.js";
import { ago, bytes, short } from "./format.js";
import { isGenerated, isInternal, readableName } from "./names.js";
import { failure, link, table } from "./widgets.js";

const INTERVAL_MS = 3000;

/** @type {import("./machine.js").Tab} */
export function historyTab(root, cluster, id, signal) {
  let nextLoadMs = 0;
  const load = async () => {
    if (root.hidden || performance.now() < nextLoadMs) return 200;

    try {
      /** @type {Wire.History} */
      const { events, checkpoints, effects, claims } = await json(`histories/${id}`, signal);
      render(
        root,
        h(
          "ol",
          "timeline",
          events
            .toReversed()
            .map((event) =>
              h(
                "li",
                { "data-key": event.unix_ms },
                h("span", "", describe(cluster, cluster.machines.get(id), event)),
                h("span", "muted", cluster.machineLink(event.machine), ` · ${ago(event.unix_ms)}`),
              ),
            ),
        ),
        checkpoints.length > 0 &&
          table(
            ["Checkpoint", "Message", "Saved"],
            checkpoints.map((of) => [h("span", "mono", short(of.id)), of.message, ago(of.unix_ms)]),
          ),
        effectsTable(effects),
        claims.length > 0 &&
          table(
            ["Claim", "Won by", "Result"],
            claims.map((of) => [of.key, cluster.machineLink(of.machine), of.result]),
          ),
      );
    } catch (error) {
      if (!(error instanceof ApiError) || ![400, 404].includes(error.status)) throw error;
      render(root, failure(error));
    }

    nextLoadMs = performance.now() + INTERVAL_MS;
    return 200;
  };
  cluster.poll(signal, load, root);
}

/** @param {Wire.Effect[]} effects */
export function effectsTable(effects) {
  const rows = effects.map((of) => [
    `${of.name ?? of.address}:${of.port} (${of.protocol})`,
    bytes(of.sent_bytes),
    bytes(of.received_bytes),
  ]);
  return rows.length > 0 && table(["Connection", "Sent", "Received"], rows);
}

/**
 * @param {import("./cluster.js").Cluster} cluster
 * @param {import("./cluster.js").Machine | undefined} machine
 * @param {Wire.HistoryEvent} event
 */
function describe(cluster, machine, { id, kind, source = "", message }) {
  switch (kind) {
    case "fork": {
      const image = machine && source ? cluster.imageKey(machine.tenant, source) : source;
      const isNamed = message && !isInternal(message) && !isGenerated(message);
      const template = !isNamed && machine?.origin === image && machine.template;
      return ["Forked from ", link("images", image, template || (message && readableName(message)))];
    }
    case "branch":
      return ["Branched from ", cluster.machineLink(source)];
    case "checkpoint":
      return `Checkpoint ${short(id)}${message ? `: ${message}` : ""}`;
    case "rollback":
      return `Rolled back to checkpoint ${short(source)}`;
    case "merge":
      return ["Merged the files of ", cluster.machineLink(source)];
    case "adopt":
      return ["Adopted ", cluster.machineLink(source)];
    case "move":
      return `Moved from ${source}`;
    default:
      return kind;
  }
}
