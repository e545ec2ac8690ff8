//! Startup of a cluster member: connects membership, jobs and the reconciler, and starts their background tasks.

use std::sync::Arc;

use builds::Builds;
use catalog::Executor;
use control::state::{Resources, Work};
use futures_util::future::BoxFuture;
use identity::{Identity, Trust};
use jobs::JobRunner;
use jobs::outputs::{Store, StoreError};
use machines::checkpoints::Checkpoints;
use machines::locator::Locator;
use machines::moves::Moves;
use machines::owners::Owners;
use machines::pause::Pauses;
use machines::recoveries::Recoveries;
use machines::shutdown::Shutdown;
use membership::background::supervise;
use membership::files::{Member, MemberFilesError};
use membership::{LateServices, Membership, Settings};
use node::DataDirectory;
use node::offer::ImageServer;
use node::peers::Serve;
use pages::Client;
use storage::images::Images;
use storage::paused::PausedImages;
use thiserror::Error;
use types::Tenant;

use crate::events::Events;
use crate::executor::{self, Interfaces};
use crate::reconciler::Reconciler;
use crate::services::Services;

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

impl Services {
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
            let member = Membership::start(data, member, settings, (identity, trust, client), &services).await?;
            let grants = Arc::clone(&member);
            offers.set_grants(move |node, tenant, image| grants.may_read(node, tenant, image));
            self.join(data, &member, capacity, std::convert::identity, || Membership::serve(&services, api))?;
            Ok(member.name().clone())
        })
    }

    /// Outside a cluster, resumes the node's machines and starts the background tasks. Call this before requests are served.
    pub async fn start_standalone(&self) {
        if self.local.member().is_err() {
            self.shutdown.resume_standalone().await;
            self.watch_machines();
        }
    }

    /// Starts the tasks that save this node's machines, reboot them, and put them to sleep.
    fn watch_machines(&self) {
        self.protector.start();
        self.restarts.start();
        self.sleeps.start();
    }

    /// Connects the services to a running member, and starts their background tasks. `wrap` lets a simulation observe the
    /// catalog's executor. `serve` is called once the services can handle requests.
    ///
    /// # Errors
    /// As [`Self::start_member`].
    pub fn join(
        &self,
        data: &Arc<DataDirectory>,
        member: &Arc<Membership>,
        capacity: Resources,
        wrap: impl FnOnce(Interfaces) -> Interfaces,
        serve: impl FnOnce(),
    ) -> Result<(), StartupError> {
        let host = self.local.host();
        let state_at_start = member.consensus.stale();
        let holders = Arc::clone(member);
        host.service().images().set_holders(move |tenant, image| holders.copy_addresses(tenant, image));
        let stamp = Executor::outputs_stamp(member.authority_digest(), member.node());
        let outputs = Arc::new(Store::open(data.path(), stamp)?);
        let executor = self.files.set_executor(executor::executor(host, member, &outputs, &self.standby_saves, wrap));
        let adopter = Arc::clone(executor);
        tokio::spawn(async move {
            if let Err(error) = adopter.adopt_listed(&state_at_start).await {
                tracing::warn!(%error, remedy = %error.remedy, "cannot mark this node's files as the cluster's; will retry");
            }
        });
        let volumes = self.volumes.start_volumes(member, executor);
        let accounts = self.quotas.start_accounts(member, file_bytes(Arc::clone(member), Arc::clone(&outputs), &self.builds));
        let runner = self.jobs.set_runner(JobRunner::begin(outputs, host, member, (volumes, accounts)));
        self.local.set_member(Arc::clone(member));
        supervise("expired machines", &self.pauses, Pauses::pause_expired);
        supervise("expired pauses", &self.pauses, Pauses::remove_expired);
        supervise("retention of checkpoints", &self.checkpoints, Checkpoints::retain);
        supervise("claims on paused machines", &self.paused, PausedImages::release_abandoned);
        supervise("drain", &self.moves, Moves::drain_machines);
        supervise("machines paused at shutdown", &self.shutdown, Shutdown::resume_preserved);
        supervise("events", &self.events, Events::record_changes);
        supervise("leftover images", &self.images, Images::free_leftovers);
        supervise("unused images", &self.images, Images::free_unused_images);
        supervise("templates of arriving machines", &self.local, storage::ancestors::share_templates);
        supervise("parents of retained branches", &self.locator, Locator::watch_remote_parents);
        supervise("reports of machines", &self.owners, Owners::report_changes);
        supervise("recoveries", &self.recoveries, Recoveries::run);
        self.watch_machines();
        serve();
        let reconciler =
            Reconciler::begin(Arc::clone(member), Arc::clone(host), host.service().cpu(), capacity, Arc::clone(&runner.tasks));
        reconciler.map_err(MemberFilesError::from)?.start(data);
        supervise("new images", &(Arc::clone(member), Arc::clone(executor)), |(member, executor)| {
            executor::watch_new_images(member, executor)
        });
        supervise("catalog", &(Arc::clone(host), Arc::clone(executor)), |(host, executor)| async move {
            if let Err(error) = host.work(|service| service.images().find_unreadable()).await {
                tracing::warn!(%error, "cannot list the stored templates");
            }
            executor.run().await;
        });
        Ok(())
    }
}

fn file_bytes(member: Arc<Membership>, outputs: Arc<Store>, builds: &Arc<Builds>) -> tenants::accounts::FileBytes {
    // The builds own the quotas, which own this function.
    let builds = Arc::downgrade(builds);
    Box::new(move |tenant: &Tenant| {
        let state = member.consensus.stale();
        let output_bytes = outputs.bytes_of(|job| state.jobs.get(job).is_some_and(|of| of.spec.image.tenant == *tenant));

        let jobs = state.jobs.values().filter(|job| job.spec.image.tenant == *tenant);
        let payloads = jobs.filter_map(|job| if let Work::Kept(digest) = &job.spec.work { Some(*digest) } else { None });
        let payload_bytes = outputs.payload_bytes(&payloads.collect());

        output_bytes + payload_bytes + builds.upgrade().map_or(0, |builds| builds.cached_file_bytes(tenant))
    })
}
