// Readable names of stored objects. crates/control/src/catalog/names.rs defines the internal ones.

/** Internal names by kind. Each pattern captures the digits that identify the object. */
const INTERNAL = Object.entries({
  "cached build": /^cache\.([0-9a-f]{8})[0-9a-f]{32}$/,
  checkpoint: /^farfork-checkpoint\.[0-9a-f]{24}([0-9a-f]{8})$/,
  "paused machine": /^paused\.[0-9a-f]{24}([0-9a-f]{8})\.[0-9a-f]{16}$/,
  "volume version": /^volume\.([0-9a-f]{8})[0-9a-f.]{48}$/,
});

/** Splits `TENANT/NAME`. The API omits the default tenant. @param {string} full */
export function splitName(full) {
  const slash = full.indexOf("/");
  return { tenant: slash < 0 ? "default" : full.slice(0, slash), name: full.slice(slash + 1) };
}

/** @param {string} name With or without its tenant. */
export const isInternal = (name) => INTERNAL.some(([, pattern]) => pattern.test(splitName(name).name));

/** Returns whether a node has generated the name for an SDK's build or snapshot. @param {string} name */
export const isGenerated = (name) => /^(build|snapshot)\.[0-9a-f]{32}\.[0-9a-f]{22}$/.test(splitName(name).name);

/** Removes the tenant from a name, and describes an internal name in words. @param {string} tenant @param {string} name */
export function localName(tenant, name) {
  const local = name.startsWith(`${tenant}/`) ? name.slice(tenant.length + 1) : name;
  const internal = INTERNAL.find(([, pattern]) => pattern.test(local));
  return internal ? local.replace(internal[1], `${internal[0]} $1`) : local;
}

/** Describes an internal name in words, and keeps its tenant. @param {string} full */
export function readableName(full) {
  const { tenant, name } = splitName(full);
  return full.slice(0, full.length - name.length) + localName(tenant, name);
}
