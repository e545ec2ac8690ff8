// The tab of a machine's history: its events, checkpoints, connections and claims.

import { json } from "./api.js";
import { h, render } from "./dom.js";
import { ago, bytes, short } from "./format.js";
import { failure, link, table } from "./widgets.js";

/** @type {import("./machine.js").Tab} */
export function historyTab(root, cluster, id, signal) {
  const imageKey = (/** @type {string} */ image) => {
    const tenant = cluster.machines.get(id)?.tenant;
    return tenant && image ? cluster.imageKey(tenant, image) : image;
  };
  return async () => {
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
                h("span", "", describe(event, imageKey)),
                h("span", "muted", link("machines", event.machine), ` · ${ago(event.unix_ms)}`),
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
            claims.map((of) => [of.key, link("machines", of.machine), of.result]),
          ),
      );
    } catch (error) {
      render(root, failure(error));
    }
  };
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

/** @param {Wire.HistoryEvent} event @param {(image: string) => string} imageKey */
function describe({ id, kind, source = "", message }, imageKey) {
  switch (kind) {
    case "fork":
      return ["Forked from ", link("images", imageKey(source), message)];
    case "branch":
      return ["Branched from ", link("machines", source)];
    case "checkpoint":
      return `Checkpoint ${short(id)}${message ? `: ${message}` : ""}`;
    case "rollback":
      return `Rolled back to checkpoint ${short(source)}`;
    case "merge":
      return ["Merged the files of ", link("machines", source)];
    case "adopt":
      return ["Adopted ", link("machines", source)];
    case "move":
      return `Moved from ${source}`;
    default:
      return kind;
  }
}
