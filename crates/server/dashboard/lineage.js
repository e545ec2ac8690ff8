// Arranges machines as the rows of a tree: each under its parent, or else under its template, image or job.

/** @typedef {import("./cluster.js").Machine} Machine */
/** @typedef {{tenant: string, kind: "template" | "image" | "job" | "diff" | "new" | "other", id: string}} Group */

/**
 * @typedef {object} Row
 * @property {string} key A machine's ID, or `TENANT/KIND:ID` for a group.
 * @property {Machine} [machine]
 * @property {Group} [group]
 * @property {Row} [parent]
 * @property {Row[]} children
 * @property {number} depth 0 for a group.
 * @property {number} position Index among the parent's children.
 * @property {number} matches Number of wanted machines in this subtree.
 * @property {boolean} isFirst Whether this subtree comes before its siblings.
 */

/**
 * Returns the groups that contain the wanted machines and their ancestors. Nothing recurses, because lineages can be very deep.
 * @param {Map<string, Machine>} machines
 * @param {(machine: Machine) => boolean} isWanted
 * @param {(machine: Machine) => string | undefined} [templateOf]
 * @param {string[]} [firstNames] The machines with these names come as early as their ancestors allow.
 */
export function buildTree(machines, isWanted, templateOf = (machine) => machine.template, firstNames = []) {
  /** @type {Map<string, Row>} */
  const rows = new Map();
  /** @type {Row[]} */
  const groups = [];
  const path = new Set();
  const create = (/** @type {string} */ key) => {
    /** @type {Row} */
    const row = { key, machine: machines.get(key), children: [], depth: 0, position: 0, matches: 0, isFirst: false };
    rows.set(key, row);
    return row;
  };
  for (const wanted of machines.values()) {
    if (!isWanted(wanted)) continue;
    let row = rows.get(wanted.id) ?? create(wanted.id);
    row.matches = 1;
    path.clear();
    while (row.machine && !row.parent) {
      path.add(row.key);
      const parent = machines.get(row.machine.parent ?? "");
      const template = templateOf(row.machine);
      // The fork of a snapshot has a parent, but belongs to the snapshot.
      const isSnapshotFork = parent && template && template !== (templateOf(parent) ?? template);
      // Adoption reuses IDs, so parents can form a cycle.
      const hasParent = parent && !isDiffReader(row.machine) && !isSnapshotFork && !path.has(parent.id);
      const group = groupOf(row.machine, template);
      const key = hasParent ? parent.id : `${group.tenant}/${group.kind}:${group.id}`;
      if (!hasParent && !rows.has(key)) groups.push(Object.assign(create(key), { group }));
      row.parent = rows.get(key) ?? create(key);
      row.parent.children.push(row);
      row = row.parent;
    }
  }

  for (const named of rows.values()) {
    if (!firstNames.includes(named.machine?.name ?? "")) continue;
    for (let row = /** @type {Row | undefined} */ (named); row; row = row.parent) row.isFirst = true;
  }

  groups.sort(compareRows);
  const all = [...groups];
  for (const row of all) {
    row.children.sort(compareRows);
    row.children.forEach((child, position) => all.push(Object.assign(child, { position, depth: row.depth + 1 })));
  }
  for (const row of all.reverse()) if (row.parent) row.parent.matches += row.matches;
  return groups.map((group, position) => Object.assign(group, { position }));
}

/** Lists the rows from top to bottom, without the descendants of collapsed ones. @param {Row[]} groups @param {Set<string>} collapsed */
export function visibleRows(groups, collapsed) {
  const [rows, stack] = [/** @type {Row[]} */ ([]), groups.toReversed()];
  for (let row; (row = stack.pop());) {
    rows.push(row);
    if (!collapsed.has(row.key)) for (const child of row.children.toReversed()) stack.push(child);
  }
  return rows;
}

/**
 * Returns whether a machine continues its parent's history. The fork of a snapshot has a parent too, but begins its own.
 * @param {Machine} machine @param {Map<string, Machine>} machines
 */
export function isBranch({ parent, origin, image }, machines) {
  if (!parent) return false;

  const parentOrigin = machines.get(parent)?.origin;
  return !origin || (parentOrigin ? origin === parentOrigin : origin !== image);
}

/** Returns whether a node has forked the machine only to read its files. @param {Machine} machine */
export const isDiffReader = (machine) => "farfork.diff" in machine.labels;

/** Orders siblings: groups by tenant, and machines by age. @param {Row} a @param {Row} b */
function compareRows(a, b) {
  if (a.isFirst !== b.isFirst) return a.isFirst ? -1 : 1;
  if (a.group) return a.group.tenant?.localeCompare(b.group?.tenant ?? "") ?? 0;
  return (a.machine?.createdMs ?? 0) - (b.machine?.createdMs ?? 0) || (a.key < b.key ? -1 : 1);
}

/** @param {Machine} machine @param {string | undefined} template @returns {Group} */
function groupOf(machine, template) {
  const { tenant, job, parent, state } = machine;
  const image = machine.origin ?? (parent ? undefined : machine.image);
  if (isDiffReader(machine)) return { tenant, kind: "diff", id: "" };
  if (job) return { tenant, kind: "job", id: job };
  if (template) return { tenant, kind: "template", id: template };
  if (image) return { tenant, kind: "image", id: image };
  return { tenant, kind: state === "running" && !parent ? "new" : "other", id: "" };
}
