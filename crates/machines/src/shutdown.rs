//! Preserves the machines of a node that is being stopped, and resumes the paused ones when it starts again (decision 65).
//!
//! ```text
//!  stop    refuse new machines ─▶ move each machine, or else record and pause it ─▶ wait until the moved memory has left
//!          ─▶ let tasks finish ─▶ wait until other nodes have its data ─▶ keep voting while they stop too ─▶ pass on leadership
//!  start   resume the recorded machines that are still in that pause
//! ```

use std::sync::Arc;
use std::time::Duration;

use api::wire::ResumeRequest;
use control::State;
use control::catalog::plan::awaited_copies;
use control::state::{Life, Node, Task};
use futures_util::{StreamExt, stream};
use membership::capacity::Phase;
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::registry::Machine;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use types::{Digest, MachineId, NodeId};

use crate::POLL_INTERVAL;
use crate::moves::Moves;
use crate::pause::{PRESERVED, PauseFor, Pauses, Preserved, update_preserved};

/// Number of machines that are moved, paused or resumed at once, for two cores.
const CONCURRENCY: usize = 4;
/// Label with a whole number. Machines with a higher one are preserved first; the default is 0.
const PRIORITY: &str = "priority";
/// Number of attempts to preserve a machine, and the time that each waits for a quorum.
const PRESERVE_ATTEMPTS: u32 = 3;
const QUORUM_TIMEOUT: Duration = Duration::from_secs(20);
/// Time in which the reports of other nodes arrive, if they were stopped together with this one.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// Bounds of the delay before a resume is tried again.
const RESUME_DELAY_MIN: Duration = Duration::from_secs(1);
const RESUME_DELAY_MAX: Duration = Duration::from_secs(30);

/// Preserves machines across a restart of the node.
pub struct Shutdown {
    local: Arc<LocalNode>,
    pauses: Arc<Pauses>,
    moves: Arc<Moves>,
    has_unrecorded_outputs: Box<dyn Fn(&State) -> bool + Send + Sync>,
}

impl Shutdown {
    /// Creates the service. `has_unrecorded_outputs` says whether the node has outputs of tasks that the catalog does not list yet.
    #[must_use]
    pub fn new(
        local: &Arc<LocalNode>,
        pauses: &Arc<Pauses>,
        moves: &Arc<Moves>,
        has_unrecorded_outputs: impl Fn(&State) -> bool + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: local.clone(),
            pauses: pauses.clone(),
            moves: moves.clone(),
            has_unrecorded_outputs: Box::new(has_unrecorded_outputs),
        })
    }

    /// Refuses new machines from now on, and moves or pauses the running ones within `timeout`. Machines for which both fail are logged and keep
    /// running. Does nothing outside a cluster.
    pub async fn preserve_machines(&self, timeout: Duration) {
        let Ok(member) = self.local.member() else { return };
        let began = Instant::now();
        member.capacity.set_phase(Phase::Preserving);
        match tokio::time::timeout(timeout, self.move_or_pause_all(member, began + timeout / 2)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot move or pause machines"),
            Err(_) => tracing::warn!(?timeout, "timed out while moving and pausing machines"),
        }
        for id in self.machines_to_preserve() {
            tracing::warn!(machine = %id, "killing a machine that was neither moved nor paused");
        }
        let moves = member.consensus.stale().moves_from(member.node());
        if moves > 0 {
            tracing::warn!(moves, "some moved machines may still need memory from this node");
        }
        // The other half of the time is for copies.
        let own = member.node();
        wait_for_staying_nodes(member, began + timeout / 2, |state| has_tasks(state, own)).await;
        wait_while(member, began + timeout * 3 / 4, &self.has_unrecorded_outputs).await;
        wait_for_staying_nodes(member, began + timeout, |state| !awaited_copies(state, own).is_empty()).await;
        let objects = awaited_copies(&member.consensus.stale(), member.node());
        if let Some(first) = objects.first() {
            tracing::warn!(count = objects.len(), %first, "some data is unavailable until this node starts again");
        }
        if (self.has_unrecorded_outputs)(&member.consensus.stale()) {
            tracing::warn!("the outputs of stopped tasks may be unavailable until this node starts again");
        }
        member.capacity.set_phase(Phase::Closed);
        // This report tells the other nodes that the stop was complete.
        let is_unreported = |state: &State| !member.others().is_empty() && Phase::of(&state.nodes[&own]) != Phase::Closed;
        wait_while(member, (began + timeout).min(Instant::now() + REPORT_DELAY), is_unreported).await;
        wait_for_other_nodes(member, began, timeout).await;
        member.consensus.transfer_leadership().await;
    }

    /// Returns the most valuable machines first: by their priority, and then the oldest, which have the most work in them.
    fn machines_to_preserve(&self) -> Vec<MachineId> {
        let priority = |machine: &Machine| machine.terms.labels.get(PRIORITY).and_then(|text| text.parse::<i64>().ok());
        let mut machines: Vec<Machine> = self.local.service().machines().all().into_iter().filter(is_preserved).collect();
        machines.sort_by_key(|machine| std::cmp::Reverse(priority(machine).unwrap_or(0)));
        machines.into_iter().map(|machine| machine.forked.id).collect()
    }

    async fn move_or_pause_all(&self, member: &Membership, copy_deadline: Instant) -> Result<(), ClusterError> {
        while member.capacity.has_forks_in_progress() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        for _ in 0..PRESERVE_ATTEMPTS {
            let ids = self.machines_to_preserve();
            if ids.is_empty() {
                break;
            }
            wait_for_quorum(member).await?;
            // A freeze copies a machine's private memory. One that is larger than the room has it to itself.
            let room_mib = mib(node::available_memory().unwrap_or(u64::MAX) / 2).max(1);
            let room = &Semaphore::new(room_mib as usize);
            let preserving = stream::iter(ids).for_each_concurrent(node::cores::scale(CONCURRENCY), |id| async move {
                let _room = room.acquire_many(mib(self.local.service().machines().measured_bytes(id)).min(room_mib)).await;
                if let Err(error) = self.move_or_pause(id, copy_deadline).await {
                    tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot move or pause a machine");
                }
            });
            preserving.await;
        }
        // The replica may lag behind the last steps of a handover.
        if member.consensus.stale().histories.handovers.values().any(|handover| handover.from == member.node())
            && let Err(error) = member.read().await
        {
            tracing::debug!(%error, "cannot update the state of moves");
        }
        while member.consensus.stale().moves_from(member.node()) > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn move_or_pause(&self, id: MachineId, copy_deadline: Instant) -> Result<(), OperationError> {
        let Err(why) = self.moves.move_anywhere(id, Some(copy_deadline)).await else { return Ok(()) };
        let guard = self.local.lock_machine(id).await;
        // A drain or a user may have moved, paused or killed it meanwhile.
        if !self.local.service().machines().known(id).as_ref().is_some_and(is_preserved) {
            return Ok(());
        }
        tracing::info!(machine = %id, %why, "pausing a machine that cannot move");
        self.pauses.pause_here(&guard, PauseFor::Shutdown).await.map(drop)
    }

    /// Resumes the machines that the last shutdown has paused. Retries until each has been resumed or killed, since the node may
    /// be cordoned or short of memory at first.
    pub async fn resume_preserved(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        let this = &self;
        let mut delay = RESUME_DELAY_MIN;
        loop {
            let preserved = match member.disk.run(|disk| disk.record::<Preserved>(PRESERVED)).await {
                Ok(preserved) => preserved.unwrap_or_default(),
                Err(error) => return tracing::warn!(%error, "cannot list the machines that the last shutdown has paused"),
            };
            while !preserved.is_empty() && !member.read().await.is_ok_and(|state| member.is_registered(&state)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            // The record may already list the machines of the next shutdown.
            if preserved.is_empty() || member.capacity.is_closed() {
                return;
            }
            let resuming = stream::iter(preserved).for_each_concurrent(node::cores::scale(CONCURRENCY), |(id, digest)| async move {
                match this.resume_if_unchanged(member, id, digest).await {
                    Ok(()) => update_preserved(member, move |all| all.retain(|other, of| (*other, *of) != (id, digest))).await,
                    Err(error) => {
                        tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot resume a machine; will retry")
                    }
                }
            });
            resuming.await;
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RESUME_DELAY_MAX);
        }
    }

    async fn resume_if_unchanged(&self, member: &Membership, id: MachineId, digest: Digest) -> Result<(), OperationError> {
        if member.read().await?.paused.get(&id).is_some_and(|paused| paused.image.digest == digest) {
            self.pauses.resume(id, &ResumeRequest::default()).await?;
        }
        Ok(())
    }
}

fn mib(bytes: u64) -> u32 {
    u32::try_from(bytes >> 20).unwrap_or(u32::MAX)
}

/// Tasks and temporary machines are left out: the cluster runs tasks again, and clients repeat builds.
fn is_preserved(machine: &Machine) -> bool {
    machine.is_live() && machine.purpose.is_user()
}

async fn wait_for_quorum(member: &Membership) -> Result<(), ClusterError> {
    let began = Instant::now();
    loop {
        match member.read().await {
            Err(_) if began.elapsed() < QUORUM_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            read => return read.map(drop),
        }
    }
}

/// Waits until the cluster knows that this node stops, and `is_needed` is false. Gives up if no other node stays.
async fn wait_for_staying_nodes(member: &Membership, deadline: Instant, is_needed: impl Fn(&State) -> bool) {
    let stays = |(id, node): (&NodeId, &Node)| *id != member.node() && node.is_open() && !node.is_stopping();
    let must_wait =
        |state: &State| state.nodes.iter().any(stays) && (!state.nodes[&member.node()].is_stopping() || is_needed(state));
    wait_while(member, deadline, must_wait).await;
}

/// Waits until `is_needed` is false. Gives up without a quorum, or if this node is not registered.
async fn wait_while(member: &Membership, deadline: Instant, is_needed: impl Fn(&State) -> bool) {
    let must_wait = || {
        let state = member.consensus.stale();
        member.is_registered(&state) && is_needed(&state)
    };
    let waiting = async {
        while must_wait() {
            tokio::time::sleep(POLL_INTERVAL).await;
            // One read may fall into an election.
            if member.read().await.is_err() && member.read().await.is_err() {
                break;
            }
        }
    };
    tokio::time::timeout_at(deadline, waiting).await.unwrap_or_default();
}

fn has_tasks(state: &State, id: NodeId) -> bool {
    let mut tasks = state.jobs.running().flat_map(|(_, job)| job.tasks.unfinished());
    tasks.any(|(_, task)| matches!(task, Task::Placed { node, .. } if node == id))
}

/// Keeps a voter running while other nodes preserve their machines, so that a whole cluster can be stopped at once.
async fn wait_for_other_nodes(member: &Membership, began: Instant, timeout: Duration) {
    if member.others().is_empty() || !member.consensus.voters().contains(&member.node()) {
        return;
    }
    tokio::time::sleep(REPORT_DELAY.min(timeout).saturating_sub(began.elapsed())).await;
    let is_needed = |state: &State| {
        state
            .nodes
            .iter()
            .any(|(id, node)| *id != member.node() && node.life == Life::Up && Phase::of(node) == Phase::Preserving)
    };
    while began.elapsed() < timeout && member.read().await.is_ok_and(|state| is_needed(&state)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
