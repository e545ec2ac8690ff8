// The parts of the page that need no cluster: the terminal emulator, the updates of elements, and the tree.

const assert = require("node:assert/strict");
const { after, before, test } = require("node:test");
const { paste, see, start } = require("./support.cjs");

let stage, page;

before(async () => {
  stage = await start();
  page = await stage.browser.newPage();
  await page.goto(stage.proxyUrl);
});
after(() => stage.stop());

/** Replaces the page's emulator by a new one, `window.terminal`, which collects its input in `window.typed`. */
function openEmulator() {
  return page.evaluate(async () => {
    const { Emulator } = await import("./emulator.js");
    window.terminal?.dispose();
    document.querySelector(".console")?.remove();

    const { h } = await import("./dom.js");
    const display = h("div", "display");
    document.body.prepend(h("div", "console", display));

    window.terminal = new Emulator(display);
    window.typed = "";
    window.terminal.onData((text) => (window.typed += text));
    window.terminal.focus();
  });
}

/** Gives the emulator a guest's output, and waits until `lastText` is shown. */
async function showOutput(output, lastText) {
  await page.evaluate((output) => window.terminal.receive(new TextEncoder().encode(output)), output);
  await see(page, ".xterm-rows", lastText);
}

const typed = () => page.evaluate(() => window.typed);

test("emoji and CJK characters take two cells", async () => {
  await openEmulator();
  await showOutput("e\u0301日🚀|", "|");
  assert.equal(await page.evaluate(() => window.terminal.buffer.active.cursorX), 6);
});

test("a guest's hyperlink stays text", async () => {
  await openEmulator();
  await showOutput("\x1b]8;;https://example.invalid/\x07link\x1b]8;;\x07", "link");
  // xterm.js underlines the cells of a link.
  assert.equal(await page.locator(".xterm-rows [class*=underline]").count(), 0);
});

test("sequences with huge counts do not freeze the page", async () => {
  await openEmulator();
  const sequences = [..."bILMSTZ@PX"].map((final) => `a\x1b[99999999999${final}`);
  await showOutput(`${sequences.join("")}\r\nx\x1b[3b`, "xxxx");
});

test("a flood of output loses its oldest part, not its end", async () => {
  await openEmulator();
  // xterm.js itself throws an error once 50 MB are waiting.
  await page.evaluate(() => {
    const chunk = new Uint8Array(64 << 10).fill("\r".charCodeAt(0));
    for (let count = 0; count < 1000; count++) window.terminal.receive(chunk);
  });
  await showOutput("the end", "the end");
});

test("pasted text cannot end a bracketed paste", async () => {
  await openEmulator();
  await showOutput("\x1b[?2004h$", "$");
  await paste(page, "a\x1b[201~\r\n\tb");
  assert.equal(await typed(), "\x1b[200~a[201~\r\tb\x1b[201~");
});

test("Ctrl+C interrupts only while no text is selected", async () => {
  await openEmulator();
  await showOutput("text", "text");
  await page.evaluate(() => window.terminal.selectAll());
  await page.keyboard.press("Control+c");
  assert.equal(await typed(), "");

  await page.evaluate(() => window.terminal.clearSelection());
  await page.keyboard.press("Control+c");
  assert.equal(await typed(), "\x03");
});

for (const [layout, key] of Object.entries({ "Caps Lock": "C", "a Cyrillic layout": "\u0441" })) {
  test(`Ctrl+C copies or interrupts with ${layout}`, async () => {
    const pressKey = () =>
      page.getByLabel("Terminal input").dispatchEvent("keydown", { key, code: "KeyC", keyCode: 67, ctrlKey: true });
    await openEmulator();
    await showOutput("text", "text");
    await page.evaluate(() => window.terminal.selectAll());
    await pressKey();
    assert.equal(await typed(), "");

    await page.evaluate(() => window.terminal.clearSelection());
    await pressKey();
    assert.equal(await typed(), "\x03");
  });
}

test("after a copy, the terminal takes an interrupt, a paste and keys", async () => {
  await openEmulator();
  await showOutput("word", "word");
  await page.locator(".xterm-screen").dblclick({ position: { x: 10, y: 8 } });
  for (const key of ["Control+c", "Control+c", "Control+Shift+V", "x"]) await page.keyboard.press(key);
  assert.equal(await typed(), "\x03wordx");
});

test("a carriage return replaces its line in a program's output", async () => {
  const shown = await page.evaluate(async () => (await import("./format.js")).plain("10%\r50%\r100%\r\nnext\r\nlast\r"));
  assert.equal(shown, "100%\nnext\nlast");
});

test("a terminal that shrinks while hidden follows its output when shown again", async () => {
  await openEmulator();
  await showOutput(`${"line\r\n".repeat(200)}before`, "before");
  await page.locator(".console").evaluate(async (element) => {
    const nextFrames = () => new Promise((resolve) => setTimeout(() => requestAnimationFrame(resolve), 100));
    const height = element.clientHeight;
    element.hidden = true;
    await nextFrames();

    element.style.flex = `0 0 ${height / 2}px`;
    element.hidden = false;
    await nextFrames();
  });

  await page.evaluate(() => window.terminal.input("a"));
  await showOutput("\r\nafter", "after");
});

test("a swipe scrolls the terminal", async () => {
  await openEmulator();
  await showOutput(`${"\r\n".repeat(200)}the end`, "the end");
  const linesScrolled = await page.locator(".xterm").evaluate((target) => {
    const touch = (type, clientY) =>
      target.dispatchEvent(new TouchEvent(type, { touches: [new Touch({ identifier: 0, target, clientY })] }));
    touch("touchstart", 0);
    touch("touchmove", target.parentElement.clientHeight);

    const { baseY, viewportY } = window.terminal.buffer.active;
    return baseY - viewportY;
  });
  assert.equal(linesScrolled, await page.evaluate(() => window.terminal.rows));
});

test("a deep lineage with a cycle has each machine once", async () => {
  const shape = await page.evaluate(async () => {
    const { buildTree, visibleRows } = await import("./lineage.js");
    const machines = Array.from({ length: 20_000 }, (_, at) => [
      `${at}`,
      { id: `${at}`, labels: {}, parent: `${(at + 1) % 20_000}` },
    ]);
    const rows = visibleRows(
      buildTree(new Map(machines), () => true),
      new Set(),
    );
    return [rows.length, rows[0].matches, rows.at(-1).depth];
  });
  assert.deepEqual(shape, [20_001, 20_000, 20_000]);
});

test("identical images of two tenants keep their own names and counts", async () => {
  const images = await page.evaluate(async () => {
    const [{ Cluster }, { imagesOf }] = [await import("./cluster.js"), await import("./images.js")];
    const cluster = new Cluster({ who: "root", level: "admin", tenant: null, node: "n" }, AbortSignal.abort());
    const copy = (tenant, name, running) => ({ image: "ab".repeat(32), tenant, name, running });
    cluster.nodes = [{ id: "n", facts: { images: [copy("red", "app", 3), copy("red", null, 1), copy("blue", "secret", 0)] } }];
    return imagesOf(cluster).map(({ name, running, copies }) => [name, running, copies.get("n").running]);
  });
  assert.deepEqual(images, [
    ["red/app", 4, 4],
    ["blue/secret", 0, 0],
  ]);
});

test("internal names are described in words, and other names are kept", async () => {
  const hex = (digits) => "0123456789abcdef".repeat(4).slice(0, digits);
  const expected = {
    [`red/cache.${hex(40)}`]: "red/cached build 01234567",
    [`farfork-checkpoint.${hex(32)}`]: "checkpoint 89abcdef",
    [`paused.${hex(32)}.${hex(16)}`]: "paused machine 89abcdef",
    [`volume.${hex(23)}.${hex(32)}`]: "volume version 01234567",
    "cache.v2": "cache.v2",
    "docker://python:3.13": "docker://python:3.13",
  };
  const names = await page.evaluate(async (all) => all.map((await import("./names.js")).readableName), Object.keys(expected));
  assert.deepEqual(names, Object.values(expected));
});

test("a histogram's scale has whole, round steps", async () => {
  const scales = await page.evaluate(async () => [1, 5, 40, 41, 9999].map((await import("./latency.js")).scale).map(String));
  assert.deepEqual(scales, ["1,0", "6,4,2,0", "40,30,20,10,0", "60,40,20,0", "10000,5000,0"]);
});

for (const layout of ["links", "rows"]) {
  test(`a link keeps its target and the focus while a list of ${layout} changes`, async () => {
    const orders = ["abcd", "cabd", "dbac", "xcy", "c", "abxcdy", "ydcxba"];
    const states = await page.evaluate(
      async ({ orders, layout }) => {
        const { h, render } = await import("./dom.js");
        const list = document.body.appendChild(h("nav"));
        const link = (name) => h("a", { href: `#/${name}` }, name);
        const item = layout === "links" ? link : (name) => h("p", { "data-key": name }, link(name));
        const draw = (order) => render(list, "(", [...order].map(item), ")");
        draw(orders[0]);
        list.querySelector("[href='#/c']").focus();
        return orders.map((order) => (draw(order), [list.textContent, document.activeElement.hash]));
      },
      { orders, layout },
    );
    assert.deepEqual(
      states,
      orders.map((order) => [`(${order})`, "#/c"]),
    );
  });
}

/** Shows a tree of 1,000 machines, presses End, filters it to the first machine, and presses `keys`. */
function shrinkTree(keys) {
  return page.evaluate(async (keys) => {
    const [{ buildTree }, { Tree }] = [await import("./lineage.js"), await import("./tree.js")];
    const machines = new Map(Array.from({ length: 1000 }, (_, at) => [`m${at}`, { id: `m${at}`, labels: {}, createdMs: at }]));
    const tree = new Tree(
      (row) => ({ colour: "", cells: row.key }),
      () => {},
    );
    document.body.appendChild(tree.element).style.cssText = "flex: none; height: 320px";
    const press = (key) => tree.element.dispatchEvent(new KeyboardEvent("keydown", { key }));
    tree.update(buildTree(machines, () => true));
    press("End");
    const wasScrolled = tree.element.scrollTop > 30_000;
    tree.update(buildTree(machines, (machine) => machine.id === "m0"));
    keys.forEach(press);
    const rows = tree.element.querySelectorAll("[role=treeitem]").length;
    tree.element.remove();
    return { wasScrolled, rows };
  }, keys);
}

test("a tree that shrinks while scrolled down shows its rows at once", async () => {
  assert.deepEqual(await shrinkTree([]), { wasScrolled: true, rows: 2 });
});

test("a key does not collapse another row when the active row is gone", async () => {
  assert.deepEqual(await shrinkTree(["Enter"]), { wasScrolled: true, rows: 2 });
  assert.deepEqual(await shrinkTree(["Enter", "Enter"]), { wasScrolled: true, rows: 1 });
});
