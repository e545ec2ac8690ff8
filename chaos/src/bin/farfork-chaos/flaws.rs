//! `farfork-chaos flaws`: whether the checks find anything. A node of a test build can be told to have a known bug; here a
//! cluster gets one after the other, and rounds go on until something does not hold.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};
use types::guards::{FLAWS, Flaw, Guard};

use crate::faults::{self, Class};
use crate::leaks::Books;
use crate::own::{Own, keep_mounts_private};
use crate::round;
use crate::run::{SUSPECT_AFTER, Stop};
use crate::workload::{Trouble, Workload};

/// Bugs that show only where certain things break: if all classes of faults were drawn, it would take tens of rounds until one
/// of these came at the right moment.
const ONLY: [(&str, &[Class]); 6] = [
    ("zeros-for-missing", &[Class::Lies]),
    ("stale-read", &[Class::Cut, Class::Deaf]),
    ("fence-ignored", &[Class::Pause, Class::Cut, Class::Deaf, Class::Mute]),
    ("output-not-copied", &[Class::Wipe, Class::Revoke]),
    ("tasks-not-replaced", &[Class::Wipe, Class::Revoke]),
    ("memory-not-verified", &[Class::Lies]),
];

#[derive(Args)]
pub(crate) struct Arguments {
    /// How many nodes each cluster has
    #[arg(long, value_name = "NODES", default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=9))]
    new: u8,
    /// The program, built for tests [default: `farfork` of the search path]
    #[arg(long, value_name = "PATH", default_value = "farfork")]
    farfork: PathBuf,
    /// What all chance is drawn from [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// How many rounds each bug has to be found in
    #[arg(long, value_name = "N", default_value_t = 50)]
    rounds: u32,
    /// Only these bugs; several with commas
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = names())]
    only: Vec<String>,
    /// Where a new cluster has its data: some 100 MB for each node
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/tmp")]
    directory: PathBuf,
    /// The size of each disk of a new cluster
    #[arg(long, value_name = "SIZE", default_value = "1G")]
    disk: String,
}

fn names() -> PossibleValuesParser {
    PossibleValuesParser::new(FLAWS.map(|flaw| flaw.name))
}

/// When a bug was found, and by what.
struct Found {
    round: u32,
    by: String,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<ExitCode> {
    keep_mounts_private()?;
    let mut stop = Stop::listen()?;
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 32));
    println!("seed {seed}");
    let is_wanted = |flaw: &&Flaw| arguments.only.is_empty() || arguments.only.iter().any(|name| name == flaw.name);
    let mut all = Vec::new();
    for flaw in FLAWS.iter().filter(is_wanted) {
        println!("{}: {}", flaw.name, flaw.about);
        let found = tokio::select! {
            found = find(arguments, flaw, seed) => found.with_context(|| format!("with {}", flaw.name))?,
            () = stop.asked() => {
                println!("{}", table(&all));
                return Ok(ExitCode::from(130));
            }
        };
        all.push((flaw, found));
    }
    println!("{}", table(&all));
    Ok(if all.iter().all(|(_, found)| found.is_some()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs rounds against a cluster with a bug until something does not hold.
async fn find(arguments: &Arguments, flaw: &Flaw, seed: u64) -> Result<Option<Found>> {
    let environment = [("FARFORK_SUSPECT_AFTER", SUSPECT_AFTER), ("FARFORK_TEST_FLAW", flaw.name)];
    let environment: BTreeMap<String, String> =
        environment.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let Arguments { farfork, directory, new, disk, .. } = arguments;
    let (_own, cluster) = Own::make(farfork, farfork, directory, *new, disk, environment).await?;
    ensure!(cluster.is_test_build, "{} is no test build, and has no known bugs", farfork.display());
    let only = ONLY.iter().find(|(name, _)| *name == flaw.name).map(|(_, classes)| *classes);
    let classes = faults::possible(only.unwrap_or(Class::value_variants()).iter().copied(), &cluster).await?;
    cluster.whole(Duration::from_secs(60)).await?;
    let workload = match Workload::begin(&cluster, format!("{:08x}", fastrand::u32(..))).await {
        Ok(workload) => workload,
        Err(Trouble::Refused(by) | Trouble::Violation(by)) => return Ok(Some(Found { round: 0, by })),
    };
    let mut books = Books::open(&cluster).await?;
    for number in 1..=arguments.rounds {
        let mut plan = round::plan(&classes, cluster.hosts.len(), seed, number);
        if flaw.without == Guard::Fences {
            plan.faults.iter_mut().for_each(|fault| fault.lasts_ms = faults::UNTIL_REPLACED_MS);
        }
        let faults: Vec<String> = plan.faults.iter().map(|fault| fault.describe(&cluster)).collect();
        eprintln!("{number:>5} {}", faults.join("; "));
        let report = round::run(&cluster, &workload, &mut books, plan).await?;
        println!("{}", crate::report::line(&report));
        let mut violations = report.outcome.violations.into_iter();
        if let Some(by) = violations.find(|violation| !report.idle.contains(violation)) {
            return Ok(Some(Found { round: number, by }));
        }
    }
    Ok(None)
}

fn table(all: &[(&Flaw, Option<Found>)]) -> String {
    let mut table = format!("\n{:<24} {:>6}  by\n", "bug", "round");
    for (flaw, found) in all {
        let (round, by) = match found {
            Some(found) => (found.round.to_string(), found.by.as_str()),
            None => ("-".to_owned(), "NOT FOUND"),
        };
        writeln!(table, "{:<24} {round:>6}  {by}", flaw.name).unwrap_or_default();
    }
    for (name, classes) in ONLY.iter().filter(|(name, _)| all.iter().any(|(flaw, _)| flaw.name == *name)) {
        let classes: Vec<String> = classes.iter().map(|class| class.name()).collect();
        writeln!(table, "only these faults were drawn for {name}: {}", classes.join(", ")).unwrap_or_default();
    }
    table
}
