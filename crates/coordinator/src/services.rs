//! The services of a node.

use std::sync::Arc;
use std::time::Duration;

use backup::Backups;
use builds::Builds;
use jobs::service::Jobs;
use machines::attachments::Attachments;
use machines::checkpoints::Checkpoints;
use machines::claims::EffectClaims;
use machines::fork::Forks;
use machines::groups::{Copies, GroupSnapshots, Groups};
use machines::history::Histories;
use machines::inventory::Machines;
use machines::joins::Joins;
use machines::locator::Locator;
use machines::merges::Merges;
use machines::merges::inspector::Inspector;
use machines::moves::Moves;
use machines::networks::Networks;
use machines::pause::Pauses;
use machines::programs::Programs;
use machines::requests::HistoryRequests;
use machines::rollbacks::Rollbacks;
use machines::saves::Saves;
use machines::shutdown::Shutdown;
use membership::LocalNode;
use node::{Host, Service};
use storage::bases::Bases;
use storage::bucket::BucketTier;
use storage::files::StoredFiles;
use storage::images::Images;
use storage::import::Importer;
use storage::paused::PausedImages;
use storage::registries::Registries;
use storage::store::StoreAdmin;
use storage::tags::Tags;
use storage::templates::Templates;
use storage::volumes::Volumes;
use tenants::quotas::Quotas;
use tenants::records::RecordStore;
use tenants::secrets::SecretStore;
use tenants::usage::Metering;
use tenants::users::Users;
use types::NodeId;

use crate::events::Events;
use crate::nodes::Nodes;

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

/// The services of a node, standalone or in a cluster. HTTP handlers and the E2B gateway call only these, and have no access to
/// the Raft state or the engine. An operation that depends on the requester takes a [`Caller`](api::Caller).
#[expect(missing_docs, reason = "the type of each field describes it")]
pub struct Services {
    pub(crate) local: Arc<LocalNode>,
    pub users: Arc<Users>,
    pub quotas: Arc<Quotas>,
    pub secrets: Arc<SecretStore>,
    pub records: Arc<RecordStore>,
    pub metering: Arc<Metering>,
    pub(crate) files: Arc<StoredFiles>,
    pub(crate) paused: Arc<PausedImages>,
    pub bucket: Arc<BucketTier>,
    pub templates: Arc<Templates>,
    pub images: Arc<Images>,
    pub tags: Arc<Tags>,
    pub registries: Arc<Registries>,
    pub bases: Arc<Bases>,
    pub store: Arc<StoreAdmin>,
    pub volumes: Arc<Volumes>,
    pub locator: Arc<Locator>,
    pub programs: Arc<Programs>,
    pub checkpoints: Arc<Checkpoints>,
    pub claims: Arc<EffectClaims>,
    pub networks: Arc<Networks>,
    pub forks: Arc<Forks>,
    pub pauses: Arc<Pauses>,
    pub machines: Arc<Machines>,
    pub attachments: Arc<Attachments>,
    pub moves: Arc<Moves>,
    pub joins: Arc<Joins>,
    pub groups: Arc<Groups>,
    pub copies: Arc<Copies>,
    pub group_snapshots: Arc<GroupSnapshots>,
    pub rollbacks: Arc<Rollbacks>,
    pub merges: Arc<Merges>,
    pub history_requests: Arc<HistoryRequests>,
    pub shutdown: Arc<Shutdown>,
    pub builds: Arc<Builds>,
    pub jobs: Arc<Jobs>,
    pub backups: Arc<Backups>,
    pub events: Arc<Events>,
    pub nodes: Arc<Nodes>,
}

impl Services {
    /// Creates the services of a node. The node is in no cluster until [`Self::start_member`] is called.
    #[must_use]
    pub fn new(service: Arc<Service>, settings: NodeSettings) -> Arc<Self> {
        service.machines().set_node(settings.node);
        let host = Host::new(service, settings.calls_max, settings.queued_max);
        let local = Arc::new(LocalNode::new(settings.node, settings.version, host));
        let users = Users::new(&local);
        let quotas = Quotas::new(&local);
        let secrets = SecretStore::new(&local, &quotas);
        let records = RecordStore::new(&local);
        let metering = Metering::new(&local);
        let files = StoredFiles::new(&local);
        let paused = PausedImages::new(&local);
        let importer = Importer::new(&local, &files, &paused);
        let bucket = BucketTier::new(&local, &importer);
        let volumes = Volumes::new(&local, &quotas, &files, &bucket, &importer);
        let templates = Templates::new(&local, &quotas, &files, &bucket, &importer, &volumes);
        let images = Images::new(&local, &quotas, &templates);
        let tags = Tags::new(&local, &templates, &images);
        let registries = Registries::new(&local, &quotas, &templates, &importer);
        let bases = Bases::new(&local, &templates);
        let store = StoreAdmin::new(&local, &files, &bucket, &bases, &images);
        let locator = Locator::new(&local);
        let programs = Programs::new(&local, &locator);
        let histories = Histories::new(&local, &locator);
        let checkpoints = Checkpoints::new(&local, &quotas, &templates, &volumes, &histories);
        let claims = EffectClaims::new(&local, &histories);
        let networks = Networks::new(&local);
        let forks =
            Forks::new(&local, &quotas, &secrets, &templates, &images, &volumes, &locator, &checkpoints, &programs, &networks);
        let pauses = Pauses::new(&local, &quotas, &files, &paused, &bucket, &locator, &checkpoints, &volumes, &forks);
        let machines = Machines::new(&local, &secrets, &locator, &checkpoints, &pauses);
        let attachments = Attachments::new(&local, &quotas, &volumes, &locator, &machines);
        let moves = Moves::new(&local, &histories, &checkpoints, &volumes, &forks);
        let joins = Joins::new(&local, &locator, &checkpoints, &networks);
        let groups = Groups::new(&networks, &pauses, &moves, &machines);
        let copies = Copies::new(&local, &forks);
        let group_snapshots = GroupSnapshots::new(&local, &quotas, &templates, &forks, &copies);
        let rollbacks =
            Rollbacks::new(&local, &images, &volumes, &locator, &histories, &checkpoints, &forks, &machines, &moves);
        let inspector = Inspector::new(&local, &locator, &histories, &checkpoints, &forks, &machines);
        let merges = Merges::new(&local, &quotas, &templates, &images, &histories, &checkpoints, &inspector);
        let history_requests = HistoryRequests::new(&local, &moves, &rollbacks, &inspector, &merges);
        let builds = Builds::new(&local, &quotas, &files, &templates, &tags, &volumes, &locator, &forks, &machines);
        let jobs = Jobs::new(&local, &quotas, &templates);
        let saves = Saves::new(&local, &files, &paused, &importer, &volumes, &locator, &histories);
        let shutdown = Shutdown::new(&local, &pauses, &moves, &saves, &checkpoints, {
            let jobs = Arc::clone(&jobs);
            move |state| jobs.runner().is_ok_and(|runner| runner.has_unrecorded_outputs(state))
        });
        let backups = Backups::new(backup::Services {
            local: local.clone(),
            templates: templates.clone(),
            volumes: volumes.clone(),
            importer: importer.clone(),
            bucket: bucket.clone(),
            locator: locator.clone(),
            jobs: jobs.clone(),
        });
        let events = Events::new(&local);
        let nodes = Nodes::new(&local, &moves, &jobs);
        Arc::new(Self {
            local,
            users,
            quotas,
            secrets,
            records,
            metering,
            files,
            paused,
            bucket,
            templates,
            images,
            tags,
            registries,
            bases,
            store,
            volumes,
            locator,
            programs,
            checkpoints,
            claims,
            networks,
            forks,
            pauses,
            machines,
            attachments,
            moves,
            joins,
            groups,
            copies,
            group_snapshots,
            rollbacks,
            merges,
            history_requests,
            shutdown,
            builds,
            jobs,
            backups,
            events,
            nodes,
        })
    }

    /// Returns the ID of this node.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.local.id()
    }

    /// Refuses further calls to the engine, and waits up to `timeout` for running ones. Returns whether all have finished.
    pub async fn drain_calls(&self, timeout: Duration) -> bool {
        self.local.host().stop(timeout).await
    }

    /// Kills all machines and stops the engine. Blocks until that is done.
    pub fn stop_engine(&self) {
        self.local.service().stop();
        self.metering.flush_usage();
    }
}
