//! `make soak`: runs every test with its full iteration counts, for a number of seeds. An interrupted soak resumes with the
//! tests that have not passed.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::nextest::{self, Test};
use crate::report::{self, Outcome};

const PROFILE: &str = "soak";
/// Distance between the first seeds of two runs. A simulation tries consecutive seeds, which the next run must not repeat.
const SEED_STRIDE: u64 = 1000;

#[derive(Default, Serialize, Deserialize)]
struct Record {
    commit: String,
    machine: String,
    held: usize,
    failed: usize,
    /// The seed of the run that was started last.
    #[serde(default)]
    seed: u64,
    rows: Vec<Row>,
}

#[derive(Serialize, Deserialize)]
struct Row {
    test: String,
    seed: u64,
    passed: bool,
    seconds: f64,
    /// The test's `held: ` lines: the properties that it checked, with counts.
    held: Vec<String>,
    /// Reasons for the test's skips.
    #[serde(default)]
    skips: Vec<String>,
    /// The lines of the test's output that explain its failure.
    failure: Option<String>,
}

impl Record {
    fn has_passed(&self, test: &str, seed: u64) -> bool {
        self.rows.iter().any(|row| row.test == test && row.seed == seed && row.passed)
    }

    /// Adds the outcomes of the run that was started last, replacing earlier ones of the same test and seed.
    fn add(&mut self, outcomes: Vec<Outcome>) {
        for Outcome { name, seconds, has_failed, skips, held, excerpt, .. } in outcomes {
            self.rows.retain(|old| old.test != name || old.seed != self.seed);
            let failure = has_failed.then(|| excerpt.join("\n"));
            self.rows.push(Row { test: name, seed: self.seed, passed: !has_failed, seconds, held, skips, failure });
        }
        self.held = self.rows.iter().filter(|row| row.passed).count();
        self.failed = self.rows.len() - self.held;
    }

    /// Adds nextest's report, if there is one, and moves it to `directory`, where it keeps the tests' full output.
    fn take_report(&mut self, junit: &Path, directory: &Path) -> Result<()> {
        match fs::read_to_string(junit) {
            Ok(text) => self.add(report::parse(&text).with_context(|| junit.display().to_string())?),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error).with_context(|| junit.display().to_string()),
        }
        Ok(fs::rename(junit, directory.join(format!("junit-{}.xml", self.seed)))?)
    }

    fn write(&self, path: &Path) -> Result<()> {
        let temporary = path.with_extension("tmp");
        fs::write(&temporary, serde_json::to_vec_pretty(self)?)?;
        Ok(fs::rename(&temporary, path)?)
    }

    fn print(&self, left_out: usize) {
        for row in &self.rows {
            row.held.iter().for_each(|held| println!("held in {}, seed {}: {held}", row.test, row.seed));
        }
        for row in &self.rows {
            row.skips.iter().for_each(|reason| println!("SKIPPED {}: {reason}", row.test));
            row.failure.iter().for_each(|failure| println!("FAILED {}, seed {}\n{failure}", row.test, row.seed));
        }
        let in_part = self.rows.iter().filter(|row| row.passed && !row.skips.is_empty()).count();
        println!("{} passed, {} failed, {} skipped", self.held - in_part, self.failed, in_part + left_out);
    }
}

pub(crate) fn run(seeds: u64, only: Option<&str>) -> Result<bool> {
    let root = crate::root();
    let commit = output(Command::new("git").arg("-C").arg(&root).args(["describe", "--always", "--dirty"]))?;
    let (directory, junit) = (root.join("target/soak"), nextest::report(&root, PROFILE));
    let path = directory.join("soak.json");
    fs::create_dir_all(&directory)?;
    let mut record = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok()).unwrap_or_default();
    // nextest also writes its report when it is interrupted.
    record.take_report(&junit, &directory)?;
    if record.commit != commit || commit.ends_with("-dirty") {
        record = Record { commit, machine: output(Command::new("uname").arg("-srm"))?, ..Record::default() };
    }
    record.write(&path)?;

    let tests = nextest::list(&root)?;
    let needing = crate::kvm::needing(&root, &tests)?;
    let left_out = |test: &Test| !crate::kvm::is_available() && needing.contains(&test.name());
    let wanted = |test: &&Test| only.is_none_or(|only| test.name().contains(only));
    let (skipped, chosen): (Vec<_>, Vec<_>) = tests.iter().filter(wanted).partition(|test| left_out(test));
    skipped.iter().for_each(|test| println!("SKIPPED {}: needs KVM", test.name()));
    ensure!(!chosen.is_empty(), "no test's name contains {:?}", only.unwrap_or_default());
    println!("soak of {}: {} tests, {seeds} seeds, into {}", record.commit, chosen.len(), path.display());
    for seed in 1..=seeds {
        let remaining: Vec<_> = chosen.iter().filter(|test| !record.has_passed(&test.name(), seed)).collect();
        if remaining.is_empty() {
            continue;
        }
        record.seed = seed;
        record.write(&path)?;

        let first_seed = (seed - 1) * SEED_STRIDE + 1;
        let mut command = nextest::run(&root, PROFILE)?;
        command.args(remaining.iter().map(|test| format!("--filterset={}", test.filter())));
        command
            .env("FARFORK_COUNT", "full")
            .env("FARFORK_SEED", first_seed.to_string())
            .status()
            .context("cargo nextest run")?;
        record.take_report(&junit, &directory)?;
        record.write(&path)?;
    }
    record.print(skipped.len());
    Ok((1..=seeds).all(|seed| chosen.iter().all(|test| record.has_passed(&test.name(), seed))))
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_passes_of_the_same_seed_are_not_repeated() {
        let directory = tempfile::tempdir().unwrap();
        let junit = directory.path().join("junit.xml");
        let mut record = Record { seed: 2, ..Record::default() };
        let take = |record: &mut Record, cases: &str| {
            fs::write(&junit, format!("<testsuite>{cases}</testsuite>")).unwrap();
            record.take_report(&junit, directory.path()).unwrap();
        };
        take(
            &mut record,
            r#"<testcase classname="a" name="one" time="1"><system-out>held: 5 forks</system-out></testcase>
               <testcase classname="a" name="two" time="1"><failure/></testcase>"#,
        );
        assert!(record.has_passed("a one", 2) && !record.has_passed("a one", 1) && !record.has_passed("a two", 2));
        assert_eq!((record.held, record.failed, &record.rows[0].held[..]), (1, 1, &["5 forks".to_owned()][..]));

        // A report counts once, for the seed that produced it.
        record.seed = 3;
        record.take_report(&junit, directory.path()).unwrap();
        assert!(!record.has_passed("a one", 3));
        record.seed = 2;
        take(&mut record, r#"<testcase classname="a" name="two" time="1"/>"#);
        assert_eq!((record.held, record.failed), (2, 0));
    }
}
