//! The operations that users may ask of a node, alone or in a cluster. HTTP handlers call them, for users and for other nodes.
//! Who asks is given as a [`Caller`](api::Caller). Answers are the API's types, since nodes combine one another's answers.
//!
//! | file | holds |
//! |---|---|
//! | [`fork`] | fork and branch: here, or wherever the cluster has room |
//! | [`elsewhere`] | forks on a node that the user names, and forks that other nodes ask for |
//! | [`machines`] | finding, listing and ending machines |
//! | [`pause`], `copies` | pausing and resuming machines; the files of those that are paused |
//! | [`whereabouts`] | where a machine is, running or paused |
//! | [`snapshots`] | templates that are made of running machines |
//! | [`images`] | removing images, on whichever node they are |
//! | [`jobs`] | submit, look at, cancel and forget |
//! | [`follow`] | the progress and the results of jobs that run |
//! | [`templates`] | templates, whose names the whole cluster knows |
//! | [`template_files`] | which nodes have the file of a template, and whether it is damaged |
//! | [`nodes`] | admitting, draining and removing nodes; why something runs where it does |
//! | [`tasks`] | one task of a job: its state, its output, its files |
//! | [`users`] | who may ask over HTTPS |
//! | `cleanup` | frees outputs of removed jobs, and unused images |
//! | [`error`] | why an operation was not carried out |

mod cleanup;
mod copies;
pub mod elsewhere;
pub mod error;
pub mod follow;
pub mod fork;
pub mod images;
pub mod jobs;
pub mod machines;
pub mod nodes;
pub mod pause;
pub mod snapshots;
pub mod tasks;
pub mod template_files;
pub mod templates;
pub mod users;
pub mod whereabouts;

use std::sync::{Arc, OnceLock};

use node::Host;

use crate::error::ClusterError;
use crate::jobs::Jobs;
use crate::member::Membership;

pub use error::OperationError;

/// The operations of a node. Clones are the same.
#[derive(Clone)]
pub struct Operations {
    shared: Arc<Shared>,
}

struct Shared {
    host: Arc<Host>,
    /// This node's membership and its side of jobs, once it is in a cluster.
    part: OnceLock<(Arc<Membership>, Jobs)>,
    pauses: pause::Pauses,
    places: whereabouts::Places,
}

impl Operations {
    /// For a node that is in no cluster until [`Self::join`] is called.
    #[must_use]
    pub fn new(host: Arc<Host>) -> Self {
        Self {
            shared: Arc::new(Shared { host, part: OnceLock::new(), pauses: Default::default(), places: Default::default() }),
        }
    }

    /// From now on this node is a member of a cluster. Must be called within a Tokio runtime.
    pub fn join(&self, member: Arc<Membership>, jobs: Jobs) {
        self.shared.part.get_or_init(|| (member, jobs));
        tokio::spawn(self.clone().pause_what_is_due());
        tokio::spawn(self.clone().tend_copies());
        tokio::spawn(self.clone().remove_outputs());
        tokio::spawn(self.clone().free_unused_images());
    }

    /// This node's host, which runs its machines.
    #[must_use]
    pub fn host(&self) -> &Arc<Host> {
        &self.shared.host
    }

    /// This node's membership in its cluster.
    ///
    /// # Errors
    /// [`ClusterError::Alone`].
    pub fn member(&self) -> Result<&Arc<Membership>, ClusterError> {
        self.shared.part.get().map(|(member, _)| member).ok_or(ClusterError::Alone)
    }

    /// This node's side of jobs: tasks, payloads and results.
    ///
    /// # Errors
    /// [`ClusterError::Alone`].
    pub fn jobs(&self) -> Result<&Jobs, ClusterError> {
        self.shared.part.get().map(|(_, jobs)| jobs).ok_or(ClusterError::Alone)
    }
}
