//! The fork operation: finds or creates the image, then forks its children.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::wire::Egress;
use network::Rules;
use types::{Digest, FullName, MachineId, Tenant};
use vm::Class;
use vm::class::Devices;

use super::{Service, check_count};
use crate::engine::{Freeze, Guest, ImageFacts, OpenSpec, no_guest_network};
use crate::error::NodeError;
use crate::peers::HOLDERS_MAX;
use crate::registry::{Image, Origin};
use crate::settings::{MachineSettings, check_mount, mount_error};
use api::NodeAddress;

/// Base timeout for a fork on another node. That node first has to fetch the image's head (its metadata) and start worker
/// processes.
const REMOTE_FORK_TIMEOUT: Duration = Duration::from_secs(60);
/// Time added to `REMOTE_FORK_TIMEOUT` per child. An emulated Linux guest needs about a second to apply its new identity.
const REMOTE_FORK_TIMEOUT_PER_CHILD: Duration = Duration::from_secs(1);

/// In a fork of more children than this, those of a template that has nothing to do start at their first use.
pub(super) const AT_ONCE_MAX: u64 = 8;
/// Memory that a child needs if it starts at its first use: about its patch after one command.
pub const UNSTARTED_BYTES: u64 = 256 << 10;

/// The parameters of a fork.
#[derive(Clone, Debug)]
pub struct ForkSpec {
    /// The source of the fork.
    pub from: ForkFrom,
    /// Number of children.
    pub count: u64,
    /// Limit on each child's private memory in bytes.
    pub limit_bytes: Option<u64>,
    /// Whether to verify each child's memory and identity.
    pub verify: bool,
    /// Whether each child gets an address in the guest network.
    pub network: bool,
    /// The tenant that owns the image. With `None`, an image that this fork creates or opens belongs to the default tenant, and
    /// an image that already exists may belong to any tenant.
    pub tenant: Option<Tenant>,
    /// The children's labels, lifetime and network settings.
    pub settings: MachineSettings,
}

/// The guest, image or machine to fork from.
#[derive(Clone, Debug)]
pub enum ForkFrom {
    /// A built-in guest, which is started and frozen first.
    Guest(Guest, Class),
    /// An image in memory, by its ID, ID suffix or digest.
    Image(String),
    /// The image of this name, which is loaded from the store if it is not in memory.
    Template(FullName),
    /// A running machine, which is frozen first and keeps running.
    Machine(MachineId),
    /// An image on other nodes. This node opens the image before the fork and keeps it open afterwards.
    Remote {
        /// The image's digest.
        image: Digest,
        /// The nodes that hold the image; 1 to [`HOLDERS_MAX`].
        holders: Vec<NodeAddress>,
    },
    /// The image of a small branch, which another node has sent with its request.
    Patch(EncodedPatch),
}

/// An image that is encoded as a patch over another, which both nodes have.
#[derive(Clone, derive_more::Debug)]
#[debug("EncodedPatch({digest})")]
pub struct EncodedPatch {
    bytes: Arc<[u8]>,
    digest: Digest,
}

/// The result of a fork.
#[derive(Clone, Debug)]
pub struct ForkReport {
    /// The image that the children were forked from.
    pub image: Image,
    /// Duration and size of the freeze, if a machine was frozen.
    pub freeze: Option<Freeze>,
    /// The running children.
    pub children: Vec<api::wire::Child>,
    /// Children that failed, with the errors.
    pub failures: Vec<(MachineId, NodeError)>,
    /// Start time of the fork.
    pub began: Instant,
    /// Time from the start until the image was available.
    pub image_after: Duration,
}

/// Returns the timeout for forking this many children on another node.
#[must_use]
pub fn remote_fork_timeout(children: u64) -> Duration {
    REMOTE_FORK_TIMEOUT + REMOTE_FORK_TIMEOUT_PER_CHILD * u32::try_from(children).unwrap_or(u32::MAX)
}

impl EncodedPatch {
    /// Wraps the encoding of a patch, which is validated when it is opened.
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Self {
        Self { digest: Digest::of(&bytes), bytes: bytes.into() }
    }

    /// Returns the encoding.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the digest of the encoding, which is the image's provisional digest on both nodes.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }
}

impl ForkSpec {
    fn needs_interface(&self) -> bool {
        self.network || self.settings.is_member()
    }

    /// Whether the children are like any others of their image, so that they can be forked before or after this request.
    pub(super) fn is_plain(&self) -> bool {
        let settings = &self.settings;
        // A job keeps the processors busy, and uses each child at once.
        let is_ordinary = settings.was.is_none() && !settings.purpose.is_task() && !settings.is_inspection();
        is_ordinary && settings.terms.rate_limits.is_empty() && settings.terms.volumes.is_empty() && !settings.is_member()
    }

    /// Whether the children may start at their first use, if their template has nothing to do.
    pub(super) fn may_start_later(&self) -> bool {
        let has_input = self.network || !self.settings.ports.is_empty() || self.settings.awaits_variables;
        let is_large = self.count > AT_ONCE_MAX || self.settings.must_start_later;
        is_large && self.is_plain() && !has_input && !self.from.makes_an_image()
    }

    /// Whether the children may start at their first use, and then need only [`UNSTARTED_BYTES`]. A memory limit is reserved even
    /// while its machine has no worker.
    #[must_use]
    pub fn may_need_little_room(&self) -> bool {
        self.may_start_later() && self.limit_bytes.is_none()
    }
}

impl ForkFrom {
    /// Returns whether forking from this source creates a new image. No other caller knows about such an image.
    pub(super) fn makes_an_image(&self) -> bool {
        matches!(self, Self::Guest(..) | Self::Machine(_))
    }
}

impl Service {
    /// Forks children of a guest, an image or a machine.
    ///
    /// # Errors
    /// [`NodeError`] if no child was forked. Nothing is left behind, except a remote image that was opened.
    pub fn fork(&self, spec: &ForkSpec) -> Result<ForkReport, NodeError> {
        let began = Instant::now();
        check_numbers(spec)?;
        // Check that the guest network is available before freezing or forking anything.
        if spec.needs_interface() && !self.engine.has_guest_network() {
            return Err(no_guest_network().into());
        }
        if spec.network && spec.settings.rules.is_some() && self.engine.gateway().is_none() {
            return Err(NodeError::NoNat);
        }
        self.admit_fork(spec, spec.count)?;
        let (image, freeze) = self.origin_of(spec)?;
        self.images.mark_used(image.facts.id);
        let image_after = began.elapsed();
        let checked = check_image(&image, spec).and_then(|()| check_mounts(&image.facts, &spec.settings));
        let restricted = checked.and_then(|()| self.with_inherited_lists(&image, spec));
        match restricted.and_then(|spec| self.machines.fork(&image, &spec, self.claim_for(&image, &spec))) {
            Ok((children, failures)) => {
                if spec.settings.is_inspection() && spec.from.makes_an_image() {
                    self.discard_image(&image);
                } else {
                    self.images.record_fork(&image, spec);
                }
                Ok(ForkReport { image, freeze, children, failures, began, image_after })
            }
            Err(error) => {
                if spec.from.makes_an_image() {
                    self.discard_image(&image);
                }
                Err(error)
            }
        }
    }

    /// Adds the allow and deny lists of an image's machine to a fork. A machine that continues, or replaces another, has its own.
    fn with_inherited_lists<'a>(&self, image: &Image, spec: &'a ForkSpec) -> Result<Cow<'a, ForkSpec>, NodeError> {
        // The record of a checkpoint has later lists than its image, and images of earlier releases have none.
        let inheritance = spec.settings.inheritance.as_ref().or(image.inheritance.as_ref());
        let lists = inheritance.and_then(|of| of.egress.as_ref()).or(image.facts.egress.as_ref());
        let is_new = spec.settings.was.is_none() && !spec.settings.is_replacement;
        let Some(lists) = lists.filter(|lists| is_new && **lists != Egress::default()) else { return Ok(Cow::Borrowed(spec)) };

        // Rules would connect a child that has asked for no network.
        let mut spec = spec.clone();
        if !spec.network && spec.settings.terms.egress.is_none() {
            spec.settings.offline_egress = Some(lists.clone());
            return Ok(Cow::Owned(spec));
        }
        if spec.network && self.engine.gateway().is_none() {
            return Err(NodeError::NoNat);
        }

        let terms = Arc::make_mut(&mut spec.settings.terms);
        let egress = crate::egress::combine(terms.egress.take().unwrap_or_default(), lists.clone());
        spec.settings.rules = Some(Rules::of(&egress)?);
        terms.egress = Some(egress);
        Ok(Cow::Owned(spec))
    }

    /// Removes an image that was created for an operation and is no longer needed. Logs a failure.
    pub(super) fn discard_image(&self, image: &Image) {
        self.images
            .forget_image(image.facts.id)
            .unwrap_or_else(|error| tracing::warn!(%error, "cannot remove an unneeded image"));
    }

    /// Freezes a machine into an image whose children are its branches.
    pub(super) fn freeze_branch(&self, id: MachineId) -> Result<(Image, Freeze), NodeError> {
        let (facts, freeze) = self.machines.freeze(id)?;
        let inheritance = self.machines.inheritance(id, facts.id);
        Ok((self.images.register(Image { inheritance, ..Image::new(facts, Origin::Machine(id), None) }), freeze))
    }

    pub(super) fn origin_of(&self, spec: &ForkSpec) -> Result<(Image, Option<Freeze>), NodeError> {
        let tenant = || spec.tenant.clone().unwrap_or_default();
        match &spec.from {
            ForkFrom::Guest(guest, class) => {
                let facts = self.engine.prepare(*guest, *class, &tenant())?;
                Ok((self.images.register_image(facts, Origin::Guest(*guest), None), None))
            }
            ForkFrom::Image(given) => Ok((self.images.find(given, spec.tenant.as_ref())?, None)),
            ForkFrom::Template(name) => Ok((self.images.template_image(name)?, None)),
            ForkFrom::Machine(id) => self.freeze_branch(*id).map(|(image, freeze)| (image, Some(freeze))),
            ForkFrom::Remote { image, holders } => {
                self.network()?;
                if holders.is_empty() || holders.len() > HOLDERS_MAX {
                    return Err(NodeError::Holders { count: holders.len() });
                }
                let holders: Vec<_> = holders.iter().map(NodeAddress::resolve).collect::<Result<_, _>>()?;
                let open = OpenSpec { image: *image, tenant: tenant(), holders: holders.concat() };
                let facts = self.engine.open(&open)?;
                let provisional_digest = (facts.digest != Some(*image)).then_some(*image);
                Ok((self.images.register(Image { provisional_digest, ..Image::new(facts, Origin::Remote, None) }), None))
            }
            ForkFrom::Patch(patch) => Ok((self.images.open_patch(&tenant(), patch)?, None)),
        }
    }
}

/// Validates the parameters that do not depend on this node's state.
pub(super) fn check_numbers(spec: &ForkSpec) -> Result<(), NodeError> {
    check_count(spec.count)?;
    if spec.limit_bytes == Some(0) { Err(NodeError::Limit) } else { Ok(()) }
}

/// Checks that the image supports the requested tenant, verification and network.
pub(super) fn check_image(image: &Image, spec: &ForkSpec) -> Result<(), NodeError> {
    let (facts, id) = (&image.facts, || image.facts.id.to_string());
    if let Some(asked) = spec.tenant.as_ref().filter(|asked| **asked != facts.tenant) {
        return Err(NodeError::OtherTenant { id: id(), owner: facts.tenant.clone(), asked: asked.clone() });
    }
    if spec.verify && !facts.verifiable {
        return Err(NodeError::NotVerifiable { id: id() });
    }
    let has_interface = matches!(facts.class.devices(), Devices::Linux { network: true, .. });
    if spec.needs_interface() && !has_interface { Err(NodeError::NoNetworkCard { id: id() }) } else { Ok(()) }
}

/// Checks that the children of an image can mount the requested volumes, and that those have been opened.
fn check_mounts(image: &ImageFacts, settings: &MachineSettings) -> Result<(), NodeError> {
    for mount in settings.wanted_volumes() {
        check_mount(mount, image.class, &image.tenant, image.volumes.iter().map(|inherited| inherited.path.as_str()))?;
        if settings.volumes.is_empty() {
            let remedy = "send the request to a node of the cluster that has the volume";
            return Err(mount_error(mount, "volumes are not available here", remedy));
        }
    }
    Ok(())
}
