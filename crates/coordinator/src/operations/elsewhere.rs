//! Forks on another node. It takes one request, `POST /v1/forks`, which says where to read the image.
//!
//! ```text
//!  fork --on node-2        a node of the cluster: by its own API, as for forks that the cluster places
//!  fork --on HOST:PORT     a trusted node outside it (`farfork trust`): the same request, the only one it takes
//! ```

use std::error::Error;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use api::Caller;
use api::caller::CALLER;
use api::wire::{ErrorAnswer, ForkAnswer, ForkRequest, ForkSource, OtherNode, RemoteSource};
use control::command::{Command, Refusal};
use control::state::{ImageKey, Life, State};
use hyper::header::HeaderName;
use hyper::{Request, StatusCode, header};
use node::peers::{HOLDERS_MAX, PeerError};
use node::service::{Offer, elsewhere_deadline};
use node::view::{freeze, image, us};
use node::{NodeAddress, NodeError};
use types::{NodeId, Tenant};

use super::fork::{LOADED_WITHIN, Part, image_of, is_missing, order, part};
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;
use crate::member::forward::{Body, read_whole, send_on, whole};

/// A header: how long the asking node waits, in milliseconds. Children that come later are ended: nobody knows of them.
pub const WITHIN: HeaderName = HeaderName::from_static("farfork-within-ms");

/// The node that `--on` names.
enum Destination {
    /// A node of the cluster, which may be this one.
    Member(NodeId),
    /// A node outside the cluster that this one trusts.
    Peer(NodeAddress),
}

impl Operations {
    /// Forks on the node that a user names.
    pub(super) async fn fork_elsewhere(
        &self,
        caller: &Caller,
        on: &str,
        request: ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        if matches!(request.from, ForkSource::Remote(_)) {
            return Err(NodeError::RemoteElsewhere.into());
        }
        match self.destination(caller, on).await? {
            Destination::Member(node) => self.fork_on_member(caller, node, request).await,
            Destination::Peer(address) => self.fork_on_peer(caller, address, request).await,
        }
    }

    async fn destination(&self, caller: &Caller, on: &str) -> Result<Destination, OperationError> {
        let address = on.parse::<NodeAddress>().map_err(NodeError::from);
        if address.is_ok() {
            // Whoever gives an address can make this node connect to any host, so not every caller may.
            caller.may_name_nodes()?;
        }
        let Ok(member) = self.member() else { return Ok(Destination::Peer(address?)) };
        let state = member.consensus.stale();
        let found = match &address {
            Err(_) => Some(Membership::find(&state, on)?),
            Ok(address) => {
                let addresses = self.resolve(address.clone()).await?;
                state.nodes.iter().find(|(_, node)| addresses.contains(&node.facts.address)).map(|(id, _)| *id)
            }
        };
        Ok(match found {
            Some(node) => Destination::Member(node),
            None => Destination::Peer(address?),
        })
    }

    /// Looking a name up blocks, and takes another thread.
    async fn resolve(&self, address: NodeAddress) -> Result<Vec<SocketAddr>, NodeError> {
        match address.literal() {
            Some(address) => Ok(vec![address]),
            None => self.host().look(move |_| Ok(address.resolve()?)).await,
        }
    }

    /// Forks on a node of the cluster. An image that the cluster does not know is read from this node.
    async fn fork_on_member(&self, caller: &Caller, node: NodeId, request: ForkRequest) -> Result<ForkAnswer, OperationError> {
        let (member, began) = (self.member()?, Instant::now());
        let mut state = member.read().await?;
        check_open(&state, node)?;
        while let Some(key) = image_of(&state, &request, caller) {
            let forked = self.fork_known_on(member, caller, &state, (node, &key), request.clone()).await;
            match forked {
                // Those that had it have just started.
                Err(error) if began.elapsed() < LOADED_WITHIN && is_missing(&error, &state, &key) => {
                    tokio::time::sleep(LOADED_WITHIN / 20).await;
                    state = member.read().await?;
                }
                forked => return forked,
            }
        }
        if node == member.node() {
            return self.fork_here(self.of_caller(caller, request).await?).await;
        }
        let offer = self.offer(caller, request.clone()).await?;
        let key = ImageKey { tenant: offer.view.image.facts.tenant.clone(), digest: offer.digest };
        let asked = offered(&offer, request);
        let forked = if state.images.contains_key(&key) {
            self.fork_known_on(member, caller, &state, (node, &key), asked).await
        } else {
            member.lend(node, key);
            self.fork_on_other(member, caller, &state, node, &asked).await
        };
        self.finished(offer, forked).await
    }

    /// Forks an image that the cluster knows, on a node that is told to open it first if it does not have it.
    async fn fork_known_on(
        &self,
        member: &Membership,
        caller: &Caller,
        state: &State,
        (node, key): (NodeId, &ImageKey),
        request: ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        let asked = self.asked_of(member, state, key, node, request).await?;
        if node != member.node() {
            return self.fork_on_other(member, caller, state, node, &asked).await;
        }
        let mut answer = self.fork_here(asked).await?;
        answer.children.iter_mut().for_each(|child| child.node = Some(node));
        Ok(answer)
    }

    async fn fork_on_other(
        &self,
        member: &Membership,
        caller: &Caller,
        state: &State,
        node: NodeId,
        asked: &ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        let answer = ask_member(member, &caller.elevated_for_placement(), node, asked).await?;
        let mut answer = answer.map_err(|said| OperationError::Elsewhere(Box::new(said.of(format!("node {node}")))))?;
        answer.children.iter_mut().for_each(|child| child.node = Some(node));
        answer.on = Some(OtherNode { node, address: state.nodes[&node].facts.address.to_string() });
        Ok(answer)
    }

    /// Completes the answer to a fork of an image that was offered to another node. If it failed, an image that was made just
    /// for it is removed.
    async fn finished(&self, offer: Offer, forked: Result<ForkAnswer, OperationError>) -> Result<ForkAnswer, OperationError> {
        match forked {
            Ok(there) => {
                let (image, freeze) = (image(&offer.view), offer.freeze.map(freeze));
                Ok(ForkAnswer { image, freeze, wall_us: us(offer.began.elapsed()), ..there })
            }
            // Without an answer, children may run there, and need the image.
            Err(
                error @ (OperationError::Peer(PeerError::NoAnswer { .. })
                | OperationError::Cluster(ClusterError::NoAnswer { .. })),
            ) => Err(error),
            Err(error) => {
                let withdrawing = self.host().act(move |service| {
                    service.withdraw(&offer);
                    Ok(())
                });
                withdrawing.await?;
                Err(error)
            }
        }
    }

    /// The request to a node of the cluster, which is told to open the image first if it does not have it.
    async fn asked_of(
        &self,
        member: &Membership,
        state: &State,
        key: &ImageKey,
        node: NodeId,
        request: ForkRequest,
    ) -> Result<ForkRequest, OperationError> {
        let image = state.images.get(key).ok_or_else(|| NodeError::UnknownImage { id: key.digest.to_string() })?;
        if image.holders.get(&node).is_some_and(control::state::Holder::is_kept) {
            return Ok(part(state, None, key, node, request));
        }
        let sources: Vec<NodeId> = state.settled_and_up(image).take(HOLDERS_MAX).collect();
        member.propose(None, Command::Open { key: key.clone(), node, sources: sources.clone() }).await?;
        Ok(part(state, Some(&sources), key, node, request))
    }

    async fn offer(&self, caller: &Caller, request: ForkRequest) -> Result<Offer, OperationError> {
        let order = order(self.of_caller(caller, request).await?)?;
        Ok(self.host().act(move |service| service.offer(&order)).await?)
    }

    /// Forks on a trusted node outside the cluster.
    async fn fork_on_peer(
        &self,
        caller: &Caller,
        address: NodeAddress,
        request: ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        let offer = self.offer(caller, request.clone()).await?;
        let forked = self.ask_peer(address, &offered(&offer, request)).await;
        self.finished(offer, forked).await
    }

    async fn ask_peer(&self, address: NodeAddress, asked: &ForkRequest) -> Result<ForkAnswer, OperationError> {
        let addresses = self.resolve(address).await?;
        let peers = std::sync::Arc::clone(&self.host().service().network()?.peers);
        let mut unreachable = None;
        for address in addresses {
            let no_answer = |detail: String| PeerError::NoAnswer { address, detail };
            let broke_off = |error: Box<dyn Error + Send + Sync>| {
                peers.refusal(address, &*error).unwrap_or_else(|| no_answer(error.to_string()))
            };
            let stream = match peers.connect(address).await {
                Err(error @ PeerError::Unreachable { .. }) => {
                    unreachable = Some(error);
                    continue;
                }
                connected => connected?,
            };
            let within = elsewhere_deadline(asked.count);
            let answered = tokio::time::timeout(within, async {
                read_whole(send_on(stream, fork_request(asked, within, None)).await?).await
            });
            let answered = answered.await.map_err(|_| no_answer(format!("not within {within:?}")))?;
            let (status, bytes) = answered.map_err(broke_off)?;
            let mut answer = match answer_of(status, &bytes, asked.count).map_err(no_answer)? {
                Ok(answer) => answer,
                Err(said) => return Err(PeerError::Refused { address, said: Box::new(said) }.into()),
            };
            if let Some(on) = &mut answer.on {
                on.address = address.to_string();
            }
            return Ok(answer);
        }
        Err(unreachable.expect("a name that was looked up has an address").into())
    }

    /// Forks for another node of the cluster, which has placed the children here. `within`: how long that node waits.
    ///
    /// # Errors
    /// [`OperationError`] if no child runs.
    pub async fn fork_for_member(
        &self,
        caller: &Caller,
        within: Option<Duration>,
        mut request: ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        request.tenant = caller.tenant_for(request.tenant.as_deref())?.map(String::from);
        if matches!(request.from, ForkSource::Remote(_)) {
            caller.may_name_nodes()?;
        }
        if let Ok(member) = self.member()
            && check_open(&member.consensus.stale(), member.node()).is_err()
        {
            // The asking node may not have heard of it yet; or this one not that it is open again.
            check_open(&*member.read().await?, member.node())?;
        }
        self.fork_within(within, self.of_caller(caller, request).await?).await
    }

    /// Forks for a trusted node outside the cluster. The request must say where to read the image, and the node must be trusted
    /// with the image's tenant.
    ///
    /// # Errors
    /// [`OperationError`] if no child runs.
    pub async fn fork_for_peer(
        &self,
        peer: NodeId,
        within: Option<Duration>,
        request: ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        let tenant = request.tenant.as_deref().map(str::parse::<Tenant>).transpose().map_err(NodeError::from)?;
        let tenant = tenant.unwrap_or_default();
        let network = self.host().service().network()?;
        if !network.trust.allows(peer, &tenant) {
            return Err(NodeError::NotTrusted { node: peer, tenant }.into());
        }
        if request.on.is_some() || !request.terms.publish.is_empty() || !matches!(request.from, ForkSource::Remote(_)) {
            return Err(OperationError::Invalid(
                "another node forks here what it says where to read, and nothing else".to_owned(),
            ));
        }
        let answer = self.fork_within(within, ForkRequest { tenant: Some(tenant.to_string()), ..request }).await?;
        Ok(ForkAnswer { on: Some(OtherNode { node: network.trust.own().node, address: String::new() }), ..answer })
    }

    /// Forks, and ends the children if the asking node no longer waits when they run: nobody else knows of them. This is a task
    /// of its own, since the handler is cancelled when that node hangs up.
    async fn fork_within(&self, within: Option<Duration>, request: ForkRequest) -> Result<ForkAnswer, OperationError> {
        let (operations, began) = (self.clone(), Instant::now());
        let forking = tokio::spawn(async move {
            let answer = operations.fork_here(request).await?;
            let Some(deadline) = within.filter(|within| began.elapsed() >= *within) else { return Ok(answer) };
            let ids: Vec<String> = answer.children.iter().map(|child| child.id.to_string()).collect();
            let children = ids.len();
            // Those that ended by themselves cannot be ended; the others are.
            let ended = operations.host().act(move |service| service.machines().kill(&ids, false, None)).await;
            tracing::warn!(children, is_ended = ended.is_ok(), "nobody waits for these children any more");
            Err(NodeError::Late { deadline }.into())
        });
        forking.await.map_err(|_| NodeError::Panicked)?
    }
}

/// The request to another node to fork an image that this one offers.
fn offered(offer: &Offer, request: ForkRequest) -> ForkRequest {
    let holders = offer.holders.iter().map(ToString::to_string).collect();
    ForkRequest {
        from: ForkSource::Remote(RemoteSource { image: offer.digest.to_string(), holders }),
        tenant: Some(offer.view.image.facts.tenant.to_string()),
        // The image determines these by now.
        memory_bytes: None,
        vcpus: None,
        ..request
    }
}

/// Has another node of the cluster fork. The inner `Err` is that node's own error.
pub(super) async fn ask_member(
    member: &Membership,
    caller: &Caller,
    node: NodeId,
    asked: &ForkRequest,
) -> Result<Part, ClusterError> {
    let within = elsewhere_deadline(asked.count);
    let no_answer = |detail: String| ClusterError::NoAnswer { node, detail };
    let asking = member.ask(node, fork_request(asked, within, Some(caller)));
    let late = |_| Err(no_answer(format!("not within {within:?}")));
    let (status, bytes) = tokio::time::timeout(within, asking).await.unwrap_or_else(late)?;
    answer_of(status, &bytes, asked.count).map_err(no_answer)
}

fn fork_request(asked: &ForkRequest, within: Duration, caller: Option<&Caller>) -> Request<Body> {
    let body = serde_json::to_vec(asked).expect("requests are maps with text keys");
    let request = Request::post("/v1/forks").header(header::HOST, "farfork").header(WITHIN, within.as_millis().to_string());
    let request = match caller {
        Some(caller) => request.header(CALLER, caller.header()),
        None => request,
    };
    request.body(whole(body.into())).expect("its parts are constants and numbers")
}

/// Reads another node's answer to a fork, and checks that it is about `count` children.
fn answer_of(status: StatusCode, bytes: &[u8], count: u64) -> Result<Part, String> {
    if !status.is_success() {
        let said = serde_json::from_slice::<ErrorAnswer>(bytes).map_err(|_| format!("it answered {status}"))?;
        return Ok(Err(said.error));
    }
    let answer: ForkAnswer = serde_json::from_slice(bytes).map_err(|error| format!("its answer is not understood: {error}"))?;
    let told = (answer.children.len() + answer.failures.len()) as u64;
    if told != count { Err(format!("its answer is about {told} children of {count}")) } else { Ok(Ok(answer)) }
}

/// Checks that a node is there, and that new machines may start on it.
pub(super) fn check_open(state: &State, node: NodeId) -> Result<(), ClusterError> {
    let known = state.nodes.get(&node).ok_or_else(|| ClusterError::UnknownNode(node.to_string()))?;
    if known.life == Life::Lost {
        return Err(ClusterError::NodeAway { node, detail: "it has not been heard for a while".to_owned() });
    }
    if known.is_open() { Ok(()) } else { Err(Refusal::Closed(node).into()) }
}
