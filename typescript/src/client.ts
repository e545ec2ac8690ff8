/** The client, which is the entry point of the package. */

import { openArchive } from "./archive.js";
import { build, buildTemplate, buildWhenRoom, isImage, needsBuild, requestFor } from "./builds.js";
import type { BuildOptions, DeriveOptions, SourceOptions } from "./builds.js";
import { FarforkError } from "./errors.js";
import { events, type EventsOptions, position } from "./events.js";
import { type CopyOptions, Group } from "./group.js";
import { Api, type Cancellable, type Connection, type Schemas } from "./http.js";
import { Job, type JobOptions, jobRequest } from "./job.js";
import { type About, idOf, Machine, Machines, throwFirst } from "./machine.js";
import { forkFields, type JoinOptions, type Terms } from "./terms.js";

export interface ForkOptions extends Terms, JoinOptions, SourceOptions {
  /** 1 by default. */
  count?: number;
  /** The owner; by default the caller's tenant. */
  tenant?: string;
}

export interface PrepareOptions extends SourceOptions, Cancellable {
  /** The owner; by default the caller's tenant. */
  tenant?: string;
}

export interface UsageOptions {
  /** The first day, as `YYYY-MM-DD` in UTC. */
  since?: string;
  /** The last day. */
  until?: string;
  /** The name of a label, to get one row for each of its values. */
  label?: string;
  tenant?: string;
}

export interface SecretOptions {
  /** Host names such as `api.example.com` or `*.example.com`. */
  hosts?: string[];
  /** `Authorization` by default. */
  header?: string;
  /** Text before the value; by default `Bearer ` if no header is given. */
  prefix?: string;
  /** Whether requests without TLS get the secret too. */
  allowHttp?: boolean;
  metadata?: Record<string, string>;
}

const VOLUME_STEP_BYTES = 2 << 20;
/** Nodes show this label as a machine's template, instead of the name of an entry in the build cache. */
const TEMPLATE_LABEL = "farfork.template";

/** A client for a node and, through it, the node's cluster. It holds no connections, so it needs no closing. */
export class Client {
  readonly #api: Api;

  constructor(connection: Connection | string = {}) {
    this.#api = new Api(typeof connection === "string" ? { address: connection } : connection);
  }

  /** Starts `count` machines from a template, `docker://IMAGE`, or a checkpoint or its ID. If any fails, kills the others and throws. */
  async fork(source: string | Schemas["Checkpoint"], options: ForkOptions = {}): Promise<Machines> {
    const { count, tenant, signal } = options;
    let template = typeof source === "string" ? await this.#resolveCheckpoint(source, signal) : source.template;
    const isBuilt = needsBuild(template, options);
    const labels = isBuilt && template === source ? { ...options.labels, [TEMPLATE_LABEL]: template } : options.labels;
    const fields = forkFields({ ...options, labels });
    if (isBuilt) ({ template } = await buildWhenRoom(this.#api, { ...requestFor(template, options), tenant }, options));
    const answer = await this.#api.call("post", "/v1/forks", { body: { ...fields, from: { template }, count, tenant }, signal });
    const children = this.#group(answer.children);
    if (answer.failures.length) await children.kill();
    throwFirst(answer.failures);
    return children;
  }

  /** Returns the running machines, oldest first. `label` (`name=value` or `name`) selects machines with that label. */
  async machines(label?: string): Promise<Machines> {
    const { machines, unheard, lost } = await this.#api.call("get", "/v1/machines", { query: { label } });
    checkHeard(unheard, "machines");
    warnOfLost(lost);
    return this.#group(machines);
  }

  async paused(): Promise<Machines> {
    return this.#group((await this.#api.call("get", "/v1/paused", {})).machines);
  }

  /** Returns a machine that is not paused, by its name, ID or ID suffix. Also accepts a sandbox ID from E2B's SDKs. */
  async machine(id: string): Promise<Machine> {
    return new Machine(this.#api, (await this.#api.call("get", "/v1/machines/{id}", { path: { id } })).machine);
  }

  /** Returns a paused machine, by its name, ID or ID suffix. */
  async pausedMachine(id: string): Promise<Machine> {
    const { machines } = await this.#api.call("get", "/v1/paused", {});
    const digits = idDigits(id);
    const fullName = digits || id.includes("/") ? id : `${(await this.#api.call("get", "/v1/whoami", {})).tenant ?? "default"}/${id}`;
    const found = machines.filter((one) =>
      digits ? one.id.replaceAll("-", "").endsWith(digits) : one.name && `${one.tenant}/${one.name}` === fullName,
    );
    const about = atMostOne(found, id);
    if (!about) throw new FarforkError("UNKNOWN_MACHINE", `paused machine ${id} not found`, "list paused machines with paused()");
    return new Machine(this.#api, about);
  }

  /** Returns a template for `fork` and `submit`, made once from `docker://IMAGE` or from a template of another size. */
  async prepare(source: string, options: PrepareOptions = {}): Promise<string> {
    const { tenant, signal } = options;
    return (await build(this.#api, { ...requestFor(source, options), tenant }, { signal })).template;
  }

  /** Builds a template from an image, a Dockerfile or another template, like `farfork template build`. Returns its full name. */
  buildTemplate(name: string, options: BuildOptions): Promise<string> {
    return buildTemplate(this.#api, name, options);
  }

  /** Builds a template from the template `base`, as `buildTemplate` does, and returns its full name. */
  deriveTemplate(name: string, base: string, options: DeriveOptions = {}): Promise<string> {
    return this.buildTemplate(name, { ...options, base });
  }

  /** Returns the cluster's templates, sorted by name. */
  async templates(): Promise<Schemas["Template"][]> {
    const { templates, elsewhere = [] } = await this.#api.call("get", "/v1/templates", {});
    return [...templates, ...elsewhere].sort((one, other) => (one.name < other.name ? -1 : 1));
  }

  async removeTemplate(name: string): Promise<void> {
    await this.#api.call("delete", "/v1/templates/{name}", { path: { name } });
  }

  async removeCheckpoint(checkpoint: Schemas["Checkpoint"] | string): Promise<void> {
    await this.#api.call("delete", "/v1/checkpoints/{id}", { path: { id: idOf(checkpoint) } });
  }

  /** Creates a volume, empty or with a copy of `source`, which is the path of a directory or a tar archive. */
  async createVolume(
    name: string,
    { source, sizeBytes, signal }: { source?: string; sizeBytes?: number } & Cancellable = {},
  ): Promise<Schemas["Volume"]> {
    const query = { size_bytes: sizeBytes && Math.ceil(sizeBytes / VOLUME_STEP_BYTES) * VOLUME_STEP_BYTES };
    const content = source === undefined ? Buffer.alloc(0) : await openArchive(source);
    return this.#api.call("put", "/v1/volumes/{name}", { path: { name }, query, content, signal });
  }

  async volumes(): Promise<Schemas["Volume"][]> {
    return (await this.#api.call("get", "/v1/volumes", {})).volumes;
  }

  async removeVolume(name: string): Promise<void> {
    await this.#api.call("delete", "/v1/volumes/{name}", { path: { name } });
  }

  /** Creates a private network, which forks can `join`. An internal one gives its members no way out. */
  async createNetwork(name: string, { internal = false }: { internal?: boolean } = {}): Promise<Schemas["Network"]> {
    return this.#api.call("put", "/v1/networks/{name}", { path: { name }, body: { is_internal: internal } });
  }

  /** Returns the private networks of the caller's tenants, with their members. */
  async networks(): Promise<Schemas["Network"][]> {
    const { networks, unheard, lost } = await this.#api.call("get", "/v1/networks", {});
    checkHeard(unheard, "machines");
    warnOfLost(lost);
    return networks;
  }

  /** Removes a private network. It must have no running or paused members. */
  async removeNetwork(name: string): Promise<void> {
    await this.#api.call("delete", "/v1/networks/{name}", { path: { name } });
  }

  /** Starts copies of a network's group from one instant, or none. Each has networks of its own. */
  async branchNetwork(name: string, { count, on }: CopyOptions = {}): Promise<Group[]> {
    const { copies } = await this.#api.call("post", "/v1/networks/{name}/branch", { path: { name }, body: { count, on } });
    return copies.map((copy) => new Group(this.#api, copy));
  }

  /** Pauses all machines of a network's group, or none. */
  async pauseNetwork(name: string): Promise<Group> {
    return new Group(this.#api, await this.#api.call("post", "/v1/networks/{name}/pause", { path: { name } }));
  }

  /** Resumes the members of a network that were paused as a group. */
  async resumeNetwork(name: string, { on }: { on?: string } = {}): Promise<Group> {
    return new Group(this.#api, await this.#api.call("post", "/v1/networks/{name}/resume", { path: { name }, body: { on } }));
  }

  /** Moves a network's group to the node `on`, by default any other with room. */
  async moveNetwork(name: string, on?: string): Promise<Group> {
    return new Group(this.#api, await this.#api.call("post", "/v1/networks/{name}/move", { path: { name }, body: { to: on } }));
  }

  /** Saves a network's group at one instant. */
  async checkpointNetwork(name: string, message?: string): Promise<Schemas["GroupCheckpoint"]> {
    return this.#api.call("post", "/v1/networks/{name}/checkpoint", { path: { name }, body: { message } });
  }

  /** Returns a network's group to a checkpoint, by default the last one. Returns its effects since then. */
  async rollbackNetwork(name: string, checkpoint?: Schemas["GroupCheckpoint"] | string): Promise<Schemas["Effect"][]> {
    const body = { checkpoint: checkpoint && idOf(checkpoint) };
    const { machines } = await this.#api.call("post", "/v1/networks/{name}/rollback", { path: { name }, body });
    return machines.flatMap((machine) => machine.effects);
  }

  /** Kills the running and paused machines that a network connects. The networks of a copy end with them. */
  async killNetwork(name: string): Promise<void> {
    await this.#api.call("post", "/v1/networks/{name}/kill", { path: { name } });
  }

  /** Saves the state of a network's group under the name `snapshot`. Its machines keep running. The option is that of `Machine.snapshot`. */
  async snapshotNetwork(
    name: string,
    snapshot: string,
    { allowVariables }: { allowVariables?: boolean } = {},
  ): Promise<Schemas["GroupSnapshot"]> {
    const body = { name: snapshot, allow_variables: allowVariables };
    return this.#api.call("post", "/v1/networks/{name}/snapshot", { path: { name }, body });
  }

  async networkSnapshots(): Promise<Schemas["GroupSnapshot"][]> {
    return (await this.#api.call("get", "/v1/network-snapshots", {})).snapshots;
  }

  /** Starts copies of a group from its snapshot, or none. */
  async forkNetworkSnapshot(name: string, { count, on }: CopyOptions = {}): Promise<Group[]> {
    const { copies } = await this.#api.call("post", "/v1/network-snapshots/{name}/fork", { path: { name }, body: { count, on } });
    return copies.map((copy) => new Group(this.#api, copy));
  }

  /** Removes the snapshot of a group, with its templates. */
  async removeNetworkSnapshot(name: string): Promise<void> {
    await this.#api.call("delete", "/v1/network-snapshots/{name}", { path: { name } });
  }

  /**
   * Submits a job that runs a command or evaluates code, either `inputs` times or once per item of `inputs`.
   *
   * The tasks of `docker://IMAGE` have its user and working directory, and its own command does not run.
   */
  async submit(template: string, inputs: number | Iterable<unknown>, options: JobOptions): Promise<Job> {
    const body = jobRequest(template, inputs, options);
    if (needsBuild(template, options)) {
      const built = await build(this.#api, { ...requestFor(template, options), start: { no_command: isImage(template) } });
      body.template = built.template;
      if ("exec" in body.work) Object.assign(body, { workdir: built.workdir, user: built.user });
    }
    return this.job((await this.#api.call("post", "/v1/jobs", { body })).job.id);
  }

  job(id: string): Job {
    return new Job(this.#api, id);
  }

  /** Yields the cluster's events. If the connection breaks, it reconnects and resumes. The type `events.missed` reports gaps. */
  events(options: EventsOptions = {}): AsyncGenerator<Schemas["ClusterEvent"]> {
    return events(this.#api, options);
  }

  /** Returns the present position in the stream of events. `events({ after })` then yields all that happen from now on. */
  eventPosition(): Promise<string> {
    return position(this.#api);
  }

  /** Returns the limits of the caller's tenants, and the resources that they hold. */
  async quotas(): Promise<Schemas["TenantQuota"][]> {
    return (await this.#api.call("get", "/v1/quotas", {})).tenants;
  }

  /** Replaces the quota of a tenant, or the default quota if `tenant` is `*`. An empty object removes it. */
  async setQuota(tenant: string, quota: Schemas["Quota"]): Promise<void> {
    await this.#api.call("put", "/v1/quotas/{tenant}", { path: { tenant }, body: quota });
  }

  /** Sets whether a tenant's `submit` users may build images. */
  async setPermissions(tenant: string, permissions: Schemas["Permissions"]): Promise<void> {
    await this.#api.call("put", "/v1/permissions/{tenant}", { path: { tenant }, body: permissions });
  }

  /** Returns resource-seconds by tenant and by value of `label`. */
  async usage(options: UsageOptions = {}): Promise<Schemas["UsageRow"][]> {
    const { rows, unheard } = await this.#api.call("get", "/v1/usage", { query: options });
    checkHeard(unheard, "usage");
    return rows;
  }

  /** Stores or replaces a secret, which nodes add to the requests of the tenant's guests to `hosts`. */
  async setSecret(name: string, value: string, { allowHttp, ...rules }: SecretOptions = {}): Promise<Schemas["SecretInfo"]> {
    return this.#api.call("put", "/v1/secrets/{name}", { path: { name }, body: { ...rules, value, allow_http: allowHttp } });
  }

  /** Returns the secrets of the caller's tenants, without their values. */
  async secrets(): Promise<Schemas["SecretInfo"][]> {
    return (await this.#api.call("get", "/v1/secrets", {})).secrets;
  }

  async removeSecret(name: string): Promise<void> {
    await this.#api.call("delete", "/v1/secrets/{name}", { path: { name } });
  }

  /** Returns the template of the checkpoint with this ID or ID suffix. A template's name takes precedence. */
  async #resolveCheckpoint(source: string, signal: AbortSignal | undefined): Promise<string> {
    const digits = idDigits(source);
    if (!digits) return source;
    // A node outside a cluster has no list of objects.
    const { objects } = await this.#api.call("get", "/v1/store/objects", { signal }).catch(() => ({ objects: [] }));
    if (objects.some(({ name }) => name.split("/").at(-1) === source)) return source;
    const found = objects.filter(({ kind, name }) => kind === "checkpoint" && name.endsWith(digits));
    return atMostOne(found, source)?.name ?? source;
  }

  #group(machines: About[]): Machines {
    return new Machines(machines.map((about) => new Machine(this.#api, about)));
  }
}

/** Returns the hex digits of an ID or ID suffix, if the text is one. */
function idDigits(text: string): string | undefined {
  return /^[0-9a-f]{4,32}$/.exec(text.replaceAll("-", "").toLowerCase())?.[0];
}

function atMostOne<T>(matches: T[], given: string): T | undefined {
  if (matches.length <= 1) return matches[0];
  throw new FarforkError("AMBIGUOUS_ID", `${given} matches ${matches.length} IDs`, "give more digits from the end of the ID");
}

function checkHeard(unheard: string[] | undefined, what: string): void {
  if (unheard?.length) throw new FarforkError("NO_ANSWER", `node ${unheard[0]} did not respond with its ${what}`, "retry the request");
}

function warnOfLost(lost: string[] = []): void {
  for (const node of lost) process.emitWarning(`node ${node} is lost; its machines are not listed, but may still run`, "FarforkWarning");
}
