// The view of templates.

import { json } from "./api.js";
import { h, oncePerFrame, render } from "./dom.js";
import { bytes, number } from "./format.js";
import { isDiffReader } from "./lineage.js";
import { isGenerated, splitName } from "./names.js";
import { badge, empty, heading, link, listing } from "./widgets.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */

const COLUMNS = ["Template", "Machines", "RAM", "vCPUs", "Disk", "Data", "Nodes"];

/** @type {import("./main.js").View} */
export function templatesView(root, cluster, signal) {
  const body = h("div", "card", empty("Loading…"));
  root.append(heading("Templates", "Saved machines that are ready to be forked. Data is the size before compression."), body);
  /** @type {Wire.Templates | undefined} */
  let list;
  /** @type {Map<string, string[]>} */
  let tags = new Map();

  const draw = oncePerFrame(() => {
    if (!list) return;
    const { templates, elsewhere = [], nodes = {}, unheard = [] } = list;
    const counts = machineCounts(cluster);
    const row = (/** @type {Wire.Template} */ template) => {
      const { tenant, name } = splitName(template.name);
      const { image, file_bytes: size, building, damage } = template;
      const names = tags.get(`${tenant}/${name}`) ?? [];
      const title = (names.length ? names : [name]).map((of) => cluster.qualify(tenant, of)).join(", ");
      const holders = Object.hasOwn(nodes, template.name) ? nodes[template.name] : [];
      return [
        [
          image ? link("images", cluster.imageKey(tenant, image.digest ?? image.id), title) : title,
          building && badge(`building: ${building.stage}`, "info"),
          !image && !building && !damage && !size && badge("unavailable", "warn"),
          damage && h("p", "notice bad", damage),
        ],
        number([name, ...names].reduce((sum, of) => sum + (counts.get(`${tenant}/${of}`) ?? 0), 0)),
        image && bytes(image.memory_bytes),
        image && number(image.vcpus),
        !!image?.disk_bytes && bytes(image.disk_bytes),
        !!size && bytes(size),
        cluster.isStandalone ? "this node" : holders.map((holder) => cluster.nodeTagByName(holder)),
      ];
    };
    const all = [...templates, ...elsewhere].sort((a, b) => a.name.localeCompare(b.name));
    render(
      body,
      unheard.length > 0 && h("p", "notice warn", `No response from ${unheard.join(", ")}; the list may be incomplete`),
      all.length ? listing(COLUMNS, all, row) : empty("There are no templates.", "farfork template build NAME"),
    );
  });
  cluster.watch(signal, draw);
  const loadTemplates = async () => {
    /** @type {Wire.Templates} */
    const loaded = await json("templates?cluster=true", signal);
    const all = [...loaded.templates, ...(loaded.elsewhere ?? [])];
    if (all.some(({ name }) => isGenerated(name))) tags = await loadTags(cluster);
    list = loaded;
    draw();
    return 5000 + 10 * all.length;
  };
  cluster.poll(signal, loadTemplates, body);
}

/** Counts the running and paused machines, by `TENANT/TEMPLATE`. @param {Cluster} cluster */
function machineCounts(cluster) {
  const templateOf = cluster.templateFinder();
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const machine of cluster.machines.values()) {
    const template = machine.state !== "ended" && !isDiffReader(machine) && templateOf(machine);
    const key = `${machine.tenant}/${template}`;
    if (template) counts.set(key, (counts.get(key) ?? 0) + 1);
  }
  return counts;
}

/** Returns the names that users gave to SDKs' builds and snapshots, by `TENANT/TEMPLATE`. @param {Cluster} cluster */
async function loadTags(cluster) {
  /** @type {Wire.Objects | null} */
  const stored = await cluster.ofCluster("store/objects");
  return new Map(
    stored?.objects.map(({ tenant, name, references }) => [
      `${tenant}/${splitName(name).name}`,
      references.filter(({ kind }) => kind === "tag").map((tag) => splitName(tag.name).name),
    ]),
  );
}
