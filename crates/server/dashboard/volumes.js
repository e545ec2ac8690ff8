// The view of volumes.

import { h, oncePerFrame, render } from "./dom.js";
import { ago, bytes } from "./format.js";
import { splitName } from "./names.js";
import { badge, empty, heading, listing } from "./widgets.js";

const COLUMNS = ["Volume", "Size", "Data", "Writer", "Copies", "Created"];

/** @type {import("./main.js").View} */
export function volumesView(root, cluster, signal) {
  const body = h("div", "card", empty("Loading…"));
  root.append(heading("Volumes", "File systems that outlive machines. Data is the size before compression."), body);
  /** @type {Wire.Volume[] | undefined} */
  let volumes;

  /** @param {Wire.Volume} volume */
  const row = (volume) => {
    const { tenant, name } = splitName(volume.name);
    return [
      h("strong", "", cluster.qualify(tenant, name)),
      bytes(volume.size_bytes),
      bytes(volume.data_bytes),
      volume.writer ? cluster.machineLink(volume.writer.machine) : "–",
      volume.copies.length ? volume.copies.map((node) => cluster.nodeTagByName(node)) : badge("unavailable", "bad"),
      ago(volume.created_unix_ms),
    ];
  };
  const draw = oncePerFrame(() => {
    if (!volumes) return;
    const hint = cluster.isStandalone
      ? empty("Volumes need a cluster.")
      : empty("There are no volumes.", "farfork volume create NAME");
    render(body, volumes.length ? listing(COLUMNS, volumes, row) : hint);
  });
  cluster.watch(signal, draw);
  const loadVolumes = async () => {
    volumes = /** @type {{volumes: Wire.Volume[]} | null} */ (await cluster.ofCluster("volumes"))?.volumes ?? [];
    draw();
    return 3000 + volumes.length;
  };
  cluster.poll(signal, loadVolumes, body);
}
