//! Sends a fork to another node. A single request, `POST /v1/forks`, names the image and the nodes to read it from.
//!
//! Members of the cluster receive it on their API, on behalf of the caller. For a trusted node outside the cluster
//! (`farfork trust`), it is the only request that the node accepts.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{ErrorBody, ForkAnswer, ForkRequest};
use control::place::FETCHES_FIRST;
use membership::capacity::ROOM_TIMEOUT;
use membership::forward::read_whole;
use membership::peers::{self, CallError};
use membership::{ClusterError, Membership, OperationError};
use node::peers::PeerError;
use node::service::remote_fork_timeout;
use node::{NodeAddress, NodeError};
use types::NodeId;

use super::{Forks, first_command, labels};

/// A caller whose rights are raised to those of an admin of all tenants, for one request to another member.
///
/// That request may name the holders of the image, which a tenant's user may not do.
pub(crate) struct Elevated(Caller);

impl Elevated {
    /// Gives the caller the rights of an admin of all tenants. The member that receives the request then cannot check the
    /// caller's original rights. So this node must have checked those rights, and must have chosen the request's image, holders
    /// and tenant itself.
    pub(crate) fn for_checked_request(caller: &Caller) -> Self {
        Self(caller.elevated_for_placement())
    }
}

/// Returns whether a member can open an image by a provisional digest. A node without userfaultfd copies images into its store,
/// which takes only ordinary manifests.
pub(crate) fn opens_provisional(state: &control::State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| !node.facts.labels.contains_key(FETCHES_FIRST))
}

/// Sends a fork to another member. The inner `Err` is the error in that member's response.
pub(crate) async fn send_to_member(
    member: &Membership,
    caller: &Elevated,
    node: NodeId,
    request: &ForkRequest,
) -> Result<Result<ForkAnswer, ErrorBody>, ClusterError> {
    // A template's commands may have to stop, and to become ready again with the volumes or variables.
    let may_restart = !request.terms.volumes.is_empty() || !request.env.is_empty();
    let restart = Duration::from_secs(if may_restart { 180 } else { 0 });
    let wait = if member.consensus.stale().has_running_jobs() { ROOM_TIMEOUT } else { Duration::ZERO };
    let timeout = timeout_of(request) + wait + restart + copy_timeout(&member.consensus.stale(), node, request);
    match member.call(node, &peers::fork(&labels::encode(request), timeout).by(&caller.0), timeout).await {
        Ok(answer) => check_count(answer, request.count).map(Ok).map_err(|detail| ClusterError::NoAnswer { node, detail }),
        Err(CallError::Remote { error, .. }) => Ok(Err(*error)),
        Err(CallError::Cluster(error)) => Err(error),
    }
}

/// Returns the time that a node gets for starting the children, and for running the request's program in them.
fn timeout_of(request: &ForkRequest) -> Duration {
    remote_fork_timeout(request.count) + first_command::timeout(request.exec.as_deref(), request.count)
}

/// Returns the time that a node gets for copying the volumes that a child will write to.
fn copy_timeout(state: &control::State, node: NodeId, request: &ForkRequest) -> Duration {
    const BYTES_PER_SECOND_MIN: u64 = 5 << 20;
    let missing = written_versions(state, request).filter(|version| !version.copies.contains(&node));
    Duration::from_secs(missing.map(|version| version.data_bytes / BYTES_PER_SECOND_MIN).sum())
}

/// Returns the current versions of the volumes that a child will write to.
pub(crate) fn written_versions<'a>(
    state: &'a control::State,
    request: &'a ForkRequest,
) -> impl Iterator<Item = &'a control::state::Version> {
    request.terms.volumes.iter().filter(|mount| mount.is_persistent()).filter_map(|mount| {
        let name = types::FullName::parse(&mount.name).ok()?;
        state.volumes.version(&name.tenant, state.volumes.get(&name)?.digest)
    })
}

impl Forks {
    /// Sends a fork to a trusted node outside the cluster, at the first of its addresses that is reachable.
    pub(crate) async fn send_to_peer(&self, address: NodeAddress, request: &ForkRequest) -> Result<ForkAnswer, OperationError> {
        let addresses = self.resolve_address(address).await?;
        let network = Arc::clone(&self.local.service().network()?.peers);
        let mut unreachable = None;
        for address in addresses {
            let no_answer = |detail: String| PeerError::NoAnswer { address, detail };
            let disconnected = |error: Box<dyn Error + Send + Sync>| {
                network.refusal(address, &*error).unwrap_or_else(|| no_answer(error.to_string()))
            };
            let stream = match network.connect(address).await {
                Err(error @ PeerError::Unreachable { .. }) => {
                    unreachable = Some(error);
                    continue;
                }
                connected => connected?,
            };
            let timeout = timeout_of(request);
            let call = peers::fork(&labels::encode(request), timeout);
            let response =
                tokio::time::timeout(timeout, async { read_whole(api::http1::send(stream, call.request()).await?).await });
            let response = response.await.map_err(|_| no_answer(format!("timed out after {timeout:?}")))?;
            let (status, bytes) = response.map_err(disconnected)?;
            let mut answer = match call.parse(status, bytes).map_err(no_answer)? {
                Ok(answer) => check_count(answer, request.count).map_err(no_answer)?,
                Err(said) => return Err(PeerError::Refused { address, said: Box::new(said) }.into()),
            };
            if let Some(on) = &mut answer.on {
                on.address = address.to_string();
            }
            return Ok(answer);
        }
        Err(unreachable.expect("a resolved name has at least one address").into())
    }

    /// Resolves an address. A DNS lookup blocks, so it runs on another thread.
    pub(crate) async fn resolve_address(&self, address: NodeAddress) -> Result<Vec<SocketAddr>, NodeError> {
        match address.literal() {
            Some(address) => Ok(vec![address]),
            None => self.local.host().run_read_only(move |_| Ok(address.resolve()?)).await,
        }
    }
}

/// Checks that another node's response accounts for `count` children.
fn check_count(answer: ForkAnswer, count: u64) -> Result<ForkAnswer, String> {
    let listed = (answer.children.len() + answer.failures.len()) as u64;
    if listed == count { Ok(answer) } else { Err(format!("the response lists {listed} children instead of {count}")) }
}
