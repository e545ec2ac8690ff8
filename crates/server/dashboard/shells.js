// Ends the shells that have outlived their connections. A pause or a move breaks a terminal's connection without a hang-up.

import { json } from "./api.js";

/** A shell's descendants inherit its mark, but differ from the PID in it. */
const HANG_UP = `cd /proc; for pid in [0-9]*; do grep -qs "FARFORK_TERMINAL=$0:$pid:" $pid/environ && kill -HUP $pid; done`;

/** The shells of one panel. */
export class Shells {
  /** Whether a shell may be running without a connection. */
  hasOrphans = false;
  #mark = crypto.getRandomValues(new Uint32Array(2)).join("");
  /** Starts a login shell that has the panel's mark in its environment. */
  command = `export FARFORK_TERMINAL=${this.#mark}:$$:; cd; command -v bash >/dev/null && exec bash -l; exec sh -l`;

  /** @param {import("./cluster.js").Cluster} cluster @param {string} id @param {AbortSignal} signal Closes the panel. */
  constructor(cluster, id, signal) {
    this.cluster = cluster;
    this.id = id;
    signal.addEventListener("abort", () => this.#hangUp());
    addEventListener("pagehide", () => this.#hangUp(), { signal });
  }

  /** Hangs up the orphans as soon as the machine runs. */
  #hangUp() {
    if (!this.hasOrphans) return;

    const done = new AbortController();
    const attempt = async () => {
      const state = this.cluster.machines.get(this.id)?.state ?? "ended";
      if (state === "paused" || state === "unknown") return 200;

      const body = { command: ["/bin/sh", "-c", HANG_UP, this.#mark] };
      if (state === "running") await json(`machines/${this.id}/exec`, undefined, { body });
      done.abort();
      return 0;
    };
    this.cluster.poll(AbortSignal.any([this.cluster.signal, done.signal]), attempt);
  }
}
