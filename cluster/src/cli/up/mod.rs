//! `farfork up` and `farfork down`: a cluster on a single host, for trying farfork and for development.
//!
//! ```text
//!            up                    up, once all agree             down
//! nothing ───────▶ partly up ───────────────────────▶ all up ─────────────▶ stopped, with its data ── up ──▶ partly up
//!                      │ fails, Ctrl-C: stopped again                            │ down --purge
//!                      │ up was killed: up resumes, down cleans up               ▼
//!                      ▼                                                      nothing
//!                   stopped
//! ```

mod choice;
mod context;
mod down;
mod error;
mod flags;
mod guests;
mod network;
mod nodes;
mod process;
mod state;
mod stop;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use control::place::IN_SOFTWARE;
use rustix::fs::Mode;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use super::error::CliError;
use super::output::{Output, shell_quote, table};
use super::{INTERRUPTED, paths};
use ::node::CpuChoice;
use ::node::cpu::SLOWER;
use api::wire::Cpu;
pub use down::DownArguments;
pub(super) use down::down;
pub use error::UpError;
use nodes::Nodes;
use state::{Directory, State};

/// Exit code after SIGTERM: 128 plus the signal number.
const TERMINATED: u8 = 143;

const COUNT: u8 = 3;

/// Start a cluster of three nodes on this host
///
/// Commands and clients then use it, unless you have another context or a node at the default socket.
///
/// Each node is a process with its own data, and keeps running after the command exits. After `farfork down`, the nodes restart
/// with their data and their machines.
///
/// Guests can have a network with internet access. As root with nftables, it is that of `farfork node --guest-nat`. Otherwise a new
/// cluster gets `--guest-router`, which changes nothing on the host, and keeps it at later starts.
///
/// When run as root, the nodes reach one another through network namespaces, which can be partitioned with `ip -netns`; otherwise
/// they use the loopback interface.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork up
  farfork up --nodes 5 --data /tmp/five
  farfork up --no-namespaces                # for hosts that do not permit namespaces
  farfork up --nodes 1 -- --e2b 127.0.0.1:3000
  farfork up -- --guest-router              # the router, also as root or for an older cluster
  farfork down                              # all of them stop; `farfork up` starts them again")]
pub struct Arguments {
    /// Number of nodes, 1 to 9 [default: 3, or as many as before]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Option<u8>,
    /// Directory for the data of all nodes [default: $XDG_STATE_HOME/farfork-local; for root: /var/lib/farfork-local]
    #[arg(long, value_name = "PATH")]
    data: Option<PathBuf>,
    /// CPU back end that runs the machines [default: auto, or as before]
    #[arg(long, env = "FARFORK_CPU", value_name = "CPU", value_enum)]
    cpu: Option<CpuChoice>,
    /// Use the loopback interface instead of network namespaces, even as root
    #[arg(long)]
    no_namespaces: bool,
    /// Give guests no network, and leave the host's firewall and forwarding as they are. To undo it, name a network:
    /// `-- --guest-router`, or `-- --guest-network RANGE --guest-nat` [default: as before]
    #[arg(long, env = "FARFORK_NO_GUEST_NETWORK", value_parser = clap::builder::FalseyValueParser::new())]
    no_guest_network: bool,
    /// Extra `farfork node` flags for every node. Only the first gets those of --https, --e2b and --monitor, and a --guest-network is
    /// divided among the nodes. For a new cluster they imply --no-namespaces [default: as before]
    #[arg(last = true, value_name = "NODE_FLAGS")]
    flags: Vec<String>,
}

/// Output of `farfork up`.
#[derive(Serialize)]
struct Up {
    directory: String,
    /// Whether all nodes were already running.
    was_up: bool,
    nodes: Vec<Row>,
    /// CPU that the machines run on; only set if nodes were started.
    #[serde(skip_serializing_if = "Option::is_none")]
    cpu: Option<Cpu>,
    /// Reason why guests cannot have a network; only set if nodes were started.
    #[serde(skip_serializing_if = "Option::is_none")]
    no_guest_network: Option<String>,
    /// Whether guests are connected through the router.
    guest_router: bool,
}

#[derive(Serialize)]
struct Row {
    name: String,
    socket: String,
    address: String,
    role: &'static str,
    data: String,
    log: String,
    pid: Option<i32>,
}

pub(super) fn up(arguments: &Arguments, output: Output) -> Result<ExitCode, CliError> {
    // Make new files readable only by this user.
    rustix::process::umask(Mode::from(0o077));
    let path = arguments.data.clone().map_or_else(paths::local, Ok)?;
    let directory = Directory::make(&path)?;
    let state = match directory.read()? {
        Some(state) => arguments.reconcile_with(state, &directory)?,
        None => arguments.begin().map_err(|error| UpError::io(directory.path(), error))?,
    };
    directory.check_sockets(&state)?;

    let was_up = state.running()? == state.nodes.len();
    let mut nodes = Nodes::new(&directory, state);
    if was_up {
        stderr_line!("the cluster is already running");
    } else if let Some(code) = bring_up(&mut nodes)? {
        return Ok(code);
    }
    let answer =
        Up { cpu: nodes.cpu.take(), no_guest_network: nodes.why_offline.take(), ..Up::new(&directory, &nodes.state, was_up) };
    let raw = serde_json::to_vec(&answer).expect("the value serializes to JSON");
    let is_current = answer.nodes.first().is_some_and(|node| context::adopt(Path::new(&node.socket)));
    output.answer(&raw, || answer.to_text(arguments.data.as_ref().map(|_| directory.path()), is_current))?;
    Ok(types::ExitCode::Ok.into())
}

/// Starts the nodes that are not running. On failure or interrupt, stops those that it started.
fn bring_up(nodes: &mut Nodes<'_>) -> Result<Option<ExitCode>, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Runtime)?;
    let outcome = runtime.block_on(async {
        // Install the signal handlers first, so that signals are also caught during blocking work.
        let listen = |kind| signal(kind).map_err(CliError::Runtime);
        let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
        let stopped = |code| Ok(Some(ExitCode::from(code)));
        tokio::select! {
            biased;
            _ = interrupt.recv() => stopped(INTERRUPTED),
            _ = terminate.recv() => stopped(TERMINATED),
            up = nodes.bring_up() => up.map(|()| None),
        }
    });

    let keeps_nodes = match &outcome {
        Ok(interrupted) => interrupted.is_none(),
        // Only a running cluster can give up the lost member.
        Err(error) => matches!(error.downcast_ref(), Some(UpError::DataLost { .. })),
    };
    if !keeps_nodes && let Err(error) = nodes.stop() {
        stderr_line!("could not stop all started nodes ({error}); run `farfork down` to retry");
    }
    outcome
}

impl Arguments {
    /// Builds the initial contents of `up.json` for a new cluster from the command-line flags.
    fn begin(&self) -> std::io::Result<State> {
        let is_isolated = !self.no_namespaces && self.flags.is_empty() && rustix::process::geteuid().is_root();
        let mut state = State::new(usize::from(self.nodes.unwrap_or(COUNT)), is_isolated)?;
        state.cpu = self.cpu;
        state.is_offline = self.no_guest_network && !self.names_router();
        state.flags.clone_from(&self.flags);
        Ok(state)
    }

    /// Returns whether the command line asks for the router, which overrides `--no-guest-network`.
    fn names_router(&self) -> bool {
        flags::has(&self.flags, flags::GUEST_ROUTER)
    }

    /// Checks the flags against an existing cluster, whose node count and network cannot change.
    fn reconcile_with(&self, mut state: State, directory: &Directory) -> Result<State, UpError> {
        let different = |has: String| Err(UpError::Different { directory: directory.path().to_owned(), has });
        let needs_restart = |setting: String| Err(UpError::NeedsRestart { directory: directory.path().to_owned(), setting });

        // If an earlier `up` failed before creating the cluster, start over.
        let is_begun = state.nodes.iter().any(|node| membership::files::is_member(&directory.node_paths(node).data));
        if !is_begun && state.running()? == 0 {
            state.stop(directory, |_| true)?;
            return self.begin().map_err(|error| UpError::io(directory.path(), error));
        }
        if self.nodes.is_some_and(|count| usize::from(count) != state.nodes.len()) {
            let count = state.nodes.len();
            return different(if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") });
        }
        if self.no_namespaces && state.is_isolated {
            return different("its nodes in network namespaces".to_owned());
        }
        if !self.flags.is_empty() && self.flags != state.flags {
            if state.running()? > 0 {
                return needs_restart("other flags".to_owned());
            }
            state.flags.clone_from(&self.flags);
        }
        if self.names_router() {
            if state.is_offline && state.running()? > 0 {
                return needs_restart("--no-guest-network".to_owned());
            }
            state.is_offline = false;
        } else if self.no_guest_network && !state.is_offline {
            if (state.guest_network.is_some() || state.has_router) && state.running()? > 0 {
                return needs_restart("a guest network".to_owned());
            }
            state.is_offline = true;
        }
        if self.cpu.is_some_and(|cpu| state.cpu != Some(cpu)) {
            if state.running()? > 0 {
                return needs_restart(format!("--cpu {}", state.cpu.unwrap_or_default()));
            }
            state.cpu = self.cpu;
        }
        Ok(state)
    }
}

impl Up {
    fn new(directory: &Directory, state: &State, was_up: bool) -> Self {
        let text = |path: &Path| path.display().to_string();
        let nodes = state.nodes.iter().map(|node| {
            let node_paths = directory.node_paths(node);
            Row {
                name: node.name.to_string(),
                socket: text(&node_paths.socket),
                address: node.address.to_string(),
                role: if node.votes { "voter" } else { "learner" },
                data: text(&node_paths.data),
                log: text(&node_paths.log),
                pid: node.process.as_ref().map(|process| process.pid),
            }
        });
        Self {
            directory: text(directory.path()),
            was_up,
            nodes: nodes.collect(),
            cpu: None,
            no_guest_network: None,
            guest_router: state.has_router,
        }
    }

    /// Formats the nodes and suggested next commands. `directory` is set if it is not the default.
    fn to_text(&self, directory: Option<&Path>, is_current: bool) -> String {
        let row = |row: &Row| [row.name.clone(), row.socket.clone(), row.address.clone(), row.role.to_owned()];
        let mut text = table(["NODE", "SOCKET", "ADDRESS", "ROLE"], &[], self.nodes.iter().map(row).collect());
        if self.cpu.as_ref().is_some_and(|cpu| cpu.kind == IN_SOFTWARE) {
            text.push_str(&format!("\nmachines run on the software CPU: {SLOWER}; `farfork doctor` shows how to enable KVM\n"));
        }

        let data = directory.map(|path| format!(" --data {}", shell_quote(path))).unwrap_or_default();
        if self.guest_router {
            text.push_str("\nguests can reach the internet through a router in user space; --no-guest-network turns it off\n");
        }
        if let Some(why) = &self.no_guest_network {
            text.push_str(&format!("\nguests cannot have a network: {why}\n"));
            text.push_str("to give them one through the router, run this with any other node flags that you use:\n");
            text.push_str(&format!("  farfork down{data}; farfork up{data} -- --guest-router\n"));
        }

        let socket = self.nodes.first().map(|node| shell_quote(&node.socket)).unwrap_or_default();
        let export = if is_current { String::new() } else { format!("  export FARFORK_SOCKET={socket}\n") };
        text.push_str(&format!(
            "\nnow try:\n{export}  farfork fork python --name a\n  farfork exec -it a sh\n  farfork down{data}\n"
        ));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_quoted_as_one_shell_word() {
        assert_eq!(shell_quote("/var/lib/farfork-local/node-1/farfork.sock"), "/var/lib/farfork-local/node-1/farfork.sock");
        for path in ["/tmp/my dir/it's", "/tmp/$HOME`id`\"", ""] {
            assert_eq!(shlex::split(&shell_quote(path)).unwrap(), [path]);
        }
    }

    #[test]
    fn existing_cluster_keeps_its_nodes() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::make(path.path()).unwrap();
        let arguments = |nodes, no_namespaces| Arguments {
            flags: Vec::new(),
            nodes,
            data: None,
            cpu: None,
            no_namespaces,
            no_guest_network: false,
        };
        // If an earlier `up` failed before creating the cluster, the new flags may differ from the recorded ones.
        let other = arguments(Some(3), true).reconcile_with(State::new(5, true).unwrap(), &directory).unwrap();
        assert_eq!((other.nodes.len(), other.is_isolated), (3, false));
        let data = directory.node_paths(&State::new(5, true).unwrap().nodes[0]).data;
        std::fs::create_dir_all(&data).unwrap();
        std::fs::write(data.join("cluster.json"), "{}").unwrap();
        let agree = |arguments: Arguments| arguments.reconcile_with(State::new(5, true).unwrap(), &directory);
        assert_eq!(agree(arguments(None, false)).unwrap().nodes.len(), 5);
        assert!(agree(arguments(Some(5), false)).is_ok());
        assert!(matches!(agree(arguments(Some(3), false)), Err(UpError::Different { .. })));
        assert!(matches!(agree(arguments(None, true)), Err(UpError::Different { .. })));
    }

    #[test]
    fn router_flag_undoes_no_guest_network() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::make(path.path()).unwrap();
        let mut state = State::new(1, true).unwrap();
        let data = directory.node_paths(&state.nodes[0]).data;
        std::fs::create_dir_all(&data).unwrap();
        std::fs::write(data.join("cluster.json"), "{}").unwrap();

        for (flags, no_guest_network, is_offline) in [
            ("", true, true),
            ("", false, true),
            ("--guest-router", false, false),
            ("", false, false),
            ("", true, true),
            ("--guest-router", false, false),
        ] {
            let flags = flags.split_whitespace().map(str::to_owned).collect();
            let arguments = Arguments { flags, nodes: None, data: None, cpu: None, no_namespaces: false, no_guest_network };
            state = arguments.reconcile_with(state, &directory).unwrap();
            assert_eq!(state.is_offline, is_offline, "{arguments:?}");
        }
    }
}
