// The page never shows stale or wrong state as current. Needs three nodes that run Linux guests of the template `base`.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { connect, createServer } = require("node:net");
const { after, before, test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { PHONE, children, cli, cliJson, press, rowOf, see, sh, start } = require("./support.cjs");

/** Stands between `farfork dashboard` and node-0, and imitates a node that stops or hangs. */
class Relay {
  path = `${process.env.FARFORK_SOCKET}.relay`;
  #sockets = new Set();
  #isHanging = false;
  #server = createServer((client) => {
    this.#keep(client);
    if (!this.#isHanging) client.pipe(this.#keep(connect(process.env.FARFORK_SOCKET))).pipe(client);
  });

  /** Serves new connections. Those that have hung stay silent, as after a partition. */
  async start() {
    this.#isHanging = false;
    if (!this.#server.listening) await once(this.#server.listen(this.path), "listening");
  }

  stop() {
    this.#server.close();
    for (const socket of this.#sockets) socket.destroy();
  }

  hang() {
    this.#isHanging = true;
    for (const socket of this.#sockets) socket.unpipe();
  }

  #keep(socket) {
    this.#sockets.add(socket);
    return socket.on("error", () => socket.destroy()).on("close", () => this.#sockets.delete(socket));
  }
}

/** Declares a long case of a behaviour that another test checks too. Only `make soak` runs it. */
const longTest = process.env.FARFORK_COUNT === "full" ? test : test.skip;

const relay = new Relay();
/** `middle` is a branch of `top`, and `c` is a branch of `middle`. */
let stage, top, middle, leaf;

const openTab = (page, name) => page.getByRole("tab", { name }).click();
const gone = (page, selector) => page.locator(selector).first().waitFor({ state: "detached" });
const refuse = (route) => route.fulfill({ status: 503, json: { error: { code: "NO_QUORUM", message: "no quorum" } } });

before(async () => {
  await relay.start();
  stage = await start(relay.path);
  await cli("kill", "--all");
  [top] = await children("fork", "base", "--on=node-0", "--name=top");
  [middle] = await children("branch", top, "--name=middle");
  [leaf] = await children("branch", middle, "--name=c");
});
after(() => (relay.stop(), stage.stop()));

for (const [fault, declare] of Object.entries({ stop: longTest, hang: test })) {
  declare(`everything is marked as out of date during a ${fault} of the page's node, and no longer`, async (t) => {
    const page = await stage.open(t, "nodes");
    t.after(() => relay.start());
    await see(page, ".totals", /3 of 3.*Running machines3/);
    const [ended] = await children("fork", "base");
    await see(page, ".totals", "Running machines4");

    relay[fault]();
    await cli("kill", ended);
    await see(page, "#problems", /^No response from node-0 since .* out of date\.$/);
    await see(page, "#session", "Disconnected");
    await see(page, "main.stale h2", "node-0no response");
    assert.doesNotMatch(await page.locator("main").textContent(), /leader|3 of 3|Running machines\d/);

    await relay.start();
    await see(page, "#session", "Live");
    await see(page, ".totals", /3 of 3.*Running machines3/);
    await gone(page, ".stale, #problems p");
  });
}

test("a refusal of the event stream is shown only while it lasts", async (t) => {
  const page = await stage.open(t, "nodes");
  await page.route("**/v1/events*", refuse);
  await page.reload();
  await see(page, "#problems", "No quorum");
  await page.unroute("**/v1/events*");
  await see(page, "#session", "Live");
  await gone(page, "#problems p");
});

test("another node that hangs is marked, and holds up no other", async (t) => {
  const { id } = (await cliJson("node", "ls")).nodes.find((node) => node.name === "node-2");
  const page = await stage.open(t, "nodes");
  await see(page, ".totals", "3 of 3");
  await page.route(`**/v1/nodes/${id}`, () => {});
  await see(page, "h2", "node-2no response");
  await see(page, ".totals", "2 of 3");
  await page.getByRole("link", { name: "Images" }).click();
  await see(page, ".images h2", "node-2no response");
});

test("a list that cannot be refreshed is marked", async (t) => {
  const page = await stage.open(t, "templates");
  await see(page, "tr", "base");
  await page.route("**/v1/templates*", refuse);
  await see(page, ".stale", "base");
  await page.unroute("**/v1/templates*");
  await gone(page, ".stale");
});

test("without a quorum, the machines of the remaining nodes are listed, and the others are unknown", async (t) => {
  const { machines } = await cliJson("ls");
  const page = await stage.open(t, "machines");
  await page.route("**/v1/paused", refuse);
  await page.reload();
  await rowOf(page, leaf).waitFor();
  await see(page, "#problems", "Cannot list the paused machines: no quorum");

  const json = { machines: machines.filter(({ id }) => id !== leaf), unheard: [machines[0].node] };
  await page.route(/\/v1\/machines\?/, (route) => route.fulfill({ json }));
  await rowOf(page, leaf).getByText("unknown").waitFor();
  await see(page, "#problems", "No response from node-0");

  await page.unrouteAll();
  await gone(page, ".unknown, #problems p");
});

test("a filter finds a collapsed match, and puts an exact name first", async (t) => {
  const [other] = await children("branch", top, "--name=mid");
  t.after(() => cli("kill", other));
  const page = await stage.open(t, "machines");
  await rowOf(page, other).waitFor();
  await rowOf(page, top).locator(".knot").click();
  await rowOf(page, leaf).waitFor({ state: "detached" });

  await page.getByLabel("Filter").fill("mid");
  await see(page, ".tree", /top.*mid(?!dle).*middle/);
  await page.getByLabel("Filter").fill("c");
  await rowOf(page, leaf).waitFor();
  // All of these IDs begin with this digit.
  await page.getByLabel("Filter").fill(`${top[0]} ${top[1]}`);
  await see(page, ".empty", "No machine matches");

  await page.getByLabel("Filter").fill("");
  await rowOf(page, top).and(page.locator("[aria-expanded=false]")).waitFor();
});

test("an address may have a machine's name or short ID", async (t) => {
  const page = await stage.open(t, "machines/middle");
  await see(page, ".details", middle);
  await page.evaluate((id) => (location.hash = `#/machines/${id}`), leaf.slice(-8));
  await see(page, ".title h2", /^crunning/);
  await page.evaluate(() => (location.hash = "#/machines/absent"));
  await see(page, ".panel [role=alert]", "not found");
});

test("the tabs of a machine follow its files and its history", async (t) => {
  const page = await stage.open(t, `machines/${leaf}`);
  await openTab(page, "Diff");
  await see(page, ".diff", /changes? between the machine's fork and \d/);
  await openTab(page, "History");
  await see(page, ".timeline", "Branched from");
  await sh(leaf, "echo new >/root/late");
  await cli("checkpoint", leaf, "--message=while open");
  await see(page, ".timeline", "while open");

  await openTab(page, "Diff");
  await see(page, ".summary", "added/root/late");
  await page.getByLabel("Path").fill("/usr");
  await press(page, "Compare");
  await see(page, ".diff", "0 changes under /usr");
});

longTest("a shell that a pause has cut off ends with its panel", async (t) => {
  const isSleeping = async () => (await sh(leaf, "pidof sleep; true")) !== "";
  const page = await stage.open(t, `machines/${leaf}`);
  await openTab(page, "Terminal");
  await see(page, ".xterm-rows", "#");
  await page.keyboard.type("echo $((6 * 7)); sleep 888\n");
  await see(page, ".xterm-rows", "42");
  await cli("pause", leaf);
  await cli("resume", leaf);
  await page.getByRole("button", { name: "New shell" }).waitFor();
  assert.ok(await isSleeping());

  await page.getByRole("link", { name: "Close" }).click();
  for (let tries = 0; await isSleeping(); tries++) {
    assert.ok(tries < 60, "the program still runs");
    await sleep(500);
  }
});

longTest("the time of a fork outlasts a pause, a rollback and an adoption", async (t) => {
  const page = await stage.open(t, `machines/${top}`);
  const readyTimes = async () => {
    const places = [rowOf(page, top).locator(".figure"), page.locator("[data-key='Ready in'] dd")];
    return Promise.all(places.map((place) => place.first().textContent()));
  };
  const original = await readyTimes();
  assert.match(original[0], /\d/);

  await cli("checkpoint", top);
  await cli("pause", top);
  await page.reload();
  assert.deepEqual(await readyTimes(), original);

  await cli("resume", top);
  await cli("rollback", top);
  await cli("adopt", ...(await children("branch", top)), "--as", top);
  await page.reload();
  assert.deepEqual(await readyTimes(), original);
});

longTest("the fork of a snapshot is not counted as a branch", async (t) => {
  await cli("snapshot", top, "of-top");
  const page = await stage.open(t, "latency");
  const counts = page.locator(".halves [data-key=Count] dd");
  await counts.nth(1).waitFor();
  const [forks, branches] = (await counts.allTextContents()).map(Number);

  await cli("kill", ...(await children("fork", "of-top", "--on=node-0")));
  await see(page, ".halves", new RegExp(`Count${forks + 1}p50.*Count${branches}p50`));
});

longTest("a paused machine keeps its place in the tree, and its details after a kill", async (t) => {
  await cli("pause", middle);
  const page = await stage.open(t, `machines/${middle}`);
  await see(page, ".details", /Parenttop.*is paused/);
  assert.equal(await rowOf(page, leaf).getAttribute("aria-level"), "4");

  await cli("kill", middle);
  await see(page, ".title h2", /^middleended$/);
  await see(page, ".details", /EndedKILLED.*Parenttop/);
  await page.setViewportSize(PHONE);
  await page.getByRole("link", { name: "Close" }).click();
  const isShown = (badge) => badge.checkVisibility({ opacityProperty: true });
  assert.ok(await rowOf(page, middle).getByText("ended").evaluate(isShown));

  // After a reload, nothing is known about the parent, so no link leads to it.
  await rowOf(page, leaf).click();
  await page.reload();
  await see(page, "[data-key=Parent]", `${middle.slice(-8)} (ended)`);
  assert.equal(await page.locator("[data-key=Parent] a").count(), 0);
});

test("the tasks of a cancelled job are not counted as failed", async (t) => {
  const job = await cli("run", "base", "--count=2", "--detach", "--", "sleep", "999");
  await cli("job", "cancel", job);
  const page = await stage.open(t, `jobs/${job}`);
  await see(page, ".choices [aria-current]", "cancelled");
  await see(page, ".figures", "Failed0Cancelled2");
  await see(page, "h2", /^Cancelled tasks/);
  assert.match(await cli("job", "show", job), /state +cancelled.* 0 failed, 2 cancelled/s);
});
