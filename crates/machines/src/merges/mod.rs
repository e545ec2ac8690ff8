//! Diffs and merges. The files that a merge has taken are kept as the common ancestor of later merges.

mod bases;
pub mod inspector;
mod patch;
mod report;
pub mod survey;
mod workspace;

use std::sync::Arc;

use agent::compare::{self, CompareRequest, Scope};
use api::wire::{DiffAnswer, DiffRequest, Effect, Event, EventKind, History, MergeAnswer, MergeRequest, MergeSide};
use api::{Caller, ErrorCode};
use control::catalog::names;
use membership::background::run_to_completion;
use membership::{LocalNode, OperationError};
use node::NodeError;
use node::history::{self, Merged, pair_of};
use node::settings::Record;
use storage::images::Images;
use storage::templates::Templates;
use tenants::quotas::Quotas;
use types::MachineId;
use types::ancestry::Point;
use uuid::Uuid;

use crate::checkpoints::Checkpoints;
use crate::error::HistoryError;
use crate::guest::Agent;
use crate::history::{COMPARE_TIMEOUT, Histories, HistoryRequest, history_in};
use bases::Pair;
use inspector::{Files, Inspector, Place, Side};
use report::{Report, Reported};
use workspace::{Reader, Workspace};

/// Limits on the paths and on the patterns of a request: their number, and the size of each in bytes.
const SCOPE_ENTRIES_MAX: usize = 64;
const SCOPE_ENTRY_BYTES_MAX: usize = 480;
/// Suffix of an agent's message for `ENOSPC`. A target's errors reach the merging agent as text, without their errno.
const ENOSPC_SUFFIX: &str = "(os error 28)";

/// A merge whose sides have been found.
struct Merge {
    source: Side,
    target: Side,
    place: Place,
    base: Option<Side>,
    scope: Scope,
    winner: Option<compare::Side>,
    is_dry_run: bool,
}

/// The machines of a merge that has run. The source and the target stay stopped while their connections in `sides` are open.
struct Finished {
    base: Reader,
    sides: Vec<Agent>,
    /// The ID of the source's state, if the source is a running machine.
    state: Option<Uuid>,
}

fn scope(paths: Vec<String>, excluded: Vec<String>) -> Result<Scope, OperationError> {
    let fits = |all: &[String]| all.len() <= SCOPE_ENTRIES_MAX && all.iter().all(|text| text.len() <= SCOPE_ENTRY_BYTES_MAX);
    if !fits(&paths) || !fits(&excluded) {
        let message =
            format!("the limit is {SCOPE_ENTRIES_MAX} paths and as many patterns, each of {SCOPE_ENTRY_BYTES_MAX} bytes");
        return Err(OperationError::Invalid(message));
    }
    match paths.iter().find(|path| !path.starts_with('/')) {
        Some(path) => Err(OperationError::Invalid(format!("path {path:?} is not absolute"))),
        None => Ok(Scope { paths, excluded }),
    }
}

fn effects_of(side: &Side) -> &[Effect] {
    side.history.as_ref().map_or(&[], |history| &history.effects)
}

/// Returns the ID of the last rollback or adoption in a history.
fn last_replacement(history: &History) -> Option<Uuid> {
    history.events.iter().rfind(|event| matches!(event.kind, EventKind::Rollback | EventKind::Adopt)).map(|event| event.id)
}

fn check_tenants(one: &Side, other: &Side) -> Result<(), OperationError> {
    if one.tenant == other.tenant {
        return Ok(());
    }
    let message = format!("{} and {} belong to different tenants", one.given, other.given);
    Err(OperationError::new(ErrorCode::BadRequest, message, "choose two sides of one tenant"))
}

fn timed_out() -> OperationError {
    let message = format!("comparing the files has taken more than {} minutes", COMPARE_TIMEOUT.as_secs() / 60);
    HistoryError::Guest { message, remedy: "narrow it with --path or --exclude" }.into()
}

/// Compares and merges the files of machines.
#[derive(derive_new::new)]
pub struct Merges {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    templates: Arc<Templates>,
    images: Arc<Images>,
    histories: Arc<Histories>,
    checkpoints: Arc<Checkpoints>,
    inspector: Arc<Inspector>,
}

impl Merges {
    /// Compares the files of two sides.
    ///
    /// # Errors
    /// Fails if a side is not found or is no Linux guest, or if the result is too large.
    pub async fn diff(&self, caller: &Caller, request: DiffRequest) -> Result<DiffAnswer, OperationError> {
        let scope = scope(request.paths, request.exclude)?;
        let new = self.inspector.find_side(caller, &request.new).await?;
        let (old, effects) = match (&request.old, &new.history) {
            (Some(old), _) => {
                let old = self.inspector.find_side(caller, old).await?;
                let effects = history::difference(effects_of(&new), effects_of(&old));
                (old, effects)
            }
            (None, Some(own)) => {
                let origin = history::origin(own).ok_or_else(|| HistoryError::AncestorGone(new.given.clone()))?;
                (new.at(origin), history::effects_since_origin(own))
            }
            (None, None) => {
                let message = format!("template {} has no parent: name both sides", new.given);
                return Err(OperationError::new(ErrorCode::BadRequest, message, "farfork diff OLD NEW"));
            }
        };
        check_tenants(&old, &new)?;
        let mut workspace = Workspace::new(Arc::clone(&self.inspector));
        let with_patches = request.patch;
        run_to_completion(async move {
            let comparing = Box::pin(compare_sides(&mut workspace, &old, &new, scope, with_patches));
            let result = tokio::time::timeout(COMPARE_TIMEOUT, comparing).await.unwrap_or_else(|_| Err(timed_out()));
            workspace.finish().await;
            result.map(|answer| DiffAnswer { effects, ..answer })
        })
        .await
    }

    /// Merges the files of a side into a running machine.
    ///
    /// # Errors
    /// Fails if a side or the common ancestor is not found, or the files cannot be written. Conflicts are no error.
    pub async fn merge(self: &Arc<Self>, caller: &Caller, request: MergeRequest) -> Result<MergeAnswer, OperationError> {
        let winner =
            request.prefer.map(|side| if side == MergeSide::Ours { compare::Side::Ours } else { compare::Side::Theirs });
        let scope = scope(request.paths, request.exclude)?;
        let (source, found) = tokio::try_join!(
            self.inspector.find_side(caller, &request.source),
            self.histories.find_with_history(caller, &request.into)
        )?;
        let place = (found.0.id, found.1);
        let target = Side::of_machine(&request.into, found);
        if matches!(source.files, Files::Machine((id, _)) if id == place.0) {
            return Err(HistoryError::Unfit { action: "merge", id: place.0, why: "it is both sides" }.into());
        }
        let base = match &request.base {
            Some(base) => Some(self.inspector.find_side(caller, base).await?),
            None => None,
        };
        check_tenants(&source, &target).and_then(|()| check_tenants(base.as_ref().unwrap_or(&source), &target))?;
        let mut merge = Merge { source, target, place, base, scope, winner, is_dry_run: request.dry_run };
        let this = Arc::clone(self);
        run_to_completion(async move {
            let mut workspace = Workspace::new(Arc::clone(&this.inspector));
            let result = Box::pin(this.merge_and_record(&mut workspace, &mut merge)).await;
            workspace.finish().await;
            result
        })
        .await
    }

    async fn merge_and_record(
        self: &Arc<Self>,
        workspace: &mut Workspace,
        merge: &mut Merge,
    ) -> Result<MergeAnswer, OperationError> {
        let merging = tokio::time::timeout(COMPARE_TIMEOUT, self.merge_files(workspace, merge));
        let (mut answer, finished) = merging.await.map_err(|_| timed_out())??;
        if answer.is_applied {
            let recording = tokio::time::timeout(COMPARE_TIMEOUT, self.move_ancestor(workspace, merge, finished));
            if let Err(error) = recording.await.unwrap_or_else(|_| Err(timed_out())) {
                tracing::warn!(machine = %answer.into, %error, "cannot keep the common ancestor after a merge");
                let warning = format!("the files are merged, but the next merge cannot start from this one: {error}");
                answer.warning = Some(answer.warning.take().map(|first| first + ". Also, ").unwrap_or_default() + &warning);
            }
        }
        Ok(answer)
    }

    async fn merge_files(
        &self,
        workspace: &mut Workspace,
        merge: &mut Merge,
    ) -> Result<(MergeAnswer, Finished), OperationError> {
        let source = workspace.read(&merge.source).await?;
        let target = workspace.read(&merge.target).await?;
        workspace.share_volumes(&source, Some(&target));
        let real = workspace.follow_links(&merge.scope, &source).await?;
        merge.scope = scope(real.paths, real.excluded)?;

        let is_writing = !merge.is_dry_run;
        let stops_source = is_writing && matches!(merge.source.files, Files::Machine(_));
        // Machines are stopped in the order of their IDs, so that two merges cannot wait for each other.
        let mut sides = if source.place < target.place {
            let of_source = workspace.serve(&source, stops_source, false).await?;
            vec![of_source, workspace.serve(&target, is_writing, is_writing).await?]
        } else {
            let of_target = workspace.serve(&target, is_writing, is_writing).await?;
            vec![workspace.serve(&source, stops_source, false).await?, of_target]
        };
        // Other merges may have changed the histories while this one waited for its turn.
        let mut state = None;
        if is_writing {
            merge.target.history = Some(self.mark(merge.place).await?.0);
        }
        if stops_source {
            let (history, now) = self.mark(source.place).await?;
            merge.source.history = Some(history);
            state = Some(now);
        }
        let mut warnings = Vec::new();
        let base = match &merge.base {
            Some(base) => workspace.open(base).await?,
            None => {
                let pair = Pair::new(&merge.source, &merge.target)?;
                let scope = workspace.readable(&merge.scope);
                pair.open_base(workspace, &scope, &mut warnings).await?
            }
        };
        let left_out = workspace.left_out(&merge.scope, &base, &source, Some(&target)).await?;
        let incomplete = workspace.incomplete(&merge.scope, &base, &source).await?;
        if workspace.has_old_agent() {
            let missed = "extended attributes, and writes through hard links that are gone";
            warnings.push(format!("the template's agent is too old to merge {missed}; rebuild the template"));
        }

        let work = CompareRequest::Merge { scope: merge.scope.clone(), winner: merge.winner, is_dry_run: merge.is_dry_run };
        let mut report = Report::default();
        if let Err(error) = workspace.run_into(&mut report, &base, &mut sides, work).await {
            return Err(match error.downcast_ref() {
                Some(HistoryError::Guest { message, .. }) if message.ends_with(ENOSPC_SUFFIX) => {
                    // The agent does not always say which file it was writing.
                    let mounts = report.changed_mounts(&workspace.volume_paths()).join(" or ");
                    HistoryError::DiskFull { id: merge.place.0, mounts, detail: message.clone() }.into()
                }
                Some(HistoryError::Disconnected) if is_writing => HistoryError::MergeInterrupted.into(),
                _ => error,
            });
        }
        let Report { changes, conflicts, .. } = report;
        let answer = MergeAnswer {
            into: merge.place.0,
            is_applied: is_writing && conflicts.is_empty(),
            changes: changes.iter().map(Reported::describe).collect(),
            conflicts,
            effects: history::difference(effects_of(&merge.source), effects_of(&merge.target)),
            left_out,
            incomplete,
            warning: (!warnings.is_empty()).then(|| warnings.join(". Also, ")),
        };
        Ok((answer, Finished { base, sides, state }))
    }

    /// Records an applied merge in its target, and keeps the source's files as the base of later merges.
    async fn move_ancestor(&self, workspace: &Workspace, merge: &Merge, finished: Finished) -> Result<(), OperationError> {
        let Finished { base, mut sides, state } = finished;
        let scope = workspace.readable(&merge.scope);
        let merged = merge.record(state, scope);
        let pair = merged.as_ref().map(|merged| pair_of(merged.line, merged.from.line));
        let source = match &merge.source.files {
            Files::Machine((id, _)) => id.to_string(),
            _ => merge.source.given.clone(),
        };
        let event = history::event(EventKind::Merge, merge.place.0, Some(source));
        self.record_merge(merge.place.1, event, effects_of(&merge.source).to_vec(), merged).await?;
        // The target continues.
        sides.truncate(1);
        // A checkpoint is saved already.
        let Some((state, pair)) = state.zip(pair) else { return Ok(()) };
        workspace.copy_into(&mut sides, &base, &merge.scope).await?;
        self.save_merge_state(base.place, state, pair).await
    }

    /// Returns a machine's history, and a new ID for its present state. That ID comes from the clock of the machine's node, since
    /// it is compared with those of the machine's branches and checkpoints.
    async fn mark(&self, (id, node): Place) -> Result<(History, Uuid), OperationError> {
        let marked = if node == self.local.id() {
            Some(self.mark_here(id).await?)
        } else {
            self.histories.send_history_request(node, &HistoryRequest::Mark(id)).await?
        };

        let mut history = history_in(&marked.ok_or_else(|| NodeError::UnknownMachine { id: id.to_string() })?);
        let state = history.events.pop().map_or_else(Uuid::now_v7, |event| event.id);
        Ok((history, state))
    }

    /// Returns a machine's record, with one more event in its history.
    pub(crate) async fn mark_here(&self, id: MachineId) -> Result<Record, OperationError> {
        let mut record = self.local.host().run_read_only(move |service| service.machines().full_record(id)).await?;
        if let Some(history) = &mut record.history {
            history.events.push(history::event(EventKind::Checkpoint, id, None).into());
        }
        Ok(record)
    }

    /// Adds a merge to the history of its target. Without `merged`, that is only the event.
    async fn record_merge(
        &self,
        node: types::NodeId,
        event: Event,
        effects: Vec<Effect>,
        merged: Option<Merged>,
    ) -> Result<(), OperationError> {
        if node == self.local.id() {
            return self.record_merge_here(event, &effects, merged).await;
        }

        let request = match merged {
            Some(merged) => HistoryRequest::AddMerge(event, effects, Box::new(merged)),
            None => HistoryRequest::AddEvent(event, effects),
        };
        self.histories.send_history_request(node, &request).await.map(drop)
    }

    /// Adds a merge to the history of a machine of this node.
    pub(crate) async fn record_merge_here(
        &self,
        event: Event,
        effects: &[Effect],
        merged: Option<Merged>,
    ) -> Result<(), OperationError> {
        let id = event.machine;
        let before = last_replacement(&self.local.machine(id)?.history);
        let guard = self.local.lock_machine(id).await;

        // A rollback or an adoption during the wait has discarded the merged files, so later merges must take them again.
        if last_replacement(&self.local.machine(id)?.history) != before {
            return Ok(());
        }

        let machines = self.local.service().machines();
        match merged {
            Some(merged) => machines.add_merge(&guard, event, effects, merged)?,
            None => machines.add_event(&guard, event, effects)?,
        }

        drop(guard);
        self.histories.locator().protector.hold(id).await
    }

    /// Saves a temporary machine as a state of a merge's source.
    async fn save_merge_state(&self, (id, node): Place, state: Uuid, pair: MachineId) -> Result<(), OperationError> {
        if node == self.local.id() {
            return self.save_merge_state_here(id, state, pair).await;
        }
        self.histories.send_history_request(node, &HistoryRequest::SaveMergeState(id, state, pair)).await.map(drop)
    }

    pub(crate) async fn save_merge_state_here(
        &self,
        id: MachineId,
        state: Uuid,
        pair: MachineId,
    ) -> Result<(), OperationError> {
        let machine = self.local.machine(id)?;
        let is_member = self.local.member().is_ok();
        if is_member && !self.histories.read_state().await?.histories.has_room_for_merge_state(&machine.tenant) {
            let message = format!("tenant {} is close to its limit on checkpoints", machine.tenant);
            let remedy = "remove checkpoints that are no longer needed (farfork checkpoint --remove)";
            return Err(OperationError::new(ErrorCode::QuotaExceeded, message, remedy));
        }
        self.quotas.check_storage_quota(&machine.tenant).await?;
        self.local.until_settled(machine.image).await?;
        let name = names::checkpoint(&machine.tenant, state);
        let named = name.clone();
        let saving = self
            .templates
            .make_image(&name, move |service| service.admit_snapshot(id).and_then(|()| service.snapshot(id, &named, true)));
        // Most states are never read again, so they are kept only in the store.
        self.images.release_image(saving.await?.image.facts.id).await?;
        if is_member {
            // Without a history, the entry is not listed as a checkpoint.
            self.checkpoints.add_checkpoint(state, machine.tenant.clone(), Some(pair), String::new().into()).await?;
        } else {
            self.templates.mark_as_base(&name).await?;
        }
        Ok(())
    }
}

impl Merge {
    /// Returns what the target records of this merge. `None` if the source is a template, which has no history.
    fn record(&self, state: Option<Uuid>, scope: Scope) -> Option<Merged> {
        let theirs = self.source.history.as_ref()?;
        let from = match state {
            Some(state) => Point { state, ..history::head(theirs)? },
            None => history::checkpoint_point(theirs)?,
        };
        let line = history::head(self.target.history.as_ref()?)?.line;
        Some(Merged { line, from, ancestry: history::ancestry(theirs), scope, has_given_base: self.base.is_some() })
    }
}

/// Returns the differences between two sides, without their effects.
async fn compare_sides(
    workspace: &mut Workspace,
    old: &Side,
    new: &Side,
    requested: Scope,
    with_patches: bool,
) -> Result<DiffAnswer, OperationError> {
    let new = workspace.read(new).await?;
    workspace.share_volumes(&new, None);
    let real = workspace.follow_links(&requested, &new).await?;
    let scope = scope(real.paths, real.excluded)?;

    let old = workspace.open(old).await?;
    let left_out = workspace.left_out(&scope, &old, &new, None).await?;
    let mut incomplete = workspace.incomplete(&scope, &old, &new).await?;

    let mut sides = [workspace.serve(&new, false, false).await?];
    let report = workspace.run(&old, &mut sides, CompareRequest::Diff { scope, with_patches }).await?;
    let changes = if with_patches {
        patch::describe_with_patches(workspace, [&old, &new], &report, &mut incomplete).await?
    } else {
        report.changes.iter().map(Reported::describe).collect()
    };
    Ok(DiffAnswer { changes, effects: Vec::new(), left_out, incomplete })
}
