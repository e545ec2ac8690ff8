//! Starts the nodes of a local cluster. Each step checks the existing state, so an interrupted `up` can be resumed.
//!
//! ```text
//! namespaces ─▶ node-1 creates the cluster ─▶ members start ─▶ the others, one by one: token, join, start ─▶ all up and voting
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::Pid;
use types::NodeId;

use super::choice::{self, Circumstances};
use super::error::UpError;
use super::network::{self, Namespaces, in_namespace};
use super::process::Process;
use super::state::{Directory, Node, NodePaths, State};
use super::stop::Stopped;
use super::{flags, guests};
use crate::cli::error::CliError;
use crate::cli::member;
use crate::cli::progress::Progress;
use ::node::DataDirectory;
use api::client::{Client, ClientError, Target};
use api::wire::Role;
use api::wire::{Cpu, NodeRow, TokenRequest};
use membership::files::is_member;
use membership::recover::revoked_nodes;

/// Timeout for each startup step. It is long because many nodes may share few CPUs.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of times that `up` starts the nodes again because another program has taken a port.
const PORT_RETRIES_MAX: usize = 5;
/// Number of bytes read from the end of a log to find its last line.
const LOG_TAIL_BYTES: u64 = 16 << 10;
/// The variable for `farfork node --guest-network`. Its range is divided among the nodes.
const GUEST_NETWORK_VARIABLE: &str = "FARFORK_GUEST_NETWORK";
/// The variable for `farfork node --guest-proxy`.
const GUEST_PROXY_VARIABLE: &str = "FARFORK_GUEST_PROXY";

/// A local cluster that is being started.
pub(super) struct Nodes<'a> {
    directory: &'a Directory,
    pub(super) state: State,
    /// The nodes that this process has started.
    started: BTreeMap<usize, Started>,
    /// CPU that guests see on the first node. `None` until all nodes are up.
    pub(super) cpu: Option<Cpu>,
    /// The reason why guests cannot have a network, unless the user has asked for that.
    pub(super) why_offline: Option<String>,
}

struct Started {
    child: Child,
    /// Length of the node's log before it was started.
    log_bytes: u64,
}

impl<'a> Nodes<'a> {
    pub(super) fn new(directory: &'a Directory, state: State) -> Self {
        Self { directory, state, started: BTreeMap::new(), cpu: None, why_offline: None }
    }

    /// Starts all nodes, and waits until the cluster reports them as up.
    pub(super) async fn bring_up(&mut self) -> Result<(), CliError> {
        self.check_none_revoked()?;

        // A port that was free when it was chosen can be taken before its node binds it, even by an outgoing connection.
        for _ in 0..PORT_RETRIES_MAX {
            let outcome = self.start_missing().await;
            if !outcome.as_ref().is_err_and(|error| self.is_port_taken(error)) {
                return outcome;
            }

            // The other nodes start again too, because their command lines have the old port.
            self.stop()?;
            self.started.clear();
        }
        self.start_missing().await
    }

    /// Returns whether the error says that a node has exited because its loopback port was taken.
    fn is_port_taken(&self, error: &CliError) -> bool {
        let Some(UpError::Exited { said, .. }) = error.downcast_ref() else { return false };
        let in_use = io::Error::from(Errno::ADDRINUSE);
        let is_cause = |node: &Node| said.ends_with(&format!("{} failed: {in_use}", node.address));
        !self.state.is_isolated && self.state.nodes.iter().any(is_cause)
    }

    async fn start_missing(&mut self) -> Result<(), CliError> {
        let count = self.state.nodes.len();
        let progress = Progress::start(format!("{count} nodes: network"));
        if self.state.running()? == 0 {
            self.choose_guest_network();
            if let Ok(url) = std::env::var(GUEST_PROXY_VARIABLE) {
                flags::record_proxy(&mut self.state, url);
            }
        }
        if !self.state.is_isolated {
            self.replace_taken_ports()?;
        }
        self.directory.write(&self.state)?;
        if self.state.is_isolated && self.state.running()? == 0 {
            self.make_network()?;
        }

        // As long as any member has its data, the cluster exists.
        if !(0..count).any(|index| is_member(&self.node_paths(index).data)) {
            let node = &self.state.nodes[0];
            member::begin(&self.node_paths(0).data, &node.name, node.address, &self.directory.passphrase())?;
        }

        // Start all members before waiting for any: a quorum may need all of them.
        progress.say(format!("{count} nodes: start"));
        let (members, others): (Vec<_>, Vec<_>) = (0..count).partition(|index| is_member(&self.node_paths(*index).data));
        for index in &members {
            if !self.state.nodes[*index].runs()? {
                self.start(*index)?;
            }
        }
        for index in &members {
            self.wait_for_response(*index).await?;
        }

        // Voters come first, so this is a voter if any is left.
        let sponsor = members[0];
        if !others.is_empty() {
            self.check_never_joined(&others, sponsor).await?;
        }
        for index in others {
            progress.say(format!("{count} nodes: {} joins", self.state.nodes[index].name));
            self.join(index, sponsor).await?;
            self.start(index)?;
            self.wait_for_response(index).await?;
        }
        progress.say(format!("{count} nodes: agree"));
        self.wait_for_all().await?;

        progress.say(format!("{count} nodes: resume machines"));
        self.wait_for_machines().await
    }

    /// Stops the nodes that this process started.
    pub(super) fn stop(&mut self) -> Result<Stopped, UpError> {
        let stopped = self.state.stop(self.directory, |index| self.started.contains_key(&index));
        for Started { child, .. } in self.started.values_mut() {
            // Reap the node's process if it has exited. A node that is still running is already reported as an error in
            // `stopped`.
            child.try_wait().unwrap_or_default();
        }
        stopped
    }

    fn node_paths(&self, index: usize) -> NodePaths {
        self.directory.node_paths(&self.state.nodes[index])
    }

    fn client(&self, index: usize) -> Client {
        Client::new(Target::Socket(self.node_paths(index).socket))
    }

    fn choose_guest_network(&mut self) {
        let circumstances = Circumstances {
            is_new: !(0..self.state.nodes.len()).any(|index| is_member(&self.node_paths(index).data)),
            has_range_variable: std::env::var_os(GUEST_NETWORK_VARIABLE).is_some(),
            has_proxy_variable: std::env::var_os(GUEST_PROXY_VARIABLE).is_some_and(|url| !url.is_empty()),
        };
        let path = self.directory.path();
        self.why_offline = choice::record(&mut self.state, circumstances, |last| guests::choose(path, last));
    }

    /// Fails if one stopped member has revoked others. After a recovery, those could form a second cluster with their old logs.
    fn check_none_revoked(&self) -> Result<(), UpError> {
        let mut stopped = Vec::new();
        let mut revoked = BTreeSet::new();
        for node in &self.state.nodes {
            let path = self.directory.node_paths(node).data;
            if node.runs()? || !is_member(&path) {
                continue;
            }

            // A node whose files cannot be read reports that itself when it starts.
            let Ok(data) = DataDirectory::open(&path) else { continue };
            revoked.extend(revoked_nodes(&data).unwrap_or_default());
            stopped.push((node.name.as_str(), NodeId::from_uuid(data.node())));
        }

        let names: Vec<&str> = stopped.into_iter().filter(|(_, id)| revoked.contains(id)).map(|(name, _)| name).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(UpError::Revoked { names: names.join(", "), directory: self.directory.path().to_owned() })
    }

    /// Gives a free port to each stopped node whose port another program has taken.
    fn replace_taken_ports(&mut self) -> Result<(), UpError> {
        let recorded: Vec<_> = self.state.nodes.iter().map(|node| node.address).collect();
        let mut displaced = Vec::new();
        for node in &mut self.state.nodes {
            if !node.runs()? && network::is_taken(node.address) {
                displaced.push(node);
            }
        }

        // The ports of the other stopped nodes are free too, and have to be skipped.
        let free = network::free_on_loopback(recorded.len()).map_err(|error| UpError::io(self.directory.path(), error))?;
        let unused = free.into_iter().filter(|address| !recorded.contains(address));
        for (node, address) in displaced.into_iter().zip(unused) {
            node.address = address;
        }
        Ok(())
    }

    fn make_network(&mut self) -> Result<(), UpError> {
        if let Some(left) = self.state.namespaces.take() {
            left.remove(self.state.nodes.iter().map(|node| &node.name))?;
        }
        let namespaces = Namespaces::of(self.directory.path());
        // Record the namespaces before creating them, so that they can be cleaned up after an interruption.
        self.state.namespaces = Some(namespaces.clone());
        self.directory.write(&self.state)?;
        let nodes: Vec<_> = self.state.nodes.iter().map(|node| (&node.name, node.address)).collect();
        namespaces.make(&nodes)
    }

    /// Starts a node that is already a member of the cluster.
    fn start(&mut self, index: usize) -> Result<(), UpError> {
        let node = &self.state.nodes[index];
        let failed = |source| UpError::Start { name: node.name.to_string(), source };
        let node_paths = self.directory.node_paths(node);
        let log = File::options()
            .append(true)
            .create(true)
            .open(&node_paths.log)
            .map_err(|error| UpError::io(&node_paths.log, error))?;
        let log_bytes = log.metadata().map_err(failed)?.len();
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.args(["node", "--detached", "--node-label", "zone=local", "--listen", &node.address.to_string()]);
        command.args(flags::of_node(&self.state, index, server::daemon::capacity(None).memory_bytes));
        if let Some(namespace) = self.state.namespace(node) {
            command.arg("--peer-namespace").arg(network::path(&namespace));
        } else {
            // Ports may have changed since the log recorded them.
            for voter in self.state.nodes.iter().filter(|other| other.votes && other.name != node.name) {
                command.args(["--voters", &voter.address.to_string()]);
            }
        }
        command.arg("--data").arg(&node_paths.data).arg("--socket").arg(&node_paths.socket);
        command.arg("--ca-passphrase-file").arg(self.directory.passphrase());
        command.stdin(Stdio::piped()).stdout(log.try_clone().map_err(failed)?).stderr(log);
        let given = std::env::var(GUEST_NETWORK_VARIABLE).ok().and_then(|range| range.parse().ok());
        if self.state.is_offline || self.state.has_router {
            command.env_remove(GUEST_NETWORK_VARIABLE);
        } else if let Some(part) = given.and_then(|range| guests::part(range, index, self.state.nodes.len())) {
            command.env(GUEST_NETWORK_VARIABLE, part.to_string());
        }
        if let Some(url) = flags::proxy(&self.state) {
            command.env(GUEST_PROXY_VARIABLE, url);
        } else if self.state.is_offline || self.state.has_router {
            command.env_remove(GUEST_PROXY_VARIABLE);
        }

        let mut child = command.spawn().map_err(failed)?;
        let go = child.stdin.take().expect("stdin is piped");
        let process = Process::of(Pid::from_child(&child)).map_err(failed)?;
        self.state.nodes[index].process = Some(process);
        self.started.insert(index, Started { child, log_bytes });
        self.directory.write(&self.state)?;
        // The node does not start until it reads this newline, so its PID is always saved first. Ignore a write error: it means
        // that the node has exited, which the wait for its startup then reports.
        (&go).write_all(b"\n").unwrap_or_default();
        Ok(())
    }

    /// Fails if one of these nodes, which lack a member's files, is a member according to node `sponsor`.
    ///
    /// Such a node is not replaced without the user: its directory may only have been moved, and may have the last copy of data.
    async fn check_never_joined(&mut self, indices: &[usize], sponsor: usize) -> Result<(), CliError> {
        // A stale read, because the quorum may be lost too.
        let what = format!("{} lists the members", self.state.nodes[sponsor].name);
        let request = async |client: &Client| client.cluster(true).await.map(|answer| Some(answer.value.nodes));
        let rows = self.poll_until(&what, sponsor, request).await?;

        let mut lost = Vec::new();
        for &index in indices {
            if let Some(row) = rows.iter().find(|row| row.name == self.state.nodes[index].name.as_str()) {
                lost.push((index, row));
            }
        }
        let Some(&(index, row)) = lost.first() else { return Ok(()) };

        let NodePaths { data: survivor, socket, .. } = self.node_paths(sponsor);
        let lost_voters: Vec<&str> = lost.iter().filter(|(_, row)| row.votes).map(|(_, row)| row.name.as_str()).collect();
        if 2 * lost_voters.len() >= rows.iter().filter(|row| row.votes).count() {
            let passphrase = self.directory.passphrase();
            return Err(UpError::QuorumLost { names: lost_voters.join(", "), survivor, passphrase }.into());
        }

        self.wait_for_quorum(sponsor).await?;
        Err(UpError::DataLost { name: row.name.clone(), data: self.node_paths(index).data, socket }.into())
    }

    async fn wait_for_quorum(&mut self, index: usize) -> Result<(), CliError> {
        let what = format!("{} has a quorum", self.state.nodes[index].name);
        self.poll_until(&what, index, async |client| client.cluster(false).await.map(|_| Some(()))).await
    }

    /// Requests a join token for a node from node `sponsor`, and joins it to the cluster.
    async fn join(&mut self, index: usize, sponsor: usize) -> Result<(), CliError> {
        let Node { name, votes, .. } = self.state.nodes[index].clone();
        self.wait_for_quorum(sponsor).await?;
        let (role, what) = (if votes { Role::Voter } else { Role::Learner }, format!("a join token for {name} is issued"));
        let token = self.poll_until(&what, sponsor, async |client| {
            let request = TokenRequest { name: name.to_string(), role };
            client.create_join_token(&request).await.map(|answer| Some(answer.value.token))
        });
        let token = member::parse_token(token.await?.expose())?;
        let (data, namespace) = (self.node_paths(index).data, self.state.namespace(&self.state.nodes[index]));
        in_namespace(namespace.as_deref(), || member::enter(&data, &token))??;
        Ok(())
    }

    /// Waits until a node responds.
    async fn wait_for_response(&mut self, index: usize) -> Result<(), CliError> {
        let what = format!("{} responds", self.state.nodes[index].name);
        let request = async |client: &Client| client.cluster(true).await.map(|_| Some(()));
        self.poll_until(&what, index, request).await
    }

    /// Waits until a quorum reports that all nodes are up and all voters vote.
    async fn wait_for_all(&mut self) -> Result<(), CliError> {
        let nodes = self.state.nodes.clone();
        let is_up = |node: &Node, row: &NodeRow| row.name == node.name.as_str() && row.life == "up" && row.votes == node.votes;
        let request = async |client: &Client| {
            let answer = client.cluster(false).await?.value;
            let are_up = nodes.iter().all(|node| answer.nodes.iter().any(|row| is_up(node, row)));
            Ok(are_up.then(|| answer.nodes.into_iter().find_map(|row| row.cpu)))
        };
        self.cpu = self.poll_until("all nodes are up, and all voters vote", 0, request).await?;
        Ok(())
    }

    /// Waits until the nodes have resumed the machines that `farfork down` has saved. They continue with that after a timeout.
    async fn wait_for_machines(&mut self) -> Result<(), CliError> {
        let request = async |client: &Client| Ok((!client.node().await?.value.counts.is_resuming).then_some(()));

        for index in 0..self.state.nodes.len() {
            match self.poll_until("the saved machines run", index, request).await {
                Err(error) if matches!(error.downcast_ref(), Some(UpError::Timeout { .. })) => {
                    stderr_line!("some machines are still being resumed; `farfork ls --paused` lists them");
                    break;
                }
                resumed => resumed?,
            }
        }
        Ok(())
    }

    /// Polls a node until `request` returns a value. Fails on timeout, on a client error, or if a node exits.
    async fn poll_until<T>(
        &mut self,
        what: &str,
        index: usize,
        request: impl AsyncFn(&Client) -> Result<Option<T>, ClientError>,
    ) -> Result<T, CliError> {
        let (began, client) = (Instant::now(), self.client(index));
        loop {
            match tokio::time::timeout(REQUEST_TIMEOUT, request(&client)).await {
                Ok(Ok(Some(value))) => return Ok(value),
                Ok(Err(ClientError::Refused { status, body })) if status.is_client_error() => {
                    return Err(ClientError::Refused { status, body }.into());
                }
                // The node is not listening yet, or there is no quorum yet.
                _ => {}
            }
            self.check_alive()?;
            if began.elapsed() > STARTUP_TIMEOUT {
                let directory = self.directory.path().to_owned();
                return Err(UpError::Timeout { what: what.to_owned(), timeout: STARTUP_TIMEOUT, directory }.into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a node has exited.
    fn check_alive(&mut self) -> Result<(), UpError> {
        for (index, node) in self.state.nodes.iter().enumerate() {
            if node.process.is_some() && !self.started.contains_key(&index) && !node.runs()? {
                let (name, log) = (node.name.to_string(), self.directory.node_paths(node).log);
                let (said, remedy) = last_error(&log, 0).unwrap_or_default();
                return Err(UpError::Exited { name, log, said, remedy, code: None });
            }
        }
        for (index, Started { child, log_bytes }) in &mut self.started {
            let node = &self.state.nodes[*index];
            let name = node.name.to_string();
            match child.try_wait() {
                Ok(None) => {}
                Ok(Some(status)) => {
                    let log = self.directory.node_paths(node).log;
                    let (said, remedy) = last_error(&log, *log_bytes).unwrap_or_default();
                    let said = if said.is_empty() { status.to_string() } else { said };
                    return Err(UpError::Exited { name, log, said, remedy, code: status.code() });
                }
                Err(source) => return Err(UpError::Start { name, source }),
            }
        }
        Ok(())
    }
}

/// Returns the last message written to a log after its first `before` bytes, and the remedy if there is one.
fn last_error(log: &Path, before: u64) -> io::Result<(String, Option<String>)> {
    let mut file = File::open(log)?;
    let begin = file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES).max(before);
    file.seek(SeekFrom::Start(begin))?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();

    let Some(start) = lines.iter().rposition(|line| line.starts_with("error: ")) else {
        return Ok((lines.last().copied().unwrap_or_default().to_owned(), None));
    };

    // `CliError::report` prints a message, which may have several lines, and the remedy. Other threads may log after that.
    let report = &lines[start..];
    let remedy = report.iter().find_map(|line| line.strip_prefix("try: "));
    let length = report.iter().position(|line| line.starts_with("try: ")).unwrap_or(1);
    let message = report[..length].join(" ");
    Ok((message.trim_start_matches("error: ").to_owned(), remedy.map(str::to_owned)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_error_and_remedy_are_read_from_the_log() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let said = |text: &str, before| {
            std::fs::write(log.path(), text).unwrap();
            last_error(log.path(), before).unwrap()
        };
        let words = |line: &str, remedy: Option<&str>| (line.to_owned(), remedy.map(str::to_owned));
        assert_eq!(said("INFO ready\nerror: no KVM\n  try: load it\n", 0), words("no KVM", Some("load it")));
        assert_eq!(
            said("error: no fork:\ndenied\n  try: allow it\nWARN late\n", 0),
            words("no fork: denied", Some("allow it"))
        );
        assert_eq!(said("INFO ready\nthread panicked\n\n", 0), words("thread panicked", None));
        assert_eq!(
            said("error: bad flag\n\nUsage: farfork\n\nFor more information, try '--help'.\n", 0),
            words("bad flag", None)
        );
        assert_eq!(said("of the time before\n", 19), words("", None));
    }
}
