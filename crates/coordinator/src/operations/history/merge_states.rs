//! Records merges, and keeps the files that each has taken as a hidden template: the common ancestor of later merges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::ErrorCode;
use api::wire::{Effect, Event, EventKind, History};
use control::catalog::names;
use node::NodeError;
use node::history::{self, Merged};
use node::settings::Record;
use types::{FullName, MachineId};
use uuid::Uuid;

use super::peers::{HistoryRequest, history_in};
use super::sides::Place;
use crate::operations::{OperationError, Operations};

/// Number of states that a node outside a cluster keeps for each pair of machines, as a cluster does.
const PAIR_STATES_MAX: usize = 32;
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the ID under which the states of merges between two lines count towards the limit on a machine's checkpoints.
pub(super) fn pair_of(one: Uuid, other: Uuid) -> MachineId {
    MachineId::from_uuid(Uuid::from_u128(one.as_u128() ^ other.as_u128()))
}

impl Operations {
    /// Returns a machine's history, and a new ID for its present state. That ID comes from the clock of the machine's node, since
    /// it is compared with those of the machine's branches and checkpoints.
    pub(super) async fn mark(&self, (id, node): Place) -> Result<(History, Uuid), OperationError> {
        let marked = if node == self.node_id() {
            Some(self.mark_here(id).await?)
        } else {
            self.send_history_order(node, &HistoryRequest::Mark(id)).await.ok().flatten()
        };
        if let Some(record) = marked {
            let mut history = history_in(&record);
            let state = history.events.pop().map_or_else(Uuid::now_v7, |event| event.id);
            return Ok((history, state));
        }
        // An older node does not know that order.
        let record = self.send_history_order(node, &HistoryRequest::Describe(id.to_string(), None)).await?;
        Ok((history_in(&record.ok_or_else(|| NodeError::UnknownMachine { id: id.to_string() })?), Uuid::now_v7()))
    }

    /// Returns a machine's record, with one more event in its history.
    pub(super) async fn mark_here(&self, id: MachineId) -> Result<Record, OperationError> {
        let mut record =
            self.host().run_read_only(move |service| service.machines().full_record(&id.to_string(), None)).await?;
        if let Some(history) = &mut record.history {
            history.events.push(history::event(EventKind::Checkpoint, id, None).into());
        }
        Ok(record)
    }

    /// Adds a merge to the history of its target. Without `merged`, or on an older node, that is only the event.
    pub(super) async fn record_merge(
        &self,
        node: types::NodeId,
        event: Event,
        effects: Vec<Effect>,
        merged: Option<Merged>,
    ) -> Result<(), OperationError> {
        let mut result = Ok(());
        if let Some(merged) = merged {
            result =
                self.add_to_history(node, HistoryRequest::AddMerge(event.clone(), effects.clone(), Box::new(merged))).await;
            if result.is_ok() {
                return result;
            }
        }
        self.add_to_history(node, HistoryRequest::AddEvent(event, effects)).await.and(result)
    }

    async fn add_to_history(&self, node: types::NodeId, order: HistoryRequest) -> Result<(), OperationError> {
        let machines = self.host().service().machines();
        match order {
            HistoryRequest::AddMerge(event, effects, merged) if node == self.node_id() => {
                Ok(machines.add_merge(event, &effects, *merged)?)
            }
            HistoryRequest::AddEvent(event, effects) if node == self.node_id() => Ok(machines.add_event(event, &effects)?),
            order => self.send_history_order(node, &order).await.map(drop),
        }
    }

    /// Saves a temporary machine as a state of a merge's source.
    pub(super) async fn save_merge_state(&self, (id, node): Place, state: Uuid, pair: MachineId) -> Result<(), OperationError> {
        if node == self.node_id() {
            return self.save_merge_state_here(id, state, pair).await;
        }
        self.send_history_order(node, &HistoryRequest::SaveMergeState(id, state, pair)).await.map(drop)
    }

    pub(super) async fn save_merge_state_here(
        &self,
        id: MachineId,
        state: Uuid,
        pair: MachineId,
    ) -> Result<(), OperationError> {
        let machine = self.known_here(id)?;
        let is_member = self.member().is_ok();
        if is_member && !self.state_with_histories().await?.histories.has_room_for_merge_state(&machine.tenant) {
            let message = format!("tenant {} is close to its limit on checkpoints", machine.tenant);
            let remedy = "remove checkpoints that are no longer needed (farfork checkpoint --remove)";
            return Err(OperationError::new(ErrorCode::QuotaExceeded, message, remedy));
        }
        self.check_storage_quota(&machine.tenant).await?;
        self.until_settled(machine.image).await?;
        let name = names::checkpoint(&machine.tenant, state);
        let named = name.clone();
        let saving =
            self.make_image(&name, move |service| service.admit_snapshot(id).and_then(|()| service.snapshot(id, &named)));
        // Most states are never read again, so they are kept only in the store.
        self.release_image(saving.await?.image.facts.id).await?;
        if is_member {
            // Without a history, the entry is not listed as a checkpoint.
            self.add_checkpoint(state, machine.tenant.clone(), Some(pair), String::new().into()).await?;
        } else {
            tokio::spawn(self.clone().sweep_merge_states(state));
        }
        Ok(())
    }

    /// Removes the states that no machine needs, on a node outside a cluster. Ends when `newest` is one of them.
    async fn sweep_merge_states(self, newest: Uuid) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            // A merge is recorded before its state is saved, so the store is listed first.
            let stored = self.stored_states();
            let needed = self.needed_states();
            for (state, name) in stored {
                if !needed.contains(&state)
                    && let Err(error) = self.remove_if_present(&self.own_caller(), &name).await
                {
                    tracing::debug!(%name, %error, "cannot remove the state of a merge");
                }
            }
            if !needed.contains(&newest) {
                return;
            }
        }
    }

    fn stored_states(&self) -> Vec<(Uuid, FullName)> {
        let entries = self.host().service().images().store().into_iter().flat_map(|store| store.entries());
        entries.filter_map(|entry| Some((names::checkpoint_id(&entry.name.name)?, entry.name))).collect()
    }

    fn needed_states(&self) -> BTreeSet<Uuid> {
        let mut of_pairs: BTreeMap<MachineId, BTreeSet<Uuid>> = BTreeMap::new();
        let machines = self.host().service().machines().all();
        for machine in machines.iter().filter(|machine| machine.is_live()) {
            for link in &machine.history.merges.links {
                of_pairs.entry(pair_of(link.from.line, link.to.line)).or_default().insert(link.from.state);
            }
        }
        of_pairs.into_values().flat_map(|states| states.into_iter().rev().take(PAIR_STATES_MAX)).collect()
    }
}
