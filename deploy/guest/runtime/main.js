// A warm main process for Node.js: loads the modules that a template names, then evaluates code in its forks.
//
//     node /usr/lib/farfork/main.js [MODULE...]        with the agent's socket as standard input
//
// Messages are length-prefixed JSON (u32, little-endian); docs/guide/templates.md describes them. A module can register
// a hook for each fork with `farfork.onFork((seed) => ...)`, where `seed` is a Buffer of 32 fresh random bytes.
'use strict';

const fs = require('node:fs');
const { createRequire } = require('node:module');
const net = require('node:net');
const path = require('node:path');
const { Readable } = require('node:stream');
const util = require('node:util');
const vm = require('node:vm');

const { kernelSeed, reseedCrypto, reseedMathRandom } = require('./reseed.js');

const MESSAGE_MAX = 1 << 20;
// The agent writes the new machine ID here and sends SIGURG if a branch is taken during a request.
const FORK_FILE = '/dev/.farfork-forked';
// The variables that the machine was given. They arrive after the fork.
const MACHINE_VARIABLES = '/run/farfork-variables';

/** @typedef {{ok: boolean, value?: string | null, error?: string, traceback?: string, stdout?: string, stderr?: string}} Response */
/** @typedef {{seed: string, machine: string}} Forked */
/** @typedef {{code: string, variables?: Record<string, string>, stream?: boolean}} Evaluation */

/** @type {((seed: Buffer) => void)[]} */
const hooks = [reseedCrypto, reseedMathRandom];
/** @type {{machine: string, response: Response} | undefined} */
let lastFork;
/** @type {((error: Error) => void) | undefined} */
let interrupt;
// The content of MACHINE_VARIABLES that is in the environment, and the values that it has replaced.
let machineVariables = '';
/** @type {Map<string, string | undefined>} */
const replaced = new Map();
// Stays open once this process has had the variables. It tells the node that a snapshot would give them away.
/** @type {number | undefined} */
let variablesDescriptor;

/** Runs the hooks, once per machine. @param {Forked} request @returns {Response} */
function forked({ seed, machine }) {
  if (lastFork?.machine !== machine) {
    const failures = hooks.flatMap((hook) => {
      try {
        hook(Buffer.from(seed, 'hex'));
        return [];
      } catch (error) {
        return [`${hook.name || 'a hook'}: ${error}`];
      }
    });
    lastFork = { machine, response: failures.length ? { ok: false, error: failures.join('; ') } : { ok: true } };
  }
  return lastFork.response;
}

/** Writes to a descriptor that may be non-blocking. @param {number} fd @param {Buffer} bytes */
function writeAll(fd, bytes) {
  for (let at = 0; at < bytes.length; ) {
    try {
      at += fs.writeSync(fd, bytes, at);
    } catch (error) {
      if (/** @type {{code: string}} */ (error).code !== 'EAGAIN') throw error;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1);
    }
  }
}

/** Sets the machine's variables, and takes back those that it no longer has, as in the fork of a snapshot. */
function updateVariables() {
  const current = fs.existsSync(MACHINE_VARIABLES) ? fs.readFileSync(MACHINE_VARIABLES, 'utf8') : '';
  if (current === machineVariables) return;
  if (current && variablesDescriptor === undefined) variablesDescriptor = fs.openSync(MACHINE_VARIABLES, 'r');

  for (const [name, earlier] of replaced) {
    if (earlier === undefined) delete process.env[name];
    else process.env[name] = earlier;
  }
  replaced.clear();

  for (const entry of current.split('\0').filter(Boolean)) {
    const [name, ...value] = entry.split('=');
    if (!replaced.has(name)) replaced.set(name, process.env[name]);
    process.env[name] = value.join('=');
  }
  machineVariables = current;
}

/** @param {Evaluation} request @returns {Promise<Response>} */
async function evaluate({ code, variables = {}, stream = false }) {
  updateVariables();

  const collected = { stdout: '', stderr: '' };
  const names = /** @type {const} */ (['stdout', 'stderr']);
  const writes = names.map((name) => process[name].write);
  // An interrupt can stop the code anywhere. Inside a stream's own write, that would block the stream for good.
  for (const name of names) {
    process[name].write = (/** @type {string | Uint8Array} */ chunk, /** @type {unknown[]} */ ...rest) => {
      const encoding = /** @type {BufferEncoding | undefined} */ (typeof rest[0] === 'string' ? rest[0] : undefined);
      const bytes = typeof chunk === 'string' ? Buffer.from(chunk, encoding) : Buffer.from(chunk);
      if (stream) writeAll(name === 'stdout' ? 1 : 2, bytes);
      else collected[name] += bytes.toString();
      rest.forEach((callback) => typeof callback === 'function' && process.nextTick(callback));
      return true;
    };
  }
  try {
    for (const [name, json] of Object.entries(variables)) {
      if (!(name in globalThis)) Object.assign(globalThis, { [name]: JSON.parse(json) });
    }
    const importModuleDynamically = vm.constants?.USE_MAIN_CONTEXT_DEFAULT_LOADER;
    const result = vm.runInThisContext(code, { filename: '<eval>', breakOnSigint: true, importModuleDynamically });
    const value = await Promise.race([result, new Promise((_, reject) => (interrupt = reject))]);
    const whole = { depth: null, maxArrayLength: null, maxStringLength: null, breakLength: Infinity, compact: true };
    return { ok: true, value: value === undefined ? null : util.inspect(value, whole), ...collected };
  } catch (error) {
    const traceback = util.inspect(error);
    return { ok: false, error: util.types.isNativeError(error) ? String(error) : traceback, traceback, ...collected };
  } finally {
    interrupt = undefined;
    // Wait one turn of the event loop, so that the code's unhandled rejections are printed.
    await new Promise(setImmediate);
    names.forEach((name, at) => (process[name].write = writes[at]));
    // Writes to a full pipe are queued. Flush them, because output must precede the response.
    const queued = names.map((name) => process[name]).filter((output) => output.writableLength > 0);
    await Promise.all(queued.map((output) => new Promise((resolve) => output.write('', resolve))));
  }
}

/** @param {net.Socket} channel @param {object} message */
function send(channel, message) {
  let body = Buffer.from(JSON.stringify(message));
  if (body.length > MESSAGE_MAX) {
    body = Buffer.from(JSON.stringify({ ok: false, error: `the response has ${body.length} bytes; at most ${MESSAGE_MAX} are allowed` }));
  }
  const header = Buffer.alloc(4);
  header.writeUInt32LE(body.length);
  channel.write(Buffer.concat([header, body]));
}

/** Loads a module and exposes it as a global: `lodash` as lodash, `./my-app.js` as my_app. @param {string} name */
async function load(name) {
  const requireHere = createRequire(path.resolve('<eval>'));
  let exported;
  try {
    exported = requireHere(name);
  } catch (error) {
    if (!['ERR_REQUIRE_ESM', 'ERR_REQUIRE_ASYNC_MODULE'].includes(/** @type {{code: string}} */ (error).code)) throw error;
    exported = await import(requireHere.resolve(name));
  }
  const global = path.parse(name.replace(/^node:/, '')).name.replace(/\W/g, '_');
  Object.defineProperty(globalThis, global, { value: exported, writable: true, configurable: true });
}

async function main() {
  const channel = new net.Socket({ fd: 0, readable: true, writable: true });
  // User code must not read from the agent's socket.
  Object.defineProperty(process, 'stdin', { value: Readable.from([]) });
  const farfork = { onFork: (/** @type {(seed: Buffer) => void} */ hook) => void hooks.push(hook) };
  Object.assign(globalThis, { farfork, require: createRequire(path.resolve('<eval>')) });
  for (const name of process.argv.slice(2)) await load(name);
  process.on('SIGINT', () => interrupt?.(new Error('interrupted')));
  process.on('SIGURG', () => fs.existsSync(FORK_FILE) && forked({ machine: fs.readFileSync(FORK_FILE, 'utf8'), seed: kernelSeed() }));
  // Survive uncaught exceptions: the process must serve the next request.
  process.on('uncaughtException', (error) => (interrupt ? interrupt(error) : console.error(error)));
  // Warm up these code paths once, so that each fork does not have to compile and load them.
  reseedCrypto();
  await evaluate({ code: 'null' });
  send(channel, { op: 'ready' });
  let received = Buffer.alloc(0);
  for await (const chunk of channel) {
    received = Buffer.concat([received, chunk]);
    while (received.length >= 4 && received.length >= 4 + received.readUInt32LE()) {
      const end = 4 + received.readUInt32LE();
      const request = JSON.parse(received.toString('utf8', 4, end));
      received = received.subarray(end);
      if (request.op === 'eval') send(channel, await evaluate(request));
      else send(channel, request.op === 'forked' ? forked(request) : { ok: false, error: `unknown operation ${request.op}` });
    }
  }
}

main().then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
