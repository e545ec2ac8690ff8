// Tries three fixes for a failing test, each in a branch of the working machine, and merges the one that passes.
// Copy this file into a project that has the package `farfork` (docs/guide/typescript.md), and run:
//
//   node best_fix.mts [TEMPLATE]

import { Client, type Machine } from "farfork";

const TEST = `
from median import median
assert median([3, 1, 2]) == 2
assert median([4, 1, 3, 2]) == 2.5
`;
const BROKEN = "values[len(values) // 2]";
// An agent would ask a model for these.
const FIXES = [
  "sorted(values)[len(values) // 2]",
  "sum(values) / len(values) + 1",
  "(sorted(values)[len(values) // 2] + sorted(values)[(len(values) - 1) // 2]) / 2",
];
// A machine ends after this time even if this program is killed.
const lifetimeMs = 600_000;

async function writeMedian(machine: Machine, expression: string): Promise<void> {
  await machine.write("/srv/median.py", `def median(values):\n    return ${expression}\n`);
}

async function passesTest(machine: Machine): Promise<boolean> {
  const result = await machine.run(["python3", "-B", "/srv/test.py"], { check: false });
  return result.status === 0;
}

// `await using` kills the machines when the program ends, also after an error.
await using machines = await new Client().fork(process.argv[2] ?? "python", { lifetimeMs });
const parent = machines.at(0);
await parent.write("/srv/test.py", TEST);
await writeMedian(parent, BROKEN);

// Each branch starts with the parent's files and processes, and sees only its own changes.
await using attempts = await parent.branch({ vary: { fix: FIXES }, lifetimeMs });
const outcomes = await attempts.map(async (attempt) => {
  await writeMedian(attempt, String(attempt.varied.fix));
  return passesTest(attempt);
});

const winner = outcomes.indexOf(true);
if (winner < 0) throw new Error("no fix passes the test");

await parent.merge(attempts.at(winner));
console.log(`merged fix ${winner + 1} of ${FIXES.length}; the test ${(await passesTest(parent)) ? "passes" : "fails"}`);
