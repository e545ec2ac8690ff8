// The parts of the page that need no cluster: the terminal emulator, its keys, and the layout of the tree.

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
