//! Startup of a cluster member: connects membership, jobs and the reconciler, and starts their background tasks.

use std::sync::Arc;

use catalog::Executor;
use control::state::Resources;
use futures_util::future::BoxFuture;
use identity::{Identity, Trust};
use node::DataDirectory;
use node::offer::ImageServer;
use pages::Client;
use thiserror::Error;

use super::{OperationError, Operations};
use crate::background::supervise;
use crate::jobs::Jobs;
use crate::member::files::{Member, MemberFilesError};
use crate::member::forward::Serve;
use crate::member::{LateServices, Membership, Settings};
use crate::outputs::{Store, StoreError};
use crate::quotas::Quotas;
use crate::reconciler::Reconciler;
use crate::storage::{self, SendPaused};
use crate::volumes::Volumes;

/// Everything that a node needs to take part in its cluster.
pub struct MemberParts {
    /// Membership files from the data directory.
    pub member: Member,
    /// Services that the node's QUIC port offers to other members.
    pub services: LateServices,
    /// The node's certificate and key.
    pub identity: Arc<Identity>,
    /// Certificates that the node accepts.
    pub trust: Trust,
    /// Client for connections to other nodes.
    pub client: Client,
    /// The image server, from which other nodes read this node's images.
    pub offers: Arc<ImageServer>,
    /// Address, labels and timing of this member.
    pub settings: Settings,
}

/// Error from starting a cluster member.
#[derive(Debug, Error)]
pub enum StartupError {
    /// The membership files or the Raft log cannot be used.
    #[error(transparent)]
    Membership(#[from] MemberFilesError),
    /// The store of job outputs cannot be opened.
    #[error(transparent)]
    Outputs(#[from] StoreError),
}

impl Operations {
    /// Makes this node an active member of its cluster, and returns the node's name in the cluster. `capacity` is the resources
    /// that the node offers for machines, and `api` serves the requests that other members forward.
    ///
    /// # Errors
    /// [`StartupError`] if the Raft log or the store of job outputs cannot be opened.
    pub fn start_member<'a>(
        &'a self,
        data: &'a Arc<DataDirectory>,
        parts: MemberParts,
        capacity: Resources,
        api: Arc<dyn Serve>,
    ) -> BoxFuture<'a, Result<types::Name, StartupError>> {
        Box::pin(async move {
            let MemberParts { member, services, identity, trust, client, offers, settings } = parts;
            let membership = Membership::start(data, member, settings, (identity, trust, client), &services).await?;
            let state_at_start = membership.consensus.stale();
            let name = membership.name().clone();
            let grants = Arc::clone(&membership);
            offers.set_grants(move |node, tenant, image| grants.may_read(node, tenant, image));

            let host = self.host();
            let holders = Arc::clone(&membership);
            host.service().images().set_holders(move |tenant, image| holders.copy_addresses(tenant, image));
            let stamp = Executor::outputs_stamp(membership.authority_digest(), membership.node());
            let outputs = Arc::new(Store::open(data.path(), stamp)?);
            let sender = self.clone();
            let send_paused: SendPaused = Box::new(move |id, nodes| {
                let sender = sender.clone();
                let failed = |error: OperationError| catalog::Error { message: error.to_string(), remedy: error.remedy() };
                Box::pin(async move { sender.replicate(id, nodes).await.map_err(failed) })
            });
            let executor = self.shared.executor.get_or_init(|| storage::executor(host, &membership, &outputs, send_paused));
            let adopter = Arc::clone(executor);
            tokio::spawn(async move {
                if let Err(error) = adopter.adopt_listed(&state_at_start).await {
                    tracing::warn!(%error, remedy = %error.remedy, "cannot mark this node's files as the cluster's; will retry");
                }
            });
            let volumes = Volumes::start(host, &membership, executor);
            let quotas = self.shared.quotas.get_or_init(|| Quotas::new(host, &membership, &outputs));
            let jobs = Jobs::begin(outputs, host, &membership, (&volumes, quotas));
            let tasks = Arc::clone(&jobs.tasks);
            self.shared.cluster.get_or_init(|| (Arc::clone(&membership), jobs, volumes));
            supervise("expired machines", self, Self::pause_expired);
            supervise("claims on paused machines", self, Self::release_abandoned);
            supervise("drain", self, Self::drain_machines);
            supervise("machines paused at shutdown", self, Self::resume_preserved);
            supervise("events", self, Self::record_changes);
            supervise("unused images", self, Self::free_unused_images);
            Membership::serve(&services, api);
            let profile = host.service().cpu();
            let reconciler =
                Reconciler::begin(membership, Arc::clone(host), profile, capacity, tasks).map_err(MemberFilesError::from)?;
            reconciler.start(data);
            supervise("catalog", &(Arc::clone(host), Arc::clone(executor)), |(host, executor)| async move {
                if let Err(error) = host.work(|service| service.images().find_unreadable()).await {
                    tracing::warn!(%error, "cannot list the stored templates");
                }
                executor.run().await;
            });
            Ok(name)
        })
    }
}
