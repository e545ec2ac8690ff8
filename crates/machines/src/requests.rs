//! Serves the requests of other nodes about the history of machines.

use std::sync::Arc;

use membership::background::run_to_completion;
use membership::{LocalNode, OperationError};
use node::settings::Record;

use crate::history::HistoryRequest;
use crate::merges::Merges;
use crate::merges::inspector::Inspector;
use crate::moves::Moves;
use crate::networks::Unit;

/// Dispatches the [`HistoryRequest`]s of other nodes.
#[derive(derive_new::new)]
pub struct HistoryRequests {
    local: Arc<LocalNode>,
    moves: Arc<Moves>,
    inspector: Arc<Inspector>,
    merges: Arc<Merges>,
}

impl HistoryRequests {
    /// Carries out a request from another node.
    ///
    /// # Errors
    /// Fails if the request names a machine that is not here, or cannot be carried out.
    pub async fn handle_history_request(self: &Arc<Self>, request: HistoryRequest) -> Result<Option<Record>, OperationError> {
        let this = Arc::clone(self);
        run_to_completion(async move {
            match request {
                HistoryRequest::Describe(given, tenant) => {
                    let id = this.local.service().machines().id_of(&given, tenant.as_ref())?;
                    let reading = this.local.host().run_read_only(move |service| service.machines().full_record(id));
                    Ok(Some(reading.await?))
                }
                HistoryRequest::Inspect(tenant, state) => this.inspector.inspect_state_here(tenant, state).await,
                HistoryRequest::InspectMachine(id) => this.inspector.inspect_machine_here(id).await.map(Some),
                HistoryRequest::AddEvent(event, effects) => {
                    this.merges.record_merge_here(event, &effects, None).await.map(|()| None)
                }
                HistoryRequest::Mark(id) => this.merges.mark_here(id).await.map(Some),
                HistoryRequest::AddMerge(event, effects, merged) => {
                    this.merges.record_merge_here(event, &effects, Some(*merged)).await.map(|()| None)
                }
                HistoryRequest::SaveMergeState(id, state, pair) => {
                    this.merges.save_merge_state_here(id, state, pair).await.map(|()| None)
                }
                HistoryRequest::Move(id, to) => this.moves.move_with_volumes(&Unit::Machine(id), to, None).await.map(|_| None),
                HistoryRequest::CopyVolumes(terms) => this.moves.copy_volumes(&terms).await.map(|()| None),
                HistoryRequest::ReserveRoom(id, request) => this.moves.reserve_here(id, request).await.map(|()| None),
                HistoryRequest::Receive(arrival) => this.moves.receive(vec![*arrival]).await.map(|()| None),
                HistoryRequest::ReceiveGroup(arrivals) => this.moves.receive(arrivals).await.map(|()| None),
            }
        })
        .await
    }
}
