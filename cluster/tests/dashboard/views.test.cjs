// Every view, against three nodes that run Linux guests of the template `base`.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { after, before, test } = require("node:test");
const { checkLooks, children, cli, cliJson, paste, press, rowOf, see, sh, signIn, start } = require("./support.cjs");

const MARKUP = "<img src=x onerror=alert(1)>";

let stage, parent, branch, admin;

const addUser = (name, ...flags) => cli("user", "add", name, ...flags);
const assertNoMarkup = async (page) => assert.equal(await page.locator("main img").count(), 0);

before(async () => {
  stage = await start();
  admin = await addUser("root", "--level=admin", "--all-tenants");
  [parent] = await children("fork", "base", "--on=node-0", `--label=note=${MARKUP}`);
  await sh(parent, "seq 5 >/root/numbers");
  [branch] = await children("branch", parent, "--on=node-1");
});
after(() => stage.stop());

test("nodes show their load and follow changes", async (t) => {
  const page = await stage.open(t, "nodes");
  await see(page, ".totals", /3 of 3.*Running machines2/);
  await see(page, ".card", /^node-1.*Machines1CPU load\d+% of \d+ CPU.*Disk[\d.,]+ \w+ of /);
  await see(page, ".quota", /^defaultMachines2/);
  await cli("node", "cordon", "node-2");
  await see(page, "h2", /node-2.*cordoned/);
  await see(page, ".events li", /node.cordoned.*node-2/);
  await checkLooks(page, "nodes");
  await cli("node", "uncordon", "node-2");
});

test("the tree follows forks across nodes, and works by keyboard", async (t) => {
  const page = await stage.open(t, "machines");
  await see(page, "[aria-level='1']", /^base2 machines/);
  await rowOf(page, parent).getByText(`note=${MARKUP}`).waitFor();
  const [middle] = await children("branch", branch, "--on=node-2");
  const [leaf] = await children("branch", middle);
  await rowOf(page, leaf).getByText("node-2").waitFor();
  const levels = await Promise.all([parent, branch, middle, leaf].map((id) => rowOf(page, id).getAttribute("aria-level")));
  assert.deepEqual(levels, ["2", "3", "4", "5"]);
  await cli("kill", middle);
  await rowOf(page, middle).getByText("ended").waitFor();
  await page.reload();
  await rowOf(page, middle).getByText("ended").waitFor();
  await checkLooks(page, "machines");

  for (const key of ["Tab", "Tab", "Tab", "End", "ArrowLeft", "ArrowLeft"]) await page.keyboard.press(key);
  await rowOf(page, leaf).waitFor({ state: "detached" });
  for (const key of ["ArrowRight", "Home", "ArrowDown", "Enter"]) await page.keyboard.press(key);
  await see(page, ".details", parent);
  await checkLooks(page, "details");
  await assertNoMarkup(page);

  await cli("move", leaf, "--on=node-1");
  await rowOf(page, leaf).getByText("node-1").waitFor();
  assert.equal(await rowOf(page, leaf).getAttribute("aria-level"), "5");
  await cli("kill", leaf);
  await rowOf(page, middle).waitFor({ state: "detached" });
  await page.getByLabel("Filter").fill("NODE-0 note=");
  await rowOf(page, branch).waitFor({ state: "detached" });
  await rowOf(page, parent).waitFor();
});

test("a machine stays under its template after a move, and while it is paused", async (t) => {
  const [moved, paused] = await children("fork", "base", "--on=node-0", "-n", "2");
  await cli("move", moved, "--on=node-1");
  await cli("pause", paused);
  const page = await stage.open(t, "machines");
  await rowOf(page, paused).waitFor();
  await see(page, "[aria-level='1']", /^base4 machines/);
  for (const id of [moved, paused]) await cli("kill", id);
});

test("the terminal runs a shell and full-screen programs", async (t) => {
  const page = await stage.open(t, `machines/${branch}`, admin);
  const enter = (line) => page.keyboard.type(`${line}\n`);
  const line = (text) => see(page, ".xterm-rows > div", text);
  const hasLoadedLibrary = () => page.requested.some((url) => url.includes("/vendor/"));
  await see(page, ".details", branch);
  assert.equal(hasLoadedLibrary(), false);
  await page.getByRole("tab", { name: "Terminal" }).click();
  await line("#");
  assert.equal(hasLoadedLibrary(), true);

  // xterm.js puts the palette in a style element, and RGB colours in style attributes.
  await enter(`printf '\\033[31m%s\\n\\033[38;2;1;200;3mgreen\\033[m\\n' '${MARKUP}'`);
  const red = page.locator(".xterm-rows").getByText(MARKUP, { exact: true });
  await red.waitFor();
  await page.waitForFunction(() => {
    const colours = [...document.querySelectorAll(".xterm-rows span")].map((span) => getComputedStyle(span).color);
    return colours.includes("rgb(242, 119, 122)") && colours.includes("rgb(1, 200, 3)");
  });
  await assertNoMarkup(page);

  await enter("vi /root/numbers");
  await line(/^~/);
  await page.keyboard.press("ArrowDown");
  await page.keyboard.type("ddithree is ");
  await line(/^three is 3/);
  await page.keyboard.press("Escape");
  await line(/^- \/root\/numbers \[Modified/);
  await enter(":wq");
  await red.waitFor();
  assert.equal(await sh(branch, "cat /root/numbers"), "1\nthree is 3\n4\n5");

  await enter("seq 200 | less");
  await line(/^1\s*$/);
  await page.keyboard.type("G");
  await line(/^200\s*$/);
  await page.keyboard.type("q");
  await enter("top");
  await line(/PID +PPID/);
  await checkLooks(page, "terminal");
  await page.keyboard.press("Control+c");

  await page.setViewportSize({ width: 700, height: 500 });
  await page.waitForFunction(() => document.querySelector(".xterm-rows").children.length < 20);
  await paste(page, "echo größe $(stty size)\n");
  await line(new RegExp(`^größe ${await page.locator(".xterm-rows > div").count()} \\d+`));

  await page.keyboard.press("Shift+Tab");
  await see(page, "[role=tab]:focus", "Terminal");
  await page.keyboard.press("Enter");
  await enter("exit 3");
  await see(page, "[role=status]", "exited with status 3");

  await page.getByLabel("Screen reader").check();
  await press(page, "New shell");
  await see(page, "[role=status]", "Shift+Tab");
  await enter("echo $((6 * 7))");
  await see(page, ".xterm [role=listitem]", /^42/);
});

test("a machine's diff and history are shown", async (t) => {
  await sh(branch, `echo '${MARKUP}' >>/root/numbers; touch '/root/${MARKUP}'`);
  await cli("checkpoint", branch, "--message", MARKUP);
  const page = await stage.open(t, `machines/${branch}`);
  await page.getByRole("tab", { name: "Diff" }).click();
  await see(page, ".patch .good", `+${MARKUP}`);
  await see(page, ".summary", `added/root/${MARKUP}`);
  await checkLooks(page, "diff");
  for (const key of ["ArrowRight", "Enter"]) await page.keyboard.press(key);
  await see(page, ".timeline", new RegExp(`Checkpoint.*<img.*Branched from ${parent.slice(-8)}.*Forked from base`));
  await checkLooks(page, "history");
  await assertNoMarkup(page);
});

test("extents appear as they arrive over a slow link", async (t) => {
  const [source] = await children("fork", "base", "--on=node-0");
  await sh(source, "head -c 12000000 /dev/urandom >/dev/shm/data");
  const page = await stage.open(t, "images");
  const limit = (rate) => execFileSync("tc", `qdisc replace dev eth0 root tbf rate ${rate} burst 64k latency 50ms`.split(" "));
  limit("8mbit");
  t.after(() => execFileSync("tc", "qdisc del dev eth0 root".split(" ")));
  const [child] = await children("branch", source, "--on=node-2");
  // The child runs. The rest of its image must not arrive before the page has shown it.
  limit("1mbit");
  const { machine } = await cliJson("show", child);
  // The link moves up the list once its image has a running machine, so a click could miss it.
  await page.locator(`a[href="#/images/${machine.image_digest}"]`).press("Enter");
  await see(page, "h2", /node-2\d+% arrived/);
  const squares = (share) => page.locator(".card", { hasText: /^node-2/ }).locator(`.extents i[style="--share: ${share}%;"]`);
  await Promise.all([0, 100].map((share) => squares(share).first().waitFor()));
  await checkLooks(page, "images");
  limit("1gbit");
  await see(page, "h2", "node-2complete");
  assert.equal(await squares(0).count(), 0);
  await see(page, ".card", /^node-2complete.*Source[^(]*node-0[^(]*$/);
  await cli("kill", source, child);
});

test("the temporary machine of a diff disappears, although it has no events", async (t) => {
  const page = await stage.open(t, "machines");
  const listed = (await cliJson("ls")).machines.find((machine) => machine.id === parent);
  const reader = { ...listed, id: `${parent.slice(0, -8)}00000000`, labels: { "farfork.diff": "" } };
  const machines = [listed, reader];
  await page.route(/\/v1\/machines\?/, (route) => route.fulfill({ json: { machines } }));
  await page.reload();
  await rowOf(page, reader.id).waitFor();
  // Longer than the delay of a second listing after the page has loaded.
  await page.waitForTimeout(2000);
  machines.pop();
  await rowOf(page, reader.id).waitFor({ state: "detached" });
});

test("a job lists its failed tasks with their output", async (t) => {
  const page = await stage.open(t, "jobs");
  await see(page, ".empty", "There are no jobs");
  const script = `[ $((FARFORK_TASK % 8)) = 0 ] && exit; printf 'out \\377'; echo "${MARKUP} in $FARFORK_TASK" >&2; exit 7`;
  await assert.rejects(cli("run", "base", "--count=32", "--quiet", `--name=${MARKUP}`, "--", "sh", "-c", script));
  await see(page, "h2", "EXIT × 28");
  // A page of tasks that was filled while the job ran is kept for a while, and may lack some.
  await page.reload();
  await see(page, "details[open]", /^Task 1exit 7.*out \ufffd.*<img.* in 1/s);
  await page.waitForFunction(() => document.querySelectorAll("details").length === 25);
  await checkLooks(page, "jobs");
  await page.getByRole("button", { name: "Next tasks" }).click();
  await page.getByText("Task 31").click();
  await see(page, "details[open] pre", `${MARKUP} in 31`);
  assert.deepEqual(await page.locator("summary strong").allTextContents(), ["Task 29", "Task 30", "Task 31"]);
  await assertNoMarkup(page);
});

test("a full page of failed tasks gets a next page when more tasks fail", async (t) => {
  const [{ id }] = (await cliJson("job", "ls")).jobs;
  const [page, earlier] = [await stage.open(t, "nodes"), await cliJson("job", "show", id)];
  [earlier.job.is_ended, earlier.job.counts.failed] = [false, 25];
  await page.route(`**/v1/jobs/${id}`, (route) => route.fulfill({ json: earlier }));
  await page.getByRole("link", { name: "Jobs" }).click();
  await page.waitForFunction(() => document.querySelectorAll("details").length === 25);
  earlier.job.counts.failed = 28;
  await page.getByRole("button", { name: "Next tasks" }).click();
  await page.getByText("Task 31").waitFor();
});

test("histograms count each fork", async (t) => {
  const page = await stage.open(t, "latency");
  const forks = (await cliJson("ls", "--all")).machines.filter((machine) => machine.task).length + 3;
  await see(page, ".card", new RegExp(`^Forks of templates and imagesCount${forks}p50`));
  await children("fork", "base", "--count=2");
  await see(page, ".card", new RegExp(`^Forks of templates and imagesCount${forks + 2}p50`));
  const buckets = (await page.locator(".histogram").first().getAttribute("aria-label")).match(/\d+(?= fork)/g);
  assert.equal(
    buckets.reduce((sum, bucket) => sum + Number(bucket), 0),
    forks + 2,
  );
  const ticks = (await page.locator(".scale").first().locator("span").allTextContents()).map(Number);
  assert.ok(ticks[0] >= Math.max(...buckets) && ticks.at(-1) === 0, `${ticks}`);
  await checkLooks(page, "latency");
});

test("a hidden tab sends no requests, and catches up", async (t) => {
  const page = await stage.open(t, "nodes");
  const setHidden = (value) =>
    page.evaluate((value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, value);
  await see(page, ".totals", "Paused machines0");
  await setHidden(true);
  const [machine] = await children("fork", "base");
  await cli("pause", machine);
  // A poll that had begun may still send its remaining requests.
  await page.waitForTimeout(2000);
  const sent = page.requested.length;
  // Longer than the interval at which this view polls.
  await page.waitForTimeout(2500);
  assert.deepEqual(page.requested.slice(sent), []);
  await setHidden(false);
  await see(page, ".events li", `machine.paused${machine.slice(-8)}`);
  await see(page, ".totals", "Paused machines1");
});

test("a named machine is paused, resumed and killed from its panel", async (t) => {
  const [id] = await children("fork", "base", "--name=web", "--on=node-0");
  await cli("checkpoint", id);
  await cli("rollback", id);
  const page = await stage.open(t, `machines/${id}`);
  await see(page, ".title h2", /^webrunningnode-0/);
  await see(page, ".details", /Templatebase.*Imagestate of web/);
  await press(page, "Pause");
  await see(page, ".details", /Templatebase.*is paused/);
  await page.reload();
  await rowOf(page, id).getByText("web").waitFor();
  assert.equal(await page.locator("[aria-level='1']").count(), 1);

  const error = { code: "NO_ROOM", message: `no room for ${MARKUP}`, remedy: "add a node" };
  await page.route("**/resume", (route) => route.fulfill({ status: 503, json: { error } }), { times: 1 });
  await press(page, "Resume");
  await see(page, "[role=alert]", `No room for ${MARKUP}; add a node`);
  await assertNoMarkup(page);
  await press(page, "Resume");
  await see(page, ".title h2", /^webrunning/);

  await press(page, "Kill");
  await see(page, "[role=alertdialog]", "Kill web?");
  await checkLooks(page, "kill");
  await page.keyboard.press("Enter");
  await page.getByRole("alertdialog").waitFor({ state: "detached" });
  await sh(id, "true");
  await press(page, "Kill");
  await press(page, "Kill machine");
  await see(page, ".title h2", /^webended/);
  assert.equal(await page.locator(".title button").count(), 0);
});

test("unused checkpoints are listed only on request, and not by their internal names", async (t) => {
  const { id } = await cliJson("checkpoint", parent);
  const page = await stage.open(t, "images");
  const checkpoint = page.locator(".choices a", { hasText: `checkpoint ${id.slice(-8)}` });
  await see(page, ".choices a", `branch of ${parent.slice(-8)}`);
  assert.equal(await checkpoint.count(), 0);
  await page.getByLabel("Show unused").check();
  await checkpoint.waitFor();
  assert.doesNotMatch(await page.locator("main").textContent(), /farfork-checkpoint|paused\./);
});

test("templates and volumes are listed with their machines and nodes", async (t) => {
  const page = await stage.open(t, "volumes");
  await see(page, ".empty", "There are no volumes");
  await cli("volume", "create", "data", "--size=64MiB");
  await cli("snapshot", parent, "saved");
  const [writer] = await children("fork", "saved", "--name=writer", "--volume=data:/data");
  await see(page, "tr", /^data64 MiB.*writernode-\d/);
  await checkLooks(page, "volumes");
  await page.getByRole("link", { name: "writer" }).click();
  await see(page, ".details", /Templatesaved.*data at \/data \(rw\)/);
  await see(page, "[aria-level='1']", /^saved1 machine/);
  await page.getByRole("link", { name: "Templates" }).click();
  await see(page, "tr", /^saved164 MiB1.*node-\d/);
  await checkLooks(page, "templates");
  await cli("kill", writer);
  await see(page, "tr", /^saved064 MiB/);
});

test("the tree shows tenants, and machines of nodes that report no template", async (t) => {
  const page = await stage.open(t, "machines");
  const listed = (await cliJson("ls")).machines.find((machine) => machine.id === parent);
  const other = { ...listed, id: `${parent.slice(0, -8)}00000000`, tenant: "red", name: MARKUP, template: `red/${MARKUP}` };
  const machines = [other, { ...listed, template: undefined }];
  await page.route(/\/v1\/machines\?/, (route) => route.fulfill({ json: { machines } }));
  await page.reload();
  await see(page, "[aria-level='1']", /^basetenant default/);
  await see(page, "[aria-level='1']", /^<img.*>tenant red1 machine/);
  await rowOf(page, other.id).getByText(MARKUP, { exact: true }).waitFor();
  await assertNoMarkup(page);
});

test("a token gives only its own rights, and its removal signs out", async (t) => {
  const reader = await addUser("reader", "--level=read");
  const page = await stage.open(t, `machines/${branch}`, "ffuser_wrong");
  await see(page, "[role=alert]", "not valid");
  await checkLooks(page, "sign-in");
  await signIn(page, reader);
  await see(page, ".details", branch);
  assert.deepEqual(await page.getByRole("tab").allTextContents(), ["Details", "History"]);
  assert.equal(await page.locator(".title button").count(), 0);
  await page.getByRole("link", { name: "Nodes" }).click();
  await see(page, ".card", /^node-0up.*Machines\d/);
  await checkLooks(page, "tenant");
  assert.deepEqual(
    page.requested.filter((url) => url.includes("/v1/cluster") || url.includes(reader)),
    [],
  );
  await cli("user", "rm", "reader");
  await see(page, "[role=alert]", "revoked");
  assert.deepEqual(await page.evaluate(() => [sessionStorage.length, localStorage.length, document.cookie]), [0, 0, ""]);

  await signIn(page, await addUser("other", "--level=submit", "--tenant=other"));
  await page.getByRole("link", { name: "Machines" }).click();
  await see(page, ".empty", "No machines are running");
  await page.getByRole("button", { name: "Sign out" }).click();
  await page.reload();
  await page.getByLabel("Token").waitFor();
});

test("a page of another origin can neither use nor frame the dashboard", async (t) => {
  const server = createServer((_, response) => response.setHeader("content-type", "text/html").end("<body>")).listen(
    0,
    "127.0.0.1",
  );
  await once(server, "listening");
  const page = await stage.browser.newPage();
  t.after(() => page.close().then(() => server.close()));
  await page.goto(`http://127.0.0.1:${server.address().port}/`);
  const api = new URL(`/v1/machines/${parent}`, stage.proxyUrl).href;
  const [response] = await Promise.all([
    page.waitForResponse(`${api}/exec`),
    page.evaluate(
      (api) => fetch(`${api}/exec`, { method: "POST", mode: "no-cors", body: '{"command":["true"]}' }).then(() => {}),
      api,
    ),
  ]);
  assert.equal(response.status(), 403);
  const outcome = await page.evaluate(
    (api) =>
      new Promise((resolve) => {
        const socket = new WebSocket(`${api.replace("http", "ws")}/terminal`, "farfork.terminal");
        socket.onopen = socket.onerror = (event) => resolve(event.type);
      }),
    api,
  );
  assert.equal(outcome, "error");
  await page.evaluate(
    (src) => new Promise((onload) => document.body.append(Object.assign(document.createElement("iframe"), { src, onload }))),
    stage.proxyUrl,
  );
  assert.match(page.frames()[1].url(), /^chrome-error:/);
});
