//! Checkpoints. The image of each is a hidden template, which is stored and replicated like any other.
//!
//! The checkpoint of a group is one of each machine, from one instant. Each of these [parts] also serves its machine alone.

pub(crate) mod parts;
mod retention;

use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{Checkpoint, Event, EventKind, ForkPurpose, GroupPart, History, HistoryAnswer, Inheritance};
use control::State;
use control::catalog::names;
use control::command::{NewCheckpoint, Refusal};
use control::state::{self, HistoryStep, ImageKey};
use membership::background::run_to_completion;
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::history::{self, Ancestor};
use node::service::Capture;
use node::settings::Record;
use node::{MachineGuard, NodeError, ShortId};
use serde::{Deserialize, Serialize};
use storage::files::wait_for_copies;
use storage::paused::{entry, record_of};
use storage::templates::{StoredCheckpoint, Templates};
use storage::volumes::Volumes;
use tenants::quotas::Quotas;
use types::{FullName, ImageId, MachineId, Name, Reason, Secret, Tenant};
use uuid::Uuid;

use crate::claims::claims_of;
use crate::error::HistoryError;
use crate::history::{Histories, history_in};
use crate::{batch, captures, standalone};

const MESSAGE_BYTES_MAX: usize = 500;
/// Interval at which a node notes the ends of its machines in their checkpoints, and the leader renews the kept ones.
const RETENTION_INTERVAL: Duration = Duration::from_secs(10);
/// Age at which a kept checkpoint is written again, so that it does not expire.
const RENEWAL_AGE: Duration = Duration::from_hours(3 * 24);

/// A checkpoint of a machine, decoded.
pub(crate) struct Saved {
    pub(crate) tenant: Tenant,
    pub(crate) view: Checkpoint,
    /// Its last event is the checkpoint.
    pub(crate) history: History,
}

/// The image of a checkpoint in this node's store, which the log does not list yet.
pub(crate) struct Stored {
    /// The machine at that instant, with its history and the versions of its volumes.
    pub(crate) record: Record,
    pub(crate) file: StoredCheckpoint,
}

/// The JSON of a checkpoint in the log.
#[derive(Serialize)]
struct Encoded<'a> {
    #[serde(flatten)]
    history: &'a History,
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<&'a Record>,
    /// Whether the machine was ended on purpose after this checkpoint, its newest.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_ended: bool,
}

/// The part of [`Encoded`] that decides whether a checkpoint expires.
#[derive(Deserialize)]
struct WithEnd {
    has_ended: bool,
}

/// The part of [`Encoded`] that only a restore needs. It has the machine's secret, so it must not reach users.
#[derive(Deserialize)]
struct WithRecord {
    record: Record,
}

pub(crate) fn encode(history: &History, record: Option<&Record>, has_ended: bool) -> Secret {
    serde_json::to_string(&Encoded { history, record, has_ended }).expect("a history and a record serialize to JSON").into()
}

fn has_ended(checkpoint: &state::Checkpoint) -> bool {
    serde_json::from_str::<WithEnd>(checkpoint.history.expose()).is_ok_and(|decoded| decoded.has_ended)
}

/// Returns a later record for a checkpoint. The volumes stay those of its `own` record, since its image has mounted them.
fn with_volumes_of(own: Record, later: &Record) -> Record {
    let mut record = Record { written_versions: own.written_versions, ..later.clone() };
    record.terms.volumes = own.terms.volumes;
    record
}

/// Returns the record of a checkpoint's machine. Older versions saved none, and tasks and temporary machines have none.
pub(crate) fn record_in(state: &State, id: Uuid) -> Option<Record> {
    decode_record(&state.histories.checkpoints.get(&id)?.history)
}

/// Returns the machine's record in the encoded history of a checkpoint, if it has one.
#[must_use]
pub fn decode_record(history: &Secret) -> Option<Record> {
    serde_json::from_str::<WithRecord>(history.expose()).ok().map(|decoded| decoded.record)
}

/// Returns the checkpoints that were made of a machine, oldest first.
pub(crate) fn checkpoints_of(state: &State, machine: MachineId) -> impl DoubleEndedIterator<Item = Saved> + '_ {
    let own = state.histories.checkpoints.iter().filter(move |(_, checkpoint)| checkpoint.machine == Some(machine));
    own.filter_map(|(id, checkpoint)| decode(*id, checkpoint))
}

/// Returns whether two records of a machine let it reach the same machines and hosts.
pub(crate) fn has_same_access(one: &Record, other: &Record) -> bool {
    let networks = |record: &Record| Vec::from_iter(record.terms.networks.iter().map(|join| join.name.clone()));
    networks(one) == networks(other) && one.is_connected == other.is_connected && one.terms.egress == other.terms.egress
}

/// Decodes a checkpoint. Returns `None` for the state at a branch.
fn decode(id: Uuid, checkpoint: &state::Checkpoint) -> Option<Saved> {
    let (machine, tenant) = (checkpoint.machine?, checkpoint.tenant.clone());
    let history: History = serde_json::from_str(checkpoint.history.expose()).ok()?;
    let (event, template) = (history.events.last()?, names::checkpoint(&tenant, id).to_string());
    let view = Checkpoint { id, machine, unix_ms: event.unix_ms, message: event.message.clone(), template };
    Some(Saved { tenant, view, history })
}

/// Finds a caller's checkpoint by its ID or ID suffix.
pub(crate) fn find_checkpoint(state: &State, caller: &Caller, given: &str) -> Result<Saved, OperationError> {
    let short = ShortId::parse(given).map_err(NodeError::from)?;
    let all =
        state.histories.checkpoints.iter().filter(|(id, checkpoint)| short.matches(id) && caller.sees(&checkpoint.tenant));
    let mut found: Vec<Saved> = all.filter_map(|(id, checkpoint)| decode(*id, checkpoint)).take(8).collect();
    if found.len() > 1 {
        let candidates = found.iter().map(|saved| saved.view.id.to_string()).collect();
        return Err(NodeError::Ambiguous { given: given.to_owned(), candidates }.into());
    }
    Ok(found.pop().ok_or_else(|| HistoryError::UnknownCheckpoint(given.to_owned()))?)
}

/// Returns the checkpoints that must go before this one is recorded.
fn to_drop(state: &State, id: Uuid, tenant: &Tenant, machine: Option<MachineId>) -> Result<Vec<Uuid>, OperationError> {
    let mut dropped = state.histories.merge_states_to_drop(tenant);
    if !state.histories.checkpoints.contains_key(&id) {
        dropped.extend(retention::to_rotate(state, tenant, machine)?);
    }
    Ok(dropped)
}

/// Saves, lists and removes checkpoints.
#[derive(derive_new::new)]
pub struct Checkpoints {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    templates: Arc<Templates>,
    volumes: Arc<Volumes>,
    histories: Arc<Histories>,
}

impl Checkpoints {
    /// Saves a checkpoint of a machine of this node, which keeps running. Returns once other nodes have their copies.
    ///
    /// # Errors
    /// Fails if the machine is not running or cannot be saved, outside a cluster, or without a quorum.
    pub async fn checkpoint(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        message: Option<String>,
    ) -> Result<Checkpoint, OperationError> {
        let id = self.local.service().machines().id_of(given, caller.tenant())?;
        let this = Arc::clone(self);
        let saving = async move {
            let guard = this.histories.locator().lock_here(id).await?;
            this.save(from_ref(&guard), message, false).await
        };
        Ok(self.save_with_copies(saving).await?.remove(0))
    }

    /// Runs a call of [`Self::save`] to its end, and waits until other nodes have their copies. Their wait needs no lock.
    pub(crate) async fn save_with_copies(
        &self,
        saving: impl Future<Output = Result<Vec<(Checkpoint, FullName)>, OperationError>> + Send + 'static,
    ) -> Result<Vec<Checkpoint>, OperationError> {
        self.histories.read_state().await?;
        let (checkpoints, names): (Vec<Checkpoint>, Vec<FullName>) = run_to_completion(saving).await?.into_iter().unzip();

        // The machine's history has the checkpoint, and a later recovery must not lose that.
        let protector = &self.histories.locator().protector;
        let holds = batch::complete(checkpoints.iter().map(|checkpoint| protector.hold(checkpoint.machine)));
        let (copied, held) = tokio::join!(batch::complete(names.iter().map(|name| wait_for_copies(&self.local, name))), holds);

        copied?;
        if let Err(error) = held {
            tracing::warn!(%error, "a checkpoint is saved, but the standby of its machine may lack it");
        }
        Ok(checkpoints)
    }

    /// Saves checkpoints of machines at one instant, all or none. Returns each with the name of its image.
    pub(crate) async fn save(
        &self,
        guards: &[MachineGuard],
        message: Option<String>,
        is_group: bool,
    ) -> Result<Vec<(Checkpoint, FullName)>, OperationError> {
        if message.as_ref().is_some_and(|message| message.len() > MESSAGE_BYTES_MAX) {
            return Err(OperationError::Invalid(format!("the message is longer than {MESSAGE_BYTES_MAX} bytes")));
        }
        batch::complete(guards.iter().map(|guard| self.prepare(guard.id()))).await?;

        let mut events = Vec::<Event>::new();
        for guard in guards {
            let mut event = Event { message: message.clone(), ..history::event(EventKind::Checkpoint, guard.id(), None) };
            if is_group {
                let id = events.first().unwrap_or(&event).id;
                let networks = self.local.machine(guard.id())?.terms.networks.iter().map(|join| join.name.clone()).collect();
                event.group = Some(GroupPart { id, machines: guards.len(), networks });
            }
            events.push(event);
        }

        let ids = Vec::from_iter(events.iter().map(|event| event.id));
        let stored = self.store(guards, &ids).await?;

        // Each entry makes room for one checkpoint, so they must not be concurrent.
        let mut saved = Vec::new();
        let mut failure = None;
        for ((guard, event), stored) in guards.iter().zip(&events).zip(stored) {
            match self.record(guard, event, stored).await {
                Ok(checkpoint) => saved.push(checkpoint),
                Err(error) => {
                    failure = Some(error);
                    break;
                }
            }
        }

        if failure.is_none() {
            failure = self.add_events(guards, events).err().map(OperationError::from);
        }
        let Some(error) = failure else { return Ok(saved) };

        // The request fails, so it must not leave a checkpoint.
        for (checkpoint, name) in saved {
            self.remove_saved(&name.tenant, checkpoint.id).await?;
        }
        Err(error)
    }

    /// Adds the events of checkpoints to the histories of their machines. Fails only if all have ended meanwhile.
    fn add_events(&self, guards: &[MachineGuard], events: Vec<Event>) -> Result<(), NodeError> {
        let added =
            guards.iter().zip(events).map(|(guard, event)| self.local.service().machines().add_event(guard, event, &[]));
        added.reduce(Result::or).unwrap_or(Ok(()))
    }

    /// Checks that a machine may have another checkpoint.
    async fn prepare(&self, id: MachineId) -> Result<(), OperationError> {
        let machine = self.local.machine(id)?;
        self.volumes.check_copyable(&machine).await?;
        self.quotas.check_storage_quota(&machine.tenant).await?;
        retention::to_rotate(&self.local.stale_state(), &machine.tenant, Some(id))?;
        self.local.until_settled(machine.image).await?;

        // After a crash, the checkpoint can be rolled back to and merged, but the state at the branch is gone.
        self.keep_branch_state(id).await;
        Ok(())
    }

    /// Captures machines at one instant, and stores their images as those of the checkpoints `ids`.
    pub(crate) async fn store(&self, guards: &[MachineGuard], ids: &[Uuid]) -> Result<Vec<Stored>, OperationError> {
        let machines = Vec::from_iter(guards.iter().map(MachineGuard::id));
        let admitting = self.local.host().run_mutating(move |service| {
            service.admit_captures(&machines, 0)?;
            machines.iter().map(|id| service.machines().full_record(*id)).collect::<Result<Vec<Record>, NodeError>>()
        });
        let records = admitting.await?;

        let captures = captures::at_once(&self.local, guards, false).await?;
        let members = records.into_iter().zip(ids).zip(captures.clone());
        let stored = batch::complete(members.map(|((record, id), capture)| self.store_capture(record, *id, capture))).await;
        if stored.is_err() {
            captures::discard(&self.local, captures).await;
        }
        stored
    }

    async fn store_capture(&self, mut record: Record, id: Uuid, capture: Capture) -> Result<Stored, OperationError> {
        let name = names::checkpoint(&record.tenant, id);
        let named = name.clone();
        let saving = self.templates.store_checkpoint(&name, move |service| {
            service.save_capture(&capture, &named, true)?;
            Ok(service.images().image(&capture.image().to_string())?.image.facts.volumes)
        });
        let (mounts, file) = saving.await?;

        if self.local.machine(record.id)?.purpose.is_user() {
            self.volumes.local_volumes()?.record_checkpoint(&mut record, &mounts).await?;
        }
        Ok(Stored { record, file })
    }

    /// Records the checkpoint of one machine in the log.
    async fn record(
        &self,
        guard: &MachineGuard,
        event: &Event,
        stored: Stored,
    ) -> Result<(Checkpoint, FullName), OperationError> {
        let machine = guard.id();
        let history = history::with_event(&history_in(&stored.record), event.clone());
        let record = Record { history: None, ..stored.record };
        let is_user = self.local.machine(machine)?.purpose.is_user();
        self.publish(stored.file, event.id, &record.tenant, machine, encode(&history, is_user.then_some(&record), false))
            .await?;

        let name = names::checkpoint(&record.tenant, event.id);
        let message = event.message.clone();
        Ok((Checkpoint { id: event.id, machine, unix_ms: event.unix_ms, message, template: name.to_string() }, name))
    }

    /// Saves a running machine that another is about to replace, as a checkpoint. Outside a cluster, which has no checkpoints, it
    /// becomes a template, whose name is returned.
    pub(crate) async fn save_replaced(&self, guard: &MachineGuard) -> Result<Option<FullName>, OperationError> {
        if self.local.member().is_ok() {
            return self.save(from_ref(guard), None, false).await.map(|_| None);
        }

        let id = guard.id();
        let machine = self.local.machine(id)?;
        self.local.until_settled(machine.image).await?;

        let text = format!("replaced-{}-{}", ShortId::of(id.as_uuid()), ShortId::of(&Uuid::now_v7()));
        let name = FullName { tenant: machine.tenant.clone(), name: Name::parse(&text).map_err(NodeError::from)? };
        let named = name.clone();
        let saving = self.templates.make_template(&name, move |service| {
            service.admit_snapshot(id)?;
            service.snapshot(id, &named, true)?;

            // Such a node frees no image by itself.
            if let Some(digest) = service.images().stored_digest(&named) {
                service.unload(&ImageKey { tenant: named.tenant, digest });
            }
            Ok(())
        });
        saving.await?;
        Ok(Some(name))
    }

    /// Turns the image of a machine that was paused into a checkpoint, and returns that one's ID.
    pub(crate) async fn keep_image(
        &self,
        record: Record,
        image: ImageId,
        message: Option<String>,
    ) -> Result<Uuid, OperationError> {
        let event = Event { message, ..history::event(EventKind::Checkpoint, record.id, None) };
        let id = event.id;
        let name = names::checkpoint(&record.tenant, id);
        let named = name.name.clone();
        let saving = self.templates.store_checkpoint(&name, move |service| service.images().save(&image.to_string(), &named));
        let (_, stored) = saving.await?;

        let history = history::with_event(&history_in(&record), event);
        let record = Record { history: None, paused_with: None, paused_until_unix_ms: None, ..record };
        self.publish(stored, id, &name.tenant, record.id, encode(&history, Some(&record), false)).await?;
        Ok(id)
    }

    /// Keeps checkpoints from expiring for as long as [`retention`] wants them, until the runtime shuts down.
    pub async fn retain(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RETENTION_INTERVAL).await;
            if let Err(error) = self.note_ends().await.and(self.renew_kept().await) {
                tracing::debug!(%error, "cannot update the retention of checkpoints; will retry");
            }
        }
    }

    async fn note_ends(&self) -> Result<(), OperationError> {
        let state = self.local.stale_state();

        for (machine, newest) in retention::newest(&state) {
            let is_outdated = || {
                let exit = self.local.service().machines().known(machine)?.exit;
                let is_ended = exit.is_some_and(|exit| matches!(exit.ended.reason, Reason::Killed | Reason::GuestShutdown));
                (is_ended != has_ended(&state.histories.checkpoints[&newest])).then_some(is_ended)
            };
            if is_outdated().is_none() {
                continue;
            }

            // A pause, a move and a rollback kill the machine too, but not beyond their lock.
            let guard = self.local.lock_machine(machine).await;
            if let Some(is_ended) = is_outdated() {
                self.set_ended(&guard, is_ended).await?;
            }
        }
        Ok(())
    }

    /// Notes in a machine's newest checkpoint whether the machine was ended on purpose. That checkpoint then expires like the others.
    pub(crate) async fn set_ended(&self, guard: &MachineGuard, has_ended: bool) -> Result<(), OperationError> {
        let state = self.histories.read_state().await?;
        let Some(Saved { tenant, view, history }) = checkpoints_of(&state, guard.id()).next_back() else { return Ok(()) };

        let encoded = encode(&history, record_in(&state, view.id).as_ref(), has_ended);
        self.add_checkpoint(view.id, tenant, Some(guard.id()), encoded).await
    }

    async fn renew_kept(&self) -> Result<(), OperationError> {
        let member = self.local.member()?;
        if member.consensus.leader() != Some(member.node()) {
            return Ok(());
        }

        let state = member.consensus.stale();
        let newest = retention::newest(&state);
        for (id, old) in state.histories.checkpoints.iter() {
            // A checkpoint that has been changed or removed since must stay so.
            if old.at + RENEWAL_AGE < state.time
                && retention::is_kept(&newest, *id, old)
                && member.read().await?.histories.checkpoints.get(id) == Some(old)
            {
                self.add_checkpoint(*id, old.tenant.clone(), old.machine, old.history.clone()).await?;
            }
        }
        Ok(())
    }

    /// Removes old checkpoints that are not kept, if recording this one would reach a limit. The log would drop any.
    pub(crate) async fn make_room(&self, id: Uuid, tenant: &Tenant, machine: Option<MachineId>) -> Result<(), OperationError> {
        for old in to_drop(&*self.histories.read_state().await?, id, tenant, machine)? {
            self.histories.commit_history(HistoryStep::RemoveCheckpoint(old)).await?;
        }
        Ok(())
    }

    /// Records a new checkpoint, its image, and the removals that make room for it, in one log entry.
    pub(crate) async fn publish(
        &self,
        stored: StoredCheckpoint,
        id: Uuid,
        tenant: &Tenant,
        machine: MachineId,
        history: Secret,
    ) -> Result<(), OperationError> {
        let dropped = to_drop(&*self.templates.read_to_publish().await?, id, tenant, Some(machine))?;
        self.templates.publish_checkpoint(stored, NewCheckpoint { id, machine, history, dropped }).await
    }

    /// Writes the record of a checkpoint, or of the state of a branch or merge, whose image the cluster already has.
    pub(crate) async fn add_checkpoint(
        &self,
        id: Uuid,
        tenant: Tenant,
        machine: Option<MachineId>,
        history: Secret,
    ) -> Result<(), OperationError> {
        self.make_room(id, &tenant, machine).await?;

        let name = names::checkpoint(&tenant, id);
        self.histories.commit_history(HistoryStep::AddCheckpoint { id, tenant, machine, history }).await?;
        // An image that has had no record for long expires.
        if Membership::template(&*self.local.member()?.read().await?, &name).is_none() {
            self.histories.commit_history(HistoryStep::RemoveCheckpoint(id)).await?;
            return Err(ClusterError::from(Refusal::UnknownTemplate(name.name)).into());
        }
        Ok(())
    }

    /// Returns whether a machine has checkpoints, according to the local replica.
    pub(crate) fn exist_for(&self, id: MachineId) -> bool {
        checkpoints_of(&self.local.stale_state(), id).next().is_some()
    }

    /// Writes a machine's networks, egress rules and lifetime into its checkpoints, so that a restore does not bring back
    /// earlier ones.
    pub(crate) async fn update_saved_terms(&self, guard: &MachineGuard) -> Result<(), OperationError> {
        let id = guard.id();
        let record = self.local.machine(id)?.record();
        let state = self.local.member()?.read().await?;
        let checkpoints: Vec<Saved> = checkpoints_of(&state, id).collect();
        let newest = checkpoints.last().map(|saved| saved.view.id);

        for Saved { tenant, view, history } in checkpoints {
            let Some(old) = record_in(&state, view.id) else { continue };

            // Lifetimes change often, and a write delays a checkpoint's expiry. A restore reads only the newest checkpoint.
            let needs_lifetime = newest == Some(view.id) && old.terms.lifetime_ms != record.terms.lifetime_ms;
            if needs_lifetime || !has_same_access(&old, &record) {
                self.add_checkpoint(view.id, tenant, Some(id), encode(&history, Some(&with_volumes_of(old, &record)), false))
                    .await?;
            }
        }
        Ok(())
    }

    /// Removes a checkpoint, with the other parts if it is of a group.
    ///
    /// # Errors
    /// Fails if the checkpoint is not found, or without a quorum.
    pub async fn remove_checkpoint(&self, caller: &Caller, given: &str) -> Result<Checkpoint, OperationError> {
        let state = self.local.member()?.read().await?;
        let saved = find_checkpoint(&state, caller, given)?;

        // The named part goes last, so that the request can be repeated after a failure.
        let others = parts::all_of(&state, &saved).into_iter().filter(|part| part.view.id != saved.view.id);
        for Checkpoint { id, machine, .. } in Vec::from_iter(others.map(|part| part.view).chain([saved.view.clone()])) {
            self.pass_on_lifetime(&state, machine, id).await?;
            self.remove_saved(&saved.tenant, id).await?;
        }
        Ok(saved.view)
    }

    /// Copies a machine's lifetime from its newest checkpoint, if that is about to be removed, to the one before.
    async fn pass_on_lifetime(&self, state: &State, machine: MachineId, removed: Uuid) -> Result<(), OperationError> {
        let last_two: Vec<Saved> = checkpoints_of(state, machine).rev().take(2).collect();
        if let [newest, previous] = last_two.as_slice()
            && newest.view.id == removed
            && let Some(record) = record_in(state, removed)
            && let Some(old) = record_in(state, previous.view.id)
            && old.terms.lifetime_ms != record.terms.lifetime_ms
        {
            let encoded = encode(&previous.history, Some(&with_volumes_of(old, &record)), false);
            self.add_checkpoint(previous.view.id, previous.tenant.clone(), Some(machine), encoded).await?;
        }
        Ok(())
    }

    async fn remove_saved(&self, tenant: &Tenant, id: Uuid) -> Result<(), OperationError> {
        self.histories.commit_history(HistoryStep::RemoveCheckpoint(id)).await?;
        self.templates.remove_if_present(&self.local.caller(), &names::checkpoint(tenant, id)).await?;
        Ok(())
    }

    /// Returns what the children of a template inherit if it holds a checkpoint: they stay in its lineage.
    pub(crate) async fn inheritance_of(&self, template: &FullName) -> Result<Option<ForkPurpose>, ClusterError> {
        let (Some(id), Ok(member)) = (names::checkpoint_id(&template.name), self.local.member()) else { return Ok(None) };
        let state = member.read().await?;
        let saved = state.histories.checkpoints.get(&id).and_then(|checkpoint| decode(id, checkpoint));
        let record = record_in(&state, id);
        let egress = record.as_ref().map(Record::egress_lists);
        let variables = record.and_then(|record| record.variables);
        let inherited =
            |saved: Saved| Inheritance { parent: saved.view.machine, state: id, history: saved.history, egress, variables };
        Ok(saved.filter(|saved| saved.tenant == template.tenant).map(|saved| ForkPurpose::Branch(inherited(saved).into())))
    }

    /// Saves the state that a machine was branched from, before the machine stops running from it. If that fails, only later
    /// diffs and merges suffer.
    pub(crate) async fn keep_branch_state(&self, id: MachineId) {
        let Ok(machine) = self.local.machine(id) else { return };
        let Some(state) = machine.state_at_branch.filter(|_| self.local.member().is_ok() && machine.class.disk().is_some())
        else {
            return;
        };
        let saving = async {
            // Siblings share the state, so they take turns.
            let _guard = self.local.lock_machine(MachineId::from_uuid(state)).await;
            let (tenant, name) = (machine.tenant.clone(), names::checkpoint(&machine.tenant, state));
            let known = self.histories.read_state().await?.histories.checkpoints.get(&state).map(|known| known.machine);
            if known.flatten().is_some() {
                return Ok(());
            }
            if known.is_none() {
                self.quotas.check_storage_quota(&tenant).await?;
                self.local.until_settled(machine.image).await?;
                let named = name.clone();
                let making = self.templates.make_image(&name, move |service| {
                    service.with_state(&named.tenant, state, |image| service.images().save(&image.to_string(), &named.name))
                });
                match making.await {
                    Ok(_) | Err(OperationError::Cluster(ClusterError::NameTaken(_))) => {}
                    Err(error) => return Err(error),
                }
            }
            self.add_checkpoint(state, tenant, None, String::new().into()).await
        };
        if let Err(error) = saving.await {
            tracing::warn!(machine = %id, %error, "cannot save the state at a machine's branch; merges will need --base");
        }
    }

    /// Returns the history of a running, ended or paused machine. That of a machine that is gone ends at its last checkpoint.
    ///
    /// # Errors
    /// Fails if the machine is not found, or without a quorum.
    pub async fn history(&self, caller: &Caller, given: &str) -> Result<HistoryAnswer, OperationError> {
        let found = self.histories.find_without_waking(caller, given).await;
        let state = match self.local.member() {
            Ok(member) => member.read().await?,
            Err(_) => Default::default(),
        };
        let (id, tenant, history, source) = match found {
            Ok((record, _)) => (record.id, record.tenant.clone(), history_in(&record), record.terms.template()),
            Err(OperationError::Cluster(ClusterError::Paused(id) | ClusterError::PausedAtStop(id))) => {
                let record = match standalone::find(&self.local, id) {
                    Some(saved) => saved.record,
                    None => record_of(&*entry(&state, id)?)?,
                };
                (id, record.tenant.clone(), history_in(&record), record.terms.template())
            }
            Err(unknown @ OperationError::Node(NodeError::UnknownMachine { .. })) => {
                let short = ShortId::parse(given).map_err(NodeError::from)?;
                let is_of = |of: &state::Checkpoint| {
                    caller.sees(&of.tenant) && of.machine.is_some_and(|id| short.matches(id.as_uuid()))
                };
                let last = state.histories.checkpoints.iter().rfind(|(_, checkpoint)| is_of(checkpoint));
                let saved = last.and_then(|(id, checkpoint)| decode(*id, checkpoint)).ok_or(unknown)?;
                (saved.view.machine, saved.tenant, saved.history, None)
            }
            Err(error) => return Err(error),
        };
        let is_listed = |(key, checkpoint): &(&Uuid, &std::sync::Arc<state::Checkpoint>)| {
            checkpoint.machine == Some(id) || history.events.iter().any(|event| event.id == **key)
        };
        let checkpoints =
            state.histories.checkpoints.iter().filter(is_listed).filter_map(|(id, of)| Some(decode(*id, of)?.view));
        let mut events: Vec<Event> = history.events.iter().map(|event| Event::clone(event)).collect();
        for event in events.iter_mut().filter(|event| event.kind == EventKind::Fork) {
            event.message =
                source.clone().or_else(|| crate::names::template_name(&self.local, tenant.as_str(), event.source.as_deref()));
        }
        let claims = claims_of(&state, &tenant, history.root).collect();
        Ok(HistoryAnswer { id, events, checkpoints: checkpoints.collect(), effects: history.effects.to_vec(), claims })
    }

    /// Returns the shortest name of an image.
    fn template_with(&self, state: &State, tenant: &Tenant, digest: types::Digest) -> Option<FullName> {
        let named =
            state.templates.names_of(tenant, digest).map(|name| FullName { tenant: tenant.clone(), name: name.clone() });
        let stored = self.local.store().names_of(tenant, digest).into_iter();
        named.chain(stored.map(|entry| entry.name)).min_by_key(|name| name.name.as_str().len())
    }

    /// Returns the template that holds an earlier state, if there is one.
    pub(crate) fn template_of_ancestor(&self, state: &State, tenant: &Tenant, ancestor: Ancestor) -> Option<FullName> {
        match ancestor {
            Ancestor::Image(digest) => self.template_with(state, tenant, digest),
            // Outside a cluster, only merges save states.
            Ancestor::State(id) if self.local.member().is_err() => {
                let name = names::checkpoint(tenant, id);
                self.local.store().entry(&name).map(|_| name)
            }
            Ancestor::State(id) => {
                state.histories.checkpoints.get(&id).filter(|of| of.tenant == *tenant).map(|_| names::checkpoint(tenant, id))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn checkpoint_with_a_record_still_decodes_as_a_history() {
        let id = MachineId::from_uuid(Uuid::from_u128(1));
        let record = json!({
            "id": id, "tenant": "default", "terms": {"labels": {"a": "b"}}, "secret": "token", "created_unix_ms": 1,
            "memory_bytes": 1, "vcpus": 1, "is_connected": false,
        });
        let record: Record = serde_json::from_value(record).unwrap();
        let history = history::of_fork(id, None);
        for record in [None, Some(&record)] {
            let text = encode(&history, record, false);
            assert_eq!(serde_json::from_str::<History>(text.expose()).unwrap(), history);
            let decoded = serde_json::from_str::<WithRecord>(text.expose()).ok().map(|decoded| decoded.record);
            assert_eq!(decoded.map(|of| of.secret.expose().to_owned()), record.map(|_| "token".to_owned()));
        }
    }
}
