//! Reports the results of all rounds: on the terminal, as JSON, and as an HTML page.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use ::report::{Page, Table};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::faults::Class;
use crate::round::Report;

const JSON: &str = "report.json";

/// The results of one or more runs.
#[derive(Serialize, Deserialize)]
pub(crate) struct Summary {
    runs: Vec<Run>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Run {
    /// The command that reproduces a round, without the round's number.
    command: String,
    seed: u64,
    nodes: usize,
    classes: Vec<Class>,
    rounds: Vec<Report>,
}

/// The delays caused by one class of faults, over the rounds in which it was the only fault.
struct Waits {
    class: Class,
    /// Number of rounds in which this fault class was injected, alone or together with another fault.
    rounds: usize,
    waits: [Spread; 4],
}

const WAITS: [&str; 4] = ["faulty nodes unresponsive", "other nodes unresponsive", "job duration", "recovery time"];

/// Median and maximum of a set of durations, in milliseconds. `None` if the set is empty.
#[derive(Clone, Copy)]
struct Spread(Option<(u64, u64)>);

impl Run {
    pub(crate) fn new(command: String, seed: u64, nodes: usize, classes: &[Class]) -> Self {
        Self { command, seed, nodes, classes: classes.to_vec(), rounds: Vec::new() }
    }

    pub(crate) fn add(&mut self, report: Report) {
        self.rounds.push(report);
    }
}

impl Summary {
    pub(crate) fn of(run: Run) -> Self {
        Self { runs: vec![run] }
    }

    /// Reads and merges the reports of several runs.
    pub(crate) fn read(directories: &[PathBuf]) -> Result<Self> {
        let mut runs = Vec::new();
        for path in directories.iter().map(|directory| directory.join(JSON)) {
            let text = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let summary: Self =
                serde_json::from_slice(&text).with_context(|| format!("{} is not a valid chaos report", path.display()))?;
            runs.extend(summary.runs);
        }
        Ok(Self { runs })
    }

    pub(crate) fn violations(&self) -> usize {
        self.rounds().map(|round| round.outcome.violations.len()).sum()
    }

    fn rounds(&self) -> impl Iterator<Item = &Report> {
        self.runs.iter().flat_map(|run| &run.rounds)
    }

    /// Returns the rounds with violations, each with the command that reproduces it.
    fn failed(&self) -> Vec<(&Report, String)> {
        let with_command = |run: &'_ Run, round: &Report| format!("{} --first {} --rounds 1", run.command, round.round);
        let all = self.runs.iter().flat_map(|run| run.rounds.iter().map(move |round| (run, round)));
        let failed = all.filter(|(_, round)| !round.outcome.violations.is_empty());
        failed.map(|(run, round)| (round, with_command(run, round))).collect()
    }

    /// Writes `report.json` and `report.html`.
    pub(crate) fn write(&self, directory: &Path) -> Result<()> {
        fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
        for (name, text) in [(JSON, serde_json::to_string_pretty(self)?), ("report.html", self.page().html())] {
            let path = directory.join(name);
            fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    fn waits(&self) -> Vec<Waits> {
        let of = |class: &Class| {
            let has = |round: &&Report| round.faults.iter().any(|fault| fault.class == *class);
            let alone: Vec<&Report> = self.rounds().filter(has).filter(|round| round.faults.len() == 1).collect();
            let spread = |of: fn(&Report) -> u64| Spread::of(alone.iter().map(|round| of(round)).collect());
            let waits = [
                spread(|round| round.victims_silent_ms),
                // Skip zeros, which come from rounds in which the fault hit every node.
                Spread::of(alone.iter().map(|round| round.others_silent_ms).filter(|time| *time > 0).collect()),
                spread(|round| round.outcome.done_after_ms),
                spread(|round| round.whole_after_ms),
            ];
            Waits { class: *class, rounds: self.rounds().filter(has).count(), waits }
        };
        let classes: BTreeSet<&Class> = self.runs.iter().flat_map(|run| &run.classes).collect();
        classes.into_iter().map(of).collect()
    }

    fn refusals(&self) -> BTreeMap<&str, u32> {
        let mut all = BTreeMap::new();
        for (what, count) in self.rounds().flat_map(|round| &round.outcome.refusals) {
            // Keep the error code and drop the IDs after it.
            let code = what.split(':').next().unwrap_or(what);
            *all.entry(code).or_default() += count;
        }
        all
    }

    fn page(&self) -> Page {
        let (rounds, violations) = (self.rounds().count(), self.violations());
        let seeds: BTreeSet<u64> = self.runs.iter().map(|run| run.seed).collect();
        let seeds: Vec<String> = seeds.iter().map(u64::to_string).collect();
        let nodes = self.runs.iter().map(|run| run.nodes).max().unwrap_or_default();
        let mut page = Page::new(&format!("farfork chaos: {rounds} rounds, {violations} violations"));
        page.text(&format!(
            "Seeds {}; {nodes} nodes. Each round injects faults while a job of 12 tasks runs, a machine that writes to its memory is \
             forked on another node, and sometimes a template is built. It then checks every result and every byte that children \
             read, and looks for leaked resources.",
            seeds.join(", ")
        ));
        for (round, command) in self.failed() {
            page.heading(&format!("Round {}", round.round));
            for violation in &round.outcome.violations {
                page.failure(violation);
            }
            page.text(&format!("To reproduce: {command}"));
        }
        let header: Vec<&str> = ["fault", "what happens", "rounds"].into_iter().chain(WAITS).collect();
        let waits = self.waits().into_iter().map(|row| {
            let [a, b, c, d] = row.waits.map(|wait| wait.to_string());
            [row.class.name(), row.class.about(), row.rounds.to_string(), a, b, c, d]
        });
        page.heading("By fault").text("Median and maximum over the rounds in which this was the only fault.");
        page.table(&Table::new(&header, 2..7, waits));
        let refusals = self.refusals().into_iter().map(|(code, count)| [code.to_owned(), count.to_string()]);
        page.heading("Rejected requests").text("Requests that failed while a fault was active, by error code.");
        page.table(&Table::new(&["error code", "requests"], 1..2, refusals));
        let all = self.rounds().map(|round| [round.round.to_string(), round.about.join("\n"), seconds(round.took_ms)]);
        page.heading("All rounds").table(&Table::new(&["round", "faults", "duration"], 2..3, all));
        page
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{:<12} {:>6}  median and maximum: {}", "fault", "rounds", WAITS.join("; "))?;
        for row in self.waits().iter().filter(|row| row.rounds > 0) {
            write!(f, "{:<12} {:>6}", row.class.name(), row.rounds)?;
            row.waits.iter().try_for_each(|wait| write!(f, "  {:>15}", wait.to_string()))?;
            writeln!(f)?;
        }
        for (round, again) in self.failed() {
            writeln!(f, "\nround {}; to reproduce: {again}", round.round)?;
            round.outcome.violations.iter().try_for_each(|violation| writeln!(f, "  {violation}"))?;
        }
        write!(f, "\n{} rounds, {} violations", self.rounds().count(), self.violations())
    }
}

/// Formats one round for the terminal.
pub(crate) fn line(round: &Report) -> String {
    let holds = if round.outcome.violations.is_empty() { "ok" } else { "NOT OK" };
    let mut line = format!("{:>5} {holds} {:>7} {}", round.round, seconds(round.took_ms), round.about.join("; "));
    for violation in &round.outcome.violations {
        line += &format!("\n      {violation}");
    }
    line
}

impl Spread {
    fn of(mut times: Vec<u64>) -> Self {
        times.sort_unstable();
        Self(times.last().map(|longest| (times[(times.len() - 1) / 2], *longest)))
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => write!(f, "-"),
            Some((median, longest)) => write!(f, "{}, {}", seconds(median), seconds(longest)),
        }
    }
}

fn seconds(milliseconds: u64) -> String {
    format!("{}.{} s", milliseconds / 1000, milliseconds % 1000 / 100)
}
