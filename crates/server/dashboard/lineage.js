// Arranges machines as the rows of a tree: each under its parent, or else under its image or job.

/** @typedef {import("./cluster.js").Machine} Machine */

/**
 * @typedef {object} Row
 * @property {string} key A machine's ID; or for a group `image:KEY`, `job:ID`, `diff:`, `new:` or `other:`.
 * @property {Machine} [machine]
 * @property {Row} [parent]
 * @property {Row[]} children
 * @property {number} depth 0 for a group.
 * @property {number} position Index among the parent's children.
 * @property {number} matches Number of wanted machines in this subtree.
 */

/**
 * Returns the groups that contain the wanted machines and their ancestors. Nothing recurses, because lineages can be very deep.
 * @param {Map<string, Machine>} machines
 * @param {(machine: Machine) => boolean} isWanted
 */
export function buildTree(machines, isWanted) {
  /** @type {Map<string, Row>} */
  const rows = new Map();
  /** @type {Row[]} */
  const groups = [];
  const path = new Set();
  const create = (/** @type {string} */ key) => {
    /** @type {Row} */
    const row = { key, machine: machines.get(key), children: [], depth: 0, position: 0, matches: 0 };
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
      const { parent = "" } = row.machine;
      // Adoption reuses IDs, so parents can form a cycle.
      const hasParent = !isDiffReader(row.machine) && machines.has(parent) && !path.has(parent);
      const key = hasParent ? parent : groupOf(row.machine);
      if (!hasParent && !rows.has(key)) groups.push(create(key));
      row.parent = rows.get(key) ?? create(key);
      row.parent.children.push(row);
      row = row.parent;
    }
  }
  const all = [...groups];
  for (const row of all) {
    row.children.sort((a, b) => (a.machine?.createdMs ?? 0) - (b.machine?.createdMs ?? 0) || (a.key < b.key ? -1 : 1));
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

/** Returns whether a node has forked the machine only to read its files. @param {Machine} machine */
export const isDiffReader = (machine) => "farfork.diff" in machine.labels;

/** @param {Machine} machine */
function groupOf(machine) {
  const { job, parent, state } = machine;
  const image = machine.origin ?? machine.image;
  if (isDiffReader(machine)) return "diff:";
  if (job) return `job:${job}`;
  if (parent) return "other:";
  return image ? `image:${image}` : state === "running" ? "new:" : "other:";
}
