//! `farfork down`: stops a local cluster, and reports what has become of its machines.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use api::client::{Client, Target};
use api::wire::Machine;
use clap::Args;
use futures_util::future::join_all;
use membership::owned::lost_at_last_stop;
use serde::Serialize;
use server::daemon::StopRequest;

use super::context;
use super::error::UpError;
use super::state::{Directory, NodePaths, State};
use super::stop::Stopped;
use crate::cli::error::CliError;
use crate::cli::output::{Output, one_line, short};
use crate::cli::paths;
use crate::cli::progress::Progress;

/// Timeout for the number of a node's machines. A node that hangs is stopped all the same.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// Stop the cluster that `farfork up` started
///
/// Running machines are saved, and the next `farfork up` resumes them. All data is kept. A node gets 60 s to exit, plus the time
/// for saving machines. Exits with 5 if a node had to be killed, or a machine could not be preserved.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork down
  farfork down --kill                       # discard the running machines
  farfork down --data /tmp/five --purge     # and remove all of it")]
pub struct DownArguments {
    /// Directory with the data of all nodes [default: as for `farfork up`]
    #[arg(long, value_name = "PATH")]
    data: Option<PathBuf>,
    /// Kill the running machines instead of saving them
    #[arg(long)]
    kill: bool,
    /// Kill them, and remove all data as well
    #[arg(long)]
    purge: bool,
}

/// Output of `farfork down`.
#[derive(Default, Serialize)]
struct Down {
    directory: String,
    stopped: Vec<String>,
    /// Nodes that did not exit in time and were killed.
    killed: Vec<String>,
    is_purged: bool,
    /// Number of machines that were killed on request, or by `--on-stop kill`. `None` if one of those nodes did not respond.
    killed_machines: Option<u64>,
    /// Machines that could not be saved.
    lost_machines: Vec<Machine>,
}

pub(in crate::cli) fn down(arguments: &DownArguments, output: Output) -> Result<ExitCode, CliError> {
    let path = arguments.data.clone().map_or_else(paths::local, Ok)?;
    let mut answer = Down { directory: path.display().to_string(), killed_machines: Some(0), ..Down::default() };

    if let Some(directory) = Directory::find(&path)?
        && let Some(mut state) = directory.read()?
    {
        let _progress = Progress::start(format!("{} nodes: stop", state.nodes.len()));
        let request = if arguments.kill || arguments.purge { StopRequest::Kill } else { StopRequest::InPlace };
        let RunningNodes { killing, preserving } = RunningNodes::find(&state, &directory, request)?;
        answer.killed_machines = count_machines(&killing);

        // A node keeps the losses of its last stop until it has told the voters. If they cannot be read, all losses count.
        let earlier_losses = losses_of(&preserving).unwrap_or_default();

        for NodePaths { data, .. } in killing.iter().chain(&preserving) {
            // Without its request, a node still preserves its machines.
            if let Err(error) = request.write(data) {
                stderr_line!("warning: cannot write to {}: {error}", data.display());
            }
        }
        let Stopped { names, killed } = state.stop(&directory, |_| true)?;
        answer.stopped = names.iter().map(ToString::to_string).collect();
        answer.killed = killed.iter().map(ToString::to_string).collect();

        context::remove(directory.path());
        if arguments.purge {
            directory.purge(&state)?;
            answer.is_purged = true;
        }
        if let Some(range) = state.guest_network.as_ref().and_then(|range| range.parse().ok()) {
            ::node::guest_network::remove_abandoned(range).map_err(|error| UpError::io(&path, std::io::Error::other(error)))?;
        }

        if !arguments.purge {
            answer.lost_machines = losses_of(&preserving)?;
            answer.lost_machines.retain(|machine| !earlier_losses.iter().any(|earlier| is_same_loss(earlier, machine)));
        }
    }

    let raw = serde_json::to_vec(&answer).expect("the value serializes to JSON");
    output.answer(&raw, || answer.to_text())?;
    if output == Output::Table {
        stderr_text!("{}", answer.machines_to_text());
    }

    let is_orderly = answer.killed.is_empty() && answer.lost_machines.is_empty();
    Ok(if is_orderly || answer.is_purged { types::ExitCode::Ok } else { types::ExitCode::Partial }.into())
}

/// Returns the machines that these nodes have recorded as lost in a stop.
fn losses_of(nodes: &[NodePaths]) -> Result<Vec<Machine>, UpError> {
    let mut lost = Vec::new();
    for NodePaths { data, .. } in nodes {
        lost.extend(lost_at_last_stop(data).map_err(|error| UpError::io(data, error))?);
    }
    Ok(lost)
}

/// Returns whether two records are of the same loss. The ID is not enough: a stop that is in progress lists the machines that it may
/// yet lose, and gives them new times at its end.
fn is_same_loss(one: &Machine, other: &Machine) -> bool {
    let time_of = |machine: &Machine| machine.ended.as_ref().map(|ended| ended.unix_ms);
    one.id == other.id && time_of(one) == time_of(other)
}

/// The running nodes, by what their stop does with machines.
#[derive(Default)]
struct RunningNodes {
    killing: Vec<NodePaths>,
    preserving: Vec<NodePaths>,
}

impl RunningNodes {
    fn find(state: &State, directory: &Directory, request: StopRequest) -> Result<Self, UpError> {
        let mut running = Self::default();
        for node in &state.nodes {
            if node.runs()? {
                let preserves = request != StopRequest::Kill && node.preserve_timeout().is_some();
                let group = if preserves { &mut running.preserving } else { &mut running.killing };
                group.push(directory.node_paths(node));
            }
        }
        Ok(running)
    }
}

/// Returns the number of machines on these nodes, if all respond. This needs no quorum.
fn count_machines(nodes: &[NodePaths]) -> Option<u64> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(async {
        let counts = tokio::time::timeout(COUNT_TIMEOUT, join_all(nodes.iter().map(machines_on))).await.ok()?;
        counts.into_iter().sum()
    })
}

async fn machines_on(node: &NodePaths) -> Option<u64> {
    let client = Client::new(Target::Socket(node.socket.clone()));
    Some(client.node().await.ok()?.value.counts.running)
}

impl Down {
    fn to_text(&self) -> String {
        let mut text = match self.stopped.as_slice() {
            [] => format!("nothing was up in {}\n", self.directory),
            names => format!("stopped {}\n", names.join(", ")),
        };
        if !self.killed.is_empty() {
            text.push_str(&format!("{} did not exit in time and had to be killed\n", self.killed.join(", ")));
        }
        match (self.is_purged, self.stopped.is_empty()) {
            (true, _) => text.push_str(&format!("removed {}\n", self.directory)),
            (false, false) => text.push_str(&format!("their data stays in {}\n", self.directory)),
            (false, true) => {}
        }
        text
    }

    fn machines_to_text(&self) -> String {
        let mut text = String::new();
        match self.killed_machines {
            Some(0) => {}
            Some(1) => text.push_str("killed 1 running machine\n"),
            Some(count) => text.push_str(&format!("killed {count} running machines\n")),
            None => text.push_str("killed any running machines; a node did not report their number\n"),
        }
        for machine in &self.lost_machines {
            let name = machine.name.clone().unwrap_or_else(|| short(machine.id.as_uuid()));
            let cause = machine.ended.as_ref().map_or("it was not saved", |ended| ended.detail.as_str());
            text.push_str(&format!("lost machine {name}: {}\n", one_line(cause)));
        }
        text
    }
}
