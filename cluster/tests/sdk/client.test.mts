// Tests of farfork's TypeScript client. `test_typescript.py` checks their types, and runs them against the installed package.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { createReadStream, mkdirSync, mkdtempSync, readdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import http from "node:http";
import net from "node:net";
import { dirname, relative, resolve } from "node:path";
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

/** Starts a server that records requests. It stands in for a cluster that can reach a registry. */
async function fakeNode() {
  const responses: Record<string, unknown> = {
    "/v1/builds": { done: { template: "cache.1", workdir: "/app", user: "app" } },
    "/v1/forks": { children: [], failures: [] },
    "/v1/jobs": { job: { id: "1" } },
    "/v1/machines": { machines: [], lost: ["7"] },
    "/v1/networks": { networks: [], lost: ["7"] },
  };
  const refusal = { error: { code: "QUOTA_EXCEEDED", message: "no room", remedy: "" } };
  const server = http.createServer(async (request, response) => {
    const body = Buffer.concat(await request.toArray());
    const end = body.includes("\n") ? body.indexOf("\n") : body.length;
    if (end) fake.requests.push(JSON.parse(body.toString("utf8", 0, end)));
    fake.context = body.subarray(end + 1);
    response.end(`${JSON.stringify(fake.refusals-- > 0 ? refusal : responses[request.url ?? ""])}\n`);
  });
  const fake = {
    client: new Client("fake.sock"),
    requests: [] as ReturnType<typeof JSON.parse>[],
    context: Buffer.alloc(0),
    refusals: 0,
    [Symbol.dispose]: () => void server.close(),
  };
  await once(server.listen("fake.sock"), "listening");
  return fake;
}

/** Returns the files that a build sends from a context with these files. */
async function packed(names: string[], rules: string | Buffer): Promise<string[]> {
  const context = mkdtempSync("context-");
  for (const name of names) {
    mkdirSync(dirname(`${context}/${name}`), { recursive: true });
    writeFileSync(`${context}/${name}`, "**");
  }
  writeFileSync("Dockerfile", "FROM scratch\n");
  writeFileSync("Dockerfile.dockerignore", rules);

  using fake = await fakeNode();
  await fake.client.buildTemplate("app", { context, dockerfile: "Dockerfile" });

  const unpacked = mkdtempSync("unpacked-");
  execFileSync("tar", ["-xC", unpacked], { input: fake.context });
  const files = readdirSync(unpacked, { recursive: true, withFileTypes: true }).filter((entry) => entry.isFile());
  return files.map((file) => relative(unpacked, `${file.parentPath}/${file.name}`)).sort();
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
  await other.run("mkdir /empty", { user: "root" });
  await assert.rejects(other.diff({ patch: true }), { name: "IncompleteError", code: "INCOMPLETE", message: /\/empty/ });
  assert.ok((await one.claim("mail")).is_won);
  await one.record("mail", "sent");
  const lost = await other.claim("mail");
  assert.deepEqual([lost.is_won, lost.claim.result], [false, "sent"]);
  await parent.rollback();
  assert.equal(String(await parent.read("/note")), "base\n");
  await parent.adopt(other);
  const { events, checkpoints } = await parent.log();
  assert.deepEqual([events.at(-1)?.kind, checkpoints.length], ["adopt", 2]);
  for (const checkpoint of checkpoints) await client.removeCheckpoint(checkpoint);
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
  {
    await using machine = (await client.fork("py")).at(0);
    await machine.attachVolumes(["typed:/n:ro"]);
    assert.equal((await machine.run("cat /n/link")).stdout, "21");
    await machine.detachVolumes(["/n"]);
    await assert.rejects(machine.detachVolumes(["/n"]), /has no volume/);
  }
  await client.removeVolume("typed");
  assert.deepEqual(await client.volumes(), []);
  const sleeping = await client.submit("py", 1, { command: "sleep 600" });
  await sleeping.cancel();
  assert.equal((await sleeping.results())[0].reason, "KILLED");
  // `test_client.py` has built this size already.
  await using larger = (await client.fork(await client.prepare("py", { ramBytes: 320 << 20 }))).at(0);
  assert.ok(Number((await larger.run("free -m | awk '/Mem/ { print $2 }'")).stdout) > 256);
  await assert.rejects(client.deriveTemplate("derived", "py", { warm: "exit 3" }), /exited with status 3/);
});

test("private networks", async () => {
  assert.ok((await client.createNetwork("typed", { internal: true })).is_internal);
  {
    await using member = (await client.fork("py", { join: ["typed"], aliases: ["db"] })).at(0);
    const members = (await client.networks()).flatMap((network) => network.members);
    assert.deepEqual(
      members.map(({ machine, aliases, address }) => [machine, aliases, address]),
      [[member.id, ["db"], member.privateAddress]],
    );
    await assert.rejects(client.removeNetwork("typed"), { code: "NETWORK_IN_USE" });
  }

  await client.removeNetwork("typed");
  assert.deepEqual(await client.networks(), []);
});

test("groups of machines on a network", async () => {
  await client.createNetwork("grouped", { internal: true });
  const member = (await client.fork("py", { on: "node-1" })).at(0);
  await member.setNetworks(["grouped"], { aliases: ["db"] });

  const [copy] = await client.branchNetwork("grouped", { on: "node-0" });
  assert.ok(member.privateAddress && copy.get("db").privateAddress === member.privateAddress);
  assert.throws(() => copy.get("cache"), RangeError);
  await client.killNetwork(copy.network);

  assert.equal((await client.pauseNetwork("grouped")).get("db").node, undefined);
  assert.equal((await client.resumeNetwork("grouped", { on: "node-1" })).get("db").id, member.id);
  assert.equal((await client.moveNetwork("grouped", "node-0")).get("db").node, copy.get("db").node);

  const checkpoint = await client.checkpointNetwork("grouped");
  assert.deepEqual(await client.rollbackNetwork("grouped", checkpoint), []);
  assert.equal((await member.log()).events.at(-1)?.kind, "rollback");
  await client.removeCheckpoint(checkpoint.id);

  const saved = await client.snapshotNetwork("grouped", "typed-seed");
  assert.deepEqual(await client.networkSnapshots(), [saved]);
  const [forked] = await client.forkNetworkSnapshot("typed-seed");
  await client.killNetwork(forked.network);
  await client.removeNetworkSnapshot("typed-seed");

  await client.killNetwork("grouped");
  await client.removeNetwork("grouped");
});

test("aliases apply to all joined networks", async () => {
  using fake = await fakeNode();
  await fake.client.fork("py", { join: [], aliases: [] });
  await fake.client.fork("py", { join: ["a"], aliases: ["db"], allow: ["example.com"] });
  const [plain, joined] = fake.requests;
  assert.deepEqual(plain.terms.networks, []);
  assert.deepEqual(joined.terms.networks, [{ name: "a", aliases: ["db"] }]);

  await assert.rejects(fake.client.fork("py", { aliases: ["db"] }), /aliases need join/);
});

test("names and variables", async () => {
  await using one = (await client.fork("py", { name: "one", env: { A: "a b" }, on: "node-0" })).at(0);
  assert.deepEqual([one.name, (await client.machine("one")).id], ["one", one.id]);
  await assert.rejects(one.branch({ name: "one" }), { code: "NAME_TAKEN" });
  await using two = (await one.branch({ name: "two", env: { B: "b" } })).at(0);
  await two.pause();
  for (const given of ["two", "default/two", two.id, two.id.slice(-8)]) assert.equal((await client.pausedMachine(given)).id, two.id);
  for (const given of ["one", "other/two"]) await assert.rejects(client.pausedMachine(given), { code: "UNKNOWN_MACHINE" });
  await (await client.pausedMachine("two")).resume({ on: "node-0" });
  await two.move({ on: "node-1" });
  assert.notEqual(two.node, one.node);
  assert.equal((await (await client.machine("two")).run("echo $A $B")).stdout, "a b b\n");
});

test("first command", async () => {
  await using parent = (await client.fork("py", { env: { A: "a" }, command: "echo $A; echo e >&2; exit 3" })).at(0);
  assert.deepEqual(parent.result, { status: 3, stdout: "a\n", stderr: "e\n", timedOut: false, truncated: false });
  await using children = await parent.branch({ vary: { C: [1, 2] }, env: { B: "b" }, command: "echo $A $B $C" });
  assert.deepEqual(await children.map((child) => child.result?.stdout), ["a b 1\n", "a b 2\n"]);
  for (const vary of [undefined, { C: [1] }]) {
    await using slow = (await parent.branch({ vary, command: ["sleep", "600"], timeoutMs: 200 })).at(0);
    assert.ok(slow.result?.timedOut && slow.result.status);
    await using failed = (await parent.branch({ vary, command: ["nothing"] })).at(0);
    assert.ok(failed.result?.status === 125 && failed.result.stderr.includes("nothing"));
  }
});

test("forks and derived templates of another size, and forks of checkpoints", async () => {
  await using machine = (await client.fork("py", { ramBytes: 320 << 20, memoryLimitBytes: 200 << 20 })).at(0);
  const about = await machine.info();
  assert.deepEqual([about.template, about.memory_bytes, about.limit_bytes], ["py", 320 << 20, 200 << 20]);
  await machine.write("/note", "saved");
  const saved = await machine.checkpoint();
  for (const source of [saved, saved.id.slice(-8)]) {
    await using copy = (await client.fork(source)).at(0);
    assert.equal(String(await copy.read("/note")), "saved");
  }
  await client.removeCheckpoint(saved);
  assert.equal(await client.buildTemplate("larger", { base: "py", ramBytes: 320 << 20, warm: "echo added >/added" }), "larger");
  {
    await using larger = (await client.fork("larger", { command: "cat /added" })).at(0);
    assert.deepEqual([larger.result?.stdout, (await larger.info()).memory_bytes], ["added\n", 320 << 20]);
  }
  await client.removeTemplate("larger");
});

test("requests for container images", async () => {
  using fake = await fakeNode();
  const image = "docker://registry.test/app";
  const login = { host: "registry.test", user: "ann", password: "password" };
  const credentials = { "registry.test": { user: "ann", secret: "password" } };
  fake.refusals = 1;
  await fake.client.fork(image, { vcpus: 2, diskBytes: 1 << 30, login, pull: true, tenant: "red", waitMs: 60_000, memoryLimitBytes: 1 << 20 });
  const [, build, fork] = fake.requests.splice(0);
  assert.deepEqual(build, { from: { image }, vcpus: 2, disk_bytes: 1 << 30, credentials, pull: true, tenant: "red" });
  assert.deepEqual([fork.from, fork.tenant, fork.limit_bytes], [{ template: "cache.1" }, "red", 1 << 20]);
  assert.deepEqual(fork.terms.labels, { "farfork.template": image });

  const limits = { memoryLimitBytes: 1 << 20, maxParallel: 2, outputLimitBytes: 9 };
  await fake.client.submit(image, 1, { command: "true", ramBytes: 1 << 30, ...limits, nodeLabels: { zone: "a" } });
  const [prepared, job] = fake.requests.splice(0);
  assert.deepEqual([prepared.start, prepared.memory_bytes], [{ no_command: true }, 1 << 30]);
  assert.deepEqual([job.template, job.workdir, job.user, job.memory_bytes, job.labels], ["cache.1", "/app", "app", 1 << 20, { zone: "a" }]);
  assert.deepEqual([job.max_parallel, job.output_limit_bytes], [2, 9]);

  await fake.client.buildTemplate("app", { base: image, login: [login], cpuModel: "x86-64-v2", warm: "true", timeoutMs: 2000 });
  const named = { name: "app", cpu_model: "x86-64-v2", start: { warm: "true", deadline_ms: 2000 } };
  assert.deepEqual(fake.requests, [{ ...named, from: { image }, credentials, pull: true, no_cache: true }]);
});

test("a Dockerfile is built", async () => {
  // `test_client.py` has built these steps already.
  const lines = [
    "\ufeffFROM scratch AS wanted",
    "COPY . /",
    "WORKDIR /app",
    "ARG WORD",
    'RUN --mount=type=secret,id=key echo "$WORD $(busybox wc -c </run/secrets/key)" | busybox tee /built',
    "FROM wanted",
    "RUN exit 3",
  ];
  mkdirSync("app/bin", { recursive: true });
  {
    await using machine = (await client.fork("py")).at(0);
    writeFileSync("app/bin/busybox", await machine.read("/usr/bin/busybox"), { mode: 0o755 });
  }
  symlinkSync("busybox", "app/bin/sh");
  writeFileSync("app/Dockerfile", lines.join("\r\n"), "utf16le");
  writeFileSync("app/.dockerignore", "*\n!bin\n");
  let log = "";
  const options = { context: "app", buildArgs: { WORD: "word" }, secrets: { key: "12345" }, ramBytes: 128 << 20, diskBytes: 256 << 20 };
  assert.equal(await client.buildTemplate("built", { ...options, target: "wanted", onLog: (text) => (log += text) }), "built");
  assert.match(log, /^==> .*COPY/m);
  assert.deepEqual((await client.templates()).map((template) => template.name), ["built", "py"]);
  {
    await using machine = (await client.fork("built", { command: "busybox cat /built; test ! -e /Dockerfile" })).at(0);
    assert.deepEqual([machine.result?.status, machine.result?.stdout], [0, "word 5\n"]);
  }
  await client.removeTemplate("built");
});

test(".dockerignore", async (context) => {
  const { cases } = JSON.parse(readFileSync("dockerignore.json", "utf8"));
  for (const { name, rules, excluded, kept, invalid_line: invalidLine } of cases) {
    await context.test(name, async () => {
      if (invalidLine) await assert.rejects(packed([], rules), new RegExp(`dockerignore:${invalidLine}: invalid pattern`));
      else assert.deepEqual(await packed([...excluded, ...kept], rules), kept.toSorted());
    });
  }
});

test("the ignore file of a Dockerfile takes precedence", async () => {
  assert.deepEqual(await packed([".dockerignore", "a", "b"], "b"), [".dockerignore", "a"]);
});

test("encodings of an ignore file", async () => {
  const text = "\ufeffé\r\n";
  for (const rules of [Buffer.from(text), Buffer.from(text, "utf16le"), Buffer.from(text, "utf16le").swap16()]) {
    assert.deepEqual(await packed(["é", "kept"], rules), ["kept"]);
  }

  await assert.rejects(packed([], Buffer.from("é\n", "latin1")), /dockerignore is not valid UTF-8/);
  await assert.rejects(packed([], Buffer.from(text, "utf16le").subarray(0, -1)), /dockerignore is not valid UTF-16/);
  await assert.rejects(packed([], Buffer.from("secret\n", "utf16le")), /dockerignore:1: .* NUL/);
});

test("the default address follows farfork up", async (context) => {
  const { env } = process;
  const home = resolve("home");
  context.after(() => (process.env = env));
  process.env = { XDG_RUNTIME_DIR: home, XDG_CONFIG_HOME: home };
  // The default socket of root is outside the test's directory.
  context.mock.method(process as { geteuid(): number }, "geteuid", () => 1000);
  mkdirSync("home/farfork", { recursive: true });
  const address = async (contexts: string) => {
    writeFileSync("home/farfork/config.toml", contexts);
    const message = await new Client().machines().then(String, String);
    return message.split(`${home}/`)[1].split(":")[0];
  };
  const fallback = "farfork/farfork.sock";
  const other = `[contexts.other] # by hand\r\nurls = [\r\n  "https://a", # [contexts.farfork-up]\r\n]\r\n`;
  const up = `\ufeffcurrent = "farfork-up"\r\n${other}[contexts.farfork-up]\r\nsocket = '${home}/up'\r\n`;
  assert.equal(await address(up), "up");
  assert.equal(await address(`current = 'farfork-up'\ncontexts."farfork-up" = { socket = "${home}/\\u00e9\\"" }`), 'é"');
  assert.equal(await address(up.replace('"farfork-up"', '"other"')), fallback);
  for (const invalid of ["token = unquoted", "socket = 'twice'", 'token = "open']) assert.equal(await address(up + invalid), fallback);
  writeFileSync("home/named.toml", up.replace("/up'", "/named'"));
  process.env.FARFORK_CONFIG = `${home}/named.toml`;
  assert.equal(await address(up), "named");
  writeFileSync(`home/${fallback}`, "");
  assert.equal(await address(up), fallback);
  process.env.FARFORK_SOCKET = `${home}/given`;
  assert.equal(await address(up), "given");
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

test("a listing warns of a lost node", async () => {
  using fake = await fakeNode();
  for (const listing of ["machines", "networks"] as const) {
    const [[warning]] = await Promise.all([once(process, "warning"), fake.client[listing]()]);
    assert.match(warning.message, /node 7 is lost/);
  }
});
