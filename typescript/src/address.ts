/** The address of a client that was not given one. */

import { existsSync } from "node:fs";
import { homedir } from "node:os";

import { readText } from "./text.js";
import { parseToml } from "./toml.js";

const UP_CONTEXT = "farfork-up";

/** Returns FARFORK_SOCKET, or else the default socket if it exists, or else the socket of `farfork up`. */
export function defaultAddress(): string {
  if (process.env.FARFORK_SOCKET) return process.env.FARFORK_SOCKET;
  const socket = `${(process.geteuid?.() && process.env.XDG_RUNTIME_DIR) || "/run"}/farfork/farfork.sock`;
  return existsSync(socket) ? socket : socketOfUp() || socket;
}

/** Returns the socket of the context that `farfork up` has added, if that is the current one. */
function socketOfUp(): string | undefined {
  const { FARFORK_CONFIG, XDG_CONFIG_HOME } = process.env;
  try {
    const lookUp = parseToml(readText(FARFORK_CONFIG || `${XDG_CONFIG_HOME || `${homedir()}/.config`}/farfork/config.toml`));
    const socket = lookUp("contexts", UP_CONTEXT, "socket");
    return lookUp("current") === UP_CONTEXT && !socket?.includes("://") ? socket : undefined;
  } catch {
    return undefined;
  }
}
