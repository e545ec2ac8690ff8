//! The directory of machines (decision 80). Each node tells the voters which machines it runs, apart from tasks of jobs. They keep
//! that in memory, to say where a machine is, and which machines were lost with their node.
//!
//! | file | contents |
//! |---|---|
//! | this one | the messages, and the queries |
//! | `reporter` | sends this node's changes to each voter |
//! | `stop_report` | the machines that a stop has failed to preserve |
//! | `table` | a voter's table of machines |

mod reporter;
mod stop_report;
mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::wire::Machine;
use control::state::Life;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Tenant};

use crate::peers::{Call, Message};
use crate::{LocalNode, Membership};
pub use reporter::report_machines;
pub use stop_report::{StopReport, lost_at_last_stop};
pub(crate) use table::Table;

/// Timeout for the location of a machine. Without it, all nodes are asked.
const FIND_TIMEOUT: Duration = Duration::from_millis(500);
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum interval between two searches for lost nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A machine in the directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The machine, as it was when its node first reported it.
    pub machine: Machine,
    /// Its number of vCPUs.
    pub vcpus: u8,
    /// The size of its RAM.
    pub memory_bytes: u64,
    /// The time of that report, in milliseconds since the Unix epoch.
    pub since_unix_ms: u64,
}

/// Changes to the machines of the sender.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    incarnation: u64,
    /// Increases by one with each report of the sender's process to this voter.
    sequence: u64,
    /// Whether this report begins a list of all machines.
    is_first: bool,
    /// Whether the voter has been told about all machines after this report.
    is_last: bool,
    added: Vec<Entry>,
    removed: Vec<MachineId>,
}

/// A request to a voter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum DirectoryRequest {
    /// Record these changes.
    Report(Report),
    /// Name the nodes with a running machine whose ID ends with these 32 bits.
    Find(u32),
    /// List the lost machines of one tenant, or of all.
    Lost(Option<Tenant>),
    /// List the lost machines whose IDs end with these 32 bits.
    FindLost(u32),
    /// List the running and the lost machines of a node.
    OfNode(NodeId),
    /// Record that the sender has lost these machines in a stop.
    AddLost(Vec<Entry>),
}

/// A voter's response. Only one field applies to each request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DirectoryResponse {
    is_accepted: bool,
    nodes: Vec<NodeId>,
    machines: Vec<Entry>,
}

impl Message for DirectoryRequest {
    const PATH: &'static str = "/v1/between/directory";
    type Response = DirectoryResponse;
}

impl Membership {
    /// Responds to a request of the node `from`.
    pub fn serve_directory(&self, from: NodeId, request: DirectoryRequest) -> DirectoryResponse {
        let (mut table, mut response) = (self.directory.lock(), DirectoryResponse::default());
        match request {
            DirectoryRequest::Report(report) => response.is_accepted = table.apply(from, report),
            DirectoryRequest::Find(digits) => response.nodes = table.find(digits),
            DirectoryRequest::Lost(tenant) => response.machines = table.lost(tenant.as_ref()),
            DirectoryRequest::FindLost(digits) => response.machines = table.find_lost(digits),
            DirectoryRequest::OfNode(node) => response.machines = table.of_node(node),
            DirectoryRequest::AddLost(entries) => table.add_lost(from, entries),
        }
        response
    }

    /// Returns the machines that the voters know, oldest first. A voter that has restarted knows no earlier losses.
    pub async fn ask_voters(&self, request: DirectoryRequest) -> Vec<Entry> {
        let ask = |voter| self.ask_directory(voter, request.clone(), LIST_TIMEOUT);
        let responses = join_all(self.directory_nodes().into_iter().map(|(voter, _)| ask(voter))).await;
        let entries = responses.into_iter().flatten().flat_map(|response| response.machines);
        entries.map(|entry| (entry.machine.id, entry)).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Returns the nodes on which the leader knows a running machine whose ID ends with these bits.
    pub async fn listed_nodes(&self, digits: u32) -> Vec<NodeId> {
        let leader = self.consensus.leader();
        let Some((leader, _)) = self.directory_nodes().into_iter().find(|(voter, _)| Some(*voter) == leader) else {
            return Vec::new();
        };
        self.ask_directory(leader, DirectoryRequest::Find(digits), FIND_TIMEOUT).await.unwrap_or_default().nodes
    }

    /// Returns the voters that are up, each with its incarnation.
    #[must_use]
    pub fn directory_nodes(&self) -> Vec<(NodeId, u64)> {
        let state = self.consensus.stale();
        let voters = self.consensus.voters().into_iter().filter_map(|voter| Some((voter, state.nodes.get(&voter)?)));
        let able = voters.filter(|(_, node)| node.life == Life::Up);
        able.map(|(voter, node)| (voter, node.incarnation)).collect()
    }

    async fn ask_directory(&self, voter: NodeId, request: DirectoryRequest, timeout: Duration) -> Option<DirectoryResponse> {
        if voter == self.node {
            return Some(self.serve_directory(voter, request));
        }
        self.call(voter, &Call::of(&request), self.timing.stretch(timeout)).await.ok()
    }
}

/// Marks the machines of lost and restarted nodes as ended, until the runtime shuts down. One voter records the events:
/// the leader, unless it keeps no directory.
pub async fn record_losses(local: Arc<LocalNode>) {
    let Ok(member) = local.member() else { return };
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(leader) = member.consensus.leader() else { continue };
        let recorder = member.directory_nodes().into_iter().map(|(voter, _)| voter).min_by_key(|voter| *voter != leader);
        let events = member.directory.lock().update(&member.consensus.stale(), identity::clock::now_ms());
        if recorder == Some(member.node) {
            events.into_iter().for_each(|event| local.event_log().record(event));
        }
    }
}
