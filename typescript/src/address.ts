/** The address of a client that was not given one. */

import { existsSync } from "node:fs";
import { homedir } from "node:os";

import { parse } from "smol-toml";

import { readText } from "./text.js";

const UP_CONTEXT = "farfork-up";

/** The part of a contexts file that is used here. Nothing has validated it. */
interface Config {
  current?: unknown;
  contexts?: Record<string, { socket?: unknown }>;
}

/** Returns FARFORK_SOCKET, or else the default socket if it exists, or else the socket of `farfork up`. */
export function defaultAddress(): string {
  if (process.env.FARFORK_SOCKET) return process.env.FARFORK_SOCKET;
  const socket = `${(process.geteuid?.() && process.env.XDG_RUNTIME_DIR) || "/run"}/farfork/farfork.sock`;
  return existsSync(socket) ? socket : socketOfUp() || socket;
}

/** Returns the socket of the context that `farfork up` has added, if that is the current one. */
function socketOfUp(): string | undefined {
  const { FARFORK_CONFIG, XDG_CONFIG_HOME } = process.env;
  const path = FARFORK_CONFIG || `${XDG_CONFIG_HOME || `${homedir()}/.config`}/farfork/config.toml`;

  let config: Config;
  try {
    config = parse(readText(path));
  } catch {
    // The error is not reported, since it may quote a token.
    return undefined;
  }

  const socket = config.contexts?.[UP_CONTEXT]?.socket;
  return config.current === UP_CONTEXT && typeof socket === "string" && !socket.includes("://") ? socket : undefined;
}
