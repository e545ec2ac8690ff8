//! Validated machine settings (labels, lifetime, egress rules, published ports, volumes), and the metadata that survives a pause.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Component, Path};
use std::sync::Arc;
use std::time::Duration;

use api::NetworkName;
use api::rules::{NAME_LABEL, SERVICE_LABEL};
use api::wire::{Console, Egress, History, Inheritance, Lifecycle, NetworkJoin, Purpose, RateLimits, Terms, VolumeMount};
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use types::volume::{MOUNTS_MAX, PATH_BYTES_MAX};
use types::{Digest, FullName, MachineId, Name, NodeId, Secret, Tenant};
use uuid::Uuid;
use vm::Class;
use vm::class::Devices;
use vm::disk::Volume;

use super::error::NodeError;
use super::lifecycle::{Step, transition};
use super::published::Ports;
use network::{Plug, Rules};

/// Maximum number of labels per machine, and their maximum total size.
const LABELS_MAX: usize = 64;
const LABEL_BYTES_MAX: usize = 16 << 10;
/// Maximum size of the label that holds a machine's template, which does not count towards those limits.
const TEMPLATE_LABEL_BYTES_MAX: usize = 1 << 10;
/// Maximum number of published ports per machine.
const PUBLISHED_MAX: usize = 16;
/// Maximum number of private networks per machine, and of its aliases on each.
const NETWORKS_MAX: usize = 8;
const ALIASES_MAX: usize = 16;
const FORKABLE_MODES: &str = "mount it read-only (NAME:/PATH:ro), or with private changes (NAME:/PATH:cow)";
const IDLE_MS_MIN: u64 = 1000;
/// Lifetimes are capped at a century, so that the expiry time is representable as a date.
const LIFETIME_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The validated settings for the children of a fork.
#[derive(Clone, Debug, Default)]
pub struct MachineSettings {
    pub(crate) terms: Arc<Terms>,
    pub(crate) lifetime: Option<Duration>,
    pub(crate) rules: Option<Rules>,
    /// The allow and deny lists that children without a network inherit.
    pub(crate) offline_egress: Option<Egress>,
    pub(crate) ports: Vec<Ports>,
    /// The volumes of `terms`, once they have been opened.
    pub(crate) volumes: Vec<Volume>,
    /// The volumes that a moved or resumed machine goes on writing to.
    pub written_volumes: Vec<Volume>,
    /// The addresses on the private networks of `terms`. Each child takes one.
    pub(crate) private_addresses: Arc<Mutex<Vec<Ipv4Addr>>>,
    /// The caller's reservation of those networks and of the children. It lasts as long as the fork, even if the caller is cancelled.
    pub reservation: Option<Arc<dyn std::any::Any + Send + Sync>>,
    /// The link of the only child, if it was created in advance.
    pub(crate) plug: Arc<Mutex<Option<Plug>>>,
    /// The machine that the only child is a copy of.
    pub(crate) original: Option<Namesake>,
    /// The IDs of the children, if they have to be known in advance.
    pub ids: Vec<MachineId>,
    /// The paused machine that this fork resumes, if any.
    pub(crate) was: Option<Arc<Record>>,
    /// The name of the only child.
    pub name: Option<Name>,
    /// The reason why the children are started.
    pub purpose: Purpose,
    /// The history of the children, if they are branches of a checkpoint or of a machine on another node.
    pub inheritance: Option<Arc<Inheritance>>,
    /// Whether the child replaces a machine, in a rollback or a move.
    pub is_replacement: bool,
    /// Whether the children are the tasks of a job on a checkpoint, which keep its machine's variables.
    pub is_of_checkpoint: bool,
    /// Whether the children get variables after the fork. Commands that were stopped for their mounts wait for those.
    pub awaits_variables: bool,
    /// Whether the children have a way out only because of their private networks.
    pub is_way_out_borrowed: bool,
    /// Whether the node has room only for children that start at their first use. The fork fails if they cannot wait for that.
    pub must_start_later: bool,
    /// The first lease of a machine that is resumed or moved, and that a standby may take over.
    pub lease: Option<tokio::time::Instant>,
    /// Whether the image is a new boot of the disk of `was`, so that the child needs a whole identity.
    pub(crate) is_reboot: bool,
}

/// A machine's access to the outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WayOut {
    /// It has none.
    None,
    /// It has one while it is on a private network that is not internal.
    Borrowed,
    /// It has one on whichever networks it is.
    Own,
}

/// The machine after which a guest is named on its private networks: itself, or the original of a group's copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Namesake {
    /// Its ID, which determines the host name.
    pub id: MachineId,
    /// Its name.
    pub name: Option<Name>,
}

impl Namesake {
    /// Returns the name by which groups list a member with these terms.
    #[must_use]
    pub fn service(&self, terms: &Terms) -> String {
        let label = || terms.labels.get(SERVICE_LABEL).cloned();
        let alias = || terms.networks.iter().flat_map(|join| &join.aliases).next().cloned();
        self.name.as_ref().map(ToString::to_string).or_else(label).or_else(alias).unwrap_or_else(|| self.id.to_string())
    }
}

/// The metadata that a machine keeps across a pause. The cluster stores it as JSON, so new fields need defaults.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Record {
    /// The machine's ID.
    pub id: MachineId,
    /// The machine's name. In JSON it is a label, as in the records that users have stored.
    #[serde(skip)]
    pub name: Option<Name>,
    /// The owning tenant.
    pub tenant: Tenant,
    /// The machine that this machine was branched from.
    pub parent: Option<MachineId>,
    /// The machine's current settings.
    pub terms: Terms,
    /// The secret from which the machine's access tokens are derived.
    pub secret: Secret,
    /// Time of the fork, in milliseconds since the Unix epoch.
    pub created_unix_ms: u64,
    /// Time from the start of the fork until the machine was ready, in microseconds. Older versions did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_us: Option<u64>,
    /// Time at which the machine's lifetime expires, in milliseconds since the Unix epoch.
    pub ends_unix_ms: Option<u64>,
    /// Limit on the machine's private memory in bytes.
    pub limit_bytes: Option<u64>,
    /// RAM size in bytes.
    pub memory_bytes: u64,
    /// Disk size in bytes; `None` unless the machine is a Linux guest.
    pub disk_bytes: Option<u64>,
    /// Number of virtual CPUs.
    pub vcpus: u8,
    /// Whether the machine has a way out into the guest network.
    pub is_connected: bool,
    /// Whether the machine has that way out only while it is on a private network that is not internal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_way_out_borrowed: bool,
    /// The machine's address on the private networks of `terms`. It keeps that when it leaves them all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_address: Option<Ipv4Addr>,
    /// The machine that this one is a copy of, if it was copied with its group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<Namesake>,
    /// A value that the machines share that were paused as one group, and resume as one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_with: Option<Uuid>,
    /// The allow and deny lists that a machine without a network has inherited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_egress: Option<Egress>,
    /// The machine's history. Lookups and listings leave it out, and older versions did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
    /// The end of the machine's console output, at its pause or move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<Console>,
    /// The host ports of `terms.publish`, with those that the node has chosen. Older versions did not record them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<u16>,
    /// Size of the data in the image of a paused machine, in bytes. Older versions did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved_bytes: Option<u64>,
    /// Time at which the paused machine is removed, in milliseconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_until_unix_ms: Option<u64>,
    /// Bytes of RAM that held data at the fork of a machine with a memory limit. Older versions did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forked_ram_bytes: Option<u64>,
    /// Whether the machine was restored from a backup, and its earlier cluster may still resume it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_held: bool,
    /// Whether this is the last save of a machine that has lost its node. It may have run on after that save.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_recovered: bool,
    /// The node that has paused the machine for being idle. It keeps the machine's ports open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asleep_on: Option<NodeId>,
    /// The variables that its forks have set. Older versions did not record them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variables: Option<Secret>,
    /// The versions of the volumes that the machine writes to, at its move, pause or checkpoint, by their names in `terms`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub written_versions: BTreeMap<String, Digest>,
}

impl Record {
    /// Gives a paused machine another lifetime, which begins with its resume.
    pub fn set_lifetime(&mut self, lifetime_ms: Option<u64>) {
        if lifetime_ms.is_some() {
            self.terms.lifetime_ms = lifetime_ms;
            self.ends_unix_ms = None;
        }
    }

    /// Returns whether a request resumes this paused machine. After its lifetime, only a user does.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.asleep_on.is_some() && self.ends_unix_ms.is_none_or(|ends| ends > crate::now_ms())
    }

    /// Returns the machine's allow and deny lists, which may be empty.
    #[must_use]
    pub fn egress_lists(&self) -> Egress {
        let rules = self.terms.egress.as_ref().or(self.offline_egress.as_ref());
        Egress { headers: BTreeMap::new(), ..rules.cloned().unwrap_or_default() }
    }

    /// Returns the memory that counts towards the machine's limit from the start, when it continues from an image with `ram_bytes`
    /// of data.
    ///
    /// That image holds what the machine has written, so the whole limit would start again each time. As after a freeze, the two
    /// together get twice the limit.
    #[must_use]
    pub fn carried_bytes(&self, ram_bytes: u64) -> u64 {
        let grown_bytes = ram_bytes.saturating_sub(self.forked_ram_bytes.unwrap_or(ram_bytes));
        self.limit_bytes.map_or(0, |limit_bytes| grown_bytes.saturating_sub(limit_bytes))
    }

    /// Returns the machine after which this one is named.
    #[must_use]
    pub fn namesake(&self) -> Namesake {
        self.original.clone().unwrap_or_else(|| Namesake { id: self.id, name: self.name.clone() })
    }
}

// With `remote = "Self"`, the derived code is in inherent functions, which these two implementations call.
impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut encoded = self.clone();
        if let Some(name) = &self.name {
            encoded.terms.labels.insert(NAME_LABEL.to_owned(), name.to_string());
        }
        Self::serialize(&encoded, serializer)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut record = Self::deserialize(deserializer)?;

        // Before machines had names, the label could have any value. One that is no valid name stays a label.
        record.name = record.terms.labels.get(NAME_LABEL).and_then(|text| Name::parse(text).ok());
        if record.name.is_some() {
            record.terms.labels.remove(NAME_LABEL);
        }
        Ok(record)
    }
}

impl MachineSettings {
    /// Returns the volumes that the children mount, once they have been opened.
    #[must_use]
    pub fn opened_volumes(&self) -> Vec<Volume> {
        self.volumes.clone()
    }

    /// Validates the settings of a request.
    ///
    /// # Errors
    /// [`NodeError`] that names the invalid setting.
    pub fn new(terms: Terms) -> Result<Self, NodeError> {
        let Terms { labels, lifetime_ms, egress, publish, rate_limits, .. } = &terms;
        check_rate_limits(rate_limits)?;
        check_volumes(&terms.volumes)?;
        check_networks(&terms.networks)?;
        check_idle(&terms)?;
        let bytes: usize = terms.own_labels().map(|(name, value)| name.len() + value.len()).sum();
        if terms.own_labels().count() > LABELS_MAX
            || bytes > LABEL_BYTES_MAX
            || terms.template().is_some_and(|template| template.len() > TEMPLATE_LABEL_BYTES_MAX)
            || labels.contains_key("")
        {
            return Err(NodeError::Labels { count: labels.len(), bytes });
        }
        if publish.len() > PUBLISHED_MAX {
            let why = format!("the limit is {PUBLISHED_MAX} per machine");
            return Err(NodeError::Publish { given: format!("{} ports", publish.len()), why });
        }
        Ok(Self {
            lifetime: lifetime(*lifetime_ms)?,
            rules: egress.as_ref().map(Rules::of).transpose()?,
            ports: publish.iter().map(|text| text.parse()).collect::<Result<_, _>>()?,
            terms: Arc::new(terms),
            offline_egress: None,
            volumes: Vec::new(),
            written_volumes: Vec::new(),
            is_of_checkpoint: false,
            awaits_variables: false,
            private_addresses: Arc::default(),
            reservation: None,
            plug: Arc::default(),
            original: None,
            ids: Vec::new(),
            was: None,
            name: None,
            purpose: Purpose::User,
            inheritance: None,
            is_replacement: false,
            is_way_out_borrowed: false,
            must_start_later: false,
            lease: None,
            is_reboot: false,
        })
    }

    /// Returns the volumes that have to be opened for these machines. A resumed machine has its volumes already.
    #[must_use]
    pub fn wanted_volumes(&self) -> &[VolumeMount] {
        if self.was.is_some() { &[] } else { &self.terms.volumes }
    }

    /// Sets the opened volumes. `writer` is the ID of the only child, if it writes to one of them.
    pub fn set_volumes(&mut self, mut volumes: Vec<Volume>, writer: Option<MachineId>) {
        volumes.sort_by_key(|volume| depth_of(&volume.mount.path));
        self.volumes = volumes;
        self.ids = Vec::from_iter(writer);
    }

    /// Returns the private networks that the machines join.
    #[must_use]
    pub fn networks(&self) -> &[NetworkJoin] {
        &self.terms.networks
    }

    /// Sets the machines' addresses on those networks, one for each.
    pub fn set_private_addresses(&mut self, addresses: Vec<Ipv4Addr>) {
        self.private_addresses = Arc::new(Mutex::new(addresses));
    }

    /// Returns whether the machines have private addresses. Only valid before their fork, which takes the addresses.
    pub(crate) fn is_member(&self) -> bool {
        !self.terms.networks.is_empty() || !self.private_addresses.lock().is_empty()
    }

    /// Checks that `count` machines can have these volumes.
    ///
    /// # Errors
    /// [`NodeError::Mount`] if several machines would write to one.
    pub fn check_writers(&self, count: u64) -> Result<(), NodeError> {
        match self.terms.volumes.iter().find(|mount| mount.is_persistent() && count > 1) {
            Some(mount) => Err(mount_error(mount, "only one machine at a time can write to a volume", FORKABLE_MODES)),
            None => Ok(()),
        }
    }

    /// Returns the settings for resuming a paused machine.
    ///
    /// # Errors
    /// As [`MachineSettings::new`].
    pub fn for_resume(record: Record) -> Result<Self, NodeError> {
        let mut settings = Self::new(record.terms.clone())?;
        settings.set_private_addresses(Vec::from_iter(record.private_address));
        settings.original.clone_from(&record.original);
        for (ports, host_port) in settings.ports.iter_mut().zip(&record.host_ports) {
            ports.prefer(*host_port);
        }

        // Only a user's pause starts a lifetime again.
        if let Some(ends_unix_ms) = record.ends_unix_ms.filter(|_| record.is_recovered || record.is_asleep()) {
            settings.lifetime = Some(Duration::from_millis(ends_unix_ms.saturating_sub(crate::now_ms())));
        }
        Ok(Self { ids: vec![record.id], name: record.name.clone(), was: Some(Arc::new(record)), ..settings })
    }

    /// Returns the settings for a machine whose disk has booted again. It has this much of its lifetime left.
    ///
    /// # Errors
    /// As [`MachineSettings::new`].
    pub fn for_reboot(record: Record, lifetime: Option<Duration>, volumes: Vec<Volume>) -> Result<Self, NodeError> {
        let id = record.id;
        let awaits_variables = record.variables.is_some();

        let mut settings = Self { lifetime, awaits_variables, is_reboot: true, ..Self::for_resume(record)? };
        settings.set_volumes(volumes, Some(id));
        Ok(settings)
    }

    /// Returns the settings for machine `id`, a copy of a group's member. It has the address and the names of its original.
    ///
    /// # Errors
    /// As [`MachineSettings::new`].
    pub fn for_copy(id: MachineId, original: Namesake, address: Ipv4Addr, terms: Terms) -> Result<Self, NodeError> {
        let mut settings = Self::new(terms)?;
        settings.set_private_addresses(vec![address]);
        Ok(Self { ids: vec![id], original: Some(original), ..settings })
    }

    /// Returns the settings for continuing a machine from another node, which has this much of its lifetime left.
    ///
    /// # Errors
    /// As [`MachineSettings::new`].
    pub fn for_move(record: Record, lifetime: Option<Duration>) -> Result<Self, NodeError> {
        Ok(Self { lifetime, is_replacement: true, ..Self::for_resume(record)? })
    }

    /// Returns whether the machines add to what their tenant holds for longer than a moment.
    #[must_use]
    pub fn needs_quota(&self) -> bool {
        !self.is_replacement && !self.is_inspection()
    }

    /// Returns the state in which the machines are registered. A resume or a move has begun before their fork.
    pub(crate) fn lifecycle(&self) -> Lifecycle {
        let (before, step) = match self.was {
            None => return Lifecycle::Running,
            Some(_) if self.is_replacement => (Lifecycle::Running, Step::Move),
            Some(_) => (Lifecycle::Paused, Step::Resume),
        };
        transition(before, step).expect("both steps are possible")
    }

    pub(crate) fn is_inspection(&self) -> bool {
        self.purpose.is_inspection()
    }
}

/// Validates the mounts of one request.
pub(crate) fn check_volumes(volumes: &[VolumeMount]) -> Result<(), NodeError> {
    for (position, mount) in volumes.iter().enumerate() {
        let (path, before) = (Path::new(&mount.path), &volumes[..position.min(MOUNTS_MAX)]);
        let is_plain = |part: Component<'_>| matches!(part, Component::RootDir | Component::Normal(_));
        let is_valid = path.is_absolute() && path.components().all(is_plain) && !mount.path.contains(char::is_control);
        let (why, remedy) = if position == MOUNTS_MAX {
            ("a machine has at most 8 volumes", "put several directories into one volume")
        } else if !is_valid || mount.path.len() > PATH_BYTES_MAX {
            ("the path must be absolute, have no `..` and be at most 255 bytes long", "use a path such as /data")
        } else if path.parent().is_none() || ["/dev", "/proc", "/sys"].iter().any(|system| path.starts_with(system)) {
            ("the guest needs that path itself", "use a path such as /data")
        } else if before.iter().any(|other| Path::new(&other.path) == path) {
            ("it would hide another volume", "give each volume its own path")
        } else if before.iter().any(|other| other.name == mount.name && other.is_persistent() && mount.is_persistent()) {
            ("it is already mounted for writing", "mount it once")
        } else {
            FullName::parse(&mount.name)?;
            continue;
        };
        return Err(mount_error(mount, why, remedy));
    }
    Ok(())
}

/// Checks that a machine of this class and tenant can have another mount, beside those at the paths `present`.
pub(crate) fn check_mount<'a>(
    mount: &VolumeMount,
    class: Class,
    tenant: &Tenant,
    mut present: impl Iterator<Item = &'a str>,
) -> Result<(), NodeError> {
    let (why, remedy) = if !matches!(class.devices(), Devices::Linux { volumes: true, .. }) {
        ("machines of this image have no device for volumes", REBUILD)
    } else if FullName::parse(&mount.name)?.tenant != *tenant {
        ("it belongs to another tenant than the image", "name it as TENANT/NAME, with the image's tenant")
    } else if present.any(|path| Path::new(path).starts_with(&mount.path)) {
        (
            "it would hide a volume that the machine has or inherits",
            "choose another path, or detach that volume; children keep the volumes of their parent",
        )
    } else {
        return Ok(());
    };
    Err(mount_error(mount, why, remedy))
}

/// Returns the number of components of a mount point. Volumes are mounted in ascending order, so that none hides another.
pub(crate) fn depth_of(path: &str) -> usize {
    Path::new(path).components().count()
}

/// Validates the private networks of one machine.
///
/// # Errors
/// [`NodeError`] that names the invalid network.
pub fn check_networks(joins: &[NetworkJoin]) -> Result<(), NodeError> {
    const RESERVED_ALIASES: [&str; 2] = ["localhost", network::LOOPBACK_NAME];

    let is_alias = |alias: &String| {
        let is_plain =
            network::host_pattern(alias).is_ok_and(|name| name.eq_ignore_ascii_case(alias) && !name.starts_with('*'));
        is_plain && alias.len() <= 253 && alias.split('.').all(|label| label.len() <= 63)
    };

    for (position, join) in joins.iter().enumerate() {
        let (why, remedy) = if position == NETWORKS_MAX {
            ("a machine is on at most 8 networks", "join fewer networks")
        } else if joins[..position].iter().any(|other| other.name == join.name) {
            ("it is named twice", "name each network once")
        } else if join.aliases.len() > ALIASES_MAX {
            ("a machine has at most 16 aliases", "use fewer aliases")
        } else if !join.aliases.iter().all(is_alias) {
            (
                "an alias is not a host name",
                "use at least one letter, digits, `-`, `_` and `.`, with at most 63 between two dots",
            )
        } else if join.aliases.iter().any(|alias| RESERVED_ALIASES.iter().any(|name| alias.eq_ignore_ascii_case(name))) {
            ("an alias is the name of a loopback", "choose another alias")
        } else {
            NetworkName::parse_of(&join.name, &Tenant::default())?;
            continue;
        };
        return Err(NodeError::Join { given: format!("{:.200}", join.name.escape_debug().to_string()), why, remedy });
    }
    Ok(())
}

pub(crate) fn mount_error(mount: &VolumeMount, why: &'static str, remedy: &'static str) -> NodeError {
    NodeError::Mount { given: format!("{:.400}", mount.to_string().escape_debug().to_string()), why, remedy }
}

/// The remedy for a template that cannot mount volumes.
pub(crate) const REBUILD: &str =
    "use a Linux template that was built with this version of farfork and its guest files (make guest)";

fn check_idle(terms: &Terms) -> Result<(), NodeError> {
    if terms.idle_ms.is_some_and(|idle_ms| idle_ms < IDLE_MS_MIN) { Err(NodeError::IdleTime) } else { Ok(()) }
}

fn check_rate_limits(limits: &RateLimits) -> Result<(), NodeError> {
    let is_too_low = |rate: Option<u64>| rate.is_some_and(|rate| rate < 64 << 10);
    if limits.cpu_millis.is_some_and(|millis| !(50..=32_000).contains(&millis)) {
        Err(NodeError::RateLimit("the CPU limit must be 0.05 to 32 CPUs"))
    } else if is_too_low(limits.disk_bytes_per_second) || is_too_low(limits.network_bytes_per_second) {
        Err(NodeError::RateLimit("the limits of the disk and the network must be at least 64 KiB per second"))
    } else {
        Ok(())
    }
}

/// Converts a request's lifetime to a duration.
///
/// # Errors
/// [`NodeError::Lifetime`] if it is zero.
pub fn lifetime(lifetime_ms: Option<u64>) -> Result<Option<Duration>, NodeError> {
    match lifetime_ms {
        Some(0) => Err(NodeError::Lifetime),
        other => Ok(other.map(|ms| Duration::from_millis(ms).min(LIFETIME_MAX))),
    }
}

/// Generates a secret of 256 random bits, in hex.
#[must_use]
pub fn generate_secret() -> Secret {
    blake3::Hash::from(crate::random::bytes()).to_string().into()
}
