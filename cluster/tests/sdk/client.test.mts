// Tests of farfork's TypeScript client. `test_typescript.py` compiles them against the installed package.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { createReadStream, mkdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import net from "node:net";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { Client, CommandError, ConflictError, type Machine } from "farfork";

const { FARFORK_SOCKET = "", E2B_API_KEY, SSL_CERT_FILE = "" } = process.env;
const client = new Client();
const ids = (machines: Iterable<Machine>) => [...machines].map((machine) => machine.id);

async function until(machine: Machine, command: string): Promise<void> {
  const signal = AbortSignal.timeout(120_000);
  while ((await machine.run(command, { check: false, signal })).status) await setTimeout(50);
}

/** Relays a Unix socket to the node. Disposing of it breaks all connections. */
async function proxy(path: string): Promise<Disposable> {
  const sockets: net.Socket[] = [];
  const server = net.createServer((socket) => {
    const node = net.connect(FARFORK_SOCKET);
    for (const one of [socket, node]) sockets.push(one.on("error", () => one.destroy()));
    socket.pipe(node).pipe(socket);
  });
  await once(server.listen(path), "listening");
  return {
    [Symbol.dispose]() {
      server.close();
      for (const socket of sockets) socket.destroy();
    },
  };
}

test("programs, files and errors", async () => {
  {
    await using machines = await client.fork("py", { count: 2, on: "node-0", labels: { of: "a test" } });
    const one = machines.at(0);
    assert.deepEqual(ids(await client.machines("of=a test")).sort(), ids(machines).sort());
    assert.equal((await client.machine(one.id.slice(-8))).id, one.id);
    const options = { env: { A: "a" }, cwd: "/tmp", stdin: "€", check: false };
    assert.deepEqual(await one.run("cat; echo $A; pwd >&2; exit 3", options), { status: 3, stdout: "€a\n", stderr: "/tmp\n" });
    assert.equal((await one.run("kill -9 $$", { check: false })).status, -9);
    const data = randomBytes(300_000);
    await one.write("/tmp/a b/c&d+", data);
    assert.deepEqual(await one.read("/tmp/a b/c&d+"), data);
    assert.equal(String(await one.read(`/proc/${await one.start(["sleep", "600"])}/comm`)), "sleep\n");
    await assert.rejects(one.write("/tmp/none", createReadStream("missing")), { code: "ENOENT" });
    async function* failing() {
      yield Buffer.alloc(2 << 20);
      throw new Error("no more");
    }
    await one.write("kept", "old", { fromCwd: true });
    await assert.rejects(one.write("kept", failing(), { fromCwd: true }), /no more/);
    assert.equal((await one.run("cat kept")).stdout, "old");
    let printed = "";
    assert.equal(await one.eval("print('€') or [6 * 7]", { onStdout: (text) => (printed += text) }), "[42]");
    assert.equal(printed, "€\n");
    await assert.rejects(machines.at(1).read("/tmp/a b/c&d+"), { code: "UNKNOWN_FILE" });
    await assert.rejects(one.run("exit 3"), CommandError);
    await assert.rejects(one.eval("1 / 0"), /ZeroDivisionError/);
    await assert.rejects(one.run(["sleep", "600"], { timeoutMs: 200 }), { code: "DEADLINE_EXCEEDED" });
    await one.pause();
    assert.deepEqual(ids(await client.paused()), [one.id]);
    await one.resume({ on: "node-1" });
    assert.notEqual(one.node, machines.at(1).node);
    await one.setLifetime(600_000);
    assert.ok((await one.info()).ends_unix_ms);
    // @ts-expect-error Responses are typed from the OpenAPI document.
    assert.equal((await one.info()).nothing, undefined);
  }
  assert.equal((await client.machines()).length, 0);
  await assert.rejects(client.fork("nothing"), { code: "UNKNOWN_TEMPLATE" });
  await assert.rejects(new Client("/nonexistent").machines(), { code: "UNREACHABLE" });
});

test("over HTTPS, output streams and an abort kills the program", async () => {
  const [address, ca] = ["https://api.farfork.test:7443", readFileSync(SSL_CERT_FILE)];
  await assert.rejects(new Client({ address, ca }).machines(), { code: "UNAUTHORIZED" });
  await assert.rejects(new Client({ address, token: E2B_API_KEY, ca: "no certificate" }).machines(), /certificate/);
  await using machine = (await new Client({ address, token: E2B_API_KEY, ca }).fork("py")).at(0);
  const abort = new AbortController();
  const onStdout = async () => {
    await until(machine, "pidof sleep");
    abort.abort(new Error("enough"));
  };
  await assert.rejects(machine.run("echo began; exec sleep 600", { signal: abort.signal, onStdout }), /enough/);
  await until(machine, "! pidof sleep");
});

test("branches vary and the best is kept", async () => {
  await using parent = (await client.fork("py", { on: "node-0" })).at(0);
  await using children = await parent.branch({ vary: { temperature: [0.2, 0.7], style: ["a b", null] }, on: "node-1" });
  const said = await children.map(async (child) => (await child.run('printf %s "$temperature $style"')).stdout, { atOnce: 3 });
  assert.deepEqual(said, ["0.2 a b", "0.2 null", "0.7 a b", "0.7 null"]);
  await assert.rejects(children.map((child) => child.run("exit 3")), CommandError);
  const best = await children.keepBest((child) => Number(child.varied.temperature));
  assert.deepEqual(ids(await client.machines()), ids([parent, children.at(2)]));
  await using grandchild = (await best.branch({ vary: { style: ["new"] } })).at(0);
  assert.equal((await grandchild.run("echo $temperature $style")).stdout, "0.7 new\n");
  assert.deepEqual(ids(await grandchild.lineage()), ids([parent, best, grandchild]));
});

test("history and snapshots", async () => {
  await using parent = (await client.fork("py", { on: "node-0" })).at(0);
  await parent.write("/note", "base\n");
  const saved = await parent.checkpoint("base");
  await using children = await parent.branch({ count: 2 });
  const [one, other] = children;
  await children.map((child) => child.write("/note", child.id));
  assert.equal((await parent.merge(one)).changes[0].path, "/note");
  await assert.rejects(parent.merge(other), (error) => error instanceof ConflictError && error.conflicts[0].path === "/note");
  assert.match((await parent.diff({ old: saved, patch: true })).changes[0].patch ?? "", /-base\n\+/);
  assert.ok((await one.claim("mail")).is_won);
  await one.record("mail", "sent");
  const lost = await other.claim("mail");
  assert.deepEqual([lost.is_won, lost.claim.result], [false, "sent"]);
  await parent.rollback();
  assert.equal(String(await parent.read("/note")), "base\n");
  await parent.adopt(other);
  assert.equal((await parent.log()).events.at(-1)?.kind, "adopt");
  await client.removeCheckpoint(saved);
  await parent.move("node-1");
  assert.notEqual(parent.node, one.node);
  await parent.snapshot("noted");
  {
    await using copy = (await client.fork("noted")).at(0);
    assert.equal(String(await copy.read("/note")), other.id);
  }
  await client.removeTemplate("noted");
});

test("volumes, jobs and builds", async () => {
  // The paths are too long for the fixed fields of a tar header.
  const directory = `${"é".repeat(42)}x`;
  mkdirSync(`volume/${directory}/${directory}`, { recursive: true });
  writeFileSync(`volume/${directory}/${directory}/input`, "21");
  writeFileSync(`volume/${directory}/large`, Buffer.alloc(8 << 20));
  // The second link's name, and so the first one's target, is not UTF-8.
  symlinkSync(Buffer.from("caf\xe9", "latin1"), "volume/link");
  symlinkSync(`${directory}/${directory}/input`, Buffer.from("volume/caf\xe9", "latin1"));
  assert.equal((await client.createVolume("typed", { source: "volume", sizeBytes: (31 << 20) + 1 })).size_bytes, 32 << 20);
  await assert.rejects(client.createVolume("typed", { source: "volume" }), /already exists/);
  const job = await client.submit("py", [1, "a"], { eval: "INPUT * int(open('/n/link').read())", volumes: ["typed:/n:ro"] });
  const values = (await job.results()).map((result) => result.value);
  assert.deepEqual(values, ["21", `'${"a".repeat(21)}'`]);
  await client.removeVolume("typed");
  assert.deepEqual(await client.volumes(), []);
  const sleeping = await client.submit("py", 1, { command: "sleep 600" });
  await sleeping.cancel();
  assert.equal((await sleeping.results())[0].reason, "KILLED");
  // `test_client.py` has built this size already.
  await using larger = (await client.fork(await client.prepare("py", { memoryBytes: 320 << 20 }))).at(0);
  assert.ok(Number((await larger.run("free -m | awk '/Mem/ { print $2 }'")).stdout) > 256);
  await assert.rejects(client.deriveTemplate("derived", "py", { warm: "exit 3" }), /exited with status 3/);
});

test("events resume after a broken connection", async () => {
  const after = await client.eventPosition();
  const events = new Client("proxy.sock").events({ after, types: ["machine"], signal: AbortSignal.timeout(120_000) });
  const machine = (await client.fork("py")).at(0);
  const next = async (): Promise<string> => {
    const { value } = await events.next();
    return value.machine === machine.id ? value.type : next();
  };
  const first = await proxy("proxy.sock");
  assert.equal(await next().finally(first[Symbol.dispose]), "machine.started");
  const waiting = next();
  await machine.kill();
  const second = await proxy("proxy.sock");
  assert.equal(await waiting.finally(second[Symbol.dispose]), "machine.ended");
  await events.return(undefined);
  await assert.rejects(new Client("proxy.sock").events().next(), { code: "UNREACHABLE" });
});

test("a fork waits for its quota and is counted", async (context) => {
  const labels = { run: randomBytes(4).toString("hex") };
  await using first = await client.fork("py", { labels });
  await client.setQuota("default", { machines: 1 });
  context.after(() => client.setQuota("default", {}));
  assert.equal((await client.quotas()).find((quota) => quota.tenant === "default")?.limits.machines, 1);
  await assert.rejects(client.fork("py"), { code: "QUOTA_EXCEEDED" });
  const waiting = client.fork("py", { labels, waitMs: 120_000 });
  assert.equal(await Promise.race([waiting, setTimeout(500, "waits")]), "waits");
  await first.kill();
  await (await waiting).kill();
  assert.equal((await client.usage({ label: "run" })).find((row) => row.value === labels.run)?.starts, 2);
});

test("secrets", async () => {
  const stored = await client.setSecret("default/typed", "value", { hosts: ["api.farfork.test"], allowHttp: true });
  assert.deepEqual([stored.name, stored.hosts, stored.allow_http], ["typed", ["api.farfork.test"], true]);
  assert.deepEqual(await client.secrets(), [stored]);
  await client.removeSecret("typed");
  assert.deepEqual(await client.secrets(), []);
});
