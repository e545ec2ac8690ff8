/** HTTP requests to a node, typed from its OpenAPI document. Each request has its own connection, which an abort closes. */

import http from "node:http";
import https from "node:https";
import { Readable } from "node:stream";

import { defaultAddress } from "./address.js";
import type { components, paths } from "./api.js";
import { errorOf, FarforkError } from "./errors.js";

/** The types of the API's requests and responses, by their names in the OpenAPI document. */
export type Schemas = components["schemas"];

export interface Connection {
  /**
   * The path of a node's Unix socket, or `https://HOST:PORT`. By default FARFORK_SOCKET, or else the default socket if it exists,
   * or else the socket of `farfork up`.
   */
  address?: string;
  /** A user's token, which HTTPS requires. */
  token?: string;
  /** Certificates in PEM format to trust instead of the system's. */
  ca?: string | Buffer;
}

export interface Cancellable {
  /** Closes the connection when it is aborted. The call then fails with the signal's reason. */
  signal?: AbortSignal;
}

type Method = "get" | "post" | "put" | "delete";
type Route<M extends Method> = { [P in keyof paths]: paths[P][M] extends { responses: unknown } ? P : never }[keyof paths];
type Json<Message> = Message extends { content: { "application/json": infer Value } } ? Value : never;
type Answer<Operation> = Operation extends { responses: { 200: infer Message } } ? Json<Message> : never;
type Body<Operation> = Operation extends { requestBody?: infer Message } ? Json<Message> : never;
type Parameters<Operation> = Operation extends { parameters: infer All } ? Omit<All, "header" | "cookie"> : never;

interface Transfer extends Cancellable {
  /** A body that is not only JSON. It is sent instead of `body`. */
  content?: Uint8Array | AsyncIterable<Uint8Array>;
  /** Limit on each silence of the node. */
  idleTimeoutMs?: number;
}

type Request<Operation> = Parameters<Operation> & { body?: Body<Operation> } & Transfer;

interface AnyRequest extends Transfer {
  path?: Record<string, string | number>;
  query?: Record<string, string | number | boolean | null | undefined>;
  body?: unknown;
}

const CONNECT_TIMEOUT_MS = 30_000;
/** Size up to which a body is sent without waiting for the node to ask for it. */
const EAGER_BYTES_MAX = 32 << 10;

export class Api {
  readonly #address: string;
  readonly #target: https.RequestOptions;
  readonly #headers: Record<string, string>;

  constructor({ address, token = "", ca }: Connection) {
    this.#address = address || defaultAddress();
    if (this.#address.startsWith("https://")) {
      const { hostname, port } = new URL(this.#address);
      this.#target = { host: hostname.replace(/^\[|\]$/g, ""), port: port || 443, agent: new https.Agent({ ca }) };
    } else if (this.#address.includes("://")) {
      throw new TypeError("invalid node address: expected the path of a Unix socket or https://HOST:PORT");
    } else {
      this.#target = { socketPath: this.#address, agent: false };
    }
    token = token.trim().replace(/^e2b_/, "ffuser_");
    if (/[^ -~]/.test(token)) throw new TypeError("the token contains invalid characters");
    this.#headers = token ? { authorization: `Bearer ${token}` } : {};
  }

  /** Sends a request, and returns the parsed response. */
  async call<M extends Method, P extends Route<M>>(method: M, route: P, request: Request<paths[P][M]>): Promise<Answer<paths[P][M]>> {
    const pieces = await Array.fromAsync(this.bytes(method, route, request));
    return JSON.parse(Buffer.concat(pieces).toString());
  }

  /** Sends a request, and yields the lines of the response. */
  async *lines<M extends Method, P extends Route<M>>(method: M, route: P, request: Request<paths[P][M]>): AsyncGenerator<string> {
    const decoder = new TextDecoder();
    let rest = "";
    for await (const piece of this.bytes(method, route, request)) {
      const lines = decoder.decode(piece, { stream: true }).split("\n");
      lines[0] = rest + lines[0];
      rest = lines.pop() ?? "";
      yield* lines;
    }
  }

  /** Sends a request, and yields the body of the response. Ending the iteration closes the connection. */
  async *bytes<M extends Method, P extends Route<M>>(method: M, route: P, typed: Request<paths[P][M]>): AsyncGenerator<Buffer> {
    const { path, query, body, content, signal, idleTimeoutMs = 0 } = typed as AnyRequest;
    signal?.throwIfAborted();
    const payload = content ?? (body === undefined ? undefined : Buffer.from(JSON.stringify(body)));
    const headers: Record<string, string> = { ...this.#headers, "content-type": `application/${content ? "octet-stream" : "json"}` };
    // A node that refuses a request closes the connection, and a failed write would discard its response.
    const isHeldBack = payload !== undefined && !(payload instanceof Uint8Array && payload.length <= EAGER_BYTES_MAX);
    if (isHeldBack) headers.expect = "100-continue";
    const isTls = !this.#target.socketPath;
    const options = { ...this.#target, method, path: target(route, path, query), headers, signal, timeout: CONNECT_TIMEOUT_MS };
    const request = (isTls ? https : http).request(options);
    let isConnected = false;
    // A failure that the client has caused. Destroying a request replaces its error with a generic one.
    let own: unknown;
    const fail = (error: unknown) => {
      own = error;
      request.destroy();
    };
    request.on("socket", (socket) => {
      socket.once(isTls ? "secureConnect" : "connect", () => {
        isConnected = true;
        request.setTimeout(idleTimeoutMs);
      });
    });
    request.on("timeout", () => fail(this.#failure(isConnected, new Error("timed out"), "DEADLINE_EXCEEDED")));
    const responded = new Promise<http.IncomingMessage>((resolve, reject) => request.on("response", resolve).on("error", reject));
    const source = isHeldBack ? streamOf(payload).on("error", fail) : undefined;
    if (source) request.once("continue", () => source.pipe(request));
    else request.end(payload);
    try {
      const response = await responded;
      if (response.statusCode !== 200) throw refusal(response.statusCode, Buffer.concat(await response.toArray()).toString());
      yield* response;
    } catch (error) {
      signal?.throwIfAborted();
      throw own ?? (error instanceof FarforkError ? error : this.#failure(isConnected, error as Error, "NO_ANSWER"));
    } finally {
      source?.destroy();
      request.destroy();
    }
  }

  #failure(isConnected: boolean, cause: Error, code: string): FarforkError {
    const why = `${this.#address}: ${cause.message || (cause as NodeJS.ErrnoException).code}`;
    return isConnected
      ? new FarforkError(code, `no response from ${why}`, "check whether the request took effect before retrying", { cause })
      : new FarforkError("UNREACHABLE", `cannot connect to a node at ${why}`, "start a node, or pass the address of another", { cause });
  }
}

/** A stream is not wrapped, or nothing would handle its errors until the first read. */
function streamOf(content: Uint8Array | AsyncIterable<unknown> | Iterable<unknown>): Readable {
  return content instanceof Readable ? content : Readable.from(content instanceof Uint8Array ? [content] : content);
}

function target(route: string, path: AnyRequest["path"] = {}, query: AnyRequest["query"] = {}): string {
  const given = Object.entries(query).filter(([, value]) => value != null);
  const search = given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join("&");
  return route.replace(/\{(\w+)\}/g, (_, name: string) => encodeURIComponent(String(path[name]))) + (search && `?${search}`);
}

function refusal(status: number | undefined, content: string): FarforkError {
  try {
    return errorOf((JSON.parse(content) as Schemas["ErrorAnswer"]).error);
  } catch {
    return new FarforkError("NO_ANSWER", `HTTP ${status} response is not from a farfork node`, "check the address");
  }
}
