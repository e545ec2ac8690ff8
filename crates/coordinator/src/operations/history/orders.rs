//! Serves the requests of other nodes about the history of machines.

use node::settings::Record;

use super::peers::HistoryRequest;
use crate::operations::whereabouts::run_to_completion;
use crate::operations::{OperationError, Operations};

impl Operations {
    /// Carries out an order from another node.
    ///
    /// # Errors
    /// Fails if the order names a machine that is not here, or cannot be carried out.
    pub async fn handle_history_order(&self, order: HistoryRequest) -> Result<Option<Record>, OperationError> {
        let own = self.clone();
        run_to_completion(async move {
            match order {
                HistoryRequest::Describe(given, tenant) => {
                    let reading =
                        own.host().run_read_only(move |service| service.machines().full_record(&given, tenant.as_ref()));
                    Ok(Some(reading.await?))
                }
                HistoryRequest::Inspect(tenant, state) => own.inspect_state_here(tenant, state).await,
                HistoryRequest::InspectMachine(id) => own.inspect_machine_here(id).await.map(Some),
                HistoryRequest::AddEvent(event, effects) => {
                    Ok(own.host().service().machines().add_event(event, &effects).map(|()| None)?)
                }
                HistoryRequest::Mark(id) => own.mark_here(id).await.map(Some),
                HistoryRequest::AddMerge(event, effects, merged) => {
                    Ok(own.host().service().machines().add_merge(event, &effects, *merged).map(|()| None)?)
                }
                HistoryRequest::SaveMergeState(id, state, pair) => {
                    own.save_merge_state_here(id, state, pair).await.map(|()| None)
                }
                HistoryRequest::Move(id, to) => own.move_from_here(id, to).await.map(|_| None),
                HistoryRequest::Restore(id, checkpoint) => own.restore_here(id, checkpoint).await.map(|()| None),
                HistoryRequest::Receive(arrival) => own.receive(*arrival).await.map(|()| None),
            }
        })
        .await
    }
}
