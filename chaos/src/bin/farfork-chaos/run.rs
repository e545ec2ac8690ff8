//! `farfork-chaos run`: runs rounds of faults against a cluster.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, ValueEnum};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cluster::Cluster;
use crate::faults::{self, Class};
use crate::inventory::{self, Tunnels};
use crate::leaks::{self, LeakCheck};
use crate::own::{Own, enter_own_namespaces};
use crate::report::{Run, Summary};
use crate::round;
use crate::s3::Bucket;
use crate::workload::{self, Failure, Workload};

/// Time after which a temporary cluster suspects that a silent node has failed. It is low to keep rounds short.
pub(crate) const SUSPECT_AFTER: &str = "2s";
/// Time after which a temporary cluster closes an unused image. It is low, so that rounds also read templates from the stores.
const IMAGE_IDLE_TIMEOUT: &str = "3s";
/// Timeout for the cluster to become healthy before the first round and after the last.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    which: Which,
    /// Path of the farfork program [default: `farfork` in PATH]
    #[arg(long, value_name = "PATH", default_value = "farfork")]
    farfork: PathBuf,
    /// Give the new cluster an S3 bucket on loopback. Needs SeaweedFS (`weed`), which `make setup` installs
    #[arg(long, requires = "new", conflicts_with_all = ["up", "inventory"])]
    bucket: bool,
    /// Number of rounds
    #[arg(long, value_name = "N", default_value_t = 20)]
    rounds: u32,
    /// Start no further round after this many minutes
    #[arg(long, value_name = "N")]
    minutes: Option<u64>,
    /// Random seed [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Number of the first round, to repeat a round that failed
    #[arg(long, value_name = "N", default_value_t = 1)]
    first: u32,
    /// Inject only these faults (comma-separated)
    #[arg(long, value_name = "FAULT", value_delimiter = ',')]
    only: Vec<Class>,
    /// Inject all faults except these (comma-separated)
    #[arg(long, value_name = "FAULT", value_delimiter = ',', conflicts_with = "only")]
    without: Vec<Class>,
    /// Continue after a round in which a check failed
    #[arg(long)]
    keep_going: bool,
    /// Multiply the timeouts for work in machines by N, for hosts whose KVM emulates guest kernels
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    slow: u32,
    /// Write report.html and report.json here, and the nodes' logs after a round that failed
    #[arg(long, value_name = "DIRECTORY")]
    report: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Directory for a new cluster's data (about 100 MB per node)
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/tmp")]
    directory: PathBuf,
    /// Size of each node's disk in a new cluster
    #[arg(long, value_name = "SIZE", default_value = "1G")]
    disk: String,
}

/// The cluster to test. There is no default, so that no cluster is broken by accident.
#[derive(Args)]
#[group(required = true, multiple = false)]
struct Which {
    /// Create a temporary cluster with this many nodes on this host
    #[arg(long, value_name = "NODES", value_parser = clap::value_parser!(u8).range(2..=9))]
    new: Option<u8>,
    /// Use the cluster started by `farfork up --data DIRECTORY`
    #[arg(long, value_name = "DIRECTORY")]
    up: Option<PathBuf>,
    /// Use the cluster on the hosts of this Ansible inventory, over ssh
    #[arg(long, value_name = "FILE")]
    inventory: Option<PathBuf>,
}

/// Resources that must live as long as the cluster is in use, and are cleaned up on drop.
#[expect(dead_code, reason = "the fields are only held to be dropped")]
enum Guard {
    Own(Own),
    Tunnels(Tunnels),
    Nothing,
}

/// Listener for SIGINT and SIGTERM.
pub(crate) struct Stop {
    interrupt: Signal,
    terminate: Signal,
}

impl Stop {
    pub(crate) fn listen() -> Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    pub(crate) async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

pub(crate) async fn run(arguments: &Arguments) -> Result<ExitCode> {
    if arguments.which.new.is_some() {
        enter_own_namespaces()?;
    }
    let mut stop = Stop::listen()?;
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 32));
    let (guard, mut cluster) = tokio::select! {
        made = find(arguments) => made?,
        () = stop.received() => return Ok(ExitCode::from(130)),
    };
    cluster.slowness = arguments.slow;
    let classes = possible(arguments, &cluster).await?;
    println!("{}", about(arguments, &cluster, &classes, seed));
    let is_own = matches!(guard, Guard::Own(_));
    if !is_own && !arguments.yes && !confirm()? {
        return Ok(ExitCode::from(130));
    }
    let mut done = Run::new(arguments.command(seed, &classes)?, seed, cluster.hosts.len(), &classes);
    let name = format!("{:08x}", fastrand::u32(..));
    let ended = tokio::select! {
        ended = rounds(arguments, &cluster, &classes, seed, &name, &mut done) => Some(ended),
        () = stop.received() => None,
    };
    if ended.is_none() {
        println!("interrupted: restoring the cluster");
    }
    // If restoring the cluster fails, return that error only after writing the report, which is needed most in that case.
    let tidied = if is_own { Ok(()) } else { restore_cluster(&cluster, &name).await };
    let summary = Summary::of(done);
    if let Some(directory) = &arguments.report {
        summary.write(directory)?;
        println!("report: {}", directory.join("report.html").display());
    }
    println!("{summary}");
    drop(guard);
    tidied.context("failed to restore the cluster")?;
    match ended {
        None => Ok(ExitCode::from(130)),
        Some(ended) => {
            ended?;
            Ok(if summary.violations() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
    }
}

async fn restore_cluster(cluster: &Cluster, name: &str) -> Result<()> {
    faults::restore(cluster).await?;
    cluster.start().await?;
    cluster.wait_healthy(HEALTHY_TIMEOUT).await?;
    leaks::clear(cluster).await?;
    workload::clean(cluster, name).await.map_err(into_error)
}

async fn find(arguments: &Arguments) -> Result<(Guard, Cluster)> {
    if let Some(inventory) = &arguments.which.inventory {
        let (tunnels, cluster) = inventory::cluster(&arguments.farfork, inventory).await?;
        return Ok((Guard::Tunnels(tunnels), cluster));
    }
    if let Some(directory) = &arguments.which.up {
        let directory = directory.canonicalize().with_context(|| format!("{}", directory.display()))?;
        let cluster = Cluster::of_up(&arguments.farfork, &directory, BTreeMap::new()).await?;
        return Ok((Guard::Nothing, cluster));
    }
    let count = arguments.which.new.context("no cluster given: pass --new, --up or --inventory")?;
    // The backtrace of an injected panic would load the debug symbols, which the memory check would report as a leak.
    let environment =
        [("FARFORK_SUSPECT_AFTER", SUSPECT_AFTER), ("FARFORK_IMAGE_IDLE_TIMEOUT", IMAGE_IDLE_TIMEOUT), ("RUST_BACKTRACE", "0")];
    let mut environment = BTreeMap::from(environment.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let bucket = arguments.bucket.then(|| Bucket::start(&arguments.directory)).transpose()?;
    environment.extend(bucket.iter().flat_map(Bucket::environment));
    println!("starting a cluster of {count} nodes in {}", arguments.directory.display());
    let (own, mut cluster) = Own::make(&arguments.farfork, &arguments.directory, count, &arguments.disk, environment).await?;
    cluster.bucket = bucket;
    Ok((Guard::Own(own), cluster))
}

/// Returns the selected faults that this cluster supports, and prints which are skipped.
async fn possible(arguments: &Arguments, cluster: &Cluster) -> Result<Vec<Class>> {
    let is_wanted = |class: &Class| {
        if arguments.only.is_empty() { !arguments.without.contains(class) } else { arguments.only.contains(class) }
    };
    faults::possible(Class::value_variants().iter().copied().filter(is_wanted), cluster).await
}

/// Describes the run, for the user to confirm.
fn about(arguments: &Arguments, cluster: &Cluster, classes: &[Class], seed: u64) -> String {
    let names: Vec<&str> = cluster.hosts.iter().map(|host| host.name.as_str()).collect();
    let faults: Vec<String> = classes.iter().map(|class| class.name()).collect();
    let first = round::plan(classes, names.len(), seed, arguments.first);
    let first: Vec<String> = first.faults.iter().map(|fault| fault.describe(cluster)).collect();
    format!(
        "{} rounds, seed {seed}, on {}: templates are built and removed, machines run on all nodes, and these faults are injected: {}\nfirst: {}",
        arguments.rounds,
        names.join(", "),
        faults.join(", "),
        first.join("; ")
    )
}

/// Asks for confirmation. Fails if stdin is not a terminal.
fn confirm() -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        bail!("this would inject faults into an existing cluster; confirm with --yes");
    }
    print!("All machines in the cluster will be killed, and unsaved images will be lost. Continue? [y/N] ");
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

async fn rounds(
    arguments: &Arguments,
    cluster: &Cluster,
    classes: &[Class],
    seed: u64,
    name: &str,
    done: &mut Run,
) -> Result<()> {
    let began = Instant::now();
    // Undo any faults that an earlier run left in place when it was killed.
    faults::restore(cluster).await?;
    cluster.start().await?;
    cluster.wait_healthy(HEALTHY_TIMEOUT).await.context("refusing to inject faults into an unhealthy cluster")?;
    let workload = Workload::begin(cluster, name.to_owned()).await.map_err(into_error)?;
    let mut leak_check = LeakCheck::open(cluster).await?;
    for number in arguments.first..arguments.first.saturating_add(arguments.rounds) {
        if arguments.minutes.is_some_and(|minutes| began.elapsed() > Duration::from_secs(60 * minutes)) {
            break;
        }
        let plan = round::plan(classes, cluster.hosts.len(), seed, number);
        let faults: Vec<String> = plan.faults.iter().map(|fault| fault.describe(cluster)).collect();
        eprintln!("{number:>5} {}", faults.join("; "));
        let report = round::run(cluster, &workload, &mut leak_check, plan).await;
        let report = report.with_context(|| format!("round {number}"))?;
        let (passed, is_whole) = (report.outcome.violations.is_empty(), report.is_whole);
        println!("{}", crate::report::line(&report));
        done.add(report);
        if let Some(directory) = arguments.report.as_ref().filter(|_| !passed) {
            let kept = cluster.copy_logs(&directory.join(format!("round-{number}")));
            kept.unwrap_or_else(|error| eprintln!("failed to copy the nodes' logs into the report: {error:#}"));
        }
        if !is_whole {
            return Ok(());
        }
        if !passed && !arguments.keep_going {
            break;
        }
    }
    Ok(())
}

fn into_error(failure: Failure) -> anyhow::Error {
    match failure {
        Failure::Refused(what) | Failure::Violation(what) => anyhow!(what),
    }
}

impl Arguments {
    /// Returns the command that repeats a round, without the round number. It lists the fault classes, because another build
    /// may support different ones.
    fn command(&self, seed: u64, classes: &[Class]) -> Result<String> {
        let flag = |name: &str, path: &Path| -> Result<String> {
            let path = path.to_string_lossy();
            let quoted = shlex::try_quote(&path)?;
            Ok(format!("--{name} {quoted}"))
        };
        let which = match &self.which {
            Which { new: Some(count), .. } => format!("--new {count} --disk {}", self.disk),
            Which { up: Some(directory), .. } => flag("up", directory)?,
            Which { inventory: Some(file), .. } => flag("inventory", file)?,
            _ => String::new(),
        };
        let bucket = if self.bucket { " --bucket" } else { "" };
        let slow = if self.slow > 1 { format!(" --slow {}", self.slow) } else { String::new() };
        let only = classes.iter().map(|class| class.name()).collect::<Vec<_>>().join(",");
        let farfork = flag("farfork", &self.farfork)?;
        Ok(format!("farfork-chaos run {which} {farfork}{bucket}{slow} --seed {seed} --only {only}"))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        arguments: Arguments,
    }

    #[test]
    fn repeat_command_names_the_program_and_the_faults() {
        let line = Line::parse_from(["run", "--new", "3", "--farfork", "a b/farfork", "--without", "wipe", "--slow", "3"]);
        let command = line.arguments.command(7, &[Class::Kill, Class::KillAll]).unwrap();
        assert_eq!(
            command,
            "farfork-chaos run --new 3 --disk 1G --farfork 'a b/farfork' --slow 3 --seed 7 --only kill,kill-all"
        );
    }
}
