// The view of images, with a map of the selected one's extents on each node.

import { ApiError, json } from "./api.js";
import { h, oncePerFrame, render } from "./dom.js";
import { bytes, count, micros, number, shortImage } from "./format.js";
import { isGenerated, isInternal } from "./names.js";
import { badge, card, checkbox, empty, facts, heading } from "./widgets.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {{id: string, name: string, isTemplate: boolean, running: number, copies: Map<string, Wire.Image>}} Image */

const LISTED_MAX = 200;

/** @type {import("./main.js").View} */
export function imagesView(root, cluster, signal) {
  const [list, maps] = [h("nav", { class: "card choices", "aria-label": "Images" }), h("div", "stack")];
  let redraw = () => {};
  const unused = checkbox("Show unused checkpoints and caches", () => redraw());
  root.append(
    heading("Images", "Machines start before their image has arrived. Each square is a group of 64 KiB extents."),
    unused.label,
    h("div", "master", list, maps),
  );
  cluster.poll(signal, () => cluster.loadNodes(), list);

  return (selected, signal) => {
    /** Maps of the selected image, by node. @type {Map<string, Wire.Extents>} */
    const extents = new Map();
    let isRevealed = false;
    const current = () => {
      const images = imagesOf(cluster).filter(
        (image) => image.isTemplate || image.running > 0 || image.id === selected || unused.input.checked,
      );
      selected ||= images[0]?.id ?? "";
      return { images, image: images.find((image) => image.id === selected) };
    };
    const draw = oncePerFrame(() => {
      if (signal.aborted) return;
      const { images, image } = current();
      list.hidden = !images.length;
      render(
        list,
        images.slice(0, LISTED_MAX).map((of) => choice(of, of === image)),
        images.length > LISTED_MAX && empty(`and ${number(images.length - LISTED_MAX)} more`),
      );
      if (!isRevealed) list.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest" });
      isRevealed ||= !!image;
      const absent = selected
        ? empty("No node that responds has this image in memory.")
        : empty("No images are in use.", "farfork fork TEMPLATE");
      render(
        maps,
        image
          ? cluster.nodes.map(({ id }) => nodeMap(cluster, id, image.copies.get(id), extents.get(id)))
          : h("div", "card", absent),
      );
    });
    redraw = draw;
    cluster.watch(signal, draw);
    const loadExtents = async () => {
      const copies = current().image?.copies ?? new Map();
      const isCurrent = (/** @type {string} */ node) =>
        copies.get(node).settled_percent === 100 && extents.get(node)?.groups.every((percent) => percent === 100);
      const wanted = [...copies.keys()].filter((node) => !isCurrent(node));
      await Promise.all(
        wanted.map(async (node) => {
          try {
            const { id, image } = copies.get(node);
            extents.set(node, await json(`images/${id ?? image}/extents${cluster.isStandalone ? "" : `?on=${node}`}`, signal));
            extents.get(node)?.residency?.sources.forEach((source) => source.node && cluster.noteNode(source.node));
          } catch (error) {
            // The node has dropped the image since its last report.
            if (!(error instanceof ApiError) || error.status !== 404) throw error;
            extents.delete(node);
          }
        }),
      );
      if (wanted.length) draw();
      return Math.max(200, 600 * wanted.length);
    };
    cluster.poll(signal, loadExtents, maps);
  };
}

/** Returns a function that updates the key of an image that was hashed after a machine's fork. @param {Cluster} cluster */
export function keyResolver(cluster) {
  const copies = cluster.nodes.flatMap((node) => node.facts?.images ?? []);
  const keys = new Map(
    copies.map(({ tenant, image, id = image }) => [cluster.imageKey(tenant, id), cluster.imageKey(tenant, image)]),
  );
  return (/** @type {string} */ key) => keys.get(key) ?? key;
}

/** Returns the names of images, by key. One without a user's name is named after its machines. @param {Cluster} cluster */
export function imageNames(cluster) {
  /** @type {Map<string, string>} */
  const names = new Map();
  const resolve = keyResolver(cluster);
  const offer = (/** @type {string} */ key, /** @type {() => string} */ name) => {
    if (!names.has(resolve(key))) names.set(resolve(key), name());
  };
  const offerStored = (/** @type {(name: string) => boolean} */ isWanted) => {
    for (const { image, name, tenant } of cluster.nodes.flatMap((node) => node.facts?.images ?? [])) {
      if (name && isWanted(name)) offer(cluster.imageKey(tenant, image), () => cluster.qualify(tenant, name));
    }
  };
  offerStored((name) => !isInternal(name) && !isGenerated(name));
  for (const { id, tenant, template, parent, origin, image, currentImage } of cluster.machines.values()) {
    if (origin && template) offer(origin, () => cluster.qualify(tenant, template));
    if (image && parent) offer(image, () => `branch of ${cluster.machineName(parent)}`);
    if (origin && currentImage && currentImage !== origin) offer(currentImage, () => `state of ${cluster.machineName(id)}`);
  }
  offerStored(() => true);
  return names;
}

/** Returns the images in the nodes' memory, those with the most machines first. @param {Cluster} cluster */
export function imagesOf(cluster) {
  const names = imageNames(cluster);
  /** @type {Map<string, Image>} */
  const images = new Map();
  for (const node of cluster.nodes.filter((node) => !node.error)) {
    for (const copy of node.facts?.images ?? []) {
      const key = cluster.imageKey(copy.tenant, copy.image);
      const name = names.get(key) ?? "";
      const image = images.get(key) ?? { id: key, name, isTemplate: false, running: 0, copies: new Map() };
      image.isTemplate ||= !!copy.name && !isInternal(copy.name);
      image.running += copy.running;
      // A node can have an image twice.
      const first = image.copies.get(node.id);
      image.copies.set(node.id, first ? { ...first, running: first.running + copy.running } : copy);
      images.set(image.id, image);
    }
  }
  return [...images.values()].sort((a, b) => b.running - a.running || a.id.localeCompare(b.id));
}

/** @param {Image} image @param {boolean} isSelected */
function choice({ id, name, running, copies }, isSelected) {
  const isPartial = [...copies.values()].some((copy) => (copy.settled_percent ?? 100) < 100);
  return h(
    "a",
    { href: `#/images/${id}`, "aria-current": isSelected && "true" },
    h("strong", name ? "" : "mono", name || shortImage(id)),
    isPartial && badge("partial", "info"),
    h("span", "muted", `${count(running, "machine")} · ${count(copies.size, "node")}`),
  );
}

/** @param {Cluster} cluster @param {string} node @param {Wire.Image} [copy] @param {Wire.Extents} [extents] */
function nodeMap(cluster, node, copy, extents) {
  const isSilent = cluster.nodes.some(({ id, error }) => id === node && error);
  if (!copy) return card([cluster.nodeTag(node), isSilent ? badge("no response", "warn") : badge("not in memory")]);

  const { groups = [], residency } = extents ?? {};
  const percent = residency?.settled_percent ?? copy.settled_percent ?? 100;
  const state = residency?.failed
    ? badge(residency.failed.reason, "bad")
    : percent === 100
      ? badge("complete", "good")
      : badge(`${percent}% arrived`, "info");
  // A node releases its sources when the transfer ends, and then reports all of them as gone.
  const isArriving = percent < 100 && !residency?.failed;
  const sources = residency?.sources.map(({ node, address, state }) => {
    const id = node ?? cluster.nodes.find(({ member }) => member?.address === address)?.id;
    const problem = isArriving && state !== "good" ? ` (${state === "gone" ? "not connected" : state})` : "";
    return (id ? cluster.nodeName(id) : address) + problem;
  });
  return card(
    [cluster.nodeTag(node), state],
    h(
      "div",
      {
        class: `extents ${cluster.nodeColour(node)}`,
        role: "img",
        "aria-label": `${percent}% of the extents are on ${cluster.nodeName(node)}`,
      },
      groups.map((share) => h("i", { "--share": `${share}%` })),
    ),
    residency?.failed && h("p", "notice bad", residency.failed.detail),
    facts(
      {
        Machines: number(copy.running),
        Resident: residency && `${bytes(residency.resident_bytes)} of ${bytes(residency.data_bytes)}`,
        Source: sources && (sources.join(", ") || "this node"),
        Received: !!residency?.wire_bytes && bytes(residency.wire_bytes),
        "Page faults": residency && number(residency.faults),
        "Complete after": !!residency?.settled_after_us && micros(residency.settled_after_us),
      },
      "figures",
    ),
  );
}
