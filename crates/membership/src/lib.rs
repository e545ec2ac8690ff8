//! Cluster membership of this node, and the parts that all services share. It knows no operation on machines or images.
//!
//! A node joins by presenting a one-time token to a voter, which issues it a certificate from the cluster's certificate
//! authority (CA). With that certificate the node connects to the other members over QUIC, replicates the Raft log and forwards
//! API requests. [`Membership`] is the running member: the services use it to read and change the cluster's state,
//! and to send requests to other nodes.
//!
//! | file | contents |
//! |---|---|
//! | [`files`] | the member's files in the data directory |
//! | [`token`], [`join`] | join tokens, joining, and certificate renewal |
//! | [`formation`], `discovery` | creating or joining a cluster with shared secrets; finding voters that have new addresses |
//! | [`repair`] | rejoining under a new ID after the Raft log was lost |
//! | [`recover`] | continuing a cluster that has lost its majority, with one voter |
//! | [`seal`] | encryption of the CA key at rest |
//! | [`carrier`] | the QUIC transport for Raft and API requests |
//! | [`claims`] | images that this node is announcing to the cluster |
//! | [`capacity`] | the capacity lease, which lets this node start machines without the leader |
//! | [`peers`], [`forward`] | typed calls to other nodes; forwarding of whole HTTP requests |
//! | [`labels`] | the features that nodes advertise |
//! | [`owned`], `locate` | the log's list of machines; the search for a machine on the other nodes |
//! | [`placing`], [`node_names`] | placement queries on the cluster's state; finding a node by its name or ID |
//! | `local`, [`operation_error`], [`background`] | [`LocalNode`], [`OperationError`] and background tasks, for all services |
#![forbid(unsafe_code)]

pub mod background;
pub mod capacity;
pub mod carrier;
pub mod claims;
mod discovery;
mod error;
pub mod files;
pub mod formation;
pub mod forward;
pub mod join;
pub mod labels;
mod local;
mod locate;
pub mod node_names;
pub mod operation_error;
pub mod owned;
pub mod peers;
pub mod placing;
mod raft_runtime;
pub mod recover;
pub mod repair;
pub mod seal;
pub mod token;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use consensus::wire::MESSAGE_BYTES_MAX;
use consensus::{Consensus, ConsensusError, Disk, RequestKey};
use control::catalog::Catalog;
use control::command::{Command, CommandResponse, Key, NewCheckpoint};
use control::place::Loads;
use control::state::{ImageFacts, ImageKey, Life, NodeFacts, Resources};
use control::{State, Timing};
use identity::{Authority, Identity, Trust};
use node::DataDirectory;
use node::peers::HOLDERS_MAX;
use node::quic::DeferredHandler;
use pages::server::{Admits, Handler, Service as Served};
use pages::{Client, join as join_protocol};
use parking_lot::Mutex;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::time::Instant;
use types::{Digest, FullName, Name, NodeId, Tenant};
use uuid::Uuid;

use crate::claims::Claims;
use crate::files::{Member, MemberFilesError};
use crate::seal::{Passphrase, Sealed};
use crate::token::JoinToken;
pub use error::ClusterError;
pub use local::LocalNode;
pub use operation_error::{OperationError, ServiceError};

/// Timeout after which a request fails for lack of a quorum.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a request waits for a new or restarted node to register.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for receiving a message from another member, which may be a whole snapshot.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of read permissions that [`Membership::lend`] remembers. The oldest permission is evicted first.
const LENT_MAX: usize = 4096;

/// This node as a member of the cluster.
pub struct Membership {
    /// This node's Raft member, with its replica of the cluster's state.
    pub consensus: Consensus,
    node: NodeId,
    name: Name,
    /// Address at which other nodes reach this node.
    pub address: SocketAddr,
    /// Certificates that this node accepts.
    pub trust: Trust,
    /// This node's certificate and key.
    pub identity: Arc<Identity>,
    authority: Option<Authority>,
    sealed: Option<Sealed>,
    secrets: Option<formation::Secrets>,
    /// File with the passphrase of the CA key.
    pub passphrase_file: std::path::PathBuf,
    /// The cluster's CA certificate.
    pub root: identity::Root,
    /// The Raft log's database, which also has this node's own records.
    pub disk: Disk,
    labels: BTreeMap<String, String>,
    connector: Box<dyn forward::Connector>,
    /// Resources that this node may use without the leader.
    pub capacity: capacity::CapacityLease,
    /// Images that this node is announcing.
    pub claims: Claims,
    /// Timeouts of failure detection.
    pub timing: Timing,
    /// This node's setting for the number of nodes that keep each template on disk.
    pub template_copies: u8,
    /// Images that another node may read from this node because a user forks them on that node, each with the time at which the
    /// permission was given.
    lent: Mutex<BTreeMap<(NodeId, ImageKey), Instant>>,
    /// The loads of the nodes, and when they were fetched.
    loads: tokio::sync::Mutex<Option<(Arc<Loads>, Instant)>>,
    /// The node on which each remote machine was last found, by the last digits of its ID.
    locations: Mutex<HashMap<u32, NodeId>>,
}

/// Membership settings from the node's command line.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Address at which other nodes reach this node.
    pub address: SocketAddr,
    /// Labels that placement can require.
    pub labels: BTreeMap<String, String>,
    /// File with the passphrase of the CA key.
    pub passphrase_file: std::path::PathBuf,
    /// Failure detection timeouts.
    pub timing: Timing,
    /// Number of nodes that keep each template on disk. The largest value among the cluster's nodes applies.
    pub template_copies: u8,
    /// Host names of the voters, for when their addresses change.
    pub voters: Vec<api::NodeAddress>,
    /// File with the secret by which this voter admits workers. With it, the CA's passphrase admits voters.
    pub join_secret_file: Option<std::path::PathBuf>,
}

/// A member's network services. They can be registered with the QUIC server at startup, and get their request handlers later.
#[derive(Default)]
pub struct LateServices {
    raft: Arc<DeferredHandler>,
    join: Arc<DeferredHandler>,
    api: Arc<node::quic::DeferredServe>,
}

impl LateServices {
    /// Returns the services for the node's server. Voters also serve join requests from nodes that are not members yet.
    #[must_use]
    pub fn services(&self, is_voter: bool) -> Vec<Served> {
        let ask = |answers: &Arc<DeferredHandler>, request_bytes_max| Handler::Ask {
            answers: Arc::clone(answers) as _,
            request_bytes_max,
            request_timeout: MESSAGE_TIMEOUT,
        };
        let raft = Served { alpn: carrier::ALPN_RAFT, handler: ask(&self.raft, MESSAGE_BYTES_MAX), admits: Admits::Members };
        let api =
            Served { alpn: forward::ALPN_API, handler: Handler::Stream(Arc::clone(&self.api) as _), admits: Admits::Members };
        let join = Served {
            alpn: join_protocol::ALPN_JOIN,
            handler: ask(&self.join, join_protocol::MESSAGE_BYTES_MAX),
            admits: Admits::Strangers,
        };
        [raft, api].into_iter().chain(is_voter.then_some(join)).collect()
    }
}

/// The parts of a member. A simulation gives it a network and a disk of its own.
#[expect(missing_docs, reason = "see the fields of `Membership`")]
pub struct Parts {
    pub node: NodeId,
    pub name: Name,
    pub consensus: Consensus,
    pub disk: Disk,
    pub connector: Box<dyn forward::Connector>,
    pub identity: Arc<Identity>,
    pub trust: Trust,
    pub root: identity::Root,
}

impl Membership {
    /// Creates a member that cannot admit other nodes.
    #[must_use]
    pub fn new(parts: Parts, Settings { address, labels, timing, template_copies, passphrase_file, .. }: Settings) -> Self {
        let Parts { node, name, consensus, disk, connector, identity, trust, root } = parts;
        Self {
            consensus,
            node,
            name,
            address,
            trust,
            identity,
            authority: None,
            sealed: None,
            secrets: None,
            passphrase_file,
            root,
            disk,
            labels,
            connector,
            capacity: capacity::CapacityLease::default(),
            claims: Claims::default(),
            timing,
            template_copies,
            lent: Mutex::default(),
            loads: tokio::sync::Mutex::default(),
            locations: Mutex::default(),
        }
    }

    /// Gives a simulated voter the cluster's CA, which it needs for backups.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn with_authority(self, authority: Authority) -> Self {
        Self { authority: Some(authority), ..self }
    }

    /// Starts this member from its files. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the Raft log cannot be opened or loaded, or if a voter runs with another log format. Nothing is changed.
    pub async fn start(
        data: &DataDirectory,
        member: Member,
        settings: Settings,
        (identity, trust, client): (Arc<Identity>, Trust, Client),
        services: &LateServices,
    ) -> Result<Arc<Self>, MemberFilesError> {
        let authority = member.sealed.as_ref().and_then(|_| {
            let opened = Passphrase::read(&settings.passphrase_file).map_err(MemberFilesError::from);
            let opened = opened.and_then(|passphrase| member.authority(data, &passphrase));
            opened
                .inspect_err(|error| {
                    tracing::warn!(
                        %error,
                        remedy = error.remedy(),
                        "cannot open the CA key: this voter cannot admit new nodes"
                    );
                })
                .ok()
        });
        let secrets = match settings.join_secret_file.as_ref().filter(|_| authority.is_some()) {
            Some(file) => Some(formation::Secrets::read(&settings.passphrase_file, file)?),
            None => None,
        };
        let voters = settings.voters.clone();
        let Member { place, root, sealed } = member;
        let disk = Member::log(data)?;
        let node = NodeId::from_uuid(data.node());
        let no_runtime = |error: &dyn std::fmt::Display| MemberFilesError::Runtime(error.to_string());
        let runtime = raft_runtime::start().map_err(|error| no_runtime(&error))?;
        let quic = carrier::Quic::new(&runtime, Arc::clone(&identity), &trust).map_err(|error| no_runtime(&error))?;
        let stopped = |error: ConsensusError| MemberFilesError::Damaged {
            directory: data.path().to_owned(),
            file: "raft.redb",
            detail: error.to_string(),
        };
        let starting = Consensus::start(node, disk.clone(), Arc::new(quic), settings.timing);
        let consensus = raft_runtime::within(&runtime, starting).await.map_err(stopped)?;
        if let Some(address) = &place.begins {
            consensus.begin(address).await.map_err(stopped)?;
        }
        consensus.seed(place.seeds.clone());
        let connector = Box::new(carrier::QuicConnector::new(client.clone(), Arc::clone(&identity)));
        let parts = Parts { node, name: place.name, consensus: consensus.clone(), disk, connector, identity, trust, root };
        let membership = Arc::new(Self { authority, sealed, secrets, ..Self::new(parts, settings) });
        // This precedes the handlers, so that a node that may not start has taken no part in Raft.
        if let Err(error) = membership.check_voter_formats().await {
            consensus.stop().await;
            return Err(MemberFilesError::OtherLogFormat(error.to_string()));
        }

        if !voters.is_empty() {
            background::supervise("discovery", &(Arc::clone(&membership), client, voters), discovery::find_voters);
        }
        services.join.set(Arc::new(join::JoinHandler(Arc::clone(&membership))));
        let _entered = runtime.enter();
        services.raft.set(Arc::new(carrier::RaftHandler(consensus)));
        Ok(membership)
    }

    /// Sets the handler for requests that other nodes forward. Must be called within a Tokio runtime.
    pub fn serve(services: &LateServices, api: Arc<dyn node::peers::Serve>) {
        services.api.set(api);
    }

    /// Returns whether `node` may read an image from this node. It may if the cluster lists it as a holder, if the catalog lets it
    /// copy the image, or if [`Self::lend`] has given it permission.
    #[must_use]
    pub fn may_read(&self, node: NodeId, tenant: &Tenant, image: Digest) -> bool {
        let (state, key) = (self.consensus.stale(), ImageKey { tenant: tenant.clone(), digest: image });
        state.images.get(&key).is_some_and(|image| image.holders.contains_key(&node))
            || self.lent.lock().contains_key(&(node, key.clone()))
            || Catalog::of(&state).may_copy(&key, node)
    }

    /// Returns the addresses of the other nodes that are up and may have a whole image, from which its lost blobs are repaired.
    pub fn copy_addresses(&self, tenant: &Tenant, image: Digest) -> Vec<SocketAddr> {
        let state = self.consensus.stale();
        let nodes = Catalog::of(&state).repair_sources(&ImageKey { tenant: tenant.clone(), digest: image });
        nodes.iter().filter(|id| **id != self.node).map(|id| state.nodes[id].facts.address).take(HOLDERS_MAX).collect()
    }

    /// Returns whether `state` lists this node's current incarnation. An earlier state may be far out of date.
    pub fn is_registered(&self, state: &State) -> bool {
        let incarnation = self.capacity.incarnation();
        state.nodes.get(&self.node).is_some_and(|node| node.incarnation == incarnation && node.life != Life::Lost)
    }

    /// Lets another node read an image that is not in the cluster's state, so that a user can fork the image on that node.
    pub fn lend(&self, node: NodeId, key: ImageKey) {
        let mut lent = self.lent.lock();
        lent.insert((node, key), Instant::now());
        while lent.len() > LENT_MAX {
            let oldest = lent.iter().min_by_key(|(_, since)| **since).map(|(of, _)| of.clone()).expect("the map is not empty");
            lent.remove(&oldest);
        }
    }

    /// Takes back a permission of [`Self::lend`].
    pub fn end_loan(&self, node: NodeId, key: ImageKey) {
        self.lent.lock().remove(&(node, key));
    }

    /// Returns this node's ID.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns this node's name.
    #[must_use]
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// Returns the fingerprint of the cluster's CA certificate.
    #[must_use]
    pub fn authority_digest(&self) -> Digest {
        self.root.fingerprint().0
    }

    /// Returns a digest that identifies the cluster. A recovered cluster has the CA of the earlier one, but another digest.
    #[must_use]
    pub fn cluster_digest(&self) -> Digest {
        let authority = self.authority_digest();
        let recovered_by = self.consensus.stale().recovered_by;
        recovered_by.map_or(authority, |node| Digest::of(&[&authority.as_bytes()[..], node.as_uuid().as_bytes()].concat()))
    }

    /// Returns the cluster's CA, if this node is a voter with the passphrase.
    #[must_use]
    pub fn authority(&self) -> Option<&Authority> {
        self.authority.as_ref()
    }

    /// Performs a linearizable read of the cluster's state.
    ///
    /// # Errors
    /// Fails if no quorum is reached in time.
    pub async fn read(&self) -> Result<Arc<State>, ClusterError> {
        Ok(self.consensus.read(self.timing.stretch(REQUEST_TIMEOUT)).await?)
    }

    /// Like [`Self::read`], after a change was committed. Its error does not say that nothing was changed.
    pub async fn read_after_commit(&self) -> Result<Arc<State>, ClusterError> {
        use consensus::ConsensusError::{NoQuorum, Unknown};
        match self.read().await {
            Err(ClusterError::Consensus(NoQuorum { timeout })) => Err(Unknown { timeout }.into()),
            read => read,
        }
    }

    /// Commits a command, and returns its result. `key` is the idempotency key; a new one is generated if it is `None`.
    ///
    /// # Errors
    /// Fails if the command is refused, or is not known to be committed in time.
    pub async fn propose(&self, key: Option<Uuid>, command: Command) -> Result<CommandResponse, ClusterError> {
        let generated = key.is_none().then(|| self.consensus.new_key());
        self.propose_with(key.or(generated.as_ref().map(RequestKey::id)), command).await
    }

    /// Like [`Self::propose`], but `None` means that the command has no idempotency key.
    pub async fn propose_with(&self, key: Option<Uuid>, command: Command) -> Result<CommandResponse, ClusterError> {
        if let Command::AddImage { .. }
        | Command::Checkpoint { .. }
        | Command::Volume { .. }
        | Command::Pause { .. }
        | Command::PauseGroup { .. } = command
        {
            let is_registered = self.wait_for_registration().await;
            if !is_registered && command.takes_machines() {
                return Err(ConsensusError::NoQuorum { timeout: self.timing.stretch(REGISTRATION_TIMEOUT) }.into());
            }
        }

        match self.consensus.propose(key.map(Key), command, self.timing.stretch(REQUEST_TIMEOUT)).await? {
            CommandResponse::Refused(refusal) => Err(refusal.into()),
            answer => Ok(answer),
        }
    }

    /// Waits a few seconds at most until the cluster knows this node's incarnation. Returns whether it does.
    ///
    /// A node serves requests a moment before it has registered. Until then the cluster refuses its files, and gives a paused
    /// machine that it takes to its previous incarnation, which loses the machine at the registration.
    pub async fn wait_for_registration(&self) -> bool {
        let until = Instant::now() + self.timing.stretch(REGISTRATION_TIMEOUT);
        let registered = || self.consensus.stale().nodes.get(&self.node).map(|node| node.incarnation);

        while registered() != Some(self.capacity.incarnation()) {
            if Instant::now() >= until {
                return false;
            }
            tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
        }
        true
    }

    /// Creates a join token. `add` returns the command that records the digest of its secret.
    ///
    /// # Errors
    /// Fails if this node cannot sign certificates, or if the token is refused or not committed.
    pub async fn token(&self, name: &Name, add: impl FnOnce(Digest) -> Command) -> Result<JoinToken, ClusterError> {
        if self.authority.is_none() {
            return Err(ClusterError::Sealed);
        }
        let mut secret = [0; 32];
        SystemRandom::new().fill(&mut secret).map_err(|_| ClusterError::NoRandomness)?;
        let command = add(JoinToken::digest(&secret));
        let is_reusable = matches!(command, Command::Pool(_));
        self.propose(None, command).await?;
        let mut addresses: Vec<SocketAddr> = vec![self.address];
        let voters = self.voter_addresses();
        let others = voters.iter().filter_map(|text| text.parse::<SocketAddr>().ok());
        addresses.extend(others.filter(|address| *address != self.address));
        addresses.truncate(token::ADDRESSES_MAX);
        Ok(JoinToken { addresses, authority: self.root.fingerprint().0, name: name.clone(), secret, is_reusable })
    }

    /// Returns the addresses of the voters.
    pub fn voter_addresses(&self) -> Vec<String> {
        let state = self.consensus.stale();
        let addresses =
            self.consensus.voters().into_iter().filter_map(|voter| Some(state.nodes.get(&voter)?.facts.address.to_string()));
        addresses.collect()
    }

    /// Announces an image to the cluster, and points a template name at it. For the image of a `checkpoint`, a single entry does
    /// both and records the checkpoint. Can be retried safely with the same idempotency key `once`.
    ///
    /// # Errors
    /// Fails if a command is refused, or is not known to be committed in time.
    pub async fn publish(
        &self,
        name: &FullName,
        digest: Digest,
        facts: ImageFacts,
        checkpoint: Option<NewCheckpoint>,
        once: Uuid,
    ) -> Result<(), ClusterError> {
        let FullName { tenant, name } = name.clone();
        let key = ImageKey { tenant: tenant.clone(), digest };
        // Use this node's current incarnation even if it is not registered with the cluster yet. Registering the incarnation
        // will discard whatever earlier incarnations have reported.
        let incarnation = self.capacity.incarnation();

        if let Some(checkpoint) = checkpoint {
            let command = Command::Checkpoint { node: self.node, incarnation, key: key.clone(), facts, checkpoint };
            return propose_claim(self, key, Some(once), command).await;
        }

        self.claim(key, facts, incarnation).await?;
        self.propose(Some(once), Command::PutTemplate { tenant, name, digest }).await?;
        Ok(())
    }

    /// Tells the cluster that this node has the whole image.
    pub async fn claim(&self, key: ImageKey, facts: ImageFacts, incarnation: u64) -> Result<(), ClusterError> {
        propose_claim(self, key.clone(), None, Command::AddImage { key, facts, node: self.node, incarnation }).await
    }

    /// Describes this node for its registration.
    pub fn facts(&self, profile: types::CpuProfile, capacity: Resources) -> NodeFacts {
        let (name, address, labels) = (self.name.clone(), self.address, self.labels.clone());
        NodeFacts { name, address, profile, labels, capacity }
    }
}

/// Proposes a command that makes a member a holder of an image.
async fn propose_claim(member: &Membership, key: ImageKey, once: Option<Uuid>, command: Command) -> Result<(), ClusterError> {
    member.claims.add(key.clone(), member.consensus.stale().epoch);

    let result = member.propose(once, command).await;
    if matches!(result, Err(ClusterError::Refused(_))) {
        member.claims.remove(&key);
    }
    result.map(drop)
}
