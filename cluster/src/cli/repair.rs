//! `farfork cluster repair`: readmits a node whose Raft log is corrupt or missing.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use rustix::fs::Mode;
use serde::Serialize;

use super::error::CliError;
use super::output::Output;
use super::paths;
use ::node::{DataDirectory, NodeAddress, NodeError};
use membership::repair::{Repair, RepairError, Repaired};

/// Repair a node that does not start because its Raft log is corrupt or missing
///
/// A node that has lost its log no longer knows how it voted, so it rejoins under a new ID. It keeps its name and role, and
/// authenticates with its old certificate and key. The old ID is revoked. Images and templates in the data directory are kept,
/// and the remains of the log are renamed to raft.redb.damaged-SECONDS. An interrupted repair can be run again.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cluster repair --from-peers
  farfork cluster repair --from-peers --peer 192.0.2.1:7117 --data /srv/farfork")]
pub(super) struct Arguments {
    /// Rejoin through the other voters; a majority of all voters must be reachable
    #[arg(long, required = true)]
    from_peers: bool,
    /// Voter to contact before those that the node already knows; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    peer: Vec<NodeAddress>,
    /// Data directory of the node [default: as for `farfork node`]
    #[arg(long, env = "FARFORK_DATA", value_name = "PATH")]
    data: Option<PathBuf>,
}

/// Output of `cluster repair`.
#[derive(Serialize)]
struct RepairedMember {
    node: uuid::Uuid,
    name: String,
    role: &'static str,
    data: PathBuf,
    set_aside: Option<PathBuf>,
}

impl From<RepairError> for CliError {
    fn from(error: RepairError) -> Self {
        match error {
            RepairError::Place(error) => error.into(),
            RepairError::NotLetIn(error) => error.into(),
        }
    }
}

pub(super) fn run(arguments: &Arguments, output: Output) -> Result<ExitCode, CliError> {
    debug_assert!(arguments.from_peers, "--from-peers is required");
    rustix::process::umask(Mode::from(0o077));
    let path = arguments.data.clone().map_or_else(paths::data, Ok)?;
    let mut repair = Repair::begin(DataDirectory::open(&path)?)?;
    if !repair.is_admitted() {
        let voters = voters(arguments, &repair)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Runtime)?;
        runtime.block_on(repair.ask(&voters))?;
    }
    let Repaired { node, name, is_voter, set_aside } = repair.install()?;
    let role = if is_voter { "voter" } else { "learner" };
    let set_aside = set_aside.map(|file| path.join(file));
    let kept = set_aside.as_ref().map_or_else(String::new, |file| format!("; the old log is in {}", file.display()));
    let said =
        format!("{name} is a {role} again, with the ID {node}{kept}; now start it: farfork node --listen ADDRESS:PORT\n");
    let became = RepairedMember { node, name: name.to_string(), role, data: path, set_aside };
    output.answer(&serde_json::to_vec(&became).expect("the value serializes to JSON"), || said)?;
    Ok(types::ExitCode::Ok.into())
}

/// Returns the voters to contact: those given with `--peer`, then the others that the node knows.
fn voters(arguments: &Arguments, repair: &Repair) -> Result<Vec<SocketAddr>, CliError> {
    let mut voters: Vec<SocketAddr> = Vec::new();
    for peer in &arguments.peer {
        voters.extend(peer.resolve().map_err(NodeError::from)?.first());
    }
    for seed in repair.seeds() {
        if !voters.contains(&seed) {
            voters.push(seed);
        }
    }
    if voters.is_empty() {
        return Err(CliError::Usage {
            message: "cannot repair: this node knows the address of no other voter".to_owned(),
            remedy: "name a voter with --peer HOST:PORT; `farfork node ls` on another node lists the voters".to_owned(),
        });
    }
    Ok(voters)
}
