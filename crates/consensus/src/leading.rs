//! The leader's control loop. It proposes the commands that [`control::leader`] derives from the state, and updates Raft's
//! membership to match the state, one voter at a time. Registered nodes become learners. Learners that may vote become voters
//! once they have caught up with the log. Removed or revoked nodes are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use control::command::{Command, Refusal};
use control::leader::{Heard, tend};
use control::place::{Load, Loads};
use control::state::format::NEWEST;
use control::state::{Life, Resources, Role, State};
use control::{CommandResponse, Tick, Timing};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{BasicNode, ChangeMembers, RaftMetrics};
use tokio::time::Instant;
use types::NodeId;

use super::consensus::{Inner, Peer};
use super::wire::{Registration, Response};
use super::{Changes, Member, Types};

/// Interval between passes of the control loop while the state does not change.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval between passes of the control loop.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Timeout for committing all commands that one pass of the control loop proposes.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a membership change.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(10);
/// A learner whose log is behind by at most this many entries can become a voter.
const VOTER_LAG_MAX: u64 = 100;

/// The leader's volatile state, which is not replicated.
pub(super) struct Leading {
    term: u64,
    heard: Heard,
    /// Whether each node's certificate allows it to vote.
    may_vote: BTreeMap<NodeId, bool>,
}

impl Leading {
    fn since(term: u64, now: Tick, timing: Timing) -> Self {
        Self { term, heard: Heard::since(now).with(timing), may_vote: BTreeMap::new() }
    }

    pub(super) fn loads(&self) -> Loads {
        self.heard.loads().clone()
    }

    pub(super) fn set_demand(&mut self, node: NodeId, resources: Resources, now: Tick) {
        self.heard.set_demand(node, resources, now);
    }

    /// Records a node's heartbeat, and returns its registration status. Heartbeats from an earlier incarnation are ignored.
    pub(super) fn hear(
        &mut self,
        peer: &Peer,
        (incarnation, load): (u64, Option<Load>),
        state: &State,
        now: Tick,
    ) -> Registration {
        self.may_vote.insert(peer.node, peer.is_voter);
        let is_out = state.removed.get(&peer.node).is_some_and(|last| incarnation <= *last);
        match state.nodes.get(&peer.node) {
            // A node of another log format has kept running through an upgrade. Its registration is refused, with the remedy.
            Some(node) if node.incarnation == incarnation && node.life != Life::Lost && node.facts.log_format() == NEWEST => {
                self.heard.hear(peer.node, now);
                if let Some(load) = load {
                    self.heard.set_load(peer.node, load);
                }
                Registration::Known
            }
            Some(node) => Registration::Unknown { above: node.incarnation },
            None if is_out && state.pools.workers.get(&peer.node).is_some_and(|worker| worker.has_expired) => {
                Registration::Expired
            }
            None if is_out || state.revoked.contains(&peer.node) => Registration::Out,
            None => Registration::Unknown { above: state.removed.get(&peer.node).copied().unwrap_or(0) },
        }
    }
}

/// Runs the control loop for as long as the member exists.
pub(super) async fn run(member: Weak<Inner>) {
    let Some(mut changes) = member.upgrade().map(|inner| Changes::new(inner.raft.metrics())) else { return };
    loop {
        tokio::time::sleep(CHECK_INTERVAL_MIN).await;
        // A newly applied entry may have freed capacity, or added tasks to place.
        let _ = tokio::time::timeout(CHECK_INTERVAL - CHECK_INTERVAL_MIN, changes.next()).await;

        let Some(inner) = member.upgrade() else { return };
        inner.check_state().await;
    }
}

impl Inner {
    async fn check_state(&self) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        if metrics.running_state.is_err() || metrics.current_leader != Some(self.me) || !metrics.state.is_leader() {
            *self.leading.lock() = None;
            return;
        }
        if self.begin_term(metrics.current_term).await.is_none() {
            return;
        }
        let now = self.now();
        let state = self.machine.state();
        let (heard, may_vote) = match &mut *self.leading.lock() {
            Some(leading) => {
                leading.heard.retain_members(&state);
                leading.may_vote.retain(|node, _| !state.revoked.contains(node));
                (leading.heard.clone(), leading.may_vote.clone())
            }
            None => return,
        };
        let roles = may_vote.iter().filter_map(|(id, may_vote)| {
            let role = if *may_vote { Role::Voter } else { Role::Learner };
            (state.nodes.get(id)?.role != role).then_some(Command::SetRole { node: *id, role })
        });
        let commands: Vec<Command> = roles.chain(tend(&state, &heard, now)).collect();
        let deadline = Instant::now() + self.timing.stretch(PROPOSE_TIMEOUT);
        let proposed = commands.into_iter().map(|command| async move {
            let description = command.to_string();
            match self.write(None, command, deadline).await {
                Response::EntryResult(CommandResponse::Refused(refusal)) => log_refusal(&description, &refusal),
                Response::EntryResult(_) => tracing::info!(command = description, "committed"),
                // Ignore the failure: either another node is now the leader, or the next pass proposes the command again.
                _ => {}
            }
        });
        futures_util::future::join_all(proposed).await;
        self.align_membership(&state, &metrics, &may_vote).await;
    }

    /// Starts a new leadership term: waits until all entries committed in earlier terms have been applied.
    async fn begin_term(&self, term: u64) -> Option<()> {
        let is_new = self.leading.lock().as_ref().is_none_or(|leading| leading.term != term);
        if is_new {
            let linearizable = self.raft.ensure_linearizable(openraft::raft::ReadPolicy::ReadIndex);
            tokio::time::timeout(self.timing.stretch(PROPOSE_TIMEOUT), linearizable).await.ok()?.ok()?;
            tracing::info!(term, "this node is the leader");
            // Start the failure timers only now: no heartbeats were recorded during the wait.
            let leading = Leading::since(term, self.now(), self.timing);
            *self.leading.lock() = Some(leading);
        }
        Some(())
    }

    async fn align_membership(&self, state: &State, metrics: &RaftMetrics<Types>, may_vote: &BTreeMap<NodeId, bool>) {
        let Some((change, keeps_node)) = next_change(state, metrics, may_vote) else { return };
        tracing::info!(?change, "changing the Raft membership");
        let changed =
            tokio::time::timeout(self.timing.stretch(MEMBERSHIP_TIMEOUT), self.raft.change_membership(change, keeps_node))
                .await;
        match changed {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the Raft membership change failed"),
            Err(_) => tracing::warn!("the Raft membership change timed out"),
        }
    }
}

/// Returns the next membership change, and whether a voter that it removes stays on as a learner.
fn next_change(
    state: &State,
    metrics: &RaftMetrics<Types>,
    may_vote: &BTreeMap<NodeId, bool>,
) -> Option<(ChangeMembers<Member, BasicNode>, bool)> {
    let stored = &metrics.membership_config;
    let membership = stored.membership();
    let voters: BTreeSet<Member> = membership.voter_ids().collect();
    let behind = |member: &Member| {
        let matched = metrics.replication.as_ref()?.get(member)?.as_ref()?.index;
        Some(metrics.last_log_index.unwrap_or(0).saturating_sub(matched))
    };
    let has_left = |member: &Member| !state.nodes.contains_key(&member.0) && !is_registering(state, *member, metrics);
    let left: BTreeSet<Member> = membership.nodes().map(|(member, _)| *member).filter(has_left).collect();
    if let Some(voter) = left.intersection(&voters).next() {
        // Never remove the last voter: the cluster could not commit anything again.
        return (voters.len() > 1).then(|| (ChangeMembers::RemoveVoters(BTreeSet::from([*voter])), false));
    }
    if !left.is_empty() {
        return Some((ChangeMembers::RemoveNodes(left), false));
    }
    let new = state.nodes.iter().filter(|(id, _)| membership.get_node(&Member(**id)).is_none());
    let new: BTreeMap<_, _> = new.map(|(id, node)| (Member(*id), BasicNode::new(node.facts.address))).collect();
    if !new.is_empty() {
        return Some((ChangeMembers::AddNodes(new), true));
    }
    for (id, node) in &state.nodes {
        let (member, address) = (Member(*id), node.facts.address.to_string());
        if membership.get_node(&member).is_some_and(|known| known.addr != address) {
            return Some((ChangeMembers::SetNodes(BTreeMap::from([(member, BasicNode::new(address))])), true));
        }
        let is_caught_up = behind(&member).is_some_and(|behind| behind <= VOTER_LAG_MAX);
        match may_vote.get(id) {
            Some(true) if !voters.contains(&member) && node.life == Life::Up && is_caught_up => {
                return Some((ChangeMembers::AddVoterIds(BTreeSet::from([member])), true));
            }
            Some(false) if voters.contains(&member) && voters.len() > 1 => {
                return Some((ChangeMembers::RemoveVoters(BTreeSet::from([member])), true));
            }
            _ => {}
        }
    }
    None
}

/// Whether `member` has bootstrapped the cluster but has not yet registered. Such a node is in Raft's membership before it
/// appears in the replicated state.
fn is_registering(state: &State, member: Member, metrics: &RaftMetrics<Types>) -> bool {
    member == metrics.id && !state.revoked.contains(&member.0) && !state.removed.contains_key(&member.0)
}

fn log_refusal(command: &str, refusal: &Refusal) {
    tracing::debug!(command, %refusal, "proposal refused");
}
