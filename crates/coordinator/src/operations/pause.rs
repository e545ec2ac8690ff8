//! Pausing and resuming machines (decision 44).
//!
//! ```text
//!  pause    stop ─▶ save ─▶ a second node saves ─▶ log: Add (taken) ─▶ kill ─▶ log: GiveBack
//!  resume   log: Take ─▶ verify ─▶ load ─▶ fork under its ID ─▶ log: Remove ─▶ each node deletes its file
//! ```
//!
//! While a node has taken a machine, no other node may run it. While it is unknown whether `Add` or `Remove` was committed, the
//! machine stays stopped.

use crate::member::peers::{MachineRequest, TRANSFER_TIMEOUT};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{ClusterEvent, Lifecycle, PausedMachine, ResumeRequest};
use catalog::Scope;
use control::catalog::{Catalog, names};
use control::command::Refusal;
use control::state::{ImageKey, Life, PauseStep, Paused};
use node::lifecycle::Step;
use node::service::{ForkFrom, ForkOrder};
use node::settings::{Record, lifetime};
use node::{MachineSettings, NodeError, ShortId};
use types::{MachineId, NodeId, Reason};

use super::copies::CANDIDATES_MAX;
use super::fork::check_open;
use super::history_error::HistoryError;
use super::paused::{POLL_INTERVAL, entry, record_of, update_preserved};
use super::whereabouts::{Found, run_to_completion};
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;
use crate::member::placing::name_of;

/// Time for which a resumed machine may run before the cluster confirms the resume. This is shorter than the time that any cluster
/// takes to declare a node lost.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a node to list the machines that it is resuming.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Purpose of a pause.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PauseFor {
    /// A request, or the end of a lifetime.
    User,
    /// The node stops, and resumes the machine when it starts again. The tenant's quota of storage does not apply.
    Shutdown,
}

impl Operations {
    /// Pauses a machine of this node.
    ///
    /// # Errors
    /// Fails if the machine is not found or cannot be saved, or without a quorum. The machine then keeps running.
    pub async fn pause(&self, caller: &Caller, given: &str) -> Result<PausedMachine, OperationError> {
        let (id, own) = (self.host().service().machines().id_of(given, caller.tenant())?, self.clone());
        let timed_out = ClusterError::from(Refusal::Taken { machine: id, node: self.member()?.node() });
        let pausing = run_to_completion(async move {
            let (_slot, _guard) = (own.shared.pauses.slots.acquire().await, own.lock_machine(id).await);
            own.pause_here(id, PauseFor::User).await
        });
        tokio::time::timeout(TRANSFER_TIMEOUT, pausing).await.map_err(|_| timed_out)?
    }

    /// Lists the caller's paused machines, oldest first.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn paused(&self, caller: &Caller) -> Result<Vec<PausedMachine>, OperationError> {
        let state = self.member()?.read().await?;
        let own: Vec<Arc<Paused>> = state.paused.values().filter(|paused| caller.sees(&paused.image.tenant)).cloned().collect();
        // A node also takes a machine for the last moment of its pause, and the log does not say which of the two it is.
        let takers: BTreeSet<NodeId> = own.iter().filter_map(|paused| state.taker(paused)).collect();
        let ask = |node| async move { (node, self.order(node, MachineRequest::ListResuming, LIST_TIMEOUT).await) };
        let answers = futures_util::future::join_all(takers.into_iter().map(ask)).await;
        let mut machines = Vec::new();
        for paused in &own {
            let record = record_of(paused)?;
            let is_resuming = match answers.iter().find(|(node, _)| state.taker(paused) == Some(*node)) {
                None => false,
                Some((_, Ok(resuming))) => resuming.iter().any(|other| other.id == record.id),
                // A resume takes much longer than the end of a pause.
                Some((_, Err(_))) => true,
            };
            let lifecycle = if is_resuming { Lifecycle::Resuming } else { Lifecycle::Paused };
            machines.push(view(record, lifecycle, state.copies_of(paused)));
        }
        Ok(machines)
    }

    /// Finds a caller's paused machine by its ID or short ID. Without a quorum, uses the local replica.
    ///
    /// # Errors
    /// Fails if several machines match.
    pub async fn find_paused(&self, caller: &Caller, given: &str) -> Result<Option<MachineId>, OperationError> {
        let (Ok(member), Ok(short)) = (self.member(), ShortId::parse(given)) else { return Ok(None) };
        let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
        let found = state.paused.iter().filter(|(id, paused)| short.matches(id.as_uuid()) && caller.sees(&paused.image.tenant));
        let ids: Vec<MachineId> = found.map(|(id, _)| *id).take(8).collect();
        if ids.len() > 1 {
            let candidates = ids.iter().map(ToString::to_string).collect();
            return Err(NodeError::Ambiguous { given: given.to_owned(), candidates }.into());
        }
        Ok(ids.first().copied())
    }

    /// Resumes a paused machine. Does nothing if it is already running, so concurrent callers all get the same machine.
    ///
    /// # Errors
    /// Fails if the machine is not found, or if no node can resume it. It then stays paused.
    pub async fn resume(&self, id: MachineId, request: &ResumeRequest) -> Result<Found, OperationError> {
        lifetime(request.lifetime_ms)?;
        let (member, mut tried, mut failure) = (self.member()?, Vec::new(), None);
        loop {
            let found = self.find(id, None).await?.ok_or_else(|| NodeError::UnknownMachine { id: id.to_string() })?;
            if found.node.is_some() {
                return Ok(found);
            }
            let state = member.read().await?;
            let Some(paused) = state.paused.get(&id) else { continue };
            let is_up = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.life == Life::Up);
            let copies = state.copies_of(paused);
            let mut holders: Vec<NodeId> = copies.iter().copied().filter(is_up).collect();
            holders.sort_by_key(|node| (tried.contains(node), *node != member.node()));
            let (first, others) = holders.split_first().ok_or(ClusterError::NoCopy(id))?;
            let nodes = match &request.on {
                Some(on) => vec![Membership::find(&state, on)?],
                None => {
                    let others = Catalog::of(&state).nodes_for_machine(id, &copies, None);
                    holders.iter().copied().chain(others.into_iter().take(CANDIDATES_MAX)).collect()
                }
            };
            let Some(node) = nodes.into_iter().find(|node| !tried.contains(node)) else {
                return Err(failure.expect("a node was tried"));
            };
            tried.push(node);
            let resuming = async {
                check_open(&state, node)?;
                if !copies.contains(&node) {
                    let mut spread = self.order_while_up(*first, MachineRequest::Spread(id, node)).await;
                    for holder in others {
                        if spread.is_err() {
                            spread = self.order_while_up(*holder, MachineRequest::Spread(id, node)).await;
                        }
                    }
                    spread?;
                }
                self.order_while_up(node, MachineRequest::Resume(id, request.lifetime_ms)).await
            };
            match resuming.await.map(|mut records| records.pop()) {
                Ok(Some(record)) => return Ok(Found { record, node: Some(node) }),
                other => failure = failure.or(other.err()).or(Some(NodeError::Panicked.into())),
            }
        }
    }

    /// Kills a caller's paused machine. Returns `None` if there is no such machine.
    ///
    /// # Errors
    /// Fails if several machines match, or if the removal is refused or not committed.
    pub async fn kill_paused(&self, caller: &Caller, given: &str) -> Result<Option<MachineId>, OperationError> {
        let Some(id) = self.find_paused(caller, given).await? else { return Ok(None) };
        let _guard = self.lock_machine(id).await;
        let paused = entry(&*self.member()?.read().await?, id)?;
        self.kill_in_bucket(id, &paused.image).await?;
        self.commit_step(id, &paused.image, PauseStep::Remove).await?;
        self.release_copies(id, &paused);
        if let Ok(record) = record_of(&paused) {
            self.event_log().record(ClusterEvent {
                reason: Some(Reason::Killed.code().to_owned()),
                ..event("machine.ended", Lifecycle::Ended, &record)
            });
        }
        Ok(Some(id))
    }

    /// Pauses machines whose lifetime has expired, until the runtime shuts down.
    pub(super) async fn pause_expired(self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            for id in self.host().service().due_to_pause() {
                let own = self.clone();
                tokio::spawn(async move {
                    let (_slot, _guard) = (own.shared.pauses.slots.acquire().await, own.lock_machine(id).await);
                    // The machine's lifetime may have been extended during the wait.
                    let is_due = own.host().service().machines().known(id).is_some_and(|machine| machine.is_due);
                    if is_due && let Err(error) = own.pause_here(id, PauseFor::User).await {
                        tracing::warn!(
                            machine = %id,
                            %error,
                            remedy = error.remedy(),
                            "cannot pause a machine whose lifetime has expired"
                        );
                    }
                });
            }
        }
    }

    /// Pauses a machine whose lock the caller holds.
    pub(super) async fn pause_here(&self, id: MachineId, purpose: PauseFor) -> Result<PausedMachine, OperationError> {
        let member = self.member()?;
        let state = member.read().await?;
        if let Some(node) = state.node_older_than(control::state::format::WITH_PAUSED) {
            return Err(ClusterError::OlderNode(name_of(&state, node), "paused machines").into());
        }
        let machine = self.host().service().machines().known(id).ok_or(ClusterError::Paused(id))?;
        if machine.is_task {
            return Err(OperationError::Invalid(format!("machine {id} runs a task of a job, and cannot be paused")));
        }
        if machine.is_temporary() {
            return Err(OperationError::Invalid(format!(
                "machine {id} belongs to a build, a diff or a merge, and cannot be paused"
            )));
        }
        if purpose == PauseFor::User {
            self.check_storage_quota(&machine.tenant).await?;
        }
        let mut transition = self.host().service().begin(id, Step::Pause)?;
        let mut record = machine.record();
        self.keep_branch_state(id).await;
        self.until_settled(machine.image).await?;
        let base = self.host().service().images().digests().get(&machine.image).copied();
        let base = base.map(|digest| ImageKey { tenant: machine.tenant.clone(), digest });
        drop(machine);
        let hold = self.executor()?.hold(Scope::Paused(id)).await;
        let saving = self.host().run_mutating(move |service| {
            let (image, machines) = (service.stop_and_save(id)?, service.machines());
            Ok((image, machines.known(id).map(|machine| machines.history_of(&machine))))
        });
        let image;
        (image, record.history) = match saving.await {
            Ok(saved) => saved,
            Err(error) => return self.cancel_with(transition, error.into()).await,
        };
        let store = self.host().service().images().store();
        record.saved_bytes = store.and_then(|store| store.entry(&names::paused(id, &image))).map(|entry| entry.data_bytes);
        if purpose == PauseFor::Shutdown {
            // This comes first, since the process may exit at any step.
            let digest = image.digest;
            update_preserved(member, move |preserved| _ = preserved.insert(id, digest)).await;
        }
        let mut copies = vec![member.node()];
        let candidates = Catalog::of(&state).nodes_for_second_copy(id, member.node(), base.as_ref());
        match self.copy(id, &image, candidates).await {
            Ok(second) => copies.extend(second),
            Err(error) => tracing::warn!(machine = %id, %error, "cannot copy a paused machine to a second node; will retry"),
        }
        let text = serde_json::to_string(&record).expect("a machine record serializes to JSON");
        transition.fence();
        let added =
            self.commit_step_definitely(id, &image, PauseStep::Add { copies: copies.clone(), record: text.into() }).await;
        drop(hold);
        copies[1..].iter().for_each(|node| self.send_decided(id, &image, *node));
        self.unload(&image).await;
        if let Err(error) = added {
            return self.cancel_with(transition, error.into()).await;
        }
        transition.finish();
        if self.run_unlimited(move |service| service.leave(id)).await? == Some(Reason::Killed) {
            self.commit_step_definitely(id, &image, PauseStep::Remove).await?;
            return Err(NodeError::Ended {
                id: id.to_string(),
                reason: Reason::Killed,
                detail: "killed while being paused".to_owned(),
            }
            .into());
        }
        self.release(id, &image).await;
        self.event_log().record(event("machine.paused", Lifecycle::Paused, &record));
        tracing::info!(machine = %id, copies = copies.len(), "paused");
        Ok(view(record, Lifecycle::Paused, copies))
    }

    pub(super) async fn resume_here(&self, id: MachineId, lifetime_ms: Option<u64>) -> Result<Record, OperationError> {
        let _guard = self.lock_machine(id).await;
        if let Some(machine) = self.host().service().machines().known(id) {
            return Ok(machine.record());
        }
        let state = self.member()?.read().await?;
        // A node that is checking whether the machine is gone must find it paused.
        if !state.restores_of(id).is_empty() {
            return Err(HistoryError::Contended(id).into());
        }
        let paused = entry(&state, id)?;
        drop(state);
        let mut was = record_of(&paused)?;
        was.terms.lifetime_ms = lifetime_ms.or(was.terms.lifetime_ms);
        let (limit_bytes, network, tenant) = (was.limit_bytes, was.is_connected, Some(was.tenant.clone()));
        let _listed = self.shared.pauses.list_as_resuming(Record { history: None, ..was.clone() });
        let settings = MachineSettings::for_resume(was)?;
        // Just after a repair, the file is not yet marked, and would outlast the resume.
        self.adopt_stored(&names::paused(id, &paused.image)).await;
        let transition = self.host().service().begin_arrival(id);
        self.commit_step(id, &paused.image, PauseStep::Take).await?;
        let forking = async {
            let (file, image) = (names::paused(id, &paused.image), paused.image.clone());
            self.host()
                .run_mutating(move |service| service.admit_load(&file).and_then(|()| service.verify_paused(id, &image)))
                .await?;
            let from = ForkFrom::Image(self.load(id, &paused.image).await?.to_string());
            let order = ForkOrder { from, count: 1, limit_bytes, verify: false, network, tenant, is_task: false, settings };
            self.resume_in_bucket(id, &paused.image).await?;
            self.reserve_and_start(order).await
        };
        let forked = forking.await;
        self.unload(&paused.image).await;
        if let Err(error) = async {
            forked?;
            self.confirm(id, &paused.image).await
        }
        .await
        {
            transition.cancel();
            self.run_unlimited(move |service| service.leave(id)).await?;
            self.release(id, &paused.image).await;
            return Err(error);
        }
        self.run_unlimited(move |_| transition.finish()).await?;
        self.release_copies(id, &paused);
        tracing::info!(machine = %id, "resumed");
        Ok(self.host().service().machines().known(id).ok_or(NodeError::UnknownMachine { id: id.to_string() })?.record())
    }

    /// Lets the nodes delete their copies of a machine that is no longer paused. A node that has missed the message after its
    /// copy, or one of an older release that has just started, would otherwise keep it for several minutes.
    fn release_copies(&self, id: MachineId, paused: &Paused) {
        paused
            .copies
            .iter()
            .filter(|node| **node != self.node_id())
            .for_each(|node| self.send_decided(id, &paused.image, *node));
    }

    /// Tells the cluster that a resumed machine runs on this node. If that takes long, this node may be declared lost and
    /// another node may resume the same machine. So after [`CONFIRM_TIMEOUT`], the machine is stopped until its resume
    /// finishes.
    async fn confirm(&self, id: MachineId, image: &ImageKey) -> Result<(), OperationError> {
        let mut removing = std::pin::pin!(self.commit_step_definitely(id, image, PauseStep::Remove));
        if let Ok(removed) = tokio::time::timeout(CONFIRM_TIMEOUT, &mut removing).await {
            return Ok(removed?);
        }
        let stopped = self.run_unlimited(move |service| service.stop_vcpus(id)).await?;
        removing.await?;
        Ok(stopped?)
    }

    /// Like [`Operations::order`], for requests that take long because they transfer a machine. Gives up as soon as the cluster
    /// no longer considers `node` up.
    async fn order_while_up(&self, node: NodeId, order: MachineRequest) -> Result<Vec<Record>, OperationError> {
        tokio::select! {
            answer = self.order(node, order, TRANSFER_TIMEOUT) => answer,
            silent = self.member()?.until_down(node) => Err(silent.into()),
        }
    }
}

fn view(record: Record, lifecycle: Lifecycle, copies: Vec<NodeId>) -> PausedMachine {
    let origin_digest = record.history.as_ref().and_then(node::view::origin_digest);
    let Record { id, tenant, terms, created_unix_ms, .. } = record;
    PausedMachine {
        id,
        tenant: tenant.to_string(),
        lifecycle: Some(lifecycle),
        labels: terms.labels,
        created_unix_ms,
        copies,
        origin_digest,
    }
}

fn event(kind: &str, lifecycle: Lifecycle, record: &Record) -> ClusterEvent {
    let labels = node::registry::visible_labels(&record.terms);
    ClusterEvent {
        machine: Some(record.id),
        lifecycle: Some(lifecycle),
        parent: record.parent,
        labels,
        ..ClusterEvent::new(kind, Some(&record.tenant))
    }
}
