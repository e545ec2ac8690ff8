//! Executes the routing decisions for a fork, one stage after another, until the children run or the fork fails.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use api::wire::{ErrorBody, Failure, ForkAnswer, ForkPurpose, ForkRequest, ForkSource, OtherNode, RemoteSource};
use api::{Caller, ErrorCode};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use consensus::ConsensusError;
use control::command::Command;
use control::state::{Holder, ImageKey, State};
use futures_util::future::BoxFuture;
use membership::capacity::ROOM_TIMEOUT;
use membership::peers::MachineRequest;
use membership::placing::{RoomSearch, name_of};
use membership::{ClusterError, OperationError};
use node::NodeError;
use node::peers::{HOLDERS_MAX, PeerError};
use node::service::Offer;
use node::view::image;
use tokio::time::Instant;
use types::time::microseconds;
use types::volume::Mode;
use types::{Digest, NodeId};

use super::Forks;
use super::local::{spec_of, with_node};
use super::remote::{Elevated, opens_provisional, send_to_member};
use super::route::{Facts, Placement, Route, Stage, part, place_elsewhere, route};

/// How long a fork waits for an image that no node has in memory. Nodes load their templates after they start.
pub(crate) const LOAD_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for another node to apply the log up to now.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Errors that guarantee that a node has started no child, so that another node may be tried.
const NOT_STARTED: [ErrorCode; 4] = [ErrorCode::NoPlace, ErrorCode::UnknownImage, ErrorCode::Refused, ErrorCode::Unreachable];

/// One node's response to its part of a fork.
type PartResult = Result<ForkAnswer, ErrorBody>;
/// A node, its number of children, and its response.
type Part = (NodeId, u64, PartResult);

/// Start times of the first and the latest attempt to place a fork in the cluster.
#[derive(Clone, Copy)]
struct Attempts {
    /// Start of the fork's first attempt. [`LOAD_TIMEOUT`] counts from this time.
    first: Option<Instant>,
    /// Start of the latest attempt, from which the response's `wall_us` is measured.
    latest: Instant,
}

impl Attempts {
    fn begin(&mut self) {
        self.latest = Instant::now();
        self.first.get_or_insert(self.latest);
    }

    fn has_time_left(self) -> bool {
        self.first.is_some_and(|first| first.elapsed() < LOAD_TIMEOUT)
    }
}

impl Forks {
    /// Runs a fork whose permissions and limits have been checked.
    pub(crate) fn execute<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a ForkRequest,
    ) -> BoxFuture<'a, Result<ForkAnswer, OperationError>> {
        Box::pin(async move {
            let mut stage = Stage::New;
            let mut attempts = Attempts { first: None, latest: Instant::now() };
            loop {
                if matches!(stage, Stage::Shortcut(_) | Stage::Named { .. }) {
                    attempts.begin();
                }
                let outcome = self.run_stage(caller, request, &stage, attempts).await;
                stage = match outcome {
                    Ok(Break(answer)) => return Ok(answer),
                    Ok(Continue(next)) => next,
                    Err(error) => self.recover(request, stage, error, attempts).await?,
                };
            }
        })
    }

    /// Runs one stage of a fork: reads the cluster's state, calls `route` to choose an action, and performs the action. Returns
    /// the fork's response or the next stage.
    async fn run_stage(
        &self,
        caller: &Caller,
        request: &ForkRequest,
        stage: &Stage,
        attempts: Attempts,
    ) -> Result<ControlFlow<ForkAnswer, Stage>, OperationError> {
        let loads = match (self.local.member(), stage) {
            (Ok(member), Stage::Shortcut(_) | Stage::Placement(_) | Stage::AtOnce(_)) => member.loads().await,
            _ => Arc::new([(self.local.id(), self.local.service().machines().load())].into()),
        };
        let cluster = match self.local.member().ok() {
            None => None,
            Some(member) if !stage.is_linearizable(request, &member.consensus.stale()) => {
                Some((member.node(), member.consensus.stale()))
            }
            Some(member) => match member.read().await {
                Ok(state) => Some((member.node(), state)),
                // This node may store the template. An image has been tried here already.
                Err(error) if matches!((stage, &request.from), (Stage::Lookup, ForkSource::Template(_))) => {
                    return Ok(Continue(Stage::NoQuorum(Box::new(OperationError::from(error).body()))));
                }
                Err(error) => return Err(error.into()),
            },
        };
        let next = route(Facts { caller, cluster, loads: &loads, stage }, request)?;
        Ok(match next {
            Route::Next(stage) => Continue(stage),
            Route::Resolve(address) => {
                let resolved = self.resolve_address(address.clone()).await?;
                Continue(Stage::Resolved(address, resolved))
            }
            Route::Here => Break(self.start_here(self.resolve_source(caller, request.clone()).await?).await?),
            Route::Leased(image) => match self.start_leased(&image, request).await? {
                Some(answer) => Break(answer),
                None => Continue(Stage::Shortcut(image)),
            },
            Route::Holder { image, node, part } => match self.start_part(caller, node, *part).await {
                Err(error) if error.is_one_of(&NOT_STARTED) => Continue(Stage::Placement(image)),
                result => {
                    Break(merge(&self.local.member()?.consensus.stale(), vec![(node, 1, result)], None, attempts.latest)?)
                }
            },
            Route::Placed(placement) => Break(self.start_placed(caller, request, *placement, attempts.latest).await?),
            Route::Unstarted { image, parts } => match Box::pin(self.fork_unstarted(caller, parts)).await {
                Some(results) => Break(merge(&self.local.member()?.consensus.stale(), results, None, attempts.latest)?),
                None => Continue(Stage::AtOnce(image)),
            },
            Route::Member { image, node, state } => {
                match self.open_and_start(caller, &state, node, &image, request.clone()).await {
                    Err(error) if attempts.has_time_left() && is_not_loaded(&error, &state, &image) => {
                        tokio::time::sleep(LOAD_POLL_INTERVAL).await;
                        Continue(Stage::Named { node, is_retry: true })
                    }
                    result => Break(result?),
                }
            }
            Route::Offer { node, state } => Break(Box::pin(self.start_from_offer(caller, request, &state, node)).await?),
            Route::Peer(address) => {
                let spec = spec_of(self.resolve_source(caller, request.clone()).await?)?;
                let offer = self.local.host().run_mutating(move |service| service.offer(&spec, false)).await?;
                let result = self.send_to_peer(address, &request_for(&offer, request)).await;
                Break(self.close_offer(offer, result).await?)
            }
        })
    }

    /// Returns the stage at which to continue after a stage has failed, or the error if it is final.
    async fn recover(
        &self,
        request: &ForkRequest,
        stage: Stage,
        error: OperationError,
        attempts: Attempts,
    ) -> Result<Stage, OperationError> {
        // A digest is tried here first, because an image that only this node has needs no read of the cluster's state.
        let is_digest = matches!(&request.from, ForkSource::Image(given) if given.parse::<Digest>().is_ok());
        let is_unknown = ErrorCode::of(error.code()) == Some(ErrorCode::UnknownImage);
        if matches!(stage, Stage::New) && is_digest && is_unknown && self.local.member().is_ok() {
            return Ok(Stage::Lookup);
        }

        let image = match stage {
            Stage::Shortcut(image) | Stage::Placement(image) | Stage::AtOnce(image) => image,
            // Other nodes may have the template.
            Stage::NoQuorum(cause) if let OperationError::Node(NodeError::UnknownTemplate { name }) = &error => {
                return Err(OperationError::Elsewhere(Box::new(cause.of(format!("template {name}")))));
            }
            _ => return Err(error),
        };
        if matches!(error, OperationError::Cluster(ClusterError::Consensus(ConsensusError::NoQuorum { .. }))) {
            tracing::info!("no quorum: forking on this node, if it has the image");
            return Ok(Stage::NoQuorum(Box::new(error.body())));
        }
        let is_template = matches!(request.from, ForkSource::Template(_));
        if !(is_template && attempts.has_time_left() && is_not_loaded(&error, &self.local.member()?.consensus.stale(), &image))
        {
            return Err(error);
        }
        tokio::time::sleep(LOAD_POLL_INTERVAL).await;
        Ok(Stage::Shortcut(image))
    }

    /// Starts each node's share of the children. Shares that have certainly not started go to the other nodes.
    async fn start_placed(
        &self,
        caller: &Caller,
        request: &ForkRequest,
        mut placement: Placement,
        began: Instant,
    ) -> Result<ForkAnswer, OperationError> {
        let (image, unplaced) = (placement.image.clone(), placement.unplaced.take());
        let search = RoomSearch::begin(self.local.member()?, ROOM_TIMEOUT);
        let mut results = self.start_parts(caller, placement).await?;
        let mut failed_nodes = Vec::new();
        loop {
            let is_unstarted = |(_, _, result): &Part| result.as_ref().is_err_and(|error| error.is_one_of(&NOT_STARTED));
            let count = results.iter().filter(|part| is_unstarted(part)).map(|(_, count, _)| count).sum();
            let lacks_room = |(_, _, result): &Part| result.as_ref().is_err_and(|error| error.is_one_of(&[ErrorCode::NoPlace]));
            if count == 0 || results.iter().any(lacks_room) && search.is_over(self.local.member()?) {
                break;
            }
            failed_nodes.extend(results.iter().filter(|(_, _, result)| result.is_err()).map(|(node, _, _)| *node));
            let rest = ForkRequest { count, ..request.clone() };
            let loads = self.local.member()?.loads().await;
            let Some(again) = place_elsewhere(&self.local.member()?.consensus.stale(), &loads, &image, &rest, &failed_nodes)
            else {
                break;
            };
            // Some children may be running, so an error must not replace the response.
            let Ok(more) = self.start_parts(caller, again).await else { break };
            results.retain(|part| !is_unstarted(part));
            results.extend(more);
        }
        merge(&self.local.member()?.consensus.stale(), results, unplaced, began)
    }

    /// Forks children that start at their first use. Returns `None` if all nodes have refused that. If only some have, another
    /// is offered their shares.
    async fn fork_unstarted(&self, caller: &Caller, parts: Vec<(NodeId, ForkRequest)>) -> Option<Vec<Part>> {
        let is_refused = |(_, _, result): &Part| {
            result.as_ref().is_err_and(|error| error.is_one_of(&NOT_STARTED) || error.is_one_of(&[ErrorCode::Exhausted]))
        };
        let mut results = self.start_each(caller, parts.clone()).await;
        if results.iter().all(is_refused) {
            return None;
        }

        let accepted = parts.into_iter().zip(&results).find(|(_, (_, _, result))| result.is_ok());
        let count = results.iter().filter(|part| is_refused(part)).map(|(_, count, _)| count).sum();
        if let Some(((node, part), _)) = accepted.filter(|_| count > 0) {
            results.retain(|part| !is_refused(part));
            results.push((node, count, self.start_part(caller, node, ForkRequest { count, ..part }).await));
        }
        Some(results)
    }

    /// Tells the nodes that lack the image to open it, then starts all shares concurrently.
    async fn start_parts(&self, caller: &Caller, placement: Placement) -> Result<Vec<Part>, OperationError> {
        let Placement { image, mut opens, parts, .. } = placement;
        let member = self.local.member()?;
        // One level of the tree at a time, since a node's source must have been told first.
        while !opens.is_empty() {
            let waiting: Vec<NodeId> = opens.iter().map(|(node, _)| *node).collect();
            let level = opens.extract_if(.., |(_, sources)| !sources.iter().any(|source| waiting.contains(source)));
            let open = |(node, sources)| member.propose(None, Command::Open { key: image.clone(), node, sources });
            futures_util::future::try_join_all(level.map(open).collect::<Vec<_>>()).await?;
        }
        Ok(self.start_each(caller, parts).await)
    }

    async fn start_each(&self, caller: &Caller, parts: Vec<(NodeId, ForkRequest)>) -> Vec<Part> {
        let mut starts = Vec::new();
        for (node, part) in parts {
            let count = part.count;
            starts.push(async move { (node, count, self.start_part(caller, node, part).await) });
        }
        futures_util::future::join_all(starts).await
    }

    /// Starts one node's share of a fork's children. `node` may be this node or another member.
    async fn start_part(&self, caller: &Caller, node: NodeId, part: ForkRequest) -> PartResult {
        let body = |error: ClusterError| OperationError::from(error).body();
        let member = self.local.member().map_err(body)?;
        if node == member.node() {
            return self.start_here(part).await.map_err(|error| error.body());
        }
        let elevated = Elevated::for_checked_request(caller);
        send_to_member(member, &elevated, node, &part).await.map_err(body)?
    }

    /// Forks one of the cluster's images on a named member, which is first told to open the image if it does not have it.
    async fn open_and_start(
        &self,
        caller: &Caller,
        state: &State,
        node: NodeId,
        key: &ImageKey,
        request: ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        let request = self.open_on(state, node, key, request).await?;
        if node == self.local.id() {
            return Ok(with_node(self.start_here(request).await?, node));
        }
        self.start_on_other(caller, state, node, &request).await
    }

    /// Tells a member to open one of the cluster's images, unless it has it. Returns the request with which it forks the image.
    pub(crate) async fn open_on(
        &self,
        state: &State,
        node: NodeId,
        key: &ImageKey,
        request: ForkRequest,
    ) -> Result<ForkRequest, OperationError> {
        let image = state.images.get(key).ok_or_else(|| NodeError::UnknownImage { id: key.digest.to_string() })?;
        if image.holders.get(&node).is_some_and(Holder::is_kept) {
            return Ok(part(state, None, key, node, request));
        }

        let sources: Vec<NodeId> = state.settled_and_up(image).take(HOLDERS_MAX).collect();
        self.local.member()?.propose(None, Command::Open { key: key.clone(), node, sources: sources.clone() }).await?;
        Ok(part(state, Some(&sources), key, node, request))
    }

    /// Starts all children on another member that the user has named.
    async fn start_on_other(
        &self,
        caller: &Caller,
        state: &State,
        node: NodeId,
        request: &ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        let member = self.local.member()?;
        let elevated = Elevated::for_checked_request(caller);
        let result = send_to_member(member, &elevated, node, request).await?;
        let answer =
            result.map_err(|error| OperationError::Elsewhere(Box::new(error.of(format!("node {}", name_of(state, node))))))?;
        let on = Some(OtherNode { node, address: state.nodes[&node].facts.address.to_string() });
        Ok(ForkAnswer { on, ..with_node(answer, node) })
    }

    /// Starts children of a machine or an image of this node on another member.
    async fn start_from_offer(
        &self,
        caller: &Caller,
        request: &ForkRequest,
        state: &Arc<State>,
        node: NodeId,
    ) -> Result<ForkAnswer, OperationError> {
        let host = self.local.host();
        let spec = spec_of(self.resolve_source(caller, request.clone()).await?)?;
        let allows_provisional = opens_provisional(state, node);
        let cluster = Arc::clone(state);
        let is_held = move |key| cluster.images.get(&key).is_some_and(|image| image.settled().any(|holder| holder == node));

        let mut offer = host.run_mutating(move |service| service.offer_or_encode(&spec, allows_provisional, &is_held)).await?;
        let mut result = self.send_offer(caller, request, state, node, &offer).await;

        // The member may have the base of a patch only in its store. It reads that once several such images have arrived.
        let lacks_base = |error: &OperationError| error.body().is_one_of(&[ErrorCode::UnknownImage, ErrorCode::BodyTooLarge]);
        if offer.patch.is_some() && result.as_ref().is_err_and(lacks_base) {
            offer = host.run_mutating(move |service| service.offer_without_patch(&offer)).await?;
            result = self.send_offer(caller, request, state, node, &offer).await;
        }

        if result.is_ok() {
            self.local.service().accept(&offer, node);
        }
        self.close_offer(offer, result).await
    }

    async fn send_offer(
        &self,
        caller: &Caller,
        request: &ForkRequest,
        state: &State,
        node: NodeId,
        offer: &Offer,
    ) -> Result<ForkAnswer, OperationError> {
        let mut request = request_for(offer, request);
        request.purpose = request.purpose.or(offer.view.image.inheritance.clone().map(ForkPurpose::Branch));
        self.share_volumes(offer, node).await?;

        let image = ImageKey { tenant: offer.view.image.facts.tenant.clone(), digest: offer.digest };
        if state.images.contains_key(&image) {
            return self.open_and_start(caller, state, node, &image, request).await;
        }
        if offer.patch.is_none() {
            self.local.member()?.lend(node, image);
        }
        self.start_on_other(caller, state, node, &request).await
    }

    /// Makes sure that a member can open the volumes of an offered image. A writer's versions are as new as its freeze.
    pub(crate) async fn share_volumes(&self, offer: &Offer, node: NodeId) -> Result<(), OperationError> {
        let facts = &offer.view.image.facts;
        let private = facts.volumes.iter().filter(|mount| mount.mode == Mode::CopyOnWrite);
        let digests: Vec<Digest> = private.map(|mount| mount.digest).collect();
        if digests.is_empty() {
            return Ok(());
        }

        self.volumes.local_volumes()?.record_frozen(&facts.tenant, &digests).await?;
        // The other node looks up the holders of a version in its replica.
        self.locator.request_other(node, MachineRequest::CatchUp, CATCH_UP_TIMEOUT).await.map(drop)
    }

    /// Finishes a fork whose image was offered to another node. On success, adds this node's image details to the
    /// response. On failure, removes the image if it was created only for this fork.
    async fn close_offer(
        &self,
        offer: Offer,
        result: Result<ForkAnswer, OperationError>,
    ) -> Result<ForkAnswer, OperationError> {
        match result {
            Ok(answer) => {
                // Clients remove the image on both nodes by this digest, and both know it by a provisional one too.
                let mut image = image(&offer.view);
                image.digest = Some(offer.digest.to_string());
                Ok(ForkAnswer { image, freeze: offer.freeze, wall_us: microseconds(offer.began.elapsed()), ..answer })
            }
            // The other node did not respond, so it may have started children. Keep the image, which those children would need.
            Err(
                error @ (OperationError::Peer(PeerError::NoAnswer { .. })
                | OperationError::Cluster(ClusterError::NoAnswer { .. })),
            ) => Err(error),
            Err(error) => {
                let withdrawing = self.local.host().run_mutating(move |service| {
                    service.withdraw(&offer);
                    Ok(())
                });
                withdrawing.await?;
                Err(error)
            }
        }
    }
}

/// Returns the request with which another node forks an offered image.
fn request_for(offer: &Offer, request: &ForkRequest) -> ForkRequest {
    let holders = offer.holders.iter().map(ToString::to_string).collect();
    ForkRequest {
        from: ForkSource::Remote(RemoteSource { image: offer.digest.to_string(), holders }),
        patch: offer.patch.as_ref().map(|patch| STANDARD.encode(patch.bytes()).into()),
        tenant: Some(offer.view.image.facts.tenant.to_string()),
        on: None,
        // The image determines memory size and vCPU count.
        memory_bytes: None,
        vcpus: None,
        ..request.clone()
    }
}

/// Combines the responses of all nodes. Fails if no node started a child.
fn merge(state: &State, parts: Vec<Part>, unplaced: Option<Failure>, began: Instant) -> Result<ForkAnswer, OperationError> {
    let (mut whole, mut failures): (Option<ForkAnswer>, Vec<Failure>) = (None, Vec::new());
    let is_split = parts.len() > 1 || unplaced.is_some();
    for (node, count, result) in parts {
        match result.map(|answer| with_node(answer, node)) {
            Ok(mut answer) => {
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
                let name = name_of(state, node);
                failures.push(error.of(if is_split { format!("{count} on node {name}") } else { format!("node {name}") }));
            }
        }
    }
    failures.extend(unplaced);
    let Some(whole) = whole else {
        let first = failures.into_iter().next().expect("a fork has at least one part");
        return Err(OperationError::Elsewhere(Box::new(first)));
    };
    Ok(ForkAnswer { failures, wall_us: microseconds(began.elapsed()), ..whole })
}

/// Whether a fork failed because no node has the image in memory, even if the cluster's state still lists holders.
pub(crate) fn is_not_loaded(error: &OperationError, state: &State, image: &ImageKey) -> bool {
    let is_held = || state.images.get(image).is_some_and(|image| image.settled().next().is_some());
    // `Refused` comes from a holder that has restarted. `BadHolders` means that the cluster found no holder to name.
    let codes = [ErrorCode::UnknownImage, ErrorCode::Refused, ErrorCode::BadHolders].map(ErrorCode::as_str);
    codes.contains(&error.code()) || error.code() == ErrorCode::NoPlace.as_str() && !is_held()
}
