//! Requests to other nodes about the history of machines, and its steps in the Raft log.

use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{ForkRequest, RemoteSource};
use consensus::ConsensusError;
use control::State;
use control::command::Command;
use control::state::HistoryStep;
use membership::capacity::RoomRequest;
use membership::peers::Message;
use membership::{ClusterError, LocalNode, OperationError};
use node::settings::Record;
use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Tenant};
use uuid::Uuid;

use crate::POLL_INTERVAL;
use crate::locator::Locator;

/// Number of attempts to commit a step that a client waits for.
const COMMIT_ATTEMPTS: u32 = 3;

/// A request from one node to another. The response is an optional [`Record`].
#[derive(Debug, Serialize, Deserialize)]
pub enum HistoryRequest {
    /// Describe the machine with this ID or ID suffix, with its history.
    Describe(String, Option<Tenant>),
    /// Fork a machine for inspection from the state at a branch, if the receiver has that.
    Inspect(Tenant, Uuid),
    /// Fork a machine for inspection from a machine of the receiver.
    InspectMachine(MachineId),
    /// Add an event to a machine's history, and the effects of another machine.
    AddEvent(api::wire::Event, Vec<api::wire::Effect>),
    /// Move a machine of the receiver to this node.
    Move(MachineId, NodeId),
    /// Take a machine that the sender has stopped, and run it.
    Receive(Box<Arrival>),
    /// Describe a machine, with an event for its present state at the end of the history. The machine does not keep the event.
    Mark(MachineId),
    /// Like `AddEvent`, for a merge that moves the common ancestor.
    AddMerge(api::wire::Event, Vec<api::wire::Effect>, Box<node::history::Merged>),
    /// Save a machine for inspection as this state of a merge, which counts towards the limit of this pair of machines.
    SaveMergeState(MachineId, Uuid, MachineId),
    /// Copy the volumes that a machine with these settings writes to, before it is stopped for a move.
    CopyVolumes(Box<api::wire::Terms>),
    /// Wait for room for this machine and keep it, before the machine is stopped for a move. The receiver must read log format 7.
    ReserveRoom(MachineId, RoomRequest),
    /// Like `Receive`, for all machines of a group in the order of their IDs. The receiver must read log format 7.
    ReceiveGroup(Vec<Arrival>),
}

impl HistoryRequest {
    /// Returns the request to take these machines. That for a single machine is known to all nodes that have histories.
    pub(crate) fn of_arrivals(arrivals: Vec<Arrival>) -> Self {
        match <[_; 1]>::try_from(arrivals) {
            Ok([arrival]) => Self::Receive(Box::new(arrival)),
            Err(arrivals) => Self::ReceiveGroup(arrivals),
        }
    }
}

impl Message for HistoryRequest {
    const PATH: &'static str = "/v1/between/history";
    type Response = Option<Record>;
}

/// A machine that moves to the receiving node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Arrival {
    pub(crate) handover: Uuid,
    pub(crate) record: Record,
    pub(crate) source: RemoteSource,
    pub(crate) lifetime: Option<Duration>,
    /// Bytes of its RAM that hold data.
    #[serde(default)]
    pub(crate) ram_bytes: u64,
}

/// Returns a request for a child whose files are to be read. It ends by itself if its node is not told to kill it.
pub(crate) fn inspection(from: api::wire::ForkSource, tenant: &Tenant) -> ForkRequest {
    let mut request = ForkRequest::of(from);
    (request.tenant, request.purpose) = (Some(tenant.to_string()), Some(api::wire::ForkPurpose::Inspection));
    request.terms.labels.insert(api::rules::DIFF_LABEL.to_owned(), String::new());
    request.terms.lifetime_ms = u64::try_from((COMPARE_TIMEOUT + Duration::from_secs(60)).as_millis()).ok();
    request
}

/// Timeout for a diff or merge.
pub(crate) const COMPARE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Access to machines' histories, on other nodes and in the Raft log.
#[derive(derive_new::new)]
pub struct Histories {
    local: Arc<LocalNode>,
    locator: Arc<Locator>,
}

impl Histories {
    pub(crate) fn locator(&self) -> &Locator {
        &self.locator
    }

    /// Performs a linearizable read of the cluster's state.
    pub(crate) async fn read_state(&self) -> Result<Arc<State>, ClusterError> {
        self.local.member()?.read().await
    }

    /// Commits a step. Retries a few times if there is no response, after which the step may still have been committed.
    pub(crate) async fn commit_history(&self, step: HistoryStep) -> Result<(), ClusterError> {
        self.commit_steps(vec![step]).await
    }

    /// Like [`Self::commit_history`], for the handovers of a group. All steps are applied, or none.
    pub(crate) async fn commit_steps(&self, steps: Vec<HistoryStep>) -> Result<(), ClusterError> {
        let member = self.local.member()?;
        let command = Command::of_history_steps(member.node(), steps);
        let mut attempts = 1;
        loop {
            match member.propose_with(None, command.clone()).await {
                Err(ClusterError::Consensus(ConsensusError::Unknown { .. })) if attempts < COMMIT_ATTEMPTS => attempts += 1,
                Err(ClusterError::Consensus(error)) if attempts > 1 => {
                    return Err(ClusterError::NoAnswer { node: member.node(), detail: error.to_string() });
                }
                result => return result.map(drop),
            }
        }
    }

    /// Retries the steps of handovers until the cluster has applied or refused them.
    pub(crate) async fn commit_steps_definitely(&self, steps: Vec<HistoryStep>) -> Result<(), ClusterError> {
        loop {
            match self.commit_steps(steps.clone()).await {
                Err(ClusterError::Consensus(_) | ClusterError::NoAnswer { .. }) => tokio::time::sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Sends a request to another node. Gives up as soon as the cluster no longer considers that node up.
    pub(crate) async fn send_history_request(
        &self,
        node: NodeId,
        request: &HistoryRequest,
    ) -> Result<Option<Record>, OperationError> {
        Ok(self.local.member()?.call_while_up(node, request).await?)
    }

    /// Finds a caller's running or ended machine on any node. Returns its record, with its history, and the node.
    /// A machine that is asleep is resumed.
    pub(crate) async fn find_with_history(&self, caller: &Caller, given: &str) -> Result<(Record, NodeId), OperationError> {
        let id = self.locator.names().resolve(caller, given).await?;
        self.locator.waker.prepare(caller, &id).await;

        match self.find_without_waking(caller, &id).await {
            Err(OperationError::Cluster(ClusterError::Paused(paused))) => {
                self.locator.waker.wake(paused).await?;
                self.find_without_waking(caller, &id).await
            }
            found => found,
        }
    }

    /// Like [`Self::find_with_history`], but fails for a machine that is asleep.
    pub(crate) async fn find_without_waking(&self, caller: &Caller, given: &str) -> Result<(Record, NodeId), OperationError> {
        let (given, tenant) = (self.locator.names().resolve(caller, given).await?, caller.tenant().cloned());
        let Some(node) = self.locator.node_of_machine(caller, &given).await? else {
            let id = self.locator.machine_of(caller, &given)?;
            let reading = self.local.host().run_read_only(move |service| service.machines().full_record(id));
            return Ok((reading.await?, self.local.id()));
        };
        let record = self.send_history_request(node, &HistoryRequest::Describe(given.clone(), tenant)).await?;
        Ok((record.ok_or(node::NodeError::UnknownMachine { id: given })?, node))
    }
}

/// Returns the history in a record. Older versions paused machines without one.
pub(crate) fn history_in(record: &Record) -> api::wire::History {
    record.history.clone().unwrap_or_else(|| node::history::of_fork(record.id, None))
}
