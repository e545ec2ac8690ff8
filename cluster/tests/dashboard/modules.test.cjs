// The parts of the page that need no cluster: the terminal emulator, its keys, the updates of elements, and the tree.

const assert = require("node:assert/strict");
const { after, before, test } = require("node:test");
const { start } = require("./support.cjs");

let stage, page;

before(async () => {
  stage = await start();
  page = await stage.browser.newPage();
  await page.goto(stage.proxyUrl);
});
after(() => stage.stop());

const SCREENS = {
  "wraps only at the next character": ["abcdef\r\nabcdefg", "abcdef|abcdef|g|"],
  "moves and erases": ["aaaa\r\nbbbb\r\ncccc\x1b[2;3H\x1b[1K\x1b[A\x1b[K\x1b[3;2H\x1b[2X", "aa|   b|c  c|"],
  "scrolls a region": ["1\r\n2\r\n3\r\n4\x1b[2;3r\x1b[3H\nx", "1|3|x|4"],
  "scrolls backwards": ["1\r\n2\x1b[H\x1bMx", "x|1|2|"],
  "inserts and deletes lines": ["1\r\n2\r\n3\x1b[2H\x1b[L\x1b[H\x1b[M", "|2|3|"],
  "inserts and deletes characters": ["abcd\x1b[2G\x1b[P\x1b[2@", "a  cd|||"],
  "restores the normal screen": ["ab\x1b[?1049h\x1b[2J\x1b[3Hvi\x1b[?1049lc", "abc|||"],
  "gives wide characters two cells": ["e\u0301日本語", "e\u0301日本|語||"],
  "draws lines": ["\x1b(0lqk\x1b(Bq", "┌─┐q|||"],
  "skips strings and unknown sequences": ["a\x1b]52;c;eA==\x07b\x1bP+q\x1b\\c\x1b[>4;2md", "abcd|||"],
  "limits huge counts": ["a\x1b[99999999999@\x1b[99999999999L\x1b[99999999999;99999999999Hz", "|||     z"],
};

for (const [name, [output, expected]] of Object.entries(SCREENS)) {
  test(`the screen ${name}`, async () => {
    const shown = await page.evaluate(async (output) => {
      const screen = new (await import("./screen.js")).Screen(4, 6, () => {});
      for (const char of output) screen.write(char);
      return screen.lines
        .map((line) =>
          line
            .map((cell) => cell.text)
            .join("")
            .trimEnd(),
        )
        .join("|");
    }, output);
    assert.equal(shown, expected);
  });
}

test("colours have 8, 256 and RGB forms", async () => {
  const style = await page.evaluate(async () => {
    const { PLAIN, applyRendition } = await import("./rendition.js");
    return ["1;4;31", "38;5;196;48;2;1;2;3;22;7"].reduce(applyRendition, PLAIN);
  });
  assert.deepEqual(style, { colour: "rgb(255,0,0)", background: "rgb(1,2,3)", flags: ["underline", "inverse"] });
});

test("pasted text cannot end a bracketed paste", async () => {
  const input = await page.evaluate(async () => (await import("./keys.js")).encodePaste("a\x1b[201~\nb", new Set(["?2004"])));
  assert.equal(input, "\x1b[200~a[201~\rb\x1b[201~");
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
