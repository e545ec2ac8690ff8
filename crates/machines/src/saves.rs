//! Saves the machines of a stopping node to its own store, and records them in the log as paused (decision 65).
//!
//! ```text
//!  needs no quorum    stop ─▶ save ─▶ write the note
//!  needs a quorum     publish its volumes ─▶ log: Add ─▶ remove the note ─▶ log: GiveBack
//! ```
//!
//! The second part may follow a restart, a repair or a rejoin. A saved machine runs again only through an ordinary resume.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::ErrorCode;
use api::wire::{ClusterEvent, Lifecycle};
use catalog::Scope;
use control::State;
use control::apply::REMEMBERED;
use control::catalog::names;
use control::command::Command;
use control::state::{HandoverStage, HistoryStep, PauseStep};
use membership::{LocalNode, Membership, OperationError};
use node::lifecycle::Step;
use node::settings::Record;
use node::{MachineGuard, NodeError, Service};
use storage::files::StoredFiles;
use storage::import::{Importer, unused_key};
use storage::paused::PausedImages;
use storage::saved::{RecordedMachine, SavedMachine};
use storage::volumes::{Volumes, recover_writes};
use types::{Digest, FullName, MachineId, Name, Reason};
use uuid::Uuid;

use crate::POLL_INTERVAL;
use crate::error::HistoryError;
use crate::events::event;
use crate::history::Histories;
use crate::locator::Locator;

/// Name of the on-disk record with the [`Preserved`] machines.
pub(crate) const PRESERVED: &str = "paused-at-shutdown";

/// Machines that a shutdown has paused, with the digests of their images. After another pause, a machine has another digest.
pub(crate) type Preserved = BTreeMap<MachineId, Digest>;

/// The cluster's decision on a saved machine.
enum Verdict {
    /// The machine continues from the saved state.
    Continue,
    /// The log has the machine already, or its move has succeeded.
    Obsolete,
    /// The machine has run elsewhere since, so the saved state must not take its ID.
    Superseded,
}

/// Saves machines without a quorum, and hands them to the cluster once there is one.
#[derive(derive_new::new)]
pub struct Saves {
    local: Arc<LocalNode>,
    files: Arc<StoredFiles>,
    paused: Arc<PausedImages>,
    importer: Arc<Importer>,
    volumes: Arc<Volumes>,
    locator: Arc<Locator>,
    histories: Arc<Histories>,
}

impl Saves {
    /// Stops a machine and saves it to this node's store, whatever its tenant's quota. It then stays stopped until
    /// [`Self::leave`]. `paused_with` marks it as part of a group.
    pub(crate) async fn save(&self, guard: &MachineGuard, paused_with: Option<Uuid>) -> Result<SavedMachine, OperationError> {
        let id = guard.id();
        let image = self.local.machine(id)?.image;
        let ended = async {
            while self.local.machine(id).is_ok_and(|machine| machine.is_live()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            settled = self.local.until_settled(image) => settled?,
            () = ended => {}
        }

        // An abandoned move has left the machine stopped, and only the log may let it run again.
        if self.local.machine(id)?.lifecycle == Lifecycle::Moving {
            return self.write(guard, paused_with).await;
        }

        // The note may be written even if this future is dropped, and the machine must not get ahead of it.
        let mut transition = self.local.service().begin(guard, Step::Pause)?;
        transition.fence();
        match self.write(guard, paused_with).await {
            Ok(saved) => Ok(saved),
            Err(error) => self.local.cancel_with(transition, error).await,
        }
    }

    async fn write(&self, guard: &MachineGuard, paused_with: Option<Uuid>) -> Result<SavedMachine, OperationError> {
        let id = guard.id();
        let member = self.local.member()?;
        let machine = self.local.machine(id)?;
        let was_moving = machine.lifecycle == Lifecycle::Moving;
        let mut record = Record { paused_with, ..machine.record() };

        // The hold keeps the image until the note does.
        let _hold = self.files.executor()?.hold(Scope::Paused(id)).await;
        let saving = self.local.change_unlimited(guard, move |service, guard| {
            // The machine may have been resumed before its earlier note could be removed.
            SavedMachine::remove(service.images().store(), id)?;
            let image = service.stop_and_save(guard)?;
            service.unload(&image);
            Ok::<_, NodeError>((image, service.machines().history_of(&machine), service.machines().console_to_keep(id)))
        });
        let (image, history, console) = saving.await??;

        record.history = Some(history);
        record.console = console;
        self.volumes.local_volumes()?.note_written(&mut record).await?;
        let authority = member.authority_digest();
        let was_leased = self.local.machine(id).is_ok_and(|machine| machine.lease.is_some());
        let mut saved = SavedMachine {
            authority,
            node: member.node(),
            image,
            record,
            was_moving,
            is_paused: false,
            was_leased,
            key: Uuid::now_v7(),
        };
        saved.record.saved_bytes = self.local.store().entry(&saved.file()).map(|entry| entry.data_bytes);

        let writing = self.local.run_unlimited(move |service| match saved.write(service.images().store()) {
            // Only the last sync has failed. The next start may find the note, so the machine must not run on.
            Err(_) if SavedMachine::find(service.images().store(), id).is_some() => Ok(saved),
            written => written.map(|()| saved),
        });
        Ok(writing.await??)
    }

    /// Frees a machine that was saved. If a user has killed it meanwhile, it does not come back.
    pub(crate) async fn leave(&self, guard: &MachineGuard, saved: &SavedMachine) -> Result<(), OperationError> {
        let id = guard.id();
        if self.local.change_unlimited(guard, Service::leave).await? != Some(Reason::Killed) {
            return Ok(());
        }

        self.remove_note(id).await?;
        if self.local.member()?.read().await?.paused.contains_key(&id) {
            self.paused.commit_step(id, &saved.image, PauseStep::Remove).await?;
        }
        Ok(())
    }

    /// Records a saved machine as paused, and as taken by this node. It must not have run anywhere since it was saved.
    pub(crate) async fn record(&self, guard: &MachineGuard, saved: &SavedMachine) -> Result<(), OperationError> {
        let id = guard.id();
        let member = self.local.member()?;
        let state = member.read().await?;
        let Some(key) = unused_key(&state, saved.key) else { return self.remove_note(id).await };

        // The log refuses the writes of a paused machine, so they come first.
        let volumes = self.volumes.local_volumes()?;
        volumes.publish_saved(&saved.record).await?;

        // This precedes the entry, since the process may exit at any step.
        let digest = saved.image.digest;
        if !saved.is_paused {
            update_preserved(member, move |preserved| _ = preserved.insert(id, digest)).await;
        }
        let recorded = RecordedMachine { saved: saved.clone(), at: state.time, recovered_by: state.recovered_by };
        if let Err(error) = self.local.host().work(move |service| recorded.write(service.images().store())).await {
            tracing::warn!(machine = %id, %error, "cannot keep a paused machine's record for a recovery");
        }

        let text = serde_json::to_string(&saved.record).expect("a machine record serializes to JSON");
        let step = PauseStep::Add { copies: vec![member.node()], record: text.into() };
        member
            .propose(Some(key), Command::Pause { machine: id, image: saved.image.clone(), node: member.node(), step })
            .await?;
        self.local.event_log().record(event("machine.paused", Lifecycle::Paused, &saved.record));
        tracing::info!(machine = %id, "paused");

        volumes.forget_written(id, &saved.record.terms).await;
        self.remove_note(id).await
    }

    /// Compares a recorded machine with an up-to-date state. If a recovery has lost its entry, it becomes a saved machine again.
    pub(crate) async fn check_recorded(&self, state: &State, recorded: RecordedMachine) -> Result<(), OperationError> {
        let member = self.local.member()?;
        let saved = SavedMachine { was_moving: false, was_leased: false, ..recorded.saved };
        let id = saved.record.id;
        let digest = saved.image.digest;
        if saved.authority != member.authority_digest() {
            return Ok(());
        }

        // A repair or a rejoin loses the list of the machines to resume.
        if state.paused.get(&id).is_some_and(|paused| paused.image == saved.image) {
            if saved.node != member.node() && !saved.is_paused {
                update_preserved(member, move |preserved| _ = preserved.insert(id, digest)).await;
            }
            return Ok(());
        }

        let may_be_lost = state.recovered_by != recorded.recovered_by
            && self.local.store().entry(&saved.file()).is_some()
            && SavedMachine::find(self.local.store(), id).is_none();
        if may_be_lost {
            // Once its key may have expired, nothing shows whether the log has had the entry, and the machine has run since.
            if state.time - recorded.at < REMEMBERED {
                self.local.host().work(move |service| saved.write(service.images().store())).await?;
            } else {
                self.supersede(&saved).await?;
            }
        }
        self.forget_recorded(id, digest).await
    }

    /// Removes the note of a pause that is over.
    pub(crate) async fn forget_recorded(&self, id: MachineId, image: Digest) -> Result<(), OperationError> {
        Ok(self.local.host().work(move |service| RecordedMachine::remove(service.images().store(), id, image)).await?)
    }

    /// Lets any node resume a machine that was recorded.
    pub(crate) async fn release(&self, saved: &SavedMachine) {
        self.paused.release(saved.record.id, &saved.image).await;
    }

    /// Records a machine that has left this node some time ago, if the cluster still allows that.
    pub(crate) async fn record_late(&self, mut saved: SavedMachine) -> Result<(), OperationError> {
        let id = saved.record.id;
        match self.verdict(&saved).await? {
            Verdict::Continue => {}
            Verdict::Obsolete => return self.remove_note(id).await,
            Verdict::Superseded => return self.supersede(&saved).await,
        }

        if !saved.record.written_versions.is_empty() {
            recover_writes(self.volumes.local_volumes()?).await?;
        }

        if let Some(name) = &saved.record.name {
            match self.locator.owners.check_name(&saved.record.tenant, name, Some(id)).await {
                Err(error) if error.api_code() == ErrorCode::NameTaken => {
                    self.report("machine.unnamed", &saved, format!("it continues without its name: {error}"));
                    saved.record.name = None;
                }
                checked => checked?,
            }
        }

        let guard = self.local.lock_machine(id).await;
        self.record(&guard, &saved).await?;
        self.release(&saved).await;
        Ok(())
    }

    /// Its searches ignore saved machines: both nodes of a move may have saved this one, and must not wait for each other.
    async fn verdict(&self, saved: &SavedMachine) -> Result<Verdict, OperationError> {
        let id = saved.record.id;
        let state = self.local.member()?.read().await?;
        if unused_key(&state, saved.key).is_none() || state.paused.get(&id).is_some_and(|paused| paused.image == saved.image) {
            return Ok(Verdict::Obsolete);
        }

        if saved.was_moving {
            match self.end_move(saved, &state).await? {
                Some(HandoverStage::Cancelled) => {}
                Some(HandoverStage::Settled) => return Ok(Verdict::Obsolete),
                _ if self.locator.find_ignoring_saved(id, None).await?.is_some() => return Ok(Verdict::Obsolete),
                _ => return Ok(Verdict::Superseded),
            }
        }

        // While this node was no member, another may have restored the machine from a checkpoint. Its standby may have
        // taken it over, and a user may have killed it there.
        let state = self.local.member()?.read().await?;
        let is_elsewhere = state.owned.get(&id).is_some_and(|listed| !listed.place.is_open_to(self.local.id()))
            || saved.was_leased && !state.is_last_owner(id, self.local.id());
        let runs_here = self.local.machine(id).is_ok_and(|machine| machine.is_live());
        Ok(if is_elsewhere || runs_here { Verdict::Superseded } else { Verdict::Continue })
    }

    /// Cancels the move that a saved machine was in, unless its destination has taken it. Returns the move's last stage, or
    /// `None` if the log has forgotten it.
    async fn end_move(&self, saved: &SavedMachine, state: &State) -> Result<Option<HandoverStage>, OperationError> {
        let id = saved.record.id;
        let mut handovers = state.histories.handovers.iter();
        let last = handovers.rfind(|(_, other)| other.machine == id && other.from == saved.node);
        let Some((handover_id, handover)) = last else { return Ok(None) };

        match handover.stage {
            HandoverStage::Offered => {
                // A destination that has restarted cannot take the offer any more. Under a new ID this node cannot cancel it,
                // but the memory that the destination would need has ended with the old one.
                if state.has_destination(handover) && saved.node == self.local.id() {
                    self.histories.commit_history(HistoryStep::Advance(*handover_id, HandoverStage::Cancelled)).await?;
                }
                Ok(Some(HandoverStage::Cancelled))
            }
            // The destination may still cancel.
            HandoverStage::Taken if state.has_destination(handover) => Err(HistoryError::Contended(id).into()),
            stage => Ok(Some(stage)),
        }
    }

    async fn supersede(&self, saved: &SavedMachine) -> Result<(), OperationError> {
        let template = self.keep_as_template(&saved.file()).await?;
        let node = self.local.member()?.name();
        let message =
            format!("it may have run elsewhere since node {node} saved it; the saved state is the template {template}");
        self.report("machine.superseded", saved, message);
        self.remove_note(saved.record.id).await
    }

    /// Reports the end of a machine whose note is corrupt, and keeps its image. Without its settings, it cannot resume.
    pub(crate) async fn salvage(&self, id: MachineId, file: &FullName) -> Result<(), OperationError> {
        let member = self.local.member()?;
        let is_recorded = member.read().await?.paused.get(&id).is_some_and(|paused| names::paused(id, &paused.image) == *file);

        if !is_recorded {
            let template = self.keep_as_template(file).await?;
            let message =
                format!("its record on node {} is corrupt; its saved state is the template {template}", member.name());
            tracing::error!(machine = %id, "{message}");
            self.local.event_log().record(ClusterEvent {
                machine: Some(id),
                lifecycle: Some(Lifecycle::Ended),
                reason: Some(Reason::NodeLost.code().to_owned()),
                message: Some(message),
                ..ClusterEvent::new("machine.ended", Some(&file.tenant))
            });
        }
        self.remove_note(id).await
    }

    /// Turns a state that cannot continue under its ID into a template, and returns the template's name.
    async fn keep_as_template(&self, file: &FullName) -> Result<FullName, OperationError> {
        let opened = file.clone();
        let image = self.local.host().work(move |service| Ok(service.images().store().open_image(&opened)?)).await?;
        let name = Name::parse(&format!("saved-{:.12}", image.digest().to_string())).map_err(NodeError::from)?;
        let template = FullName { tenant: file.tenant.clone(), name };

        Box::pin(self.importer.add_template(&template, &image, None, Uuid::now_v7())).await?;
        self.files.adopt_stored(file).await;
        Ok(template)
    }

    async fn remove_note(&self, id: MachineId) -> Result<(), OperationError> {
        Ok(self.local.run_unlimited(move |service| SavedMachine::remove(service.images().store(), id)).await??)
    }

    fn report(&self, kind: &str, saved: &SavedMachine, message: String) {
        tracing::warn!(machine = %saved.record.id, "{message}");
        let event = event(kind, Lifecycle::Paused, &saved.record);
        self.local.event_log().record(ClusterEvent { lifecycle: None, message: Some(message), ..event });
    }
}

/// Changes the record in one transaction. After a failure, machines stay paused until a user resumes them.
pub(crate) async fn update_preserved(member: &Membership, change: impl FnOnce(&mut Preserved) + Send + 'static) {
    let writing = member.disk.run(move |disk| {
        disk.write(|writing| {
            let mut preserved = writing.record(PRESERVED)?.unwrap_or_default();
            change(&mut preserved);
            writing.put_record(PRESERVED, &preserved)
        })
    });
    if let Err(error) = writing.await {
        tracing::warn!(%error, "cannot record the machines that are paused for a shutdown");
    }
}
