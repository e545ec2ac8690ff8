//! Operations of a node, standalone or in a cluster. HTTP handlers and the E2B gateway can call only these operations, and have
//! no direct access to the Raft state, the membership or the node's service. An operation that depends on the requester takes a
//! [`Caller`](api::Caller). Operations return the API's types, since nodes merge one another's responses.
//!
//! | module | contents |
//! |---|---|
//! | [`startup`] | starting membership, jobs and the reconciler |
//! | `shutdown` | moving and pausing the machines of a node that stops |
//! | [`fork`] | fork and branch: routing, and execution on this node or others |
//! | [`node_choice`] | choosing a node for machines that need NAT, for builds and for idempotent requests |
//! | [`machines`] | finding, listing and killing machines on any node |
//! | `local` | machines and images of this node |
//! | [`pause`], `copies` | pausing and resuming machines; sending their images to other nodes |
//! | `paused` | state and log entries that `pause`, `copies` and `whereabouts` share |
//! | [`whereabouts`] | locating a machine, running or paused |
//! | [`history`] | diffs, merges, checkpoints, rollbacks, claims and moves |
//! | `relay` | forwarding whole requests to other members |
//! | [`guest`] | requests to a guest's agent |
//! | [`programs`] | programs, code and files for the plain HTTP routes |
//! | [`events`], `changes`, `tracked_build` | the stream of events; those of nodes, templates and jobs; those of builds |
//! | `quotas`, `usage`, [`secrets`] | limits, resource-seconds and secrets of tenants |
//! | [`images`] | removing images on any node |
//! | [`templates`] | building, importing, listing and removing templates |
//! | `replacement` | moving a template's name to another image |
//! | [`template_files`] | which nodes have a template's file, and whether it is corrupt |
//! | [`snapshots`] | templates made from running machines |
//! | [`builds`] | templates made from images, Dockerfiles and other templates; the build cache |
//! | [`push`] | pushing templates to registries, and pulling them |
//! | [`volumes`] | creating, listing and removing volumes |
//! | `store`, `objects` | use of the image store, garbage collection and scrubs; the list of stored objects |
//! | `bucket` | the bucket as the durable tier: uploads, removals, adoption by a new cluster |
//! | [`tags`], [`catalog`] | movable names of builds and snapshots; templates grouped by them |
//! | [`jobs`] | submitting, showing, cancelling and removing jobs |
//! | [`follow`] | progress and results of running jobs |
//! | [`tasks`] | state, output and files of one task |
//! | `exchange` | jobs, outputs, payloads and CPUID tables, as members exchange them |
//! | [`nodes`] | listing, admitting, draining and removing nodes; explaining placement |
//! | `drain` | why a draining node is not drained yet |
//! | `status` | status and metrics of this node |
//! | `trust` | trusted nodes outside the cluster |
//! | [`users`] | users of the cluster, and their authentication |
//! | `cleanup` | freeing unused images |
//! | [`error`], `history_error` | the error types of operations |

mod bucket;
pub mod builds;
pub mod catalog;
mod changes;
mod cleanup;
mod copies;
mod drain;
pub mod error;
pub mod events;
mod exchange;
pub mod follow;
pub mod fork;
pub mod guest;
pub mod history;
mod history_error;
pub mod images;
pub mod jobs;
mod local;
pub mod machines;
pub mod node_choice;
pub mod nodes;
mod objects;
pub mod pause;
mod paused;
pub mod programs;
pub mod push;
mod quotas;
mod relay;
mod replacement;
pub mod secrets;
mod shutdown;
pub mod snapshots;
pub mod startup;
mod status;
mod store;
pub mod tags;
pub mod tasks;
pub mod template_files;
pub mod templates;
mod tracked_build;
mod trust;
mod usage;
pub mod users;
pub mod volumes;
pub mod whereabouts;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ::catalog::{Executor, Hold, Scope};
use node::{Host, Service};
use types::NodeId;

use crate::error::ClusterError;
use crate::jobs::Jobs;
use crate::member::Membership;
use crate::quotas::Quotas;
use crate::volumes::Volumes;
pub use error::OperationError;
pub use history_error::HistoryError;

/// Handle to the operations of a node. Clones share their state.
#[derive(Clone)]
pub struct Operations {
    shared: Arc<Shared>,
}

/// Identity and limits of a node.
#[derive(Clone, Copy, Debug)]
pub struct NodeSettings {
    /// ID of the node.
    pub node: NodeId,
    /// Version of the program.
    pub version: &'static str,
    /// Maximum number of concurrent calls to the engine, per queue.
    pub calls_max: u32,
    /// Maximum number of calls that wait in a queue; further calls are refused.
    pub queued_max: usize,
}

struct Shared {
    host: Arc<Host>,
    settings: NodeSettings,
    started: Instant,
    /// Set once the node has started as a member of a cluster.
    cluster: OnceLock<(Arc<Membership>, Jobs, Arc<Volumes>)>,
    quotas: OnceLock<Arc<Quotas>>,
    executor: OnceLock<Arc<Executor>>,
    usage: usage::UsageFiles,
    pauses: paused::Pauses,
    failed_moves: drain::FailedMoves,
    places: whereabouts::Places,
    store_calls: store::StoreCalls,
    transfers: push::Transfers,
    bucket: bucket::Slot,
    builder: builds::Builder,
    /// Held while an unknown credential is looked up with a linearizable read, so that unauthenticated clients can cause only
    /// one such read at a time.
    credential_lookup: tokio::sync::Mutex<()>,
}

impl Operations {
    /// Creates the operations of a node. The node is in no cluster until [`Self::start_member`] is called.
    #[must_use]
    pub fn new(service: Arc<Service>, settings: NodeSettings) -> Self {
        let shared = Shared {
            host: Host::new(service, settings.calls_max, settings.queued_max),
            settings,
            started: Instant::now(),
            cluster: OnceLock::new(),
            quotas: OnceLock::new(),
            executor: OnceLock::new(),
            usage: Default::default(),
            pauses: Default::default(),
            failed_moves: Default::default(),
            places: Default::default(),
            store_calls: Default::default(),
            transfers: Default::default(),
            bucket: Default::default(),
            builder: Default::default(),
            credential_lookup: tokio::sync::Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the ID of this node.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.shared.settings.node
    }

    /// Refuses further calls to the engine, and waits up to `timeout` for running ones. Returns whether all have finished.
    pub async fn drain_calls(&self, timeout: Duration) -> bool {
        self.host().stop(timeout).await
    }

    /// Kills all machines and stops the engine. Blocks until that is done.
    pub fn stop_engine(&self) {
        self.host().service().stop();
        self.flush_usage();
    }

    pub(crate) fn host(&self) -> &Arc<Host> {
        &self.shared.host
    }

    /// Returns this node's membership, or [`ClusterError::Alone`] outside a cluster.
    pub(crate) fn member(&self) -> Result<&Arc<Membership>, ClusterError> {
        self.shared.cluster.get().map(|(member, ..)| member).ok_or(ClusterError::Alone)
    }

    /// Returns this node's part in the cluster's volumes, or [`ClusterError::Alone`] outside a cluster.
    pub(crate) fn volumes(&self) -> Result<&Arc<Volumes>, ClusterError> {
        self.shared.cluster.get().map(|(.., volumes)| volumes).ok_or(ClusterError::Alone)
    }

    /// Returns the executor that copies and deletes this node's files, or [`ClusterError::Alone`] outside a cluster.
    fn executor(&self) -> Result<&Arc<Executor>, ClusterError> {
        self.shared.executor.get().ok_or(ClusterError::Alone)
    }

    /// Holds files until they are recorded in the log. Outside a cluster nothing deletes them.
    async fn hold(&self, scope: Scope) -> Option<Hold> {
        Some(self.executor().ok()?.hold(scope).await)
    }

    /// Returns this node's part in the cluster's quotas, or [`ClusterError::Alone`] outside a cluster.
    fn quotas(&self) -> Result<&Arc<Quotas>, ClusterError> {
        self.shared.quotas.get().ok_or(ClusterError::Alone)
    }

    /// Returns this node's tasks, payloads and results, or [`ClusterError::Alone`] outside a cluster.
    pub(crate) fn jobs(&self) -> Result<&Jobs, ClusterError> {
        self.shared.cluster.get().map(|(_, jobs, _)| jobs).ok_or(ClusterError::Alone)
    }
}
