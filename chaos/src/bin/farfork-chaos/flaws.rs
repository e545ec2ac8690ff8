//! `farfork-chaos flaws`: verifies that the checks can detect bugs. A test build can be told to have a known bug. For each bug,
//! this subcommand starts a cluster and runs rounds until a check fails.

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
use crate::leaks::LeakCheck;
use crate::own::{Own, enter_own_namespaces};
use crate::round;
use crate::run::{SUSPECT_AFTER, Stop};
use crate::workload::{Failure, Workload};

/// Deliberate bugs that only certain fault classes expose, each with those classes. Choosing among all classes would take tens
/// of rounds until a suitable fault came at the right moment.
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
    /// Number of nodes in each cluster
    #[arg(long, value_name = "NODES", default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=9))]
    new: u8,
    /// Path of a test build of farfork [default: `farfork` in PATH]
    #[arg(long, value_name = "PATH", default_value = "farfork")]
    farfork: PathBuf,
    /// Random seed [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Maximum number of rounds per bug
    #[arg(long, value_name = "N", default_value_t = 50)]
    rounds: u32,
    /// Test only these bugs (comma-separated)
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = names())]
    only: Vec<String>,
    /// Directory for the temporary cluster's data (about 100 MB per node)
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/tmp")]
    directory: PathBuf,
    /// Size of each node's disk in the temporary cluster
    #[arg(long, value_name = "SIZE", default_value = "1G")]
    disk: String,
}

fn names() -> PossibleValuesParser {
    PossibleValuesParser::new(FLAWS.map(|flaw| flaw.name))
}

/// The round in which a bug was found, and the violation that revealed it.
struct Found {
    round: u32,
    by: String,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<ExitCode> {
    enter_own_namespaces()?;
    let mut stop = Stop::listen()?;
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 32));
    println!("seed {seed}");
    let is_wanted = |flaw: &&Flaw| arguments.only.is_empty() || arguments.only.iter().any(|name| name == flaw.name);
    let mut all = Vec::new();
    for flaw in FLAWS.iter().filter(is_wanted) {
        println!("{}: {}", flaw.name, flaw.about);
        let found = tokio::select! {
            found = find(arguments, flaw, seed) => found.with_context(|| format!("with {}", flaw.name))?,
            () = stop.received() => {
                println!("{}", table(&all));
                return Ok(ExitCode::from(130));
            }
        };
        all.push((flaw, found));
    }
    println!("{}", table(&all));
    Ok(if all.iter().all(|(_, found)| found.is_some()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs rounds against a cluster with a bug until a check fails.
async fn find(arguments: &Arguments, flaw: &Flaw, seed: u64) -> Result<Option<Found>> {
    let environment = [("FARFORK_SUSPECT_AFTER", SUSPECT_AFTER), ("FARFORK_TEST_FLAW", flaw.name)];
    let environment: BTreeMap<String, String> =
        environment.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let Arguments { farfork, directory, new, disk, .. } = arguments;
    let (_own, cluster) = Own::make(farfork, directory, *new, disk, environment).await?;
    ensure!(cluster.is_test_build, "{} is not a test build, so it has no known bugs to enable", farfork.display());
    let only = ONLY.iter().find(|(name, _)| *name == flaw.name).map(|(_, classes)| *classes);
    let classes = faults::possible(only.unwrap_or(Class::value_variants()).iter().copied(), &cluster).await?;
    cluster.wait_healthy(Duration::from_secs(60)).await?;
    let workload = match Workload::begin(&cluster, format!("{:08x}", fastrand::u32(..))).await {
        Ok(workload) => workload,
        Err(Failure::Refused(by) | Failure::Violation(by)) => return Ok(Some(Found { round: 0, by })),
    };
    let mut leak_check = LeakCheck::open(&cluster).await?;
    for number in 1..=arguments.rounds {
        let mut plan = round::plan(&classes, cluster.hosts.len(), seed, number);
        if flaw.without == Guard::Fences {
            plan.faults.iter_mut().for_each(|fault| fault.lasts_ms = faults::UNTIL_REPLACED_MS);
        }
        let faults: Vec<String> = plan.faults.iter().map(|fault| fault.describe(&cluster)).collect();
        eprintln!("{number:>5} {}", faults.join("; "));
        let report = round::run(&cluster, &workload, &mut leak_check, plan).await?;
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
