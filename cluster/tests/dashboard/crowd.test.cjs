// The dashboard with 10,000 machines, on six nodes with fake engines and the template `base`.

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { checkLooks, children, cli, rowOf, see, start } = require("./support.cjs");

/** Longest task of the page's main thread. It is CPU time, so that the load of the host does not count. */
const TASK_MS_MAX = 250;

test("the page stays responsive with 10,000 machines", async (t) => {
  const stage = await start();
  t.after(stage.stop);
  await t.test("while they start, are browsed and end", async (t) => {
    const page = await stage.open(t, "machines");
    await see(page, ".empty", "No machines are running");
    await stage.browser.startTracing(page, { categories: ["disabled-by-default-devtools.timeline"] });
    const ids = [];
    for (let batch = 0; batch < 10; batch++) {
      ids.push(...(await children("fork", "base", "--count=1000", `--on=node-${batch % 6}`, `--label=batch=${batch}`)));
    }
    await see(page, "[aria-level='1']", "base10,000 machines");
    await page.getByRole("tree").press("End");
    await see(page, ".active[aria-posinset='10000']", "batch=9");
    assert.ok((await page.getByRole("treeitem").count()) < 60);
    await checkLooks(page, "crowd");
    await page.getByLabel("Filter").pressSequentially(ids[4321].slice(-12));
    await see(page, ".heading", /^Machines1 machine$/);
    await rowOf(page, ids[4321]).click();
    await see(page, ".details", "batch=4");
    await page.getByRole("link", { name: "Latency" }).click();
    await see(page, ".figures", /Count10,00\d/);
    await page.getByRole("link", { name: "Nodes" }).click();
    await see(page, ".totals", "Running machines10,000");
    await cli("kill", "--all");
    await see(page, ".totals", "Running machines0");
    const { traceEvents } = JSON.parse(await stage.browser.stopTracing());
    const threads = new Set(traceEvents.filter((event) => event.args?.name === "CrRendererMain").map((event) => event.tid));
    const tasks = traceEvents.filter((event) => event.name === "RunTask" && threads.has(event.tid));
    const longest = tasks.reduce((longest, { tdur = 0 }) => Math.max(longest, tdur / 1000), 0);
    t.diagnostic(`longest of ${tasks.length} tasks: ${Math.round(longest)} ms`);
    assert.ok(longest > 0 && longest < TASK_MS_MAX, `the longest task took ${longest} ms`);
  });
});
