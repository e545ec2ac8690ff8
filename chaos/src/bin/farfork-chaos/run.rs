//! `farfork-chaos run`.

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
use crate::leaks::{self, Books};
use crate::own::{Own, keep_mounts_private};
use crate::report::{Run, Summary};
use crate::round;
use crate::workload::{self, Trouble, Workload};

/// Silence after which the nodes of a cluster of its own are suspected: short, so that rounds are.
pub(crate) const SUSPECT_AFTER: &str = "2s";
/// How long a cluster may take to be whole before the first round, and after the last.
const WHOLE_WITHIN: Duration = Duration::from_secs(60);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    which: Which,
    /// The program [default: `farfork` of the search path]
    #[arg(long, value_name = "PATH", default_value = "farfork")]
    farfork: PathBuf,
    /// Begin a new cluster with this program, an older farfork: each node that is started again is upgraded to --farfork
    #[arg(long, value_name = "PATH", requires = "new")]
    from: Option<PathBuf>,
    /// How many rounds
    #[arg(long, value_name = "N", default_value_t = 20)]
    rounds: u32,
    /// Begin no round after so many minutes
    #[arg(long, value_name = "N")]
    minutes: Option<u64>,
    /// What all chance is drawn from [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// The number of the first round, to repeat one that failed
    #[arg(long, value_name = "N", default_value_t = 1)]
    first: u32,
    /// Only these faults; several with commas
    #[arg(long, value_name = "FAULT", value_delimiter = ',')]
    only: Vec<Class>,
    /// All faults but these; several with commas
    #[arg(long, value_name = "FAULT", value_delimiter = ',', conflicts_with = "only")]
    without: Vec<Class>,
    /// Go on after a round in which something did not hold
    #[arg(long)]
    keep_going: bool,
    /// Give machines N times as long for their work: for hosts whose KVM emulates guests' kernels
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    slow: u32,
    /// Write report.html and report.json here, and the nodes' logs after a round that failed
    #[arg(long, value_name = "DIRECTORY")]
    report: Option<PathBuf>,
    /// Do not ask before it begins
    #[arg(long)]
    yes: bool,
    /// Where a new cluster has its data: some 100 MB for each node
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/tmp")]
    directory: PathBuf,
    /// The size of each disk of a new cluster
    #[arg(long, value_name = "SIZE", default_value = "1G")]
    disk: String,
}

/// There is no default: nothing is broken that was not named.
#[derive(Args)]
#[group(required = true, multiple = false)]
struct Which {
    /// A new cluster of so many nodes on this host, which is removed afterwards
    #[arg(long, value_name = "NODES", value_parser = clap::value_parser!(u8).range(2..=9))]
    new: Option<u8>,
    /// The cluster that `farfork up --data DIRECTORY` has started
    #[arg(long, value_name = "DIRECTORY")]
    up: Option<PathBuf>,
    /// The cluster on the hosts of this Ansible inventory, which are reached by ssh
    #[arg(long, value_name = "FILE")]
    inventory: Option<PathBuf>,
}

/// What has to last as long as the cluster is used, and tidies up when it is dropped.
#[expect(dead_code, reason = "they are there to be dropped")]
enum Keeper {
    Own(Own),
    Tunnels(Tunnels),
    Nothing,
}

/// The signals that end it.
pub(crate) struct Stop {
    interrupt: Signal,
    terminate: Signal,
}

impl Stop {
    pub(crate) fn listen() -> Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    pub(crate) async fn asked(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

pub(crate) async fn run(arguments: &Arguments) -> Result<ExitCode> {
    if arguments.which.new.is_some() {
        keep_mounts_private()?;
    }
    let mut stop = Stop::listen()?;
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 32));
    let (keeper, mut cluster) = tokio::select! {
        made = find(arguments) => made?,
        () = stop.asked() => return Ok(ExitCode::from(130)),
    };
    cluster.slowness = arguments.slow;
    let classes = possible(arguments, &cluster).await?;
    println!("{}", about(arguments, &cluster, &classes, seed));
    let is_own = matches!(keeper, Keeper::Own(_));
    if !is_own && !arguments.yes && !agreed()? {
        return Ok(ExitCode::from(130));
    }
    let mut done = Run::new(arguments.command(seed, &classes)?, seed, cluster.hosts.len(), &classes);
    let name = format!("{:08x}", fastrand::u32(..));
    let ended = tokio::select! {
        ended = rounds(arguments, &cluster, &classes, seed, &name, &mut done) => Some(ended),
        () = stop.asked() => None,
    };
    if ended.is_none() {
        println!("interrupted: the cluster is put in order");
    }
    // The report is wanted most if this fails.
    let tidied = if is_own { Ok(()) } else { put_in_order(&cluster, &name).await };
    let summary = Summary::of(done);
    if let Some(directory) = &arguments.report {
        summary.write(directory)?;
        println!("report: {}", directory.join("report.html").display());
    }
    println!("{summary}");
    drop(keeper);
    tidied.context("the cluster is not as it was")?;
    match ended {
        None => Ok(ExitCode::from(130)),
        Some(ended) => {
            ended?;
            Ok(if summary.violations() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
    }
}

async fn put_in_order(cluster: &Cluster, name: &str) -> Result<()> {
    faults::restore(cluster).await?;
    cluster.start().await?;
    cluster.whole(WHOLE_WITHIN).await?;
    leaks::clear(cluster).await?;
    workload::clean(cluster, name).await.map_err(plain)
}

async fn find(arguments: &Arguments) -> Result<(Keeper, Cluster)> {
    if let Some(inventory) = &arguments.which.inventory {
        let (tunnels, cluster) = inventory::cluster(&arguments.farfork, inventory).await?;
        return Ok((Keeper::Tunnels(tunnels), cluster));
    }
    if let Some(directory) = &arguments.which.up {
        let directory = directory.canonicalize().with_context(|| format!("{}", directory.display()))?;
        let cluster = Cluster::of_up(&arguments.farfork, &directory, BTreeMap::new()).await?;
        return Ok((Keeper::Nothing, cluster));
    }
    let count = arguments.which.new.context("a cluster has to be named")?;
    let environment = BTreeMap::from([("FARFORK_SUSPECT_AFTER".to_owned(), SUSPECT_AFTER.to_owned())]);
    println!("a cluster of {count} nodes begins in {}", arguments.directory.display());
    let first = arguments.from.as_ref().unwrap_or(&arguments.farfork);
    let (own, cluster) =
        Own::make(first, &arguments.farfork, &arguments.directory, count, &arguments.disk, environment).await?;
    Ok((Keeper::Own(own), cluster))
}

/// The faults that were asked for and that this cluster can have; says which it cannot.
async fn possible(arguments: &Arguments, cluster: &Cluster) -> Result<Vec<Class>> {
    let is_wanted = |class: &Class| {
        if arguments.only.is_empty() { !arguments.without.contains(class) } else { arguments.only.contains(class) }
    };
    faults::possible(Class::value_variants().iter().copied().filter(is_wanted), cluster).await
}

/// What is about to happen.
fn about(arguments: &Arguments, cluster: &Cluster, classes: &[Class], seed: u64) -> String {
    let names: Vec<&str> = cluster.hosts.iter().map(|host| host.name.as_str()).collect();
    let faults: Vec<String> = classes.iter().map(|class| class.name()).collect();
    let first = round::plan(classes, names.len(), seed, arguments.first);
    let first: Vec<String> = first.faults.iter().map(|fault| fault.describe(cluster)).collect();
    format!(
        "{} rounds, seed {seed}, on {}: templates are built and removed, machines run on all nodes, and these things break: {}\nfirst: {}",
        arguments.rounds,
        names.join(", "),
        faults.join(", "),
        first.join("; ")
    )
}

/// Asks whether to begin, if there is somebody to ask.
fn agreed() -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        bail!("this breaks a cluster that was there before: say that you mean it with --yes");
    }
    print!("All machines that run there end, and images that are not saved are lost. Begin? [y/N] ");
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
    // What a run has left that was killed.
    faults::restore(cluster).await?;
    cluster.start().await?;
    cluster.whole(WHOLE_WITHIN).await.context("a cluster that is not whole is not broken further")?;
    let workload = Workload::begin(cluster, name.to_owned()).await.map_err(plain)?;
    let mut books = Books::open(cluster).await?;
    for number in arguments.first..arguments.first.saturating_add(arguments.rounds) {
        if arguments.minutes.is_some_and(|minutes| began.elapsed() > Duration::from_secs(60 * minutes)) {
            break;
        }
        let plan = round::plan(classes, cluster.hosts.len(), seed, number);
        let faults: Vec<String> = plan.faults.iter().map(|fault| fault.describe(cluster)).collect();
        eprintln!("{number:>5} {}", faults.join("; "));
        let report = round::run(cluster, &workload, &mut books, plan).await;
        let report = report.with_context(|| format!("round {number}"))?;
        let (holds, is_whole) = (report.outcome.violations.is_empty(), report.is_whole);
        println!("{}", crate::report::line(&report));
        done.add(report);
        if let Some(directory) = arguments.report.as_ref().filter(|_| !holds) {
            let kept = cluster.copy_logs(&directory.join(format!("round-{number}")));
            kept.unwrap_or_else(|error| eprintln!("the nodes' logs are not in the report: {error:#}"));
        }
        if !is_whole {
            return Ok(());
        }
        if !holds && !arguments.keep_going {
            break;
        }
    }
    Ok(())
}

fn plain(trouble: Trouble) -> anyhow::Error {
    match trouble {
        Trouble::Refused(what) | Trouble::Violation(what) => anyhow!(what),
    }
}

impl Arguments {
    /// What repeats a round, but for its number. It names the faults that were drawn from: another program may have others.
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
        let from = match &self.from {
            Some(from) => format!(" {}", flag("from", from)?),
            None => String::new(),
        };
        let slow = if self.slow > 1 { format!(" --slow {}", self.slow) } else { String::new() };
        let only = classes.iter().map(|class| class.name()).collect::<Vec<_>>().join(",");
        let farfork = flag("farfork", &self.farfork)?;
        Ok(format!("farfork-chaos run {which} {farfork}{from}{slow} --seed {seed} --only {only}"))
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
    fn the_command_that_repeats_a_round_names_the_program_and_the_faults_that_were_possible() {
        let line = Line::parse_from(["run", "--new", "3", "--farfork", "a b/farfork", "--without", "wipe", "--slow", "3"]);
        let command = line.arguments.command(7, &[Class::Kill, Class::KillAll]).unwrap();
        assert_eq!(
            command,
            "farfork-chaos run --new 3 --disk 1G --farfork 'a b/farfork' --slow 3 --seed 7 --only kill,kill-all"
        );
    }
}
