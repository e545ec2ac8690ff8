// Fixtures of the dashboard's browser tests, which `cluster/tests/node/cluster/dashboard.rs` runs on the host of node-0.
//
// FARFORK is the program, FARFORK_SOCKET the socket of node-0, and NODE_URL the HTTPS address of node-1.
// If SCREENSHOTS names a directory, it gets a picture of each view: light, dark and at phone width.

const assert = require("node:assert/strict");
const { execFile, execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const { createInterface } = require("node:readline");
const { promisify } = require("node:util");
const { chromium } = require("playwright-core");

const { FARFORK, FARFORK_SOCKET, NODE_URL, SCREENSHOTS } = process.env;
const DESKTOP = { width: 1280, height: 760 };
const PHONE = { width: 360, height: 740 };
const FLAGS = [
  "--disable-gpu",
  "--disable-quic",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];

/** Runs the command line and returns its output. */
async function cli(...words) {
  return (await promisify(execFile)(FARFORK, words, { maxBuffer: 1 << 28 })).stdout.trim();
}

/** Runs the command line and returns its JSON output. */
const cliJson = async (...words) => JSON.parse(await cli("--output=json", ...words));

/** Runs `fork` or `branch`, and returns the IDs of the children. */
const children = async (...words) => (await cliJson(...words)).children.map((child) => child.id);

/** Runs a script in a machine. */
const sh = (machine, script) => cli("exec", machine, "--", "sh", "-c", script);

/** Starts Chromium, and `farfork dashboard` for the node at a socket. */
async function start(socket = FARFORK_SOCKET) {
  // The full browser would also draw a window with toolbars for each test.
  const executablePath = execFileSync("sh", ["-c", "command -v chromium-headless-shell"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath, args: FLAGS, chromiumSandbox: process.getuid() !== 0 });
  const proxy = spawn(FARFORK, ["dashboard", "--no-open", `--socket=${socket}`], { stdio: ["ignore", "pipe", "inherit"] });
  const [proxyUrl] = await once(createInterface(proxy.stdout), "line");

  /** Opens the dashboard: through the proxy, or with a token at node-1. The test fails if the page breaks a rule. */
  async function open(test, route, token) {
    const context = await browser.newContext({ viewport: DESKTOP, ignoreHTTPSErrors: true });
    context.setDefaultTimeout(60_000);
    const [page, url] = [await context.newPage(), new URL(token ? `${NODE_URL}/dashboard/` : proxyUrl)];
    const [requests, violations] = [[], []];
    page.on("request", (request) => requests.push(request.url()));
    page.on("websocket", (socket) => requests.push(socket.url()));
    page.on("pageerror", (error) => violations.push(error.stack));
    page.on("console", (line) => /Content Security|Trusted/.test(line.text()) && violations.push(line.text()));
    test.after(async () => {
      await context.close();
      const isForbidden = (request) => new URL(request).host !== url.host || (token && request.includes(token));
      assert.deepEqual([...violations, ...requests.filter(isForbidden)], []);
    });
    await page.goto(`${url}#/${route}`);
    if (token) await signIn(page, token);
    return Object.assign(page, { requested: requests });
  }

  return { browser, proxyUrl, open, stop: () => (proxy.kill(), browser.close()) };
}

async function signIn(page, token) {
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
}

/** Waits for the first element that matches a selector and has a text. */
const see = (page, selector, hasText) => page.locator(selector, { hasText }).first().waitFor();

/** Clicks a button. */
const press = (page, name) => page.getByRole("button", { name, exact: true }).click();

/** Pastes text into the terminal. */
function paste(page, text) {
  return page.getByLabel("Terminal input").evaluate((input, text) => {
    const clipboardData = new DataTransfer();
    clipboardData.setData("text/plain", text);
    input.dispatchEvent(new ClipboardEvent("paste", { clipboardData }));
  }, text);
}

/** Returns the row of a machine in the tree. */
const rowOf = (page, id) => page.locator(`[role=treeitem][id="${id}"]`);

/** Asserts that the view fits a phone and follows the colour scheme. */
async function checkLooks(page, name) {
  const backgrounds = new Set();
  for (const [look, colorScheme, size] of [
    ["dark", "dark", DESKTOP],
    ["phone", "light", PHONE],
    ["light", "light", DESKTOP],
  ]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize(size);
    await page.evaluate(() => new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve))));
    if (SCREENSHOTS) await page.screenshot({ path: `${SCREENSHOTS}/${name}-${look}.png` });
    const overflowing = await page
      .locator("html, main, .card, [role=tabpanel]")
      .evaluateAll((all) =>
        all
          .filter((element) => element.scrollWidth > element.clientWidth)
          .map((element) => element.className || element.tagName),
      );
    assert.deepEqual(overflowing, [], `${name} is too wide (${look})`);
    backgrounds.add(await page.evaluate(() => getComputedStyle(document.body).backgroundColor));
  }
  assert.equal(backgrounds.size, 2);
}

module.exports = { PHONE, checkLooks, children, cli, cliJson, paste, press, rowOf, see, sh, signIn, start };
