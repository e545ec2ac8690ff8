//! A node's membership in a cluster: how it joins, what it stores, how it reaches the other nodes, and what it does for them.
//!
//! | file | holds |
//! |---|---|
//! | [`files`] | what is on disk |
//! | [`token`], [`join`] | how a node is let in, and gets its certificates |
//! | [`repair`] | how a node that has lost its log rejoins |
//! | [`seal`] | the authority's key, encrypted |
//! | [`carrier`] | messages between members of the consensus |
//! | [`claims`] | images that this node is announcing to the cluster |
//! | [`capacity`] | what this node may start without asking the leader |
//! | [`forward`] | requests that are passed on to another node |
//! | [`placing`] | where machines would run |

pub mod capacity;
pub mod carrier;
pub mod claims;
pub mod files;
pub mod forward;
pub mod join;
pub mod placing;
pub mod repair;
pub mod seal;
pub mod token;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::command::{Answer, Command, Key};
use control::state::{ImageFacts, ImageKey, NodeFacts, Resources, Role};
use control::{State, Timing};
use identity::{Authority, Identity, Trust};
use pages::server::{Admits, Handler, Service as Served};
use pages::{Client, join as door};
use parking_lot::Mutex;
use ring::rand::{SecureRandom, SystemRandom};
use types::{Digest, FullName, Name, NodeId, Tenant};
use uuid::Uuid;

use crate::error::ClusterError;
use crate::raft::wire::MESSAGE_BYTES_MAX;
use crate::raft::{Consensus, ConsensusError, Disk};
use claims::Claims;
use files::{Member, PlaceError};
use node::DataDirectory;
use node::quic::Late;
use node::short_id::ShortId;
use seal::{Passphrase, Sealed};
use token::JoinToken;

/// How long a request may take before it fails for want of a quorum.
pub const REQUEST_WITHIN: Duration = Duration::from_secs(3);
/// How long a message between members may take to arrive: it may carry a whole snapshot.
const MESSAGE_TIME: Duration = Duration::from_secs(60);
/// The most images that are lent to other nodes at a time; the oldest loan ends first.
const LENT_MAX: usize = 4096;
/// What a machine that is not a task counts as, in thousandths of a CPU. Most of them wait for their next command, so that it
/// is memory that bounds their number.
pub const EACH_CPU_MILLIS: u64 = 1;

/// This node as a member of the cluster.
pub struct Membership {
    /// What the cluster agrees on.
    pub consensus: Consensus,
    node: NodeId,
    name: Name,
    /// How others reach this node.
    pub(crate) address: SocketAddr,
    pub(crate) trust: Trust,
    pub(crate) identity: Arc<Identity>,
    client: Client,
    authority: Option<Authority>,
    sealed: Option<Sealed>,
    pub(crate) root: identity::Root,
    pub(crate) disk: Disk,
    labels: BTreeMap<String, String>,
    ways: forward::Ways,
    pub(crate) capacity: capacity::CapacityLease,
    pub(crate) claims: Claims,
    pub(crate) timing: Timing,
    /// Images that other nodes may read because a user forks them there, and since when.
    lent: Mutex<BTreeMap<(NodeId, ImageKey), Instant>>,
}

/// How a node takes part, as its command line says.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How others reach it.
    pub address: SocketAddr,
    /// Labels that placement can ask for.
    pub labels: BTreeMap<String, String>,
    /// The file with the passphrase of the authority's key.
    pub passphrase_file: std::path::PathBuf,
    /// How long other nodes may be silent before they are suspected.
    pub timing: Timing,
}

/// The network services of a member, which can be registered before there is anything to answer them.
#[derive(Default)]
pub struct LateServices {
    raft: Arc<Late>,
    join: Arc<Late>,
    api: Arc<forward::LateApi>,
}

impl LateServices {
    /// The services for the node's server. Voters also answer nodes that are not members yet and want to join.
    #[must_use]
    pub fn services(&self, is_voter: bool) -> Vec<Served> {
        let ask = |answers: &Arc<Late>, request_bytes_max| Handler::Ask {
            answers: Arc::clone(answers) as _,
            request_bytes_max,
            request_time: MESSAGE_TIME,
        };
        let raft = Served { alpn: carrier::ALPN_RAFT, handler: ask(&self.raft, MESSAGE_BYTES_MAX), admits: Admits::Members };
        let api =
            Served { alpn: forward::ALPN_API, handler: Handler::Stream(Arc::clone(&self.api) as _), admits: Admits::Members };
        let join =
            Served { alpn: door::ALPN_JOIN, handler: ask(&self.join, door::MESSAGE_BYTES_MAX), admits: Admits::Strangers };
        [raft, api].into_iter().chain(is_voter.then_some(join)).collect()
    }
}

impl Membership {
    /// Starts this member from what is on disk. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`PlaceError`]; nothing was changed.
    pub async fn start(
        data: &DataDirectory,
        member: Member,
        settings: Settings,
        (identity, trust, client): (Arc<Identity>, Trust, Client),
        services: &LateServices,
    ) -> Result<Arc<Self>, PlaceError> {
        let authority = member.sealed.as_ref().and_then(|_| {
            let opened = Passphrase::read(&settings.passphrase_file).map_err(PlaceError::from);
            let opened = opened.and_then(|passphrase| member.authority(data, &passphrase));
            opened
                .inspect_err(|error| {
                    tracing::warn!(%error, remedy = error.remedy(), "this voter lets no nodes in");
                })
                .ok()
        });
        let Member { place, root, sealed } = member;
        let disk = Member::log(data)?;
        let node = NodeId::from_uuid(data.node());
        let quic = Arc::new(carrier::Quic::new(client.clone(), Arc::clone(&identity)));
        let stopped = |error: ConsensusError| PlaceError::Damaged {
            directory: data.path().to_owned(),
            file: "raft.redb",
            detail: error.to_string(),
        };
        let consensus = Consensus::start(node, disk.clone(), quic, settings.timing).await.map_err(stopped)?;
        if let Some(address) = &place.begins {
            consensus.begin(address).await.map_err(stopped)?;
        }
        consensus.seed(place.seeds.clone());
        let Settings { address, labels, timing, .. } = settings;
        let name = place.name;
        let membership = Arc::new(Self {
            consensus: consensus.clone(),
            node,
            name,
            address,
            trust,
            identity,
            client,
            authority,
            sealed,
            root,
            disk,
            labels,
            ways: forward::Ways::default(),
            capacity: capacity::CapacityLease::default(),
            claims: Claims::default(),
            timing,
            lent: Mutex::default(),
        });
        services.raft.set(Arc::new(carrier::ToMember(consensus)));
        services.join.set(Arc::new(join::Doorkeeper(Arc::clone(&membership))));
        Ok(membership)
    }

    /// From now on `api` answers the requests that other nodes pass on. Must be called within a Tokio runtime.
    pub fn serve(services: &LateServices, api: Arc<dyn forward::Serve>) {
        services.api.set(api);
    }

    /// Whether a node may read an image from this one: the cluster counts it among the image's holders, or the image was lent
    /// to it.
    #[must_use]
    pub fn may_read(&self, node: NodeId, tenant: &Tenant, image: Digest) -> bool {
        let key = ImageKey { tenant: tenant.clone(), digest: image };
        let is_told = self.consensus.stale().images.get(&key).is_some_and(|image| image.holders.contains_key(&node));
        is_told || self.lent.lock().contains_key(&(node, key))
    }

    /// Lets another node read an image that the cluster does not know, because a user forks it there.
    pub(crate) fn lend(&self, node: NodeId, key: ImageKey) {
        let mut lent = self.lent.lock();
        lent.insert((node, key), Instant::now());
        while lent.len() > LENT_MAX {
            let oldest = lent.iter().min_by_key(|(_, since)| **since).map(|(of, _)| of.clone()).expect("there are some");
            lent.remove(&oldest);
        }
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// The digest of its cluster's authority.
    #[must_use]
    pub fn authority_digest(&self) -> Digest {
        self.root.fingerprint().0
    }

    /// Returns the linearizable state.
    ///
    /// # Errors
    /// [`ClusterError`].
    pub async fn read(&self) -> Result<Arc<State>, ClusterError> {
        Ok(self.consensus.read(self.timing.stretch(REQUEST_WITHIN)).await?)
    }

    /// Has a command committed, and returns its answer.
    ///
    /// # Errors
    /// [`ClusterError`], also if it was refused.
    pub async fn propose(&self, key: Option<Uuid>, command: Command) -> Result<Answer, ClusterError> {
        let key = Key(key.unwrap_or_else(Uuid::now_v7));
        match self.consensus.propose(Some(key), command, self.timing.stretch(REQUEST_WITHIN)).await? {
            Answer::Refused(refusal) => Err(refusal.into()),
            answer => Ok(answer),
        }
    }

    /// Makes a token that lets a node in under this name.
    ///
    /// # Errors
    /// [`ClusterError`].
    pub async fn token(&self, name: &Name, role: Role) -> Result<JoinToken, ClusterError> {
        if self.authority.is_none() {
            return Err(ClusterError::Sealed);
        }
        let mut secret = [0; 32];
        SystemRandom::new().fill(&mut secret).map_err(|_| ClusterError::NoRandomness)?;
        let token = JoinToken::digest(&secret);
        self.propose(None, Command::AddToken { token, name: name.clone(), role }).await?;
        let mut addresses: Vec<SocketAddr> = vec![self.address];
        let voters = self.voter_addresses();
        let others = voters.iter().filter_map(|text| text.parse::<SocketAddr>().ok());
        addresses.extend(others.filter(|address| *address != self.address));
        addresses.truncate(token::ADDRESSES_MAX);
        Ok(JoinToken { addresses, authority: self.root.fingerprint().0, name: name.clone(), secret })
    }

    /// The addresses of the voters.
    pub(crate) fn voter_addresses(&self) -> Vec<String> {
        let state = self.consensus.stale();
        let addresses =
            self.consensus.voters().into_iter().filter_map(|voter| Some(state.nodes.get(&voter)?.facts.address.to_string()));
        addresses.collect()
    }

    /// Finds a node by its name, its id, or the end of it.
    ///
    /// # Errors
    /// [`ClusterError`].
    pub fn find(state: &State, given: &str) -> Result<NodeId, ClusterError> {
        let by_name = state.nodes.iter().find(|(_, node)| node.facts.name.as_str() == given).map(|(id, _)| *id);
        if let Some(id) = by_name {
            return Ok(id);
        }
        let unknown = || ClusterError::UnknownNode(given.to_owned());
        let short = ShortId::parse(given).map_err(|_| unknown())?;
        let named: Vec<NodeId> = state.nodes.keys().filter(|node| short.matches(node.as_uuid())).copied().collect();
        match named.as_slice() {
            [node] => Ok(*node),
            [] => Err(unknown()),
            several => Err(ClusterError::AmbiguousNode { given: given.to_owned(), count: several.len() }),
        }
    }

    /// Announces an image to the cluster, and points a name at it. With the same key `once`, this can be repeated until it is
    /// answered.
    ///
    /// # Errors
    /// [`ClusterError`].
    pub async fn publish(&self, name: &FullName, digest: Digest, facts: ImageFacts, once: Uuid) -> Result<(), ClusterError> {
        let FullName { tenant, name } = name;
        // Not the start that the cluster knows of: what is said of an earlier one is void once this one is registered.
        let incarnation = self.capacity.incarnation();
        self.claim(ImageKey { tenant: tenant.clone(), digest }, facts, incarnation).await?;
        self.propose(Some(once), Command::PutTemplate { tenant: tenant.clone(), name: name.clone(), digest }).await?;
        Ok(())
    }

    /// Tells the cluster that this node has the whole image.
    pub(crate) async fn claim(&self, key: ImageKey, facts: ImageFacts, incarnation: u64) -> Result<(), ClusterError> {
        self.claims.add(key.clone(), self.consensus.stale().epoch);
        let told = self.propose(None, Command::AddImage { key: key.clone(), facts, node: self.node, incarnation }).await;
        if matches!(told, Err(ClusterError::Refused(_))) {
            self.claims.remove(&key);
        }
        told.map(drop)
    }

    pub(crate) fn facts(&self, profile: types::CpuProfile, capacity: Resources) -> NodeFacts {
        let (name, address, labels) = (self.name.clone(), self.address, self.labels.clone());
        NodeFacts { name, address, profile, labels, capacity }
    }
}
