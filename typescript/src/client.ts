/** The client, which is the entry point of the package. */

import { openArchive } from "./archive.js";
import { errorOf, FarforkError } from "./errors.js";
import { events, type EventsOptions, position } from "./events.js";
import { Api, type Cancellable, type Connection, type Schemas } from "./http.js";
import { Job, type JobOptions, jobRequest } from "./job.js";
import { idOf, Machine, Machines, throwFirst } from "./machine.js";
import { forkFields, type Terms } from "./terms.js";

export interface ForkOptions extends Terms {
  /** 1 by default. */
  count?: number;
}

export interface PrepareOptions extends Cancellable {
  memoryBytes?: number;
  vcpus?: number;
  diskBytes?: number;
  login?: { host: string; user: string; password: string };
  /** Whether to ask the registry for a newer version of a cached image. */
  pull?: boolean;
}

/** `warm`, `ready` and `main` are shell commands, each of which may take `timeoutMs` (default: 10 minutes). */
export interface DeriveOptions {
  warm?: string;
  ready?: string;
  main?: string;
  network?: boolean;
  allowSecrets?: boolean;
  allowConnections?: boolean;
  timeoutMs?: number;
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

/** A client for a node and, through it, the node's cluster. It holds no connections, so it needs no closing. */
export class Client {
  readonly #api: Api;

  constructor(connection: Connection | string = {}) {
    this.#api = new Api(typeof connection === "string" ? { address: connection } : connection);
  }

  /** Starts `count` machines from a template or `docker://IMAGE`. If any fails, kills the others and throws. */
  async fork(template: string, { count, ...terms }: ForkOptions = {}): Promise<Machines> {
    const [fields, { signal }] = [forkFields(terms), terms];
    const from = { template: template.startsWith("docker://") ? await this.prepare(template, { signal }) : template };
    const answer = await this.#api.call("post", "/v1/forks", { body: { ...fields, from, count }, signal });
    const children = this.#group(answer.children);
    if (answer.failures.length) await children.kill();
    throwFirst(answer.failures);
    return children;
  }

  /** Returns the running machines, oldest first. `label` (`name=value` or `name`) selects machines with that label. */
  async machines(label?: string): Promise<Machines> {
    const { machines, unheard } = await this.#api.call("get", "/v1/machines", { query: { label } });
    checkHeard(unheard, "machines");
    return this.#group(machines);
  }

  async paused(): Promise<Machines> {
    return this.#group((await this.#api.call("get", "/v1/paused", {})).machines);
  }

  /** Returns a machine that is not paused, by its ID or a suffix of it. Also accepts a sandbox ID from E2B's SDKs. */
  async machine(id: string): Promise<Machine> {
    return new Machine(this.#api, (await this.#api.call("get", "/v1/machines/{id}", { path: { id } })).machine);
  }

  /** Returns a template for `fork` and `submit`, made once from `docker://IMAGE` or from a template of another size. */
  async prepare(source: string, { memoryBytes, vcpus, diskBytes, login, pull, signal }: PrepareOptions = {}): Promise<string> {
    const from = source.startsWith("docker://") ? { image: source } : { template: source };
    const credentials = login && { [login.host]: { user: login.user, secret: login.password } };
    const body = { from, credentials, vcpus, pull, memory_bytes: memoryBytes, disk_bytes: diskBytes };
    for await (const line of this.#api.lines("post", "/v1/builds", { body, signal })) {
      if (!line) continue;
      const event: Schemas["BuildEvent"] = JSON.parse(line);
      if ("done" in event) return event.done.template;
      if ("error" in event) throw errorOf(event.error);
      if ("warning" in event) process.emitWarning(event.warning, "FarforkWarning");
    }
    throw new FarforkError("NO_ANSWER", "the build ended without a result", "retry: finished steps are cached");
  }

  /** Builds a template from the template `base`, like `farfork template build --from`, and returns its full name. */
  async deriveTemplate(name: string, base: string, options: DeriveOptions = {}): Promise<string> {
    const { warm, ready, main, network } = options;
    const rules = { allow_secrets: options.allowSecrets, allow_connections: options.allowConnections };
    const body = { name, warm, ready, main, network, deadline_ms: options.timeoutMs, ...rules };
    return (await this.#api.call("post", "/v1/templates/{name}/derive", { path: { name: base }, body })).name;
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

  /** Submits a job that runs a command or evaluates code, either `inputs` times or once per item of `inputs`. */
  async submit(template: string, inputs: number | Iterable<unknown>, options: JobOptions): Promise<Job> {
    return this.job((await this.#api.call("post", "/v1/jobs", { body: jobRequest(template, inputs, options) })).job.id);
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

  #group(machines: { id: string; node?: string | null }[]): Machines {
    return new Machines(machines.map((about) => new Machine(this.#api, about)));
  }
}

function checkHeard(unheard: string[] | undefined, what: string): void {
  if (unheard?.length) throw new FarforkError("NO_ANSWER", `node ${unheard[0]} did not respond with its ${what}`, "retry the request");
}
