/** Machines that private networks connect. */

import type { Api, Schemas } from "./http.js";
import { Machine } from "./machine.js";

export interface CopyOptions {
  /** Number of copies; 1 by default. */
  count?: number;
  /** The node for all copies. */
  on?: string;
}

/** A group, or one of its copies. */
export class Group {
  /** The name by which requests refer to the group. */
  readonly network: string;
  readonly tenant: string;
  /** Each machine with its service, which several may share. */
  readonly members: readonly { service: string; machine: Machine }[];

  /** @internal */
  constructor(api: Api, { network, tenant, members }: Schemas["Group"]) {
    this.network = network;
    this.tenant = tenant;
    this.members = members.map(({ service, machine, node, address }) => ({
      service,
      machine: new Machine(api, { id: machine, node, private_address: address }),
    }));
  }

  /** Returns the first machine of a service. Throws a `RangeError` if there is none. */
  get(service: string): Machine {
    const member = this.members.find((member) => member.service === service);
    if (!member) throw new RangeError(`the group of ${this.network} has no service ${service}`);
    return member.machine;
  }
}
