//! Where a machine is, running or paused; and what nodes ask one another about single machines.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use api::client::AGENT_PROTOCOL;
use api::wire::ErrorAnswer;
use control::command::Refusal;
use control::state::ImageKey;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::{Method, Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use node::NodeError;
use node::peers::Stream;
use node::registry::{Machine, MachineState};
use node::stay::Record;
use node::view::record;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Tenant};

use super::paused::{MOVED_WITHIN, record_of};
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::forward::{Lane, whole};

/// Where nodes take an [`Order`].
pub const ORDERS: &str = "/v1/between/machines";
/// How long a node may take to say what it has.
const SAYS_WITHIN: Duration = Duration::from_secs(5);
/// How often a machine is looked for that is being paused or resumed.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(50);
/// Of how many machines it is remembered where they were.
const PLACES_MAX: usize = 100_000;

/// Where machines of other nodes were seen last.
pub(super) type Places = Mutex<HashMap<MachineId, NodeId>>;

/// A machine, and where it is.
#[derive(Clone, Debug)]
pub struct Found {
    /// The machine.
    pub record: Record,
    /// The node on which it runs; `None` if it is paused.
    pub node: Option<NodeId>,
}

/// What one node asks of another. The answer is a list of [`Record`]s.
#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// This machine, if it runs there.
    Describe(MachineId),
    /// The machines that run there, but for tasks of jobs: of one tenant, or of all.
    List(Option<Tenant>),
    /// Resume a machine of which it has a copy, with this lifetime in milliseconds.
    Resume(MachineId, Option<u64>),
    /// Give this node a copy of a paused machine.
    Spread(MachineId, NodeId),
    /// Read this image of a machine from the node that asks, and save it.
    Keep(MachineId, ImageKey),
    /// From now on the log says whether that file is needed.
    Decided(MachineId, ImageKey),
}

impl Operations {
    /// Finds a machine of any tenant. If it is just being paused or resumed, waits for that. `hint`: where to look first.
    ///
    /// # Errors
    /// [`OperationError`] if it may be on a node that does not answer.
    pub async fn find(&self, id: MachineId, hint: Option<NodeId>) -> Result<Option<Found>, OperationError> {
        let (member, began) = (self.member()?, Instant::now());
        let (mut is_paused, mut was_missed) = (false, false);
        loop {
            let taken = |node| ClusterError::from(Refusal::Taken { machine: id, node });
            let turn = tokio::time::timeout(MOVED_WITHIN, self.turn(id)).await.map_err(|_| taken(member.node()))?;
            if let Some(machine) = self.host().service().machines().known(id) {
                return Ok(runs(&machine).then(|| Found { record: record(&machine), node: Some(member.node()) }));
            }
            drop(turn);
            // Nodes that do not answer keep nobody from a machine that is paused.
            let is_searched = !is_paused && !member.consensus.stale().paused.contains_key(&id);
            let elsewhere = if is_searched { self.find_elsewhere(id, hint).await } else { Ok(None) };
            if let Ok(Some(found)) = elsewhere {
                return Ok(Some(found));
            }
            let state = member.read().await?;
            is_paused = state.paused.contains_key(&id);
            match state.paused.get(&id).map(|paused| (paused, state.taker(paused))) {
                Some((paused, None)) => return Ok(Some(Found { record: record_of(paused)?, node: None })),
                Some((_, Some(node))) if began.elapsed() > MOVED_WITHIN => {
                    return Err(taken(node).into());
                }
                Some(_) => tokio::time::sleep(LOOK_AGAIN_AFTER).await,
                None if is_searched && (was_missed || elsewhere.is_err()) => return elsewhere,
                // It may have been resumed between the search and the look at the state.
                None => was_missed = is_searched,
            }
        }
    }

    async fn find_elsewhere(&self, id: MachineId, hint: Option<NodeId>) -> Result<Option<Found>, OperationError> {
        let places = || self.shared.places.lock();
        let last = hint.or_else(|| places().get(&id).copied());
        let (likely, others): (Vec<_>, Vec<_>) = self.member()?.others().into_iter().partition(|node| Some(*node) == last);
        let mut unheard = None;
        for nodes in [likely, others] {
            let ask = |node| async move { (node, self.order_other(node, Order::Describe(id), SAYS_WITHIN).await) };
            let mut answers: FuturesUnordered<_> = nodes.into_iter().map(ask).collect();
            while let Some((node, answer)) = answers.next().await {
                let Some(record) = answer.map_err(|error| unheard = Some(error)).unwrap_or_default().pop() else { continue };
                let mut places = places();
                if places.len() >= PLACES_MAX {
                    places.clear();
                }
                places.insert(id, node);
                return Ok(Some(Found { record, node: Some(node) }));
            }
        }
        unheard.map_or(Ok(None), Err)
    }

    /// Machines that run or are paused, but for tasks of jobs: of one tenant, or of all.
    ///
    /// # Errors
    /// [`OperationError`], also if a node does not answer that has not been given up.
    pub async fn find_all(&self, tenant: Option<&Tenant>) -> Result<Vec<Found>, OperationError> {
        let member = self.member()?;
        let nodes = member.others().into_iter().chain([member.node()]);
        let ask = |node| async move { (node, self.order(node, Order::List(tenant.cloned()), SAYS_WITHIN).await) };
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

    /// Those of them that run on this node.
    ///
    /// # Errors
    /// [`ClusterError::Alone`].
    pub fn find_here(&self, tenant: Option<&Tenant>) -> Result<Vec<Found>, OperationError> {
        let (node, all) = (Some(self.member()?.node()), self.host().service().machines().all());
        let wanted = all.iter().filter(|machine| runs(machine) && tenant.is_none_or(|own| machine.tenant == *own));
        Ok(wanted.map(|machine| Found { record: record(machine), node }).collect())
    }

    /// A stream to the agent of a machine on this node of the cluster.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn agent(&self, node: NodeId, id: MachineId) -> Result<Box<dyn Stream>, OperationError> {
        let member = self.member()?;
        let broke = |detail: String| ClusterError::NoAnswer { node, detail };
        if node == member.node() {
            let stream = self.host().look(move |service| service.machines().connect(&id.to_string())).await?;
            let stream = stream.set_nonblocking(true).and_then(|()| tokio::net::UnixStream::from_std(stream));
            return Ok(Box::new(stream.map_err(|error| broke(error.to_string()))?));
        }
        let request = Request::post(format!("/v1/machines/{id}/agent")).extension(Lane::next());
        let request = request.header(header::CONNECTION, "upgrade").header(header::UPGRADE, AGENT_PROTOCOL);
        let answer = member.send(node, request.body(whole(Default::default())).expect("an id makes a path")).await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(NodeError::NotReady { id: id.to_string() }.into());
        }
        Ok(Box::new(TokioIo::new(hyper::upgrade::on(answer).await.map_err(|error| broke(error.to_string()))?)))
    }

    /// Does what a node orders.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn obey(&self, from: NodeId, order: Order) -> Result<Vec<Record>, OperationError> {
        let (machines, own) = (self.host().service().machines(), self.clone());
        match order {
            Order::Describe(id) => Ok(machines.known(id).iter().filter(|machine| runs(machine)).map(record).collect()),
            Order::List(tenant) => Ok(self.find_here(tenant.as_ref())?.into_iter().map(|found| found.record).collect()),
            Order::Resume(id, lifetime_ms) => {
                to_its_end(async move { Ok(vec![own.resume_here(id, lifetime_ms).await?]) }).await
            }
            Order::Spread(id, to) => to_its_end(async move { own.spread(id, vec![to]).await.map(|()| Vec::new()) }).await,
            Order::Decided(id, image) => {
                self.note_file(id, &image, Duration::ZERO);
                Ok(Vec::new())
            }
            Order::Keep(id, image) => to_its_end(async move { own.keep(id, image, from).await.map(|()| Vec::new()) }).await,
        }
    }

    /// Gives an order to a node, which may be this one.
    pub(super) async fn order(&self, node: NodeId, order: Order, within: Duration) -> Result<Vec<Record>, OperationError> {
        if node == self.member()?.node() { self.obey(node, order).await } else { self.order_other(node, order, within).await }
    }

    pub(super) async fn order_other(
        &self,
        node: NodeId,
        order: Order,
        within: Duration,
    ) -> Result<Vec<Record>, OperationError> {
        let no_answer = |detail| ClusterError::NoAnswer { node, detail };
        let asking = self.member()?.ask_json(node, None, Method::POST, ORDERS, Some(&order));
        let answer = tokio::time::timeout(within, asking).await.map_err(|_| no_answer(format!("not within {within:?}")))??;
        answer.or_else(|(status, bytes)| match serde_json::from_slice::<ErrorAnswer>(&bytes) {
            // An older farfork, none of whose machines can be described.
            Ok(_) if status == StatusCode::NOT_FOUND && matches!(order, Order::Describe(_) | Order::List(_)) => Ok(Vec::new()),
            Ok(said) => Err(OperationError::Elsewhere(Box::new(said.error.of(format!("node {node}"))))),
            Err(_) => Err(no_answer(format!("it answered {status}")).into()),
        })
    }
}

/// Runs work that must not stop halfway if whoever asked for it leaves.
pub(super) async fn to_its_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, OperationError>> + Send + 'static,
) -> Result<T, OperationError> {
    tokio::spawn(work).await.map_err(|_| NodeError::Panicked)?
}

fn runs(machine: &Machine) -> bool {
    matches!(machine.state, MachineState::Running) && !machine.is_task
}
