//! Continues the machines whose standby this node is, after their owner has lost them (docs/design/survival.md).
//!
//! ```text
//!  orphaned ─▶ its lease has ended ─▶ log: Promote ─▶ paused ─▶ an ordinary resume, on any node
//! ```
//!
//! A node outside a cluster turns its saves into saved machines when it starts.

use std::collections::{BTreeMap, HashSet};
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{ClusterEvent, Event, EventKind, Lifecycle, ResumeRequest, VolumeMode};
use control::State;
use control::command::Command;
use control::state::{Place, Promotion};
use futures_util::{StreamExt, stream};
use membership::placing::name_of;
use membership::{LocalNode, Membership, OperationError};
use node::history;
use node::settings::Record;
use parking_lot::Mutex;
use storage::paused::record_of;
use storage::saved::{ResumedMachine, SavedMachine};
use storage::standby::{Kept, Part, Save};
use storage::volumes::saved_versions;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use types::{Backoff, Digest, Epoch, FullName, MachineId, NodeId};
use uuid::Uuid;

use crate::events::event;
use crate::history::history_in;
use crate::pause::Pauses;
use crate::survival::Standby;

/// Interval at which the state is checked, and the time that each protected machine of the cluster adds to it.
const INTERVAL: Duration = Duration::from_millis(200);
const INTERVAL_PER_MACHINE: Duration = Duration::from_micros(50);
const PROMOTION_CONCURRENCY: usize = 16;
/// Number of machines that are resumed at once, for two cores.
const RESUME_CONCURRENCY: usize = 4;
/// Bounds of the delay before a resume is tried again.
const RESUME_DELAY_MIN: Duration = Duration::from_millis(500);
const RESUME_DELAY_MAX: Duration = Duration::from_secs(30);
/// Number of machines in one entry of the log.
const MACHINES_PER_ENTRY: usize = 4096;

/// The owner of each machine that this node protects, and the time since which this node knows that owner.
type Seen = BTreeMap<MachineId, (NodeId, Instant)>;

/// Takes machines over, and resumes them.
#[derive(derive_new::new)]
pub struct Recoveries {
    local: Arc<LocalNode>,
    standby: Arc<Standby>,
    pauses: Arc<Pauses>,
    /// The notes whose machines are being resumed.
    #[new(default)]
    resuming: Mutex<HashSet<String>>,
    #[new(value = "Semaphore::new(node::cores::scale(RESUME_CONCURRENCY))")]
    slots: Semaphore,
}

impl Recoveries {
    /// Watches the machines that this node protects, until the runtime shuts down.
    pub async fn run(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        let mut seen = Seen::new();

        loop {
            let count = member.consensus.stale().protections.len();
            sleep(INTERVAL + INTERVAL_PER_MACHINE * u32::try_from(count).unwrap_or(u32::MAX)).await;
            let state = member.consensus.stale();
            seen = self.owners_in(&state, &seen);

            // An earlier state may be far out of date.
            if !member.is_registered(&state) {
                continue;
            }

            self.promote_due(member, &seen).await;
            self.start_resumes(&member.consensus.stale());
            let tidied = self.decline_unsaved(member, &state, &seen).await.and(self.remove_unneeded(member, &state).await);
            if let Err(error) = tidied {
                tracing::debug!(%error, "cannot bring this node's saves in line with the log; will retry");
            }
        }
    }

    /// Turns the saves that this node has made outside a cluster into saved machines, which its start resumes.
    pub(crate) async fn recover_standalone(self: &Arc<Self>) {
        let own = self.standby.saves.select(|_, kept| kept.authority == SavedMachine::no_authority());
        if own.is_empty() {
            return;
        }

        let this = Arc::clone(self);
        let converting = self.local.run_unlimited(move |_| {
            for (id, order) in own {
                match this.convert(id) {
                    // The save stays until the next one, unless the cluster protects the machine from now on.
                    Ok(()) if this.local.member().is_err() => {}
                    Ok(()) => this.standby.saves.remove_unneeded(&[(id, order)]).unwrap_or_else(|error| warn(id, &error)),
                    Err(error) => warn(id, &error),
                }
            }

            if this.local.member().is_err() {
                this.standby.saves.delete_leftovers();
            }
        });

        // This fails only if the node is stopping.
        let _ = converting.await;
    }

    fn convert(&self, id: MachineId) -> Result<(), node::NodeError> {
        // A pause or a stop has saved a later state.
        if SavedMachine::find(self.local.store(), id).is_some() {
            return Ok(());
        }
        let Some(save) = self.standby.saves.with_latest(id, Some) else { return Ok(()) };

        // The crash has interrupted a resume from a later pause, whose state is still there.
        let is_later = |resumed: &ResumedMachine| {
            let is_saved = save.parts.iter().any(|part| part.image == resumed.image);
            let (seconds, nanos) = resumed.began.get_timestamp().map_or((0, 0), |began| began.to_unix());
            resumed.record.id == id && !is_saved && Duration::new(seconds, nanos) > Duration::from_millis(save.unix_ms)
        };
        if ResumedMachine::all(self.local.store()).iter().any(is_later) {
            return Ok(());
        }

        for part in &save.parts {
            let record = self.recovered(&State::default(), &save, part);
            let saved = SavedMachine::standalone(self.local.id(), part.image.clone(), record, false);
            saved.write(self.local.store())?;
            self.announce(&saved.record);
        }
        Ok(())
    }

    fn owners_in(&self, state: &State, before: &Seen) -> Seen {
        let own = state.protections.iter().filter(|(_, protection)| protection.standby == self.local.id());
        let entry = |id: &MachineId| {
            let Place::On { node, .. } = state.owned.get(id)?.place else { return None };
            let known = before.get(id).filter(|(owner, _)| *owner == node);
            Some((*id, known.copied().unwrap_or_else(|| (node, Instant::now()))))
        };
        own.filter_map(|(id, _)| entry(id)).collect()
    }

    /// Takes over the orphaned machines whose leases have ended.
    async fn promote_due(self: &Arc<Self>, member: &Membership, seen: &Seen) {
        let state = member.consensus.stale();
        let orphans = seen.iter().filter(|(id, _)| state.is_orphaned(**id));
        let orphans = Vec::from_iter(orphans.map(|(id, (owner, since))| (*id, *owner, *since)));

        let mut by_note: BTreeMap<String, Vec<(MachineId, NodeId, Instant)>> = BTreeMap::new();
        for id in self.standby.due(&orphans).1 {
            if let Some(kept) = self.standby.saves.latest(id) {
                by_note.entry(kept.key).or_default().push((id, seen[&id].0, seen[&id].1));
            }
        }

        let promoting = stream::iter(by_note.into_values()).for_each_concurrent(PROMOTION_CONCURRENCY, |machines| async move {
            let id = machines[0].0;
            if let Err(error) = self.promote(member, machines).await {
                tracing::debug!(machine = %id, %error, "cannot take a machine over; will retry");
            }
        });
        promoting.await;
    }

    /// Takes over machines of one save.
    async fn promote(
        self: &Arc<Self>,
        member: &Membership,
        machines: Vec<(MachineId, NodeId, Instant)>,
    ) -> Result<(), OperationError> {
        // The decision is taken again while no save can be added, so the owner has acknowledged nothing later than this one.
        let standby = Arc::clone(&self.standby);
        let deciding = self.local.run_unlimited(move |_| {
            standby.saves.with_latest(machines[0].0, |mut save| {
                let (state, due) = standby.due(&machines);
                save.parts.retain(|part| due.contains(&part.record.id));
                (!save.parts.is_empty()).then_some((state, save))
            })
        });
        let Some((state, save)) = deciding.await? else { return Ok(()) };

        let paused_with = (save.parts.len() > 1).then(Uuid::now_v7);
        let mut records = Vec::new();
        let mut promotions = Vec::new();
        for part in &save.parts {
            let mut record = Record { paused_with, ..self.recovered(&state, &save, part) };
            give_up_lost_locks(&state, &mut record);

            let volumes = saved_versions(&record).into_iter().map(|(name, key)| (name.name, key.digest)).collect();
            let text = serde_json::to_string(&record).expect("a machine record serializes to JSON");
            let epoch = state.owned[&record.id].epoch;

            promotions.push(Promotion { machine: record.id, epoch, image: part.image.clone(), record: text.into(), volumes });
            records.push(record);
        }

        // The epochs make a repetition harmless, so the entry needs no idempotency key.
        let command = Command::Promote { node: member.node(), incarnation: member.capacity.incarnation(), promotions };
        member.propose_with(None, command).await?;
        records.iter().for_each(|record| self.announce(record));
        member.read().await?;
        Ok(())
    }

    /// Returns the record with which a machine continues from a save.
    fn recovered(&self, state: &State, save: &Save, part: &Part) -> Record {
        let id = part.record.id;
        let node = name_of(state, state.node_of(id).unwrap_or(save.node));
        let instant = jiff::Timestamp::from_millisecond(save.unix_ms.cast_signed()).unwrap_or_default();
        let event = Event { message: Some(instant.to_string()), ..history::event(EventKind::Recover, id, Some(node)) };

        Record {
            history: Some(history::with_event(&history_in(&part.record), event)),
            saved_bytes: self.local.store().entry(&part.file()).map(|entry| entry.data_bytes),
            is_recovered: true,
            ..part.record.clone()
        }
    }

    fn announce(&self, record: &Record) {
        let Some(Event { source, message, .. }) = recovery_of(record) else { return };
        let node = source.unwrap_or_default();
        let message = format!("node {node} has lost it, and it returns to its state of {}", message.unwrap_or_default());

        tracing::warn!(machine = %record.id, "{message}");
        node::metrics::recovered();
        self.local
            .event_log()
            .record(ClusterEvent { message: Some(message), ..event("machine.recovered", Lifecycle::Paused, record) });
    }

    /// Begins to resume the machines that are still paused with a save of this node.
    fn start_resumes(self: &Arc<Self>, state: &State) {
        for (id, _) in self.standby.saves.select(|id, kept| is_promoted(state, id, kept)) {
            let Some(kept) = self.standby.saves.latest(id) else { continue };
            if !self.resuming.lock().insert(kept.key.clone()) {
                continue;
            }

            let this = Arc::clone(self);
            tokio::spawn(async move {
                let _resuming = DropGuard::new((), |()| _ = this.resuming.lock().remove(&kept.key));
                this.resume_until_done(id, &kept).await;
            });
        }
    }

    /// Retries until a machine has been resumed or killed, since the cluster may have no room at first.
    async fn resume_until_done(&self, id: MachineId, kept: &Kept) {
        let mut backoff = Backoff::new(RESUME_DELAY_MIN, RESUME_DELAY_MAX);
        let mut is_first = true;

        while let Err(error) = Box::pin(self.resume(id, kept, std::mem::take(&mut is_first))).await {
            tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot resume a recovered machine; will retry");
            sleep(backoff.next_delay()).await;
        }
    }

    async fn resume(&self, id: MachineId, kept: &Kept, prefers_old_node: bool) -> Result<(), OperationError> {
        let _slot = self.slots.acquire().await;
        let state = self.local.member()?.read().await?;
        if !is_promoted(&state, id, kept) {
            return Ok(());
        }

        // Clients know the ports of a machine by the address of its node.
        let record = record_of(&state.paused[&id])?;
        let is_open = |name: &String| state.nodes.values().any(|node| node.facts.name.as_str() == name && node.is_open());
        let old_node = recovery_of(&record).and_then(|event| event.source).filter(is_open);
        let on = old_node.filter(|_| prefers_old_node && !record.terms.publish.is_empty());

        self.pauses.resume(id, &ResumeRequest { on, lifetime_ms: None }).await.map(drop)
    }

    /// Stops protecting the machines of which this node has no save, because they were killed or its store has lost that.
    async fn decline_unsaved(&self, member: &Membership, state: &State, seen: &Seen) -> Result<(), OperationError> {
        let unsaved = seen.keys().filter(|id| self.standby.saves.latest(**id).is_none());
        let machines: Vec<(MachineId, Epoch)> =
            unsaved.map(|id| (*id, state.owned[id].epoch)).take(MACHINES_PER_ENTRY).collect();

        if !machines.is_empty() && member.consensus.leader().is_some() {
            member.propose_with(None, Command::Unprotect { node: member.node(), machines }).await?;
        }
        Ok(())
    }

    /// Removes the saves for which the log can no longer make this node the standby.
    async fn remove_unneeded(&self, member: &Membership, state: &State) -> Result<(), OperationError> {
        let authority = member.authority_digest();
        let era = member.cluster_digest();

        let unneeded = self.standby.saves.select(|id, kept| {
            let is_outdated = match state.owned.get(&id) {
                _ if kept.order.era != era => true,
                Some(listed) => listed.epoch > kept.order.epoch,
                None => state.epoch >= kept.order.epoch,
            };
            kept.authority == authority && state.standby_of(id) != Some(member.node()) && is_outdated
        });
        if unneeded.is_empty() {
            return Ok(());
        }

        let saves = Arc::clone(&self.standby.saves);
        Ok(self.local.host().work(move |_| saves.remove_unneeded(&unneeded)).await?)
    }
}

/// Turns the writable mounts into copy-on-write ones whose locks a machine has lost since its save, as by a detach that was not
/// acknowledged. Its image has them that way.
fn give_up_lost_locks(state: &State, record: &mut Record) {
    let id = record.id;
    let is_locked =
        |name: &str, digest: Digest| FullName::parse(name).is_ok_and(|name| state.volumes.may_recover(&name, id, digest));
    record.written_versions.retain(|name, digest| is_locked(name, *digest));

    for mount in record.terms.volumes.iter_mut().filter(|mount| mount.is_persistent()) {
        if !record.written_versions.contains_key(&mount.name) {
            tracing::warn!(machine = %id, volume = %mount.name, "a recovered machine has a private copy of a volume that it has released");
            mount.mode = VolumeMode::Cow;
        }
    }
}

fn is_promoted(state: &State, id: MachineId, kept: &Kept) -> bool {
    state.paused.get(&id).is_some_and(|paused| paused.image == kept.image)
}

/// Returns the event with which the history of a recovered machine ends.
fn recovery_of(record: &Record) -> Option<Event> {
    record.history.as_ref()?.events.last().map(|event| Event::clone(event))
}

fn warn(id: MachineId, error: &node::NodeError) {
    tracing::error!(machine = %id, %error, remedy = error.remedy(), "cannot recover a machine; will retry at the next start");
}
