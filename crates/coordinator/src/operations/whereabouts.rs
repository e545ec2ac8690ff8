//! Locates machines, running or paused, and handles requests between nodes about single machines.

use crate::member::peers::{Call, MachineRequest, TRANSFER_TIMEOUT};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use api::client::AGENT_PROTOCOL;
use catalog::Scope;
use control::catalog::names;
use control::command::Refusal;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use node::NodeError;
use node::peers::Stream;
use node::registry::Machine;
use node::settings::Record;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use types::{MachineId, NodeId, Tenant};

use super::paused::record_of;
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::forward::{Lane, whole};

/// Timeout for a node to describe or list its machines.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval for a machine that is being paused or resumed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of cached machine locations.
const LOCATIONS_MAX: usize = 100_000;

/// Maximum number of lookups in progress on each other node, and of connections being opened to agents on this node. In a burst
/// of clients the others wait their turn, instead of timing out or overflowing the node's queue.
const CONCURRENT_REQUESTS_MAX: usize = 32;

/// State for finding and reaching machines.
pub(super) struct Places {
    /// The node on which each remote machine was last seen.
    last_seen: Mutex<HashMap<MachineId, NodeId>>,
    lookups: Mutex<HashMap<NodeId, Arc<Lookups>>>,
    connects: Semaphore,
}

/// The lookups on one other node.
struct Lookups {
    permits: Semaphore,
    responses: AtomicU64,
}

impl Lookups {
    fn new() -> Arc<Self> {
        Arc::new(Self { permits: Semaphore::new(CONCURRENT_REQUESTS_MAX), responses: AtomicU64::new(0) })
    }

    /// Runs a lookup when its turn comes. If the node responds neither to it nor to another meanwhile, the waiting lookups
    /// fail too, instead of timing out one after another.
    async fn run<T>(&self, node: NodeId, lookup: impl Future<Output = Result<T, OperationError>>) -> Result<T, OperationError> {
        let skipped = |_| ClusterError::NoAnswer { node, detail: "an earlier request got no response".to_owned() };
        let _permit = self.permits.acquire().await.map_err(skipped)?;
        let responses_before = self.responses.load(Ordering::Relaxed);
        let result = lookup.await;
        if matches!(result, Ok(_) | Err(OperationError::Elsewhere(_))) {
            self.responses.fetch_add(1, Ordering::Relaxed);
        } else if self.responses.load(Ordering::Relaxed) == responses_before {
            self.permits.close();
        }
        result
    }
}

impl Default for Places {
    fn default() -> Self {
        Self { last_seen: Mutex::default(), lookups: Mutex::default(), connects: Semaphore::new(CONCURRENT_REQUESTS_MAX) }
    }
}

/// A machine that was found, and the node that runs it.
#[derive(Clone, Debug)]
pub struct Found {
    /// The machine.
    pub record: Record,
    /// The node on which it runs; `None` if it is paused.
    pub node: Option<NodeId>,
}

impl Operations {
    /// Finds a machine of any tenant, waiting for a pause or resume in progress. `hint` is the node to try first.
    ///
    /// # Errors
    /// Fails if the machine may be on a node that does not respond, or without a quorum.
    pub async fn find(&self, id: MachineId, hint: Option<NodeId>) -> Result<Option<Found>, OperationError> {
        let (member, began) = (self.member()?, Instant::now());
        let (mut is_paused, mut was_missed) = (false, false);
        loop {
            let taken = |node| ClusterError::from(Refusal::Taken { machine: id, node });
            let lock = tokio::time::timeout(TRANSFER_TIMEOUT, self.lock_machine(id)).await.map_err(|_| taken(member.node()))?;
            if let Some(machine) = self.host().service().machines().known(id) {
                return Ok(runs(&machine).then(|| Found { record: machine.record(), node: Some(member.node()) }));
            }
            drop(lock);
            // If the machine is paused, do not search other nodes, so that unresponsive nodes do not block access to it.
            let is_searched = !is_paused && !member.consensus.stale().paused.contains_key(&id);
            let elsewhere = if is_searched { self.find_elsewhere(id, hint).await } else { Ok(None) };
            if let Ok(Some(found)) = elsewhere {
                return Ok(Some(found));
            }
            let state = member.read().await?;
            is_paused = state.paused.contains_key(&id);
            match state.paused.get(&id).map(|paused| (paused, state.taker(paused))) {
                Some((paused, None)) => return Ok(Some(Found { record: record_of(paused)?, node: None })),
                Some((_, Some(node))) if began.elapsed() > TRANSFER_TIMEOUT => {
                    return Err(taken(node).into());
                }
                Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
                None if is_searched && (was_missed || elsewhere.is_err()) => return elsewhere,
                // Search once more: the machine may have been resumed after the other nodes were searched and before the state
                // was read.
                None => was_missed = is_searched,
            }
        }
    }

    async fn find_elsewhere(&self, id: MachineId, hint: Option<NodeId>) -> Result<Option<Found>, OperationError> {
        let places = || self.shared.places.last_seen.lock();
        let last = hint.or_else(|| places().get(&id).copied());
        let (likely, others): (Vec<_>, Vec<_>) = self.member()?.others().into_iter().partition(|node| Some(*node) == last);
        let mut last_error = None;
        for nodes in [likely, others] {
            let ask = |node| async move { (node, self.describe_on(node, id).await) };
            let mut answers: FuturesUnordered<_> = nodes.into_iter().map(ask).collect();
            while let Some((node, answer)) = answers.next().await {
                let Some(record) = answer.map_err(|error| last_error = Some(error)).unwrap_or_default().pop() else { continue };
                let mut places = places();
                if places.len() >= LOCATIONS_MAX {
                    places.clear();
                }
                places.insert(id, node);
                return Ok(Some(Found { record, node: Some(node) }));
            }
        }
        last_error.map_or(Ok(None), Err)
    }

    /// Asks another node for a machine.
    async fn describe_on(&self, node: NodeId, id: MachineId) -> Result<Vec<Record>, OperationError> {
        let lookups = {
            let mut all = self.shared.places.lookups.lock();
            all.retain(|_, lookups| !lookups.permits.is_closed());
            Arc::clone(all.entry(node).or_insert_with(Lookups::new))
        };
        lookups.run(node, self.order_other(node, MachineRequest::Describe(id), DESCRIBE_TIMEOUT)).await
    }

    /// Lists running and paused machines, except tasks of jobs: of one tenant, or of all.
    ///
    /// # Errors
    /// Fails without a quorum, or if a node that is not lost does not respond.
    pub async fn find_all(&self, tenant: Option<&Tenant>) -> Result<Vec<Found>, OperationError> {
        let member = self.member()?;
        let nodes = member.others().into_iter().chain([member.node()]);
        let ask = |node| async move { (node, self.order(node, MachineRequest::List(tenant.cloned()), DESCRIBE_TIMEOUT).await) };
        let (answers, state) = tokio::join!(futures_util::future::join_all(nodes.map(ask)), member.read());
        let mut all = HashMap::new();
        for (id, paused) in state?.paused.iter().filter(|(_, of)| tenant.is_none_or(|tenant| of.image.tenant == *tenant)) {
            all.insert(*id, Found { record: record_of(paused)?, node: None });
        }
        for (node, records) in answers {
            all.extend(records?.into_iter().map(|record| (record.id, Found { record, node: Some(node) })));
        }
        Ok(all.into_values().collect())
    }

    /// Like [`Self::find_all`], but lists only the machines that run on this node.
    ///
    /// # Errors
    /// Fails if this node is not in a cluster.
    pub fn find_here(&self, tenant: Option<&Tenant>) -> Result<Vec<Found>, OperationError> {
        let (node, all) = (Some(self.member()?.node()), self.host().service().machines().all());
        let wanted = all.iter().filter(|machine| runs(machine) && tenant.is_none_or(|own| machine.tenant == *own));
        Ok(wanted.map(|machine| Found { record: machine.record(), node }).collect())
    }

    /// Opens a stream to the agent of a machine on the given node.
    ///
    /// # Errors
    /// Fails if the node does not respond, or if the machine is not running there.
    pub async fn agent(&self, node: NodeId, id: MachineId) -> Result<Box<dyn Stream>, OperationError> {
        let disconnected = |detail: String| ClusterError::NoAnswer { node, detail };
        if node == self.node_id() {
            let _turn = self.shared.places.connects.acquire().await;
            let stream = self.host().run_read_only(move |service| service.machines().connect(&id.to_string())).await?;
            let stream = stream.set_nonblocking(true).and_then(|()| tokio::net::UnixStream::from_std(stream));
            return Ok(Box::new(stream.map_err(|error| disconnected(error.to_string()))?));
        }
        let request = Request::post(format!("/v1/machines/{id}/agent")).extension(Lane::next());
        let request = request.header(header::CONNECTION, "upgrade").header(header::UPGRADE, AGENT_PROTOCOL);
        let answer = self
            .member()?
            .send(node, request.body(whole(Default::default())).expect("a machine ID is valid in a path"))
            .await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(NodeError::NotReady { id: id.to_string() }.into());
        }
        Ok(Box::new(TokioIo::new(hyper::upgrade::on(answer).await.map_err(|error| disconnected(error.to_string()))?)))
    }

    /// Carries out an order from node `from`.
    ///
    /// # Errors
    /// Fails if the machine cannot be resumed, copied or saved as ordered.
    pub async fn handle_order(&self, from: NodeId, order: MachineRequest) -> Result<Vec<Record>, OperationError> {
        let (machines, own) = (self.host().service().machines(), self.clone());
        match order {
            MachineRequest::Describe(id) => {
                self.wait_for_move(&id.to_string()).await;
                Ok(machines.known(id).iter().filter(|machine| runs(machine)).map(Machine::record).collect())
            }
            MachineRequest::List(tenant) => {
                Ok(self.find_here(tenant.as_ref())?.into_iter().map(|found| found.record).collect())
            }
            MachineRequest::Locate(id) => {
                if let Some(machine) = machines.known(id) {
                    return Ok(vec![machine.record()]);
                }
                let _guard = self.lock_machine(id).await;
                Ok(machines.known(id).iter().map(Machine::record).collect())
            }
            MachineRequest::ListResuming => Ok(self.shared.pauses.resuming()),
            MachineRequest::Resume(id, lifetime_ms) => {
                run_to_completion(async move { Ok(vec![own.resume_here(id, lifetime_ms).await?]) }).await
            }
            MachineRequest::Spread(id, to) => {
                run_to_completion(async move { own.replicate(id, vec![to]).await.map(|()| Vec::new()) }).await
            }
            MachineRequest::Decided(id, image) => {
                self.executor()?.end_hold(&Scope::Copy(names::paused(id, &image)));
                Ok(Vec::new())
            }
            MachineRequest::Keep(id, image) => {
                run_to_completion(async move { own.save_copy(id, image, from).await.map(|()| Vec::new()) }).await
            }
        }
    }

    /// Sends an order to a node, which may be this one.
    pub(super) async fn order(
        &self,
        node: NodeId,
        order: MachineRequest,
        timeout: Duration,
    ) -> Result<Vec<Record>, OperationError> {
        if node == self.member()?.node() {
            self.handle_order(node, order).await
        } else {
            self.order_other(node, order, timeout).await
        }
    }

    pub(super) async fn order_other(
        &self,
        node: NodeId,
        order: MachineRequest,
        timeout: Duration,
    ) -> Result<Vec<Record>, OperationError> {
        match self.member()?.call(node, &Call::of(&order), timeout).await {
            // A node that is too old for this route counts as having no machines.
            Err(error)
                if error.is_unknown_route() && matches!(order, MachineRequest::Describe(_) | MachineRequest::List(_)) =>
            {
                Ok(Vec::new())
            }
            response => Ok(response?),
        }
    }
}

/// Runs `work` in a separate Tokio task, so that it completes even if the client disconnects.
pub(super) async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, OperationError>> + Send + 'static,
) -> Result<T, OperationError> {
    tokio::spawn(work).await.map_err(|_| NodeError::Panicked)?
}

fn runs(machine: &Machine) -> bool {
    machine.is_live() && !machine.is_task && !machine.is_inspection
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiting_lookups_fail_only_if_the_node_responds_to_none() {
        let node = NodeId::from_uuid(uuid::Uuid::from_u128(1));
        for (failing, expected) in [(1, 99), (CONCURRENT_REQUESTS_MAX, 0)] {
            let lookups = Lookups::new();
            let lookup = |number| async move {
                // Responses arrive before timeouts.
                for _ in 0..if number < failing { 2 } else { 1 } {
                    tokio::task::yield_now().await;
                }
                if number < failing { Err(ClusterError::NoAnswer { node, detail: String::new() }.into()) } else { Ok(()) }
            };
            let results = futures_util::future::join_all((0..100).map(|number| lookups.run(node, lookup(number)))).await;
            assert_eq!(results.iter().flatten().count(), expected);
        }
    }
}
