//! This node, as all services see it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::Caller;
use control::State;
use node::events::EventLog;
use node::registry::Machine;
use node::service::Transition;
use node::{Host, MachineGuard, NodeError, Service};
use tokio::time::Instant;
use types::{ImageId, MachineId, NodeId};

use crate::peers::TRANSFER_TIMEOUT;
use crate::{ClusterError, Membership, OperationError};

const SETTLED_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// This node: its host, and its membership once it has started in a cluster.
pub struct LocalNode {
    id: NodeId,
    version: &'static str,
    host: Arc<Host>,
    member: OnceLock<Arc<Membership>>,
    has_resumed: AtomicBool,
    is_stopping: AtomicBool,
}

impl LocalNode {
    /// Returns this node's store.
    #[must_use]
    pub fn store(&self) -> &Arc<node::Store> {
        self.service().images().store()
    }

    /// Creates a node that is in no cluster yet.
    #[must_use]
    pub fn new(id: NodeId, version: &'static str, host: Arc<Host>) -> Self {
        Self {
            id,
            version,
            host,
            member: OnceLock::new(),
            has_resumed: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
        }
    }

    /// Returns the ID of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns whether this member is still resuming the machines that its last stop has saved.
    #[must_use]
    pub fn is_resuming(&self) -> bool {
        self.member().is_ok() && !self.has_resumed.load(Ordering::Relaxed)
    }

    /// Notes that the saved machines run, apart from those that keep failing.
    pub fn finish_resuming(&self) {
        self.has_resumed.store(true, Ordering::Relaxed);
    }

    /// Returns whether the node has begun to preserve its machines for a stop.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Records that the node preserves its machines for a stop.
    pub fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Returns the error for a request that needs a paused machine to run.
    #[must_use]
    pub fn paused_error(&self, id: MachineId) -> ClusterError {
        if self.is_stopping() { ClusterError::PausedAtStop(id) } else { ClusterError::Paused(id) }
    }

    /// Returns the version of the program.
    #[must_use]
    pub fn version(&self) -> &'static str {
        self.version
    }

    /// Returns the call queues of the node's engine.
    #[must_use]
    pub fn host(&self) -> &Arc<Host> {
        &self.host
    }

    /// Returns the node's service, for calls that neither block nor fail.
    #[must_use]
    pub fn service(&self) -> &Service {
        self.host.service()
    }

    /// Makes the node a member of a cluster, for all services.
    pub fn set_member(&self, member: Arc<Membership>) {
        self.member.get_or_init(|| member);
    }

    /// Returns this node's membership, or [`ClusterError::Alone`] outside a cluster.
    pub fn member(&self) -> Result<&Arc<Membership>, ClusterError> {
        self.member.get().ok_or(ClusterError::Alone)
    }

    /// Returns the local replica of the cluster's state, which is empty outside a cluster.
    #[must_use]
    pub fn stale_state(&self) -> Arc<State> {
        self.member().map(|member| member.consensus.stale()).unwrap_or_default()
    }

    /// Returns the caller for requests that this node makes on its own authority.
    #[must_use]
    pub fn caller(&self) -> Caller {
        Caller::of_node(self.id, None)
    }

    /// Returns the log of this node's events.
    #[must_use]
    pub fn event_log(&self) -> &EventLog {
        self.service().machines().events()
    }

    /// Returns a running or ended machine of this node.
    pub fn machine(&self, id: MachineId) -> Result<Machine, NodeError> {
        self.service().machines().known(id).ok_or_else(|| NodeError::UnknownMachine { id: id.to_string() })
    }

    /// Locks a machine against other operations on this node. Several machines are locked in the order of their IDs.
    pub async fn lock_machine(&self, id: MachineId) -> MachineGuard {
        self.service().machines().guard(id).await
    }

    /// Locks several machines, and returns their guards in the order of their IDs.
    pub async fn lock_machines(&self, ids: &[MachineId]) -> Vec<MachineGuard> {
        let mut guards = Vec::new();
        for id in BTreeSet::from_iter(ids.iter().copied()) {
            guards.push(self.lock_machine(id).await);
        }
        guards
    }

    /// Queues a call that changes a machine. The machine stays locked until the call returns, even if its caller is cancelled.
    pub async fn change<T: Send + 'static>(
        &self,
        guard: &MachineGuard,
        call: impl FnOnce(&Service, &MachineGuard) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let guard = guard.clone();
        self.host.run_mutating(move |service| call(service, &guard)).await
    }

    /// Like [`Self::change`], but bypasses the limit on queued calls. Fails only if the node is stopping.
    pub async fn change_unlimited<T: Send + 'static>(
        &self,
        guard: &MachineGuard,
        call: impl FnOnce(&Service, &MachineGuard) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        let guard = guard.clone();
        self.run_unlimited(move |service| call(service, &guard)).await
    }

    /// Runs `work` on the engine, bypassing the limit on queued calls. Fails only if the node is stopping.
    pub async fn run_unlimited<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Service) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        self.host.work(move |service| Ok(work(service))).await
    }

    /// Cancels an operation that may have stopped its machine, and returns its error.
    pub async fn cancel_with<T>(&self, transition: Transition, error: OperationError) -> Result<T, OperationError> {
        self.cancel_all(vec![transition], error).await
    }

    /// Like [`Self::cancel_with`], for an operation on several machines.
    pub async fn cancel_all<T>(&self, transitions: Vec<Transition>, error: OperationError) -> Result<T, OperationError> {
        self.run_unlimited(move |_| transitions.into_iter().for_each(Transition::cancel)).await?;
        Err(error)
    }

    /// Waits until the whole image has arrived on this node (is settled), which is required for saving it. If the transfer
    /// fails, the later attempt to save the image reports the cause.
    pub async fn until_settled(&self, image: ImageId) -> Result<(), NodeError> {
        let began = Instant::now();
        loop {
            let here = self.host.run_read_only(move |service| Ok(service.images().residency(image))).await?;
            if here.is_none_or(|here| here.is_settled || here.failed.is_some()) || began.elapsed() > TRANSFER_TIMEOUT {
                return Ok(());
            }
            tokio::time::sleep(SETTLED_POLL_INTERVAL).await;
        }
    }
}
