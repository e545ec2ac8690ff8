//! Forks: here, or wherever the cluster has room for children and can have their image.
//!
//! ```text
//!  fork ──▶ of the cluster's image? ──no──────────────────────────────────────────────▶ fork_here
//!                 │ yes                                                                     ▲
//!                 ▼                                                                         │
//!           one child, all of its image here, within this node's lease? ──yes──▶ forked: nobody is asked
//!                 │ no                                                                      │
//!                 ▼                                                                         │
//!           one child, all of its image on another node, within that node's lease? ──yes──▶ its own API: no leader is asked
//!                 │ no                                                                      │
//!                 ▼                                                                         │
//!           plan ──▶ has nodes open the image ──▶ each node forks its part: fork_here, or its own API
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::wire::{BranchRequest, ErrorBody, Failure, ForkAnswer, ForkRequest, ForkSource, RemoteSource, Terms};
use api::{Caller, ErrorCode};
use control::command::Command;
use control::place::{Plan, Verdict};
use control::state::{Holder, ImageKey, State};
use node::engine::{EngineError, ErrorKind};
use node::peers::HOLDERS_MAX;
use node::service::{ForkFrom, ForkOrder, check_count};
use node::view::fork_answer;
use node::{Class, NodeAddress, NodeError, Stay};
use types::{Digest, FullName, MemorySize, NodeId, Tenant};

use super::elsewhere::ask_member;
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;
use crate::member::capacity::counted;
use crate::member::placing::name_of;
use crate::raft::ConsensusError;

const DEFAULT_MEMORY_BYTES: u64 = 64 << 20;
const DEFAULT_VCPUS: u64 = 1;

/// What one node answers to its part of a fork.
pub(super) type Part = Result<ForkAnswer, ErrorBody>;

/// How long a fork waits for a template that no node has in memory.
pub(super) const LOADED_WITHIN: Duration = Duration::from_secs(5);

/// Errors of a node that has begun nothing: it has no room, or not the image, or wants nothing new, or was not reached.
const NOT_BEGUN: [ErrorCode; 4] = [ErrorCode::NoPlace, ErrorCode::UnknownImage, ErrorCode::Refused, ErrorCode::Unreachable];

impl Operations {
    /// Forks children of a guest, an image or a running machine.
    ///
    /// # Errors
    /// [`OperationError`] if no child runs.
    pub async fn fork(&self, caller: &Caller, mut request: ForkRequest) -> Result<ForkAnswer, OperationError> {
        request.tenant = caller.tenant_for(request.tenant.as_deref())?.map(String::from);
        if matches!(request.from, ForkSource::Remote(_)) {
            caller.may_name_nodes()?;
        }
        check_terms(caller, &request.terms)?;
        check_request(&request)?;
        let template = if let ForkSource::Template(name) = &request.from { caller.name(name).ok() } else { None };
        if let Some(template) = &template {
            check_tenant(template, request.tenant.as_deref())?;
            self.check_undamaged(template).await?;
        }
        let forked = self.fork_checked(caller, request).await;
        if let Some(template) = template.filter(|_| forked.is_err()) {
            // A node that has just started may have found the damage meanwhile.
            self.check_undamaged(&template).await?;
        }
        forked
    }

    /// Forks for a request whose limits and permissions have been checked.
    async fn fork_checked(&self, caller: &Caller, mut request: ForkRequest) -> Result<ForkAnswer, OperationError> {
        if let Some(on) = request.on.take() {
            return self.fork_elsewhere(caller, &on, request).await;
        }
        if let Ok(member) = self.member()
            && let Some(image) = known_image(member, &request, caller).await
        {
            if let Some(forked) = self.fork_leased(member, &image, &request).await {
                return forked;
            }
            match self.fork_loaded(member, caller, image, &request).await {
                // An image that is on this node can be forked here without a leader.
                Err(OperationError::Cluster(ClusterError::Consensus(ConsensusError::NoQuorum { .. }))) => {
                    tracing::info!("no majority can be reached: forked here, if it is here");
                }
                forked => return forked,
            }
        }
        self.fork_here(self.of_caller(caller, request).await?).await
    }

    /// The same request, with its machine, image or template looked up among those that the caller may use.
    pub(super) async fn of_caller(&self, caller: &Caller, request: ForkRequest) -> Result<ForkRequest, OperationError> {
        let from = match request.from {
            ForkSource::Image(id) => ForkSource::Image(self.image_of(caller, id).await?),
            ForkSource::Machine(id) => ForkSource::Machine(self.machine_of(caller, id).await?),
            ForkSource::Template(name) => ForkSource::Template(caller.name(&name)?.to_string()),
            other => other,
        };
        Ok(ForkRequest { from, ..request })
    }

    /// Freezes a running machine of this node, which goes on, and forks children of that instant.
    ///
    /// # Errors
    /// [`OperationError`] if no child runs.
    pub async fn branch(&self, caller: &Caller, id: String, request: BranchRequest) -> Result<ForkAnswer, OperationError> {
        let BranchRequest { count, limit_bytes, network, on, terms } = request;
        let request = ForkRequest { count, limit_bytes, network, on, terms, ..ForkRequest::of(ForkSource::Machine(id)) };
        let mut answer = self.fork(caller, request).await?;
        if answer.on.is_none() {
            answer.children.iter_mut().for_each(|child| child.node = self.member().ok().map(|member| member.node()));
        }
        Ok(answer)
    }

    /// Forks on this node, without asking the cluster where to place the children.
    pub(super) async fn fork_here(&self, request: ForkRequest) -> Result<ForkAnswer, OperationError> {
        check_amounts(request.count, request.limit_bytes)?;
        self.forked(order(request)?).await
    }

    /// Forks one child of an image that this node has in full, under the capacity lease: nobody is asked. `None` if the cluster
    /// has to place it, which also says what is wrong with an invalid request.
    async fn fork_leased(
        &self,
        member: &Arc<Membership>,
        image: &ImageKey,
        request: &ForkRequest,
    ) -> Option<Result<ForkAnswer, OperationError>> {
        if request.count != 1 || !member.holds(image) {
            return None;
        }
        let (from, tenant) = (ForkSource::Image(image.digest.to_string()), Some(image.tenant.to_string()));
        let order = order(ForkRequest { from, tenant, ..request.clone() }).ok()?;
        match self.within_lease(member, &Arc::new(order)).await {
            Ok(Some(mut answer)) => {
                answer.children.iter_mut().for_each(|child| child.node = Some(member.node()));
                Some(Ok(answer))
            }
            Ok(None) => None,
            // The image has just been dropped, or was found as another tenant's. Any other error may have come after the child
            // ran, so there is no second try.
            Err(
                NodeError::UnknownImage { .. }
                | NodeError::OtherTenant { .. }
                | NodeError::Engine(EngineError { kind: ErrorKind::UnknownImage, .. }),
            ) => None,
            Err(error) => Some(Err(error.into())),
        }
    }

    /// Forks if this node has room: in a cluster it may have been promised to others.
    pub(super) async fn forked(&self, order: ForkOrder) -> Result<ForkAnswer, OperationError> {
        let (host, order) = (self.host(), Arc::new(order));
        let _room = match self.member() {
            Ok(member) => match self.within_lease(member, &order).await? {
                Some(answer) => return Ok(answer),
                None => {
                    let asked = Arc::clone(&order);
                    let each_bytes = host.look(move |service| Ok(service.claim_of(&asked))).await?;
                    Some(member.room_here(order.count, each_bytes, || counted(host.service().machines().taken())).await?)
                }
            },
            Err(alone) if order.stay.is_paused_at_end() => return Err(alone.into()),
            Err(_) => None,
        };
        Ok(host.act(move |service| Ok(fork_answer(service, service.fork(&order)?))).await?)
    }

    /// Forks if the capacity lease has room. All of it is one turn of the engine, since each hand-over to another thread costs
    /// time.
    async fn within_lease(&self, member: &Arc<Membership>, order: &Arc<ForkOrder>) -> Result<Option<ForkAnswer>, NodeError> {
        // A fork that will be placed elsewhere does not wait in this node's queue first.
        if !member.may_have_room(order.count, || counted(self.host().service().machines().taken())) {
            return Ok(None);
        }
        let (member, order) = (Arc::clone(member), Arc::clone(order));
        let forked = self.host().act(move |service| {
            let each_bytes = service.claim_of(&order);
            let Some(_room) = member.room_leased(order.count, each_bytes, || counted(service.machines().taken())) else {
                return Ok(None);
            };
            Ok(Some(fork_answer(service, service.fork(&order)?)))
        });
        forked.await
    }

    /// As [`Self::fork_placed`], but waits a little for a template that is in a node's store alone: nodes that have just started
    /// load theirs.
    async fn fork_loaded(
        &self,
        member: &Membership,
        caller: &Caller,
        image: ImageKey,
        request: &ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        let began = Instant::now();
        loop {
            let forked = self.fork_placed(member, caller, image.clone(), request.clone()).await;
            let is_awaited = matches!(request.from, ForkSource::Template(_)) && began.elapsed() < LOADED_WITHIN;
            match forked {
                Err(error) if is_awaited && is_missing(&error, &member.consensus.stale(), &image) => {
                    tokio::time::sleep(LOADED_WITHIN / 20).await;
                }
                forked => return forked,
            }
        }
    }

    /// Forks children of an image wherever they find a place.
    async fn fork_placed(
        &self,
        member: &Membership,
        caller: &Caller,
        image: ImageKey,
        request: ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        let (began, caller) = (Instant::now(), caller.elevated_for_placement());
        if request.count == 1
            && let Some(forked) = self.fork_where_it_is(member, &caller, &image, &request, began).await
        {
            return forked;
        }
        let state = member.read().await?;
        let plan = Membership::place(&state, &image, request.count, request.limit_bytes);
        if plan.on.is_empty() {
            return Err(no_place(&state, &plan, request.count).into());
        }
        for (node, sources) in &plan.opens {
            let command = Command::Open { key: image.clone(), node: *node, sources: sources.clone() };
            member.propose(None, command).await?;
        }
        let parts = plan.on.iter().map(|(node, count)| {
            let planned = plan.opens.iter().find(|(id, _)| id == node).map(|(_, sources)| sources.as_slice());
            let request = part(&state, planned, &image, *node, ForkRequest { count: *count, ..request.clone() });
            let caller = &caller;
            async move { (*node, *count, self.fork_on(member, caller, *node, request).await) }
        });
        let parts = futures_util::future::join_all(parts).await;
        merged(parts, &no_place(&state, &plan, request.count), plan.left, began)
    }

    /// Forks one child on a node that has all of its image, as far as this one knows. No leader is asked: whether there is room,
    /// that node decides by its own lease. `None` if nothing was begun, and the cluster has to place the child.
    async fn fork_where_it_is(
        &self,
        member: &Membership,
        caller: &Caller,
        image: &ImageKey,
        request: &ForkRequest,
        began: Instant,
    ) -> Option<Result<ForkAnswer, OperationError>> {
        let state = member.consensus.stale();
        let plan = Membership::place(&state, image, request.count, request.limit_bytes);
        let [(node, count)] = plan.on[..] else { return None };
        if !state.images.get(image)?.settled().any(|holder| holder == node) {
            return None;
        }
        let forked = self.fork_on(member, caller, node, part(&state, None, image, node, request.clone())).await;
        if forked.as_ref().is_err_and(|error| error.is_one_of(&NOT_BEGUN)) {
            return None;
        }
        Some(merged(vec![(node, count, forked)], &no_place(&state, &plan, count), 0, began))
    }

    async fn fork_on(&self, member: &Membership, caller: &Caller, node: NodeId, request: ForkRequest) -> Part {
        if node == member.node() {
            return self.fork_here(request).await.map_err(|error| error.body());
        }
        match ask_member(member, caller, node, &request).await {
            Ok(answer) => answer,
            Err(error) => Err(OperationError::from(error).body()),
        }
    }
}

/// Checks the limits of a request before it is split among nodes, each of which sees only its own part.
fn check_request(request: &ForkRequest) -> Result<(), NodeError> {
    check_amounts(request.count, request.limit_bytes)?;
    match &request.from {
        ForkSource::Guest(_) => Ok(()),
        _ if request.memory_bytes.is_some() || request.vcpus.is_some() => Err(NodeError::ClassIsGiven),
        ForkSource::Remote(remote) if !(1..=HOLDERS_MAX).contains(&remote.holders.len()) => {
            Err(NodeError::Holders { count: remote.holders.len() })
        }
        _ => Ok(()),
    }
}

/// Checks that a template belongs to the tenant that the request names, if it names one.
fn check_tenant(template: &FullName, asked: Option<&str>) -> Result<(), NodeError> {
    match asked.map(str::parse::<Tenant>).transpose()? {
        Some(asked) if asked != template.tenant => {
            Err(NodeError::OtherTenant { id: template.to_string(), owner: template.tenant.clone(), asked })
        }
        _ => Ok(()),
    }
}

/// Checks a number of children, and the memory limit of each.
pub(super) fn check_amounts(count: u64, limit_bytes: Option<u64>) -> Result<(), NodeError> {
    check_count(count)?;
    if limit_bytes == Some(0) { Err(NodeError::Limit) } else { Ok(()) }
}

/// Checks terms before anything is placed or frozen for them.
fn check_terms(caller: &Caller, terms: &Terms) -> Result<(), OperationError> {
    if !terms.publish.is_empty() && caller.tenant().is_some() {
        return Err(caller.denied("ports of hosts are for admins of all tenants; `farfork forward` needs none").into());
    }
    Stay::new(terms.clone())?;
    Ok(())
}

/// The request for one node's part of a fork. `planned`: the nodes to read the image from, if this node was told to open it
/// just now.
pub(super) fn part(
    state: &State,
    planned: Option<&[NodeId]>,
    image: &ImageKey,
    node: NodeId,
    request: ForkRequest,
) -> ForkRequest {
    let holder = state.images.get(image).and_then(|image| image.holders.get(&node));
    let digest = image.digest.to_string();
    let from = if holder.is_some_and(Holder::is_settled) {
        ForkSource::Image(digest)
    } else {
        let sources = planned.or_else(|| holder.map(|holder| holder.sources.as_slice())).unwrap_or_default();
        let addresses = sources.iter().filter_map(|source| Some(state.nodes.get(source)?.facts.address.to_string()));
        ForkSource::Remote(RemoteSource { image: digest, holders: addresses.collect() })
    };
    ForkRequest { from, tenant: Some(image.tenant.to_string()), on: None, ..request }
}

/// Combines the answers of all nodes into one.
fn merged(
    parts: Vec<(NodeId, u64, Part)>,
    no_place: &ClusterError,
    left: u64,
    began: Instant,
) -> Result<ForkAnswer, OperationError> {
    let (mut whole, mut failures): (Option<ForkAnswer>, Vec<Failure>) = (None, Vec::new());
    for (node, count, part) in parts {
        match part {
            Ok(mut answer) => {
                answer.children.iter_mut().for_each(|child| child.node = Some(node));
                failures.append(&mut answer.failures);
                match &mut whole {
                    Some(whole) => {
                        whole.children.append(&mut answer.children);
                        whole.image_us = whole.image_us.max(answer.image_us);
                    }
                    None => whole = Some(answer),
                }
            }
            Err(error) => {
                failures.push(error.of(format!("{count} on node {node}")));
            }
        }
    }
    if left > 0 {
        failures.push(OperationError::from(no_place.clone()).of(format!("{left} nowhere")));
    }
    let Some(mut whole) = whole else {
        let first = failures.into_iter().next().expect("as many answers as parts");
        return Err(OperationError::Elsewhere(Box::new(first)));
    };
    whole.failures = failures;
    whole.wall_us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
    Ok(whole)
}

/// Whether a fork failed since no node has the image, whatever the cluster believes.
pub(super) fn is_missing(error: &OperationError, state: &State, image: &ImageKey) -> bool {
    let is_held = || state.images.get(image).is_some_and(|image| image.settled().next().is_some());
    // Refused: by a node that had it when it was asked last, and has started again since. The holders were named by the cluster:
    // none is left.
    let codes = [ErrorCode::UnknownImage, ErrorCode::Refused, ErrorCode::BadHolders].map(ErrorCode::as_str);
    codes.contains(&error.code()) || error.code() == ErrorCode::NoPlace.as_str() && !is_held()
}

fn no_place(state: &State, plan: &Plan, count: u64) -> ClusterError {
    let is_lost = |verdict: &Verdict| matches!(verdict, Verdict::NoSource | Verdict::Closed { .. });
    if plan.verdicts.values().any(|verdict| matches!(verdict, Verdict::NoSource)) && plan.verdicts.values().all(is_lost) {
        return ClusterError::ImageLost;
    }
    let mut verdicts: Vec<_> = plan.verdicts.iter().collect();
    // First those that take none. The others have taken all that they can.
    verdicts.sort_by_key(|(_, verdict)| matches!(verdict, Verdict::Takes { .. }));
    let reason = |(id, verdict): (&NodeId, &Verdict)| match verdict {
        Verdict::Takes { count, .. } => format!("{} has room for {count}", name_of(state, *id)),
        other => format!("{} {other}", name_of(state, *id)),
    };
    let why: Vec<String> = verdicts.into_iter().take(3).map(reason).collect();
    let why = if why.is_empty() { "no node can have its image".to_owned() } else { why.join("; ") };
    ClusterError::NoPlace { count, left: plan.left, why }
}

/// The image that is to be forked, if the cluster knows it. A template that this node has not heard of may just have been built on
/// another one: a majority knows.
async fn known_image(member: &Membership, request: &ForkRequest, caller: &Caller) -> Option<ImageKey> {
    let known = image_of(&member.consensus.stale(), request, caller);
    if known.is_some() || !matches!(request.from, ForkSource::Template(_)) {
        return known;
    }
    // Without a majority what is here is all that can be said.
    image_of(&*member.read().await.ok()?, request, caller)
}

/// The image that is to be forked, if the cluster knows it.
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

/// The order to this node that a request amounts to.
pub(super) fn order(request: ForkRequest) -> Result<ForkOrder, NodeError> {
    let ForkRequest { from, count, memory_bytes, vcpus, limit_bytes, verify, network, tenant, .. } = request;
    let stay = Stay::new(request.terms)?;
    let class_is_given = memory_bytes.is_some() || vcpus.is_some();
    let from = match from {
        ForkSource::Guest(guest) => {
            let memory = MemorySize::from_bytes(memory_bytes.unwrap_or(DEFAULT_MEMORY_BYTES))?;
            let asked = vcpus.unwrap_or(DEFAULT_VCPUS);
            let class = u8::try_from(asked).ok().and_then(|vcpus| Class::new(memory, vcpus).ok());
            ForkFrom::Guest(guest, class.ok_or(NodeError::Vcpus { asked })?)
        }
        _ if class_is_given => return Err(NodeError::ClassIsGiven),
        ForkSource::Image(id) => ForkFrom::Image(id),
        ForkSource::Template(name) => ForkFrom::Template(FullName::parse(&name)?),
        ForkSource::Machine(id) => ForkFrom::Machine(id),
        ForkSource::Remote(RemoteSource { image, holders }) => {
            let holders = holders.iter().map(|holder| holder.parse::<NodeAddress>()).collect::<Result<_, _>>()?;
            ForkFrom::Remote { image: image.parse::<Digest>()?, holders }
        }
    };
    let tenant = tenant.map(|tenant| tenant.parse::<Tenant>()).transpose()?;
    Ok(ForkOrder { from, count, limit_bytes, verify, network, tenant, is_task: false, stay })
}
