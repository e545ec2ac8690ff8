// The page's copy of the cluster: lists of nodes and machines, which the event stream keeps current.

import { ApiError, TIMEOUT_MS, json, lines, ping, poll } from "./api.js";
import { h } from "./dom.js";
import { message, short } from "./format.js";
import { isDiffReader } from "./lineage.js";
import { isInternal, localName } from "./names.js";
import { link } from "./widgets.js";

const ENDED_MAX = 30_000;
const ACTIVITY_MAX = 12;
const NODE_COLOURS = 8;
const PING_INTERVAL_MS = 3000;

/**
 * @typedef {object} Machine
 * @property {string} id
 * @property {"running" | "paused" | "ended" | "unknown"} state It is unknown while no list can confirm the last one.
 * @property {string} tenant
 * @property {Wire.Labels} labels
 * @property {number} createdMs
 * @property {string} [name]
 * @property {string} [template] Without its tenant. Events lack it.
 * @property {string} [node]
 * @property {string} [parent]
 * @property {string} [image] Key of its image. Events lack it, so it is missing until the list is read again.
 * @property {string} [currentImage] Differs from `image` after a move, resume or rollback.
 * @property {string} [origin] Key of the image with which its history begins.
 * @property {string} [job]
 * @property {number} [readyUs] Time that its fork took.
 * @property {string} [reason] Reason of its end.
 */

/**
 * @typedef {object} Host
 * @property {string} id
 * @property {Wire.Member} [member] Only for admins of all tenants.
 * @property {Wire.NodeFacts} [facts]
 * @property {Wire.NodeFacts} [previous] The report before `facts`, for rates.
 * @property {string} [error] Cause of the failure of the last request.
 */

/** Dispatches `change` whenever its data has changed. */
export class Cluster extends EventTarget {
  /** @type {Map<string, Machine>} */
  machines = new Map();
  /** Nodes, sorted by name. @type {Host[]} */
  nodes = [];
  /** The newest events first. A run of similar events of machines is one entry. @type {(Wire.Event & {count: number})[]} */
  activity = [];
  /** Current failures, by source. @type {Map<unknown, string>} */
  problems = new Map();
  /** @type {string | null} */
  leader = null;
  isLoaded = false;
  isLive = false;
  isStandalone = false;
  /** While the page's own node does not respond, the time of its last response. @type {number | null} */
  silentSinceMs = null;

  #heardMs = Date.now();
  #position = "";
  #isStale = true;
  #nextLoadMs = 0;
  #nodesLoadedMs = -Infinity;
  /** @type {Promise<number> | null} */
  #loadingNodes = null;
  /** @type {"no" | "wanted" | "loaded"} */
  #ended = "no";
  /** Events that have arrived while the list is being read, which it may not include. @type {Wire.Event[] | null} */
  #overlap = null;
  /** @type {Set<string>} */
  #nodeIds = new Set();
  /** Every node that has been mentioned, even if it was removed, with its name if that is known. @type {Map<string, string>} */
  #nodeNames = new Map();

  /** @param {Wire.Who} who @param {AbortSignal} signal Ends the session. */
  constructor(who, signal) {
    super();
    this.who = who;
    this.signal = signal;
    this.#nodeIds.add(who.node);
    this.poll(signal, () => this.#ping());
    this.#pollAs("events", () => this.#follow());
    this.#pollAs("machines", async () => {
      if (this.#position && this.#isStale && performance.now() >= this.#nextLoadMs) await this.#loadMachines();
      return 100;
    });
    this.poll(signal, async () => {
      const hasNewNode = this.#nodeIds.size > this.nodes.length;
      if (hasNewNode || performance.now() - this.#nodesLoadedMs > 30_000) await this.loadNodes();
      return 100;
    });
  }

  /**
   * Polls, and lists a failure among the problems while it lasts.
   * @param {AbortSignal} signal @param {() => Promise<number>} work
   * @param {Element} [shown] Shows the result, and is marked as stale while `work` fails or is late.
   */
  poll(signal, work, shown) {
    const timed = async () => {
      const timer = setTimeout(() => signal.aborted || shown?.classList.add("stale"), TIMEOUT_MS);
      try {
        return await work();
      } finally {
        clearTimeout(timer);
      }
    };
    poll(signal, timed, (error) => {
      shown?.classList.toggle("stale", !!error);
      this.#report(work, error);
    });
  }

  /** Whether the data may have changed without the page's knowledge. */
  get isOutdated() {
    return this.silentSinceMs !== null || (this.isLoaded && !this.isLive) || this.problems.has("machines");
  }

  /** Calls `draw` now and after each change. @param {AbortSignal} signal @param {() => void} draw */
  watch(signal, draw) {
    this.addEventListener("change", draw, { signal });
    draw();
  }

  /** Also loads the machines that had ended before the page was opened. */
  wantEnded() {
    if (this.#ended === "no") [this.#ended, this.#isStale, this.#nextLoadMs] = ["wanted", true, 0];
  }

  /** Reads the list of machines again, without waiting for an event. */
  reloadMachines() {
    this.#isStale = true;
  }

  /** Asks a new node for its report, because a tenant's users cannot list nodes. @param {string} id @param {string} [name] */
  noteNode(id, name) {
    if (!this.#nodeNames.has(id)) this.#nodeIds.add(id);
    this.#nodeNames.set(id, name ?? this.#nodeNames.get(id) ?? "");
  }

  /** @param {string} id */
  nodeName(id) {
    const node = this.nodes.find((node) => node.id === id);
    return (node && nameOf(node)) || this.#nodeNames.get(id) || short(id);
  }

  /** Returns the class that sets `--node` to a node's colour. @param {string | undefined} id */
  nodeColour(id) {
    const index = this.nodes.findIndex((node) => node.id === id);
    return index < 0 ? "" : `colour-${index % NODE_COLOURS}`;
  }

  /** @param {string} id */
  nodeTag(id) {
    return h("span", `node ${this.nodeColour(id)}`, this.nodeName(id));
  }

  /** @param {string} name */
  nodeTagByName(name) {
    return h("span", `node ${this.nodeColour(this.nodes.find((node) => nameOf(node) === name)?.id)}`, name);
  }

  /** @param {string} id */
  machineName(id) {
    return this.machines.get(id)?.name ?? short(id);
  }

  /** @param {string} id */
  machineLink(id) {
    // No node remembers a machine that was killed while it was paused.
    const isForgotten = this.#ended === "loaded" && !this.machines.has(id);
    return isForgotten ? h("span", "mono", `${short(id)} (ended)`) : link("machines", id, this.machines.get(id)?.name);
  }

  /** Returns whether a tenant is the user's. That of an admin of all tenants is the default one. @param {string} tenant */
  isOwn(tenant) {
    return tenant === (this.who.tenant ?? "default");
  }

  /** Returns a readable name, with its tenant unless that is the user's. @param {string} tenant @param {string} name */
  qualify(tenant, name) {
    return (this.isOwn(tenant) ? "" : `${tenant}/`) + localName(tenant, name);
  }

  /**
   * Returns the key of an image: its digest or ID, and its tenant unless that is the user's. Tenants can share a digest.
   * @param {string} tenant @param {string} image
   */
  imageKey(tenant, image) {
    return this.isOwn(tenant) ? image : `${image}@${tenant}`;
  }

  /** Returns a function that finds a machine's template. If its node reports none, that is the name of its first image. */
  templateFinder() {
    /** @type {Map<string | undefined, string>} */
    const names = new Map();
    for (const { image, name, tenant } of this.nodes.flatMap((node) => node.facts?.images ?? [])) {
      const key = this.imageKey(tenant, image);
      if (name && !(names.has(key) && isInternal(name))) names.set(key, localName(tenant, name));
    }
    return (/** @type {Machine} */ machine) => machine.template ?? names.get(machine.origin ?? machine.image);
  }

  /** Requests a report from each node. Returns an interval that keeps the request rate independent of the number of nodes. */
  loadNodes() {
    return (this.#loadingNodes ??= this.#loadNodes().finally(() => (this.#loadingNodes = null)));
  }

  /** @param {string} source Key of its failure in `problems`. @param {() => Promise<number>} work */
  #pollAs(source, work) {
    poll(this.signal, work, (error) => this.#report(source, error));
  }

  /** The event stream is as quiet when the node hangs as when nothing happens, so only a request can tell them apart. */
  async #ping() {
    const wasSilent = this.silentSinceMs !== null;
    const responds = await ping(this.signal);
    if (responds) this.#heardMs = Date.now();
    this.silentSinceMs = responds ? null : this.#heardMs;

    if (responds && wasSilent) {
      this.#isStale = true;
      this.#nodesLoadedMs = -Infinity;
      dispatchEvent(new Event("reconnected"));
    }
    if (responds === wasSilent) this.#changed();
    return PING_INTERVAL_MS;
  }

  async #loadNodes() {
    /** @type {Wire.Cluster | null} */
    let cluster = null;
    // Others would be refused, and refusals are audited. A stale read needs no quorum.
    if (this.who.level === "admin" && this.who.tenant === null) cluster = await this.ofCluster("cluster?stale=true");
    if (cluster) this.#nodeIds = new Set(cluster.nodes.map((member) => member.id));
    const reports = [...this.#nodeIds].map(async (id) => {
      /** @type {Host} */
      const node = { ...this.nodes.find((node) => node.id === id), id, member: cluster?.nodes.find((of) => of.id === id) };
      if (node.member?.life === "lost") return { ...node, error: "The node does not respond." };
      try {
        /** @type {Wire.NodeFacts} */
        const facts = await json(`nodes/${id}`, this.signal, { timeoutMs: TIMEOUT_MS });
        return { ...node, facts, previous: node.facts, error: undefined };
      } catch (error) {
        if (!(error instanceof ApiError) || error.status === 0) throw error;
        if (error.code === "UNKNOWN_NODE") this.#nodeIds.delete(id);
        return error.status === 429 && node.facts ? node : { ...node, error: message(error) };
      }
    });
    const nodes = (await Promise.all(reports)).filter((node) => this.#nodeIds.has(node.id));
    for (const node of nodes) this.noteNode(node.id, nameOf(node));
    const sortKey = (/** @type {Host} */ node) => nameOf(node) ?? this.nodeName(node.id);
    this.nodes = nodes.sort((a, b) => sortKey(a).localeCompare(sortKey(b), "en", { numeric: true }));
    this.leader = cluster?.leader ?? null;
    this.#nodesLoadedMs = performance.now();
    this.#changed();
    return Math.max(2000, 700 * nodes.length);
  }

  /** Reads events until the connection fails or the tab is hidden. */
  async #follow() {
    const hidden = new AbortController();
    const signal = AbortSignal.any([this.signal, hidden.signal]);
    document.addEventListener("visibilitychange", () => hidden.abort(), { signal });
    try {
      if (!this.#position) {
        this.activity = [];
        for await (const batch of lines("events?after=0&follow=false&type=node,job,template,build", signal)) {
          batch.filter((line) => line.startsWith("data:")).forEach((line) => this.#receive(JSON.parse(line.slice(5))));
        }
      }
      let [id, data] = ["", ""];
      for await (const batch of lines(this.#position ? `events?after=${this.#position}` : "events", signal)) {
        for (const line of batch) {
          if (line.startsWith("id:")) id = line.slice(3).trim();
          else if (line.startsWith("data:")) data = line.slice(5);
          else if (line === "" && id) {
            if (data) this.#receive(JSON.parse(data));
            [this.#position, data] = [id, ""];
          }
        }
        this.isLive = true;
        this.problems.delete("events");
        this.#changed();
      }
    } catch (error) {
      // The header shows a lost connection. An error response needs an explanation.
      if (error instanceof ApiError && error.status !== 0) throw error;
    } finally {
      hidden.abort();
      this.isLive = false;
      this.#changed();
    }
    return 1000;
  }

  /** @param {Wire.Event} event */
  #receive(event) {
    if (RELOAD_AFTER.has(event.type)) this.#isStale = true;
    if (event.type.startsWith("node.")) this.#nodesLoadedMs = -Infinity;
    if (event.node && event.type.startsWith("node.")) {
      this.#nodeIds.add(event.node);
      this.noteNode(event.node, event.name);
    }
    if (event.type === "node.lost" || event.type === "node.removed") {
      for (const machine of this.machines.values()) if (machine.node === event.node) machine.state = "ended";
    }
    this.#apply(event);
    this.#overlap?.push(event);
    const [last] = this.activity;
    if (event.machine && last?.type === event.type && last.reason === event.reason && event.unix_ms - last.unix_ms < 5000) {
      [last.count, last.unix_ms] = [last.count + 1, event.unix_ms];
    } else {
      this.activity = [{ ...event, count: 1 }, ...this.activity.slice(0, ACTIVITY_MAX - 1)];
    }
  }

  /** @param {Wire.Event} event */
  #apply({ type, machine: id, name, tenant = "", labels = {}, unix_ms: createdMs, ready_us: readyUs, ...event }) {
    const state = STATE_AFTER.get(type);
    if (!id || !state) return;
    const known = this.machines.get(id);

    // Only the list has a machine's image and template, which also tell a branch from the fork of a snapshot.
    if (state === "running" && (!known?.image || type !== "machine.started")) this.#isStale = true;
    if (state === "ended" && event.parent && !known?.image && this.#ended === "loaded") {
      this.#ended = "wanted";
      this.#isStale = true;
    }

    // A paused machine is on no node. Its event names the node that has handled the request.
    const isNowhere = state === "paused" || (state === "ended" && known && !known.node);
    const node = isNowhere ? undefined : event.node;
    const { parent, job, reason } = event;
    const fork = type === "machine.started" && { readyUs };
    this.#add({ id, tenant, labels, createdMs, parent, job, ...known, ...fork, name: name ?? known?.name, state, node, reason });
  }

  async #loadMachines() {
    const withEnded = this.#ended === "wanted";
    [this.#isStale, this.#overlap] = [false, []];
    try {
      /** @type {Promise<Wire.Machines>} */
      const listing = json(`machines?state=${withEnded ? "all" : "running"}`, this.signal);
      const [listed, paused] = await Promise.all([listing, this.#loadPaused()]);
      const { machines, unheard = [] } = listed;
      this.#replace(listed, paused);
      this.#overlap.forEach((event) => this.#apply(event));
      if (withEnded) this.#ended = "loaded";
      this.#isStale ||= unheard.length > 0 || !paused || this.#ended === "wanted";

      const names = unheard.map((id) => this.nodeName(id)).join(", ");
      this.#report("unheard", names && `No response from ${names}; its machines may be missing or out of date`);
      // A long list is expensive for the nodes, so it is read less often.
      this.#nextLoadMs = performance.now() + (names || !paused ? 5000 : 1000) + 2 * machines.length;
      this.isLoaded = true;
      this.#changed();
    } catch (error) {
      this.#isStale = true;
      throw error;
    } finally {
      this.#overlap = null;
    }
  }

  /** Returns the paused machines, or `null` if they are not known: unlike the others, they cannot be listed without a quorum. */
  async #loadPaused() {
    try {
      /** @type {Wire.Paused | null} */
      const paused = await this.ofCluster("paused", { timeoutMs: 2 * TIMEOUT_MS });
      this.#report("paused", null);
      return paused?.machines ?? [];
    } catch (error) {
      if (!(error instanceof ApiError) || error.status < 500) throw error;
      this.#report("paused", `Cannot list the paused machines: ${error.message}`);
      return null;
    }
  }

  /** @param {Wire.Machines} listed @param {Wire.PausedMachine[] | null} paused */
  #replace({ machines: listed, unheard = [], saved = [] }, paused) {
    for (const machine of this.machines.values()) {
      const mayExist = !paused || unheard.includes(machine.node ?? "") || saved.includes(machine.id);
      if (machine.state !== "ended") machine.state = mayExist ? "unknown" : "ended";
    }

    // A machine that has moved is also listed as ended by its previous node, so the running entry must come last.
    const add = (/** @type {Wire.Machine} */ machine) => {
      const known = this.machines.get(machine.id);
      // A move, resume or rollback gives a machine a new image. The first one is that of its fork.
      const currentImage = this.imageKey(machine.tenant, machine.image_digest ?? machine.image);
      const fork = known?.image
        ? known
        : {
            image: currentImage,
            parent: known?.parent ?? machine.parent ?? undefined,
            createdMs: machine.created_unix_ms,
          };
      const { id, name, state, tenant, labels = {}, task, node = this.who.node, ready_us: readyUs, ended } = machine;
      const origin = machine.origin_digest && this.imageKey(tenant, machine.origin_digest);
      const template = templateOf(machine);
      const fields = { id, name, template, state, tenant, labels, node, currentImage, origin, readyUs };
      this.#add({ ...fork, ...fields, job: task?.job, reason: ended?.reason });
    };
    listed.filter((machine) => machine.state === "ended").forEach(add);
    for (const machine of paused ?? []) {
      const { id, name, tenant, labels, parent, created_unix_ms: createdMs, ready_us: readyUs } = machine;
      const origin = machine.origin_digest && this.imageKey(tenant, machine.origin_digest);
      const fields = { id, name, template: templateOf(machine), tenant, labels, parent, createdMs, readyUs, origin };
      this.#add({ ...this.machines.get(id), ...fields, state: "paused", node: undefined });
    }
    listed.filter((machine) => machine.state === "running").forEach(add);
    const ended = [...this.machines.values()].filter((machine) => machine.state === "ended");
    ended.slice(0, -ENDED_MAX).forEach((machine) => this.machines.delete(machine.id));
    // The tree needs the ancestors of running machines.
    for (const { parent } of this.machines.values()) if (parent && !this.machines.has(parent)) this.wantEnded();
  }

  /** @param {Machine} machine */
  #add(machine) {
    // No event reports the end of such a machine, so the list has to be read again.
    if (machine.state === "running" && isDiffReader(machine)) this.#isStale = true;
    if (machine.parent === machine.id) machine.parent = undefined;
    if (machine.node && machine.state === "running") this.#nodeIds.add(machine.node);
    if (machine.node) this.noteNode(machine.node);
    // The gateway keeps its settings in this label.
    delete machine.labels["farfork.e2b"];
    this.machines.set(machine.id, machine);
  }

  /**
   * Requests a route that only a cluster has.
   * @template T @param {string} path @param {import("./api.js").Options} [options] @returns {Promise<T | null>}
   */
  async ofCluster(path, options) {
    try {
      return this.isStandalone ? null : await json(path, this.signal, options);
    } catch (error) {
      if (!(error instanceof ApiError) || error.code !== "NO_CLUSTER") throw error;
      this.isStandalone = true;
      return null;
    }
  }

  /** @param {unknown} source @param {unknown} error */
  #report(source, error) {
    if (error) this.problems.set(source, message(error));
    else if (!this.problems.delete(source)) return;
    this.#changed();
  }

  #changed() {
    this.dispatchEvent(new Event("change"));
  }
}

/** @type {Map<string, Machine["state"]>} */
const STATE_AFTER = new Map([
  ["machine.started", "running"],
  ["machine.resumed", "running"],
  ["machine.moved", "running"],
  ["machine.replaced", "running"],
  ["machine.paused", "paused"],
  ["machine.ended", "ended"],
]);

/** Events after which only the list has the state of the machines. */
const RELOAD_AFTER = new Set(["events.missed", "node.up", "node.suspect", "node.lost", "machine.unnamed", "machine.superseded"]);

/** @param {Host} node */
const nameOf = (node) => node.member?.name ?? node.facts?.name ?? undefined;

/** @param {Wire.Machine | Wire.PausedMachine} machine */
const templateOf = ({ tenant, template }) => template && localName(tenant, template);
