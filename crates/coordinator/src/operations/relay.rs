//! Forwarding of whole requests to the member that has to handle them.

use api::Caller;
use hyper::body::Incoming;
use hyper::{Request, Response};
use node::NodeError;
use types::NodeId;

use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::forward::{Body, Lane};

impl Operations {
    /// Returns the other node that has the machine with this ID or ID suffix, or `None` if this node handles the request. This
    /// node handles its own machines, unknown machines, and requests to kill a paused machine (`is_kill`).
    ///
    /// # Errors
    /// [`ClusterError::Paused`] for any other request about a paused machine; other errors if the search fails.
    pub async fn node_of_machine(&self, caller: &Caller, given: &str, is_kill: bool) -> Result<Option<NodeId>, OperationError> {
        let Ok(member) = self.member() else { return Ok(None) };
        let (looked_up, tenant) = (given.to_owned(), caller.tenant().cloned());
        let is_local = self.host().run_read_only(move |service| {
            Ok(!matches!(service.machines().id_of(&looked_up, tenant.as_ref()), Err(NodeError::UnknownMachine { .. })))
        });
        // If the lookup itself fails, the local handler reports the failure.
        if is_local.await.unwrap_or(true) {
            return Ok(None);
        }
        let node = member.locate(given, caller).await?;
        if node.is_none()
            && !is_kill
            && let Ok(Some(id)) = self.find_paused(caller, given).await
        {
            return Err(ClusterError::Paused(id).into());
        }
        Ok(node)
    }

    /// Forwards an API request to another member, on behalf of the caller.
    ///
    /// # Errors
    /// [`OperationError`] if that node is unreachable or does not respond.
    pub async fn forward_as(
        &self,
        node: NodeId,
        caller: &Caller,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, OperationError> {
        Ok(self.member()?.pass_on(node, caller, request).await?)
    }

    /// Forwards a request that carries its own credentials to another member. Such requests may stay open for long, so they
    /// are spread over several connections.
    ///
    /// # Errors
    /// [`OperationError`] if that node is unreachable or does not respond.
    pub async fn forward_verbatim(
        &self,
        node: NodeId,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, OperationError> {
        request.extensions_mut().insert(Lane::next());
        Ok(self.member()?.send(node, request).await?)
    }
}
