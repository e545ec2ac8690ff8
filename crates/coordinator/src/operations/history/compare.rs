//! Diffs and merges. A temporary machine with the files of the old side does the work, and this node passes bytes between its
//! agent and those of the other sides.

use agent::compare::{self, CompareRequest, Scope};
use agent::protocol::{FromAgent, REVISION_COMPARE, ToAgent};
use api::Caller;
use api::wire::{DiffAnswer, DiffRequest, Effect, EventKind, MergeAnswer, MergeRequest, MergeSide};
use node::guest::client::GuestError;
use node::history;

use super::peers::{COMPARE_TIMEOUT, HistoryOrder};
use super::report::Report;
use super::sides::{Files, Place, Side};
use crate::operations::guest::{Agent, round_trip};
use crate::operations::history_error::HistoryError;
use crate::operations::whereabouts::run_to_completion;
use crate::operations::{OperationError, Operations};

/// Limits on the paths and on the patterns of a request: their number, and the size of each in bytes.
const SCOPE_ENTRIES_MAX: usize = 64;
const SCOPE_ENTRY_BYTES_MAX: usize = 480;
const REPEATED_MERGE: &str = "the source was merged before, and the ancestor is still the same: changes that either side has \
    undone since are not noticed. Take a checkpoint of the source at each merge, and name it as the base of the next";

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

fn check_tenants(one: &Side, other: &Side) -> Result<(), OperationError> {
    let different = || OperationError::Invalid(format!("{} and {} belong to different tenants", one.given, other.given));
    if one.tenant == other.tenant { Ok(()) } else { Err(different()) }
}

impl Operations {
    /// Compares the files of two sides.
    ///
    /// # Errors
    /// Fails if a side is not found or is no Linux guest, or if the result is too large.
    pub async fn diff(&self, caller: &Caller, request: DiffRequest) -> Result<DiffAnswer, OperationError> {
        let work = CompareRequest::Diff { scope: scope(request.paths, request.exclude)?, with_patches: request.patch };
        let new = self.find_side(caller, &request.new).await?;
        let (old, effects) = match (&request.old, &new.history) {
            (Some(old), _) => {
                let old = self.find_side(caller, old).await?;
                let effects = history::difference(effects_of(&new), effects_of(&old));
                (old, effects)
            }
            (None, Some(own)) => {
                let origin = history::origin(own).ok_or_else(|| HistoryError::AncestorGone(new.given.clone()))?;
                (new.at(origin), history::effects_since_origin(own))
            }
            (None, None) => {
                return Err(OperationError::Invalid(format!("template {} has no parent: name both sides", new.given)));
            }
        };
        check_tenants(&old, &new)?;
        Ok(DiffAnswer { changes: self.compare(old, new, None, work).await?.changes, effects })
    }

    /// Merges the files of a side into a running machine.
    ///
    /// # Errors
    /// Fails if a side or the common ancestor is not found, or the files cannot be written. Conflicts are no error.
    pub async fn merge(&self, caller: &Caller, request: MergeRequest) -> Result<MergeAnswer, OperationError> {
        let winner =
            request.prefer.map(|side| if side == MergeSide::Ours { compare::Side::Ours } else { compare::Side::Theirs });
        let work = CompareRequest::Merge { scope: scope(request.paths, request.exclude)?, winner, is_dry_run: request.dry_run };
        let (source, found) =
            tokio::try_join!(self.find_side(caller, &request.source), self.find_with_history(caller, &request.into))?;
        let place @ (into, node) = (found.0.id, found.1);
        let target = Side::of_machine(&request.into, found);
        let source_id = match &source.files {
            Files::Machine((id, _)) if *id == into => {
                return Err(HistoryError::Unfit { action: "merge", id: into, why: "it is both sides" }.into());
            }
            Files::Machine((id, _)) => id.to_string(),
            _ => source.given.clone(),
        };
        let mut past = target.history.iter().flat_map(|history| &history.events);
        let is_repeated = past.any(|event| event.kind == EventKind::Merge && event.source.as_ref() == Some(&source_id));
        let warning = (is_repeated && request.base.is_none()).then(|| REPEATED_MERGE.to_owned());
        let base = match &request.base {
            Some(base) => self.find_side(caller, base).await?,
            None => {
                let histories = source.history.as_ref().zip(target.history.as_ref());
                let ancestor = histories.and_then(|(theirs, ours)| match source.files {
                    Files::Template(_) => history::ancestor_with_checkpoint(theirs, ours),
                    _ => history::common_ancestor(theirs, ours),
                });
                source.at(ancestor.ok_or_else(|| HistoryError::Unrelated(source.given.clone(), target.given.clone()))?)
            }
        };
        check_tenants(&source, &target).and_then(|()| check_tenants(&base, &target))?;
        let (effects, inherited) =
            (history::difference(effects_of(&source), effects_of(&target)), effects_of(&source).to_vec());
        let own = self.clone();
        run_to_completion(async move {
            let Report { changes, conflicts, .. } = own.compare(base, source, Some(place), work).await?;
            let is_applied = conflicts.is_empty() && !request.dry_run;
            if is_applied {
                let order = HistoryOrder::AddEvent(history::event(EventKind::Merge, into, Some(source_id)), inherited);
                let added = if node == own.node_id() {
                    own.handle_history_order(order).await
                } else {
                    own.send_history_order(node, &order).await
                };
                added.map_or_else(|error| tracing::warn!(machine = %into, %error, "cannot record a merge"), drop);
            }
            Ok(MergeAnswer { into, is_applied, changes, conflicts, effects, warning })
        })
        .await
    }

    /// Has a temporary machine with the files of `old` carry out `work`.
    async fn compare(
        &self,
        old: Side,
        new: Side,
        target: Option<Place>,
        work: CompareRequest,
    ) -> Result<Report, OperationError> {
        let own = self.clone();
        run_to_completion(async move {
            let mut temporary = Vec::new();
            let comparing = async {
                let is_writing = matches!(work, CompareRequest::Merge { is_dry_run: false, .. });
                let (source, is_running) = match &new.files {
                    Files::Machine(place) => (*place, true),
                    _ => (own.inspect(&new).await.inspect(|place| temporary.push(*place))?, false),
                };
                let serving = async {
                    let from_source = own.serve_files(source, is_running && is_writing, false);
                    let Some(target) = target else { return Ok(vec![from_source.await?]) };
                    let from_target = own.serve_files(target, is_writing, is_writing);
                    // Machines are stopped in the order of their IDs, so that two merges cannot wait for each other.
                    if source < target {
                        return Ok(vec![from_source.await?, from_target.await?]);
                    }
                    let of_target = from_target.await?;
                    Ok::<_, OperationError>(vec![from_source.await?, of_target])
                };
                let (worker, sides) =
                    tokio::join!(async { own.inspect(&old).await.inspect(|place| temporary.push(*place)) }, serving);
                let (sides, worker) = (sides?, own.connect(worker?).await?);
                match relay(worker, sides, work).await {
                    Err(HistoryError::Disconnected) if is_writing => Err(HistoryError::MergeInterrupted.into()),
                    result => Ok(result?),
                }
            };
            let timed_out = HistoryError::Guest {
                message: format!("comparing the files has taken more than {} minutes", COMPARE_TIMEOUT.as_secs() / 60),
                remedy: "narrow it with --path or --exclude",
            };
            let result = tokio::time::timeout(COMPARE_TIMEOUT, comparing).await.unwrap_or(Err(timed_out.into()));
            own.discard(temporary).await;
            result
        })
        .await
    }

    async fn connect(&self, (id, node): Place) -> Result<Agent, OperationError> {
        Ok(Agent::pipelined(self.agent(node, id).await?).await.map_err(HistoryError::from)?)
    }

    /// Connects to a machine's agent, which then serves its files until the connection is dropped.
    async fn serve_files(&self, place: Place, stops_processes: bool, is_writable: bool) -> Result<Agent, OperationError> {
        let mut agent = self.connect(place).await?;
        let starting = async {
            if agent.revision().await? < REVISION_COMPARE {
                return Err(GuestError::Older("cannot compare files"));
            }
            round_trip(&mut agent, &ToAgent::Compare(CompareRequest::Serve { stops_processes, is_writable })).await
        };
        starting.await.map_err(HistoryError::from)?;
        Ok(agent)
    }
}

/// Sends `work` to the worker, and passes bytes between it and the sides until it is done.
async fn relay(mut worker: Agent, sides: Vec<Agent>, work: CompareRequest) -> Result<Report, HistoryError> {
    worker.sender.send(&ToAgent::Compare(work)).await?;
    let (mut senders, receivers): (Vec<_>, Vec<_>) = sides.into_iter().map(|side| (side.sender, side.receiver)).unzip();
    let to_worker = &tokio::sync::Mutex::new(worker.sender);
    let responses = (0..).zip(receivers).map(|(side, mut receiver)| async move {
        while let FromAgent::Data(data) = receiver.receive().await? {
            to_worker.lock().await.send(&ToAgent::Relay { side, data }).await?;
        }
        Err::<(), _>(GuestError::Unexpected)
    });
    let requests = async {
        let mut report = Report::default();
        loop {
            match worker.receiver.receive().await? {
                FromAgent::Relay { side, data } => {
                    senders.get_mut(usize::from(side)).ok_or(GuestError::Unexpected)?.send(&ToAgent::Data(data)).await?;
                }
                FromAgent::Done => return Ok(report),
                other => report.add(other)?,
            }
        }
    };
    tokio::select! {
        report = requests => report,
        failed = futures_util::future::try_join_all(responses) => Err(failed.err().unwrap_or(GuestError::Unexpected).into()),
    }
}
