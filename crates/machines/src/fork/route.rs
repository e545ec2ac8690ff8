//! Decides where a fork runs, without I/O or a clock. The `execute` module supplies the inputs, and calls [`route`] again at
//! each stage of the fork.
//!
//! ```text
//!  New ─┬─ `on` is an address ──▶ Resolved ─┬─ not a member's ──────────────────────────▶ Peer
//!       │                                   ▼
//!       ├─ `on` is a name or ID ────────▶ Named* ─▶ Member, Offer or Here
//!       │
//!       ├─ unknown template, or a digest that was not found Here ──▶ Lookup* ─▶ as below
//!       ├─ no cluster, or not one of its images ────────────────────────────────────────▶ Here
//!       ├─ one child, and this node has the whole image and a free processor ───────────▶ Leased
//!       ▼                                                                                   │ no room
//!  Shortcut ◀───────────────────────────────────────────────────────────────────────────────┘
//!       ├─ one child, and the chosen node has the whole image ──────────────────────────▶ Holder
//!       ▼                                                                                   │ not started
//!  Placement* ◀─────────────────────────────────────────────────────────────────────────────┘
//!       ├─ not all children fit, but they may start at their first use ─────────────────▶ Unstarted
//!       ▼                                                                                   │ not started
//!  AtOnce* ◀────────────────────────────────────────────────────────────────────────────────┘
//!       └───────────────────────────────────────────────────────────────────────────────▶ Placed
//! ```
//!
//! Stages marked `*` need a linearizable read, except for a branch. So does a name in `on` that the local replica does not know.
//! The others use that replica, so `Leased` and `Holder` work without a leader.

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use api::Caller;
use api::wire::{Failure, ForkPurpose, ForkRequest, ForkSource, RemoteSource};
use control::command::Refusal;
use control::place::{Loads, Plan, Verdict};
use control::state::{Holder, ImageKey, Life, Node, State};
use membership::placing::name_of;
use membership::{ClusterError, Membership, OperationError, labels, node_names};
use node::{NodeAddress, NodeError};
use types::{NodeId, Tenant};

use super::local::spec_of;

/// Inputs of a routing decision, besides the request.
pub(crate) struct Facts<'a> {
    pub(crate) caller: &'a Caller,
    /// This node's ID and the cluster's state; `None` on a standalone node.
    pub(crate) cluster: Option<(NodeId, Arc<State>)>,
    /// The loads of the nodes. Only this node's is needed before `Shortcut`.
    pub(crate) loads: &'a Loads,
    pub(crate) stage: &'a Stage,
}

/// Stage that the routing of a fork has reached. A stage carries the node or image already looked up, so that a name is
/// resolved only once.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    New,
    /// The address in the request's `on` field has been resolved to these socket addresses.
    Resolved(NodeAddress, Vec<SocketAddr>),
    /// The request's `on` field names this member. `is_retry` is set while the image's holders are still loading the image.
    Named {
        node: NodeId,
        is_retry: bool,
    },
    /// The local replica does not know the template or digest, which may just have been built on another node.
    Lookup,
    /// The fork cannot use this node's capacity lease. Try sending it directly to a node that has the whole image.
    Shortcut(ImageKey),
    /// Split the children among nodes: no single holder was chosen, or the chosen holder started nothing.
    Placement(ImageKey),
    /// Like `Placement`, for children that have turned out not to wait for their first use.
    AtOnce(ImageKey),
    /// The cluster's state cannot be read for lack of a quorum, so only images on this node can be forked. It has the error of the read.
    NoQuorum(Box<api::wire::ErrorBody>),
}

impl Stage {
    /// Whether this stage needs a linearizable read instead of the local `replica`.
    pub(crate) fn is_linearizable(&self, request: &ForkRequest, replica: &State) -> bool {
        match self {
            // A branch needs nothing else from the state, and its node checks again that it is open.
            Self::Named { node, .. } => !matches!(request.from, ForkSource::Machine(_)) || check_open(replica, *node).is_err(),
            // The replica may lack a node that has just joined.
            Self::New => request.on.as_deref().is_some_and(|on| is_unknown_name(replica, on)),
            Self::Lookup | Self::Placement(_) | Self::AtOnce(_) => true,
            Self::Resolved(..) | Self::Shortcut(_) | Self::NoQuorum(_) => false,
        }
    }
}

/// The next action for a fork, which the `execute` module performs.
pub(crate) enum Route {
    /// Call [`route`] again with this stage.
    Next(Stage),
    /// Resolve this address, then call [`route`] again with the result.
    Resolve(NodeAddress),
    /// Start the children on this node.
    Here,
    /// Start one child on this node if its capacity lease has room.
    Leased(ImageKey),
    /// Send `part` to a node that has the whole image. That node decides by its own lease whether it has room.
    Holder { image: ImageKey, node: NodeId, part: Box<ForkRequest> },
    /// Split the children among nodes.
    Placed(Box<Placement>),
    /// Send `parts` to nodes that have the whole image. Each forks its children only if they can wait for their first use, which
    /// only a node can find out.
    Unstarted { image: ImageKey, parts: Vec<(NodeId, ForkRequest)> },
    /// Fork one of the cluster's images on the named member, which may be this node.
    Member { image: ImageKey, node: NodeId, state: Arc<State> },
    /// Let the named member read an image from this node, and fork the image on that member.
    Offer { node: NodeId, state: Arc<State> },
    /// Let a trusted node outside the cluster read an image from this node, and fork the image on that node.
    Peer(NodeAddress),
}

/// A fork that is split among nodes.
pub(crate) struct Placement {
    pub(crate) image: ImageKey,
    /// Nodes that must open the image first, each with the nodes to read it from.
    pub(crate) opens: Vec<(NodeId, Vec<NodeId>)>,
    /// The requests for the nodes. Never empty. Children that must wait for tasks have a request of their own.
    pub(crate) parts: Vec<(NodeId, ForkRequest)>,
    /// The failure to report for children that no node has room for.
    pub(crate) unplaced: Option<Failure>,
}

/// Returns the next action for a request whose limits have been checked, or the reason to refuse it.
pub(crate) fn route(facts: Facts<'_>, request: &ForkRequest) -> Result<Route, OperationError> {
    let Facts { caller, cluster, loads, stage } = facts;
    if let (Stage::New, Some(on)) = (stage, &request.on) {
        return destination(caller, cluster.as_ref().map(|(_, state)| &**state), on, request);
    }
    let Some((own, state)) = cluster else { return Ok(Route::Here) };
    let is_busy =
        || state.nodes.len() > 1 && loads.get(&own).zip(state.nodes.get(&own)).is_some_and(|(load, node)| load.saturates(node));
    Ok(match stage {
        Stage::Resolved(address, resolved) => match state.nodes.iter().find(|(_, node)| resolved.contains(&node.facts.address))
        {
            Some((node, _)) => Route::Next(Stage::Named { node: *node, is_retry: false }),
            None => Route::Peer(address.clone()),
        },
        &Stage::Named { node, is_retry } => {
            if !is_retry {
                check_open(&state, node)?;
            }
            match image_of(&state, request, caller) {
                Some(image) => Route::Member { image, node, state },
                None if node == own => Route::Here,
                None => Route::Offer { node, state },
            }
        }
        Stage::New | Stage::Lookup => match image_of(&state, request, caller) {
            Some(image)
                if request.count == 1
                    && request.terms.volumes.is_empty()
                    && request.terms.networks.is_empty()
                    && is_ready_on(&state, &image, request, own)
                    && !is_busy() =>
            {
                Route::Leased(image)
            }
            Some(image) => Route::Next(Stage::Shortcut(image)),
            None if matches!((stage, &request.from), (Stage::New, ForkSource::Template(_))) => Route::Next(Stage::Lookup),
            None => Route::Here,
        },
        Stage::Shortcut(image) => match chosen_holder(&state, loads, image, request) {
            Some(node) => {
                let part = Box::new(part(&state, None, image, node, request.clone()));
                Route::Holder { image: image.clone(), node, part }
            }
            None => Route::Next(Stage::Placement(image.clone())),
        },
        Stage::Placement(image) => {
            let placed = place(&state, loads, image, request);
            let has_room = placed.as_ref().is_ok_and(|placement| placement.unplaced.is_none());
            let parts = if has_room { Vec::new() } else { unstarted_parts(&state, image, request) };
            if parts.is_empty() { Route::Placed(Box::new(placed?)) } else { Route::Unstarted { image: image.clone(), parts } }
        }
        Stage::AtOnce(image) => Route::Placed(Box::new(place(&state, loads, image, request)?)),
        Stage::NoQuorum(_) => Route::Here,
    })
}

/// Interprets the request's `on` field, which is either the name or ID of a member, or a network address.
fn destination(caller: &Caller, state: Option<&State>, on: &str, request: &ForkRequest) -> Result<Route, OperationError> {
    if matches!(request.from, ForkSource::Remote(_)) {
        return Err(NodeError::RemoteElsewhere.into());
    }
    match (on.parse::<NodeAddress>(), state) {
        (Ok(address), _) => {
            // An address makes this node connect to an arbitrary host, so the caller needs a permission for it.
            caller.check_may_name_nodes()?;
            Ok(if state.is_some() { Route::Resolve(address) } else { Route::Peer(address) })
        }
        (Err(_), Some(state)) => Ok(Route::Next(Stage::Named { node: node_names::find(state, on)?, is_retry: false })),
        (Err(error), None) => Err(NodeError::from(error).into()),
    }
}

/// Whether the request's `on` field is neither an address nor the name or ID of a member.
fn is_unknown_name(state: &State, on: &str) -> bool {
    on.parse::<NodeAddress>().is_err() && matches!(node_names::find(state, on), Err(ClusterError::UnknownNode(_)))
}

/// Checks that a node is a member and accepts new machines.
pub(crate) fn check_open(state: &State, node: NodeId) -> Result<(), ClusterError> {
    let known = state.nodes.get(&node).ok_or_else(|| ClusterError::UnknownNode(node.to_string()))?;
    if known.life == Life::Lost {
        return Err(ClusterError::NodeUnreachable { node, detail: "it has stopped sending heartbeats".to_owned() });
    }
    if known.is_open() { Ok(()) } else { Err(Refusal::Closed(node).into()) }
}

/// Returns the image to fork, if the cluster knows it.
pub(super) fn image_of(state: &State, request: &ForkRequest, caller: &Caller) -> Option<ImageKey> {
    let key = match &request.from {
        ForkSource::Template(name) => {
            let name = caller.name(name).ok()?;
            let digest = Membership::template(state, &name)?;
            ImageKey { tenant: name.tenant, digest }
        }
        ForkSource::Image(given) => {
            let tenant = request.tenant.as_deref().map(str::parse::<Tenant>).transpose().ok()?;
            ImageKey { tenant: tenant.unwrap_or_default(), digest: given.parse().ok()? }
        }
        ForkSource::Guest(_) | ForkSource::Machine(_) | ForkSource::Remote(_) => return None,
    };
    state.images.contains_key(&key).then_some(key)
}

/// Whether a node accepts new machines, has the features that the request needs, and has the whole image.
fn is_ready_on(state: &State, image: &ImageKey, request: &ForkRequest, node: NodeId) -> bool {
    let needed = labels::of_fork(state, request);
    let is_able = |node: &Node| node.is_open() && needed.keys().all(|label| node.facts.labels.contains_key(label));
    let holder = state.images.get(image).and_then(|image| image.holders.get(&node));
    state.nodes.get(&node).is_some_and(is_able) && holder.is_some_and(|holder| holder.is_settled() && holder.is_kept())
}

/// Returns the node that placement chooses for a single child, if that node has the whole image.
fn chosen_holder(state: &State, loads: &Loads, image: &ImageKey, request: &ForkRequest) -> Option<NodeId> {
    if request.count != 1 {
        return None;
    }
    // A machine that writes to a volume needs a complete copy on its node.
    if let Some(version) = super::remote::written_versions(state, request).max_by_key(|version| version.data_bytes) {
        return version.copies.iter().copied().find(|node| is_ready_on(state, image, request, *node));
    }
    let plan = Membership::place((state, loads), image, 1, request.limit_bytes, &labels::of_fork(state, request));
    let [(node, _)] = plan.on[..] else { return None };
    is_ready_on(state, image, request, node).then_some(node)
}

/// Splits children again, among the nodes other than `failed`, which have started none. `None` unless all of them fit.
pub(crate) fn place_elsewhere(
    state: &State,
    loads: &Loads,
    image: &ImageKey,
    request: &ForkRequest,
    failed: &[NodeId],
) -> Option<Placement> {
    let mut state = state.clone();
    failed.iter().for_each(|id| _ = state.nodes.change(id, |node| node.is_cordoned = true));
    place(&state, loads, image, request).ok().filter(|placement| placement.unplaced.is_none())
}

fn place(state: &State, loads: &Loads, image: &ImageKey, request: &ForkRequest) -> Result<Placement, ClusterError> {
    let labels = labels::of_fork(state, request);
    let plan = Membership::place_ahead_of_tasks((state, loads), image, request.count, request.limit_bytes, &labels);
    if plan.on.is_empty() {
        return Err(no_place(state, &plan, request.count));
    }
    let parts = plan.on.iter().map(|&(node, count)| {
        let sources = plan.opens.iter().find(|(id, _)| *id == node).map(|(_, sources)| sources.as_slice());
        (node, part(state, sources, image, node, ForkRequest { count, ..request.clone() }))
    });
    let parts = parts.collect();
    let unplaced = (plan.left > 0)
        .then(|| OperationError::from(no_place(state, &plan, request.count)).of(format!("{} nowhere", plan.left)));
    Ok(Placement { image: image.clone(), opens: plan.opens, parts, unplaced })
}

/// Shares children that may start at their first use among the nodes that have the whole image, by the nodes' memory. The result is
/// empty for other children.
fn unstarted_parts(state: &State, image: &ImageKey, request: &ForkRequest) -> Vec<(NodeId, ForkRequest)> {
    let is_plain = request.purpose.is_none() && request.env.is_empty();
    if !is_plain || !spec_of(request.clone()).is_ok_and(|spec| spec.may_need_little_room()) {
        return Vec::new();
    }

    let holders = state.nodes.iter().filter(|(id, _)| is_ready_on(state, image, request, **id));
    let weights: Vec<_> = holders.map(|(id, node)| (*id, (node.facts.capacity.memory_bytes >> 20).max(1))).collect();
    let mut weight_left: u64 = weights.iter().map(|(_, weight)| weight).sum();
    let mut left = request.count;

    let mut parts = Vec::new();
    for (node, weight) in weights {
        let count = left * weight / weight_left;
        left -= count;
        weight_left -= weight;

        let share = ForkRequest { count, purpose: Some(ForkPurpose::Unstarted), ..request.clone() };
        parts.extend((count > 0).then(|| (node, part(state, None, image, node, share))));
    }
    parts
}

/// Builds the request for one node's part of a fork. `sources` is given if the node is only now told to open the image, and
/// lists the nodes to read it from.
pub(crate) fn part(
    state: &State,
    sources: Option<&[NodeId]>,
    image: &ImageKey,
    node: NodeId,
    request: ForkRequest,
) -> ForkRequest {
    let holder = state.images.get(image).and_then(|image| image.holders.get(&node));
    let digest = image.digest.to_string();
    let from = if holder.is_some_and(Holder::is_settled) {
        ForkSource::Image(digest)
    } else {
        let sources = sources.or_else(|| holder.map(|holder| holder.sources.as_slice())).unwrap_or_default();
        let addresses = sources.iter().filter_map(|source| Some(state.nodes.get(source)?.facts.address.to_string()));
        ForkSource::Remote(RemoteSource { image: digest, holders: addresses.collect() })
    };
    ForkRequest { from, tenant: Some(image.tenant.to_string()), on: None, ..request }
}

/// Explains why a plan leaves children unplaced.
fn no_place(state: &State, plan: &Plan, count: u64) -> ClusterError {
    let is_lost = |verdict: &Verdict| matches!(verdict, Verdict::NoSource | Verdict::Closed { .. });
    if plan.verdicts.values().any(|verdict| matches!(verdict, Verdict::NoSource)) && plan.verdicts.values().all(is_lost) {
        return ClusterError::ImageLost;
    }
    let mut verdicts: Vec<_> = plan.verdicts.iter().collect();
    // List the nodes that take no child first. The other nodes have already taken as many children as fit.
    verdicts.sort_by_key(|(_, verdict)| verdict.count() > 0);
    let reason = |(id, verdict): (&NodeId, &Verdict)| match verdict.count() {
        0 => format!("{} {verdict}", name_of(state, *id)),
        count => format!("{} has room for {count}", name_of(state, *id)),
    };
    let why: Vec<String> = verdicts.into_iter().take(3).map(reason).collect();
    let why = if why.is_empty() { "no node can get the image".to_owned() } else { why.join("; ") };
    ClusterError::NoPlace { count, left: plan.left, why }
}
