//! The services of a node.

use std::sync::Arc;
use std::time::Duration;

use backup::Backups;
use builds::Builds;
use jobs::service::Jobs;
use machines::adoptions::Adoptions;
use machines::attachments::Attachments;
use machines::backups::MachineBackups;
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
use machines::owners::Owners;
use machines::pause::Pauses;
use machines::programs::Programs;
use machines::recoveries::Recoveries;
use machines::requests::HistoryRequests;
use machines::restarts::Restarts;
use machines::rollbacks::Rollbacks;
use machines::saves::Saves;
use machines::shutdown::Shutdown;
use machines::sleeps::Sleeps;
use machines::survival::{Protector, Standby};
use membership::LocalNode;
use node::{Host, Service};
use storage::bases::Bases;
use storage::bucket::BucketTier;
use storage::files::StoredFiles;
use storage::images::Images;
use storage::import::Importer;
use storage::paused::PausedImages;
use storage::registries::Registries;
use storage::standby::StandbySaves;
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
    pub(crate) owners: Arc<Owners>,
    pub(crate) standby_saves: Arc<StandbySaves>,
    pub standby: Arc<Standby>,
    pub protector: Arc<Protector>,
    pub(crate) recoveries: Arc<Recoveries>,
    pub locator: Arc<Locator>,
    pub programs: Arc<Programs>,
    pub checkpoints: Arc<Checkpoints>,
    pub claims: Arc<EffectClaims>,
    pub networks: Arc<Networks>,
    pub forks: Arc<Forks>,
    pub pauses: Arc<Pauses>,
    pub(crate) sleeps: Arc<Sleeps>,
    pub restarts: Arc<Restarts>,
    pub machines: Arc<Machines>,
    pub attachments: Arc<Attachments>,
    pub moves: Arc<Moves>,
    pub joins: Arc<Joins>,
    pub groups: Arc<Groups>,
    pub copies: Arc<Copies>,
    pub group_snapshots: Arc<GroupSnapshots>,
    pub rollbacks: Arc<Rollbacks>,
    pub adoptions: Arc<Adoptions>,
    pub merges: Arc<Merges>,
    pub machine_backups: Arc<MachineBackups>,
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
        let users = Arc::new(Users::new(local.clone()));
        let quotas = Arc::new(Quotas::new(local.clone()));
        let secrets = Arc::new(SecretStore::new(local.clone(), quotas.clone()));
        let records = Arc::new(RecordStore::new(local.clone()));
        let metering = Arc::new(Metering::new(local.clone()));
        let files = Arc::new(StoredFiles::new(local.clone()));
        let paused = Arc::new(PausedImages::new(local.clone()));
        let importer = Arc::new(Importer::new(local.clone(), files.clone(), paused.clone()));
        let bucket = Arc::new(BucketTier::new(local.clone(), importer.clone()));
        let volumes = Arc::new(Volumes::new(local.clone(), quotas.clone(), files.clone(), bucket.clone(), importer.clone()));
        let templates = Arc::new(Templates::new(
            local.clone(),
            quotas.clone(),
            files.clone(),
            bucket.clone(),
            importer.clone(),
            volumes.clone(),
        ));
        let images = Arc::new(Images::new(local.clone(), quotas.clone(), templates.clone()));
        let tags = Arc::new(Tags::new(local.clone(), templates.clone(), images.clone()));
        let registries = Arc::new(Registries::new(local.clone(), quotas.clone(), templates.clone(), importer.clone()));
        let bases = Arc::new(Bases::new(local.clone(), templates.clone()));
        let store = Arc::new(StoreAdmin::new(local.clone(), files.clone(), bucket.clone(), bases.clone(), images.clone()));
        let owners = Arc::new(Owners::new(local.clone(), templates.clone()));
        let networks = Networks::new(&local, &owners);
        let standby_saves = StandbySaves::open(&local);
        let standby = Arc::new(Standby::new(local.clone(), files.clone(), volumes.clone(), standby_saves.clone()));
        let protector = Protector::new(&local, &owners, &networks, &standby);
        let locator = Locator::new(&local, &owners, &protector);
        let programs = Arc::new(Programs::new(local.clone(), locator.clone()));
        let histories = Arc::new(Histories::new(local.clone(), locator.clone()));
        let checkpoints =
            Arc::new(Checkpoints::new(local.clone(), quotas.clone(), templates.clone(), volumes.clone(), histories.clone()));
        let claims = Arc::new(EffectClaims::new(local.clone(), histories.clone()));
        let forks = Arc::new(Forks::new(
            local.clone(),
            quotas.clone(),
            secrets.clone(),
            templates.clone(),
            images.clone(),
            volumes.clone(),
            locator.clone(),
            checkpoints.clone(),
            programs.clone(),
            networks.clone(),
        ));
        let pauses = Arc::new(Pauses::new(
            local.clone(),
            quotas.clone(),
            files.clone(),
            paused.clone(),
            bucket.clone(),
            locator.clone(),
            checkpoints.clone(),
            volumes.clone(),
            forks.clone(),
        ));
        let machines =
            Arc::new(Machines::new(local.clone(), secrets.clone(), locator.clone(), checkpoints.clone(), pauses.clone()));
        let attachments =
            Arc::new(Attachments::new(local.clone(), quotas.clone(), volumes.clone(), locator.clone(), machines.clone()));
        let moves = Arc::new(Moves::new(local.clone(), histories.clone(), checkpoints.clone(), volumes.clone(), forks.clone()));
        let joins = Arc::new(Joins::new(local.clone(), locator.clone(), checkpoints.clone(), networks.clone()));
        let copies = Arc::new(Copies::new(local.clone(), forks.clone()));
        let group_snapshots =
            Arc::new(GroupSnapshots::new(local.clone(), quotas.clone(), templates.clone(), forks.clone(), copies.clone()));
        let rollbacks =
            Arc::new(Rollbacks::new(local.clone(), volumes.clone(), locator.clone(), checkpoints.clone(), forks.clone()));
        let groups = Arc::new(Groups::new(
            networks.clone(),
            pauses.clone(),
            moves.clone(),
            machines.clone(),
            checkpoints.clone(),
            rollbacks.clone(),
        ));
        let adoptions = Arc::new(Adoptions::new(
            local.clone(),
            images.clone(),
            locator.clone(),
            histories.clone(),
            checkpoints.clone(),
            forks.clone(),
            machines.clone(),
            moves.clone(),
        ));
        let inspector = Arc::new(Inspector::new(
            local.clone(),
            locator.clone(),
            histories.clone(),
            checkpoints.clone(),
            forks.clone(),
            machines.clone(),
        ));
        let merges = Arc::new(Merges::new(
            local.clone(),
            quotas.clone(),
            templates.clone(),
            images.clone(),
            histories.clone(),
            checkpoints.clone(),
            inspector.clone(),
        ));
        let machine_backups =
            Arc::new(MachineBackups::new(local.clone(), templates.clone(), histories.clone(), checkpoints.clone()));
        let history_requests = Arc::new(HistoryRequests::new(local.clone(), moves.clone(), inspector.clone(), merges.clone()));
        let builds = Arc::new(Builds::new(
            local.clone(),
            quotas.clone(),
            files.clone(),
            templates.clone(),
            tags.clone(),
            volumes.clone(),
            locator.clone(),
            forks.clone(),
            machines.clone(),
        ));
        let sleeps = Arc::new(Sleeps::new(local.clone(), locator.clone(), pauses.clone()));
        let restarts = Arc::new(Restarts::new(local.clone(), volumes.clone(), locator.clone(), forks.clone(), {
            let builds = Arc::clone(&builds);
            Box::new(move |kept, starts_programs, is_cancelled| {
                let builds = Arc::clone(&builds);
                Box::pin(async move { builds.boot_kept(kept, starts_programs, is_cancelled).await })
            })
        }));
        let jobs = Arc::new(Jobs::new(local.clone(), quotas.clone(), templates.clone()));
        let saves = Arc::new(Saves::new(
            local.clone(),
            files.clone(),
            paused.clone(),
            importer.clone(),
            volumes.clone(),
            locator.clone(),
            histories.clone(),
        ));
        let recoveries = Arc::new(Recoveries::new(local.clone(), standby.clone(), pauses.clone()));
        let shutdown = Shutdown::new(&local, &pauses, &moves, &saves, &checkpoints, &recoveries, {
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
            machines: machine_backups.clone(),
            jobs: jobs.clone(),
        });
        let events = Arc::new(Events::new(local.clone()));
        let nodes = Arc::new(Nodes::new(local.clone(), moves.clone(), jobs.clone()));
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
            owners,
            standby_saves,
            standby,
            protector,
            recoveries,
            locator,
            programs,
            checkpoints,
            claims,
            networks,
            forks,
            pauses,
            sleeps,
            restarts,
            machines,
            attachments,
            moves,
            joins,
            groups,
            copies,
            group_snapshots,
            rollbacks,
            adoptions,
            merges,
            machine_backups,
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
        self.owners.close();
        self.protector.close();
        self.local.service().stop();
        self.metering.flush_usage();
    }
}
