//! Entries of the registry: machines and images.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use api::wire::{Console, Egress, History, Inheritance, Lifecycle, Purpose, Terms};
use identity::clock::unix_ms;
use parking_lot::RwLock;
use types::time::microseconds;
use types::{Digest, FullName, ImageId, MachineId, Name, NodeId, Secret, Tenant};
use uuid::Uuid;

use crate::engine::{Ended, Forked, Guest, ImageFacts};
use crate::guest::identity::Readiness;
use crate::published::Published;
use crate::settings::{Namesake, Record};
use crate::uses::Uses;

/// A running or ended machine on this node.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The engine's result of the fork.
    pub forked: Forked,
    /// The image that the machine was forked from.
    pub image: ImageId,
    /// The owning tenant, the same as the image's.
    pub tenant: Tenant,
    /// The machine that the image was frozen from, if it was one of this node's.
    pub parent: Option<MachineId>,
    /// Time of the fork.
    pub created: SystemTime,
    /// Whether `forked` and `readiness` describe the machine's fork, or a later operation.
    pub start: Start,
    /// Limit on the machine's private memory in bytes, if any.
    pub limit_bytes: Option<u64>,
    /// Bytes of RAM that held data at its fork. Only a machine with a limit has this.
    pub forked_ram_bytes: Option<u64>,
    /// The end of its console output before its last pause, move or rollback.
    pub earlier_console: Option<Arc<Console>>,
    /// Private memory in bytes that capacity accounting assumes for the machine.
    pub claim_bytes: u64,
    /// The reason why the machine was started.
    pub purpose: Purpose,
    /// The name that a user has given to the machine.
    pub name: Option<Name>,
    /// The machine's size and devices.
    pub class: vm::Class,
    /// The machine's labels, lifetime and network settings.
    pub terms: Arc<Terms>,
    /// The allow and deny lists that a machine without a network has inherited. They apply to its connected branches.
    pub offline_egress: Option<Egress>,
    /// Whether the machine has a way out only while it is on a private network that is not internal.
    pub is_way_out_borrowed: bool,
    /// The machine's address on the private networks of its terms. It keeps that when it leaves them all.
    pub private_address: Option<Ipv4Addr>,
    /// The machine that this one is a copy of, if it was copied with its group.
    pub original: Option<Namesake>,
    /// The volumes that the machine has mounted or inherited.
    pub volumes: Arc<[api::wire::VolumeMount]>,
    /// Exclusive while volumes are attached or detached, and shared during a freeze. So no image has half of a mount.
    pub mounting: Arc<RwLock<()>>,
    /// The secret from which the machine's access tokens are derived.
    pub secret: Secret,
    /// The variables that its forks have set, as entries that each end with a NUL. A reboot sets them again. The text is
    /// empty if they are too large for the record.
    pub variables: Option<Arc<Secret>>,
    /// The requests that have needed the machine.
    pub uses: Arc<Uses>,
    /// This node, while it pauses the machine for being idle.
    pub asleep_on: Option<NodeId>,
    /// The machine's published ports, while it runs.
    pub published: Arc<[Published]>,
    /// Time at which the machine's lifetime expires.
    pub ends: Option<Instant>,
    /// Whether the lifetime has expired and the machine is waiting to be paused.
    pub is_due: bool,
    /// The job ID and task number, if the machine runs a job task and they have been recorded.
    pub task: Option<(Uuid, u32)>,
    /// Number of pages that were verified against the image.
    pub verified_pages: Option<u64>,
    /// The result of giving the machine its identity. Only Linux guests have one.
    pub readiness: Option<Arc<Readiness>>,
    /// The machine's history, without the traffic since its fork.
    pub history: Arc<History>,
    /// The part of its worker's traffic that `history` already has, from before an adoption.
    pub recorded_traffic: Arc<[api::wire::Effect]>,
    /// ID of the state that the machine's image holds, if it was branched and has not been resumed or moved since.
    pub state_at_branch: Option<Uuid>,
    /// The state in the machine's [lifecycle](crate::lifecycle).
    pub lifecycle: Lifecycle,
    /// Whether the operation in progress has stopped the vCPUs.
    pub is_stopped: bool,
    /// The time from which the guest must not run, because another node may take it over.
    pub lease: Option<tokio::time::Instant>,
    /// Whether it has been frozen for a standby. Its memory may then have pages twice: as saved, and as written since.
    pub is_saved: bool,
    /// Whether a caller is killing or reaping the machine.
    pub is_claimed: bool,
    /// The end that this caller is about to record, unless it is a plain kill. Clients may ask for the reason before that.
    pub claimed_end: Option<Arc<Ended>>,
    /// Whether a client has asked for the kill, so that no earlier state of the machine may continue.
    pub is_killed_on_request: bool,
    /// Whether the machine is about to take the ID of another, which is being killed. It cannot be claimed meanwhile.
    pub is_successor: bool,
    /// The machine's exit, once it has exited or was killed.
    pub exit: Option<Exit>,
}

/// The operation that has started a machine's current worker.
#[derive(Clone, Copy, Debug)]
pub enum Start {
    /// The machine's fork.
    Fork,
    /// A resume, a move, a rollback or an adoption.
    Later {
        /// [`Record::ready_us`] from before that operation.
        fork_ready_us: Option<u64>,
    },
}

impl Machine {
    /// Returns the time from the start of the machine's fork until it was ready, in microseconds, if that is known.
    #[must_use]
    pub fn ready_us(&self) -> Option<u64> {
        match self.start {
            Start::Fork => {
                let ready = self.readiness.as_ref().map_or(self.forked.times.first, |readiness| readiness.after);
                Some(microseconds(ready))
            }
            Start::Later { fork_ready_us } => fork_ready_us,
        }
    }

    /// Returns whether the machine has a worker that is not being killed. An operation may be in progress.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.exit.is_none() && !self.is_claimed
    }

    /// Returns whether the worker is being killed during a pause, move, rollback or adoption, which the machine usually outlives.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.is_claimed && self.lifecycle != Lifecycle::Running
    }

    /// Returns the metadata that a machine keeps across a pause.
    #[must_use]
    pub fn record(&self) -> Record {
        Record {
            id: self.forked.id,
            name: self.name.clone(),
            tenant: self.tenant.clone(),
            parent: self.parent,
            terms: (*self.terms).clone(),
            secret: self.secret.clone(),
            created_unix_ms: unix_ms(self.created),
            ready_us: self.ready_us(),
            ends_unix_ms: self.ends_unix_ms(),
            limit_bytes: self.limit_bytes,
            memory_bytes: self.class.memory().bytes(),
            disk_bytes: self.class.disk().map(|disk| disk.bytes()),
            vcpus: self.class.vcpu_count(),
            is_connected: self.is_connected(),
            is_way_out_borrowed: self.is_way_out_borrowed,
            offline_egress: self.offline_egress.clone(),
            private_address: self.private_address,
            original: self.original.clone(),
            paused_with: None,
            history: None,
            host_ports: self.published.iter().map(|published| published.ports().host_port()).collect(),
            saved_bytes: None,
            paused_until_unix_ms: None,
            forked_ram_bytes: self.forked_ram_bytes,
            console: None,
            is_held: false,
            is_recovered: false,
            asleep_on: self.asleep_on,
            variables: self.variables.as_deref().cloned(),
            written_versions: std::collections::BTreeMap::new(),
        }
    }

    /// Returns the number of requests and connections to its ports so far, or `None` while one is in progress.
    #[must_use]
    pub fn completed_uses(&self) -> Option<u64> {
        let of_ports = self.published.first().map_or(Some(0), Published::completed_uses);
        Some(self.uses.completed()? + of_ports?)
    }

    /// Returns whether the machine has, or had, a way out into the guest network.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.guest_id().is_some()
    }

    /// Returns the ID by which the guest network knows the machine, if it has a way out.
    #[must_use]
    pub fn guest_id(&self) -> Option<network::GuestId> {
        self.readiness.as_ref()?.link?.guest
    }

    /// Returns the allow and deny lists that the machine's branches inherit, if it has any.
    #[must_use]
    pub fn egress_lists(&self) -> Option<Egress> {
        let Egress { allow, deny, .. } = self.terms.egress.as_ref().or(self.offline_egress.as_ref())?;
        let lists = Egress { allow: allow.clone(), deny: deny.clone(), ..Egress::default() };
        (lists != Egress::default()).then_some(lists)
    }

    pub(crate) fn ends_unix_ms(&self) -> Option<u64> {
        self.ends.map(|ends| unix_ms(::identity::clock::wall() + ends.saturating_duration_since(Instant::now())))
    }
}

/// The exit of a machine.
#[derive(Clone, Debug)]
pub struct Exit {
    /// The reason, with details.
    pub ended: Ended,
    /// Time of the exit.
    pub at: SystemTime,
    /// The tail of the console output.
    pub console: Arc<[u8]>,
    /// Number of bytes of console output before that tail.
    pub console_dropped_bytes: u64,
}

/// An image in this node's memory.
#[derive(Clone, Debug)]
pub struct Image {
    /// The engine's metadata.
    pub facts: ImageFacts,
    /// The image's origin.
    pub origin: Origin,
    /// The image's name in the store, if it was saved or loaded.
    pub name: Option<FullName>,
    /// Time at which the image was created or loaded.
    pub created: SystemTime,
    /// Durations of the build stages, if the image was built on this node as a template.
    pub built: Arc<[api::wire::StageTook]>,
    /// History for its children, if it is a branch. The children of a saved image begin lineages of their own.
    pub inheritance: Option<Arc<Inheritance>>,
    /// The provisional digest by which the image was offered or opened. It names the image for as long as that is registered.
    pub provisional_digest: Option<Digest>,
    /// Set once a child has shown that the image has no variables of a machine, so that later forks need not look.
    pub lacks_variables: Arc<std::sync::atomic::AtomicBool>,
    /// Whether the image runs a container image's command, once a child has been asked.
    pub runs_command: Arc<std::sync::OnceLock<bool>>,
}

/// The origin of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A built-in guest was started and frozen.
    Guest(Guest),
    /// A machine was branched.
    Machine(MachineId),
    /// The image was built as a template.
    Template,
    /// The image was loaded from the store.
    Store,
    /// The image was opened from other nodes.
    Remote,
}

impl Image {
    /// Describes an image that was created or loaded just now.
    #[must_use]
    pub fn new(facts: ImageFacts, origin: Origin, name: Option<FullName>) -> Self {
        Self {
            facts,
            origin,
            name,
            created: identity::clock::wall(),
            built: Arc::from([]),
            inheritance: None,
            provisional_digest: None,
            lacks_variables: Arc::default(),
            runs_command: Arc::default(),
        }
    }
}
