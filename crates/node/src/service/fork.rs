//! Fork: find or make the image, then its children.

use std::time::{Duration, Instant};

use types::{Digest, FullName, MachineId, Tenant};
use vm::Class;
use vm::class::Devices;

use super::{Service, check_count};
use crate::address::NodeAddress;
use crate::engine::{Forked, FreezeFacts, Guest, OpenOrder};
use crate::error::NodeError;
use crate::guest::network::Link;
use crate::metrics;
use crate::peers::HOLDERS_MAX;
use crate::registry::{Image, Origin};
use crate::stay::Stay;

/// How long another node may take to fork: it has to fetch the image's head, and to build shells.
const ELSEWHERE_DEADLINE: Duration = Duration::from_secs(60);
/// Additional time for each child: a Linux guest has to take on its identity, which takes an emulated kernel a second.
const ELSEWHERE_DEADLINE_EACH: Duration = Duration::from_secs(1);

/// What to fork, and how.
#[derive(Clone, Debug)]
pub struct ForkOrder {
    /// What to fork from.
    pub from: ForkFrom,
    /// How many children.
    pub count: u64,
    /// The most memory of its own that each child may use, in bytes.
    pub limit_bytes: Option<u64>,
    /// Whether each has to prove its memory and identity.
    pub verify: bool,
    /// Whether each gets an address in the guest network.
    pub network: bool,
    /// The tenant that owns the image. `None`: the default tenant if the image is made or opened for this, else any tenant.
    pub tenant: Option<Tenant>,
    /// Whether they run tasks of a job.
    pub is_task: bool,
    /// The terms on which they run.
    pub stay: Stay,
}

/// What a fork starts from. Ids are as the client gave them.
#[derive(Clone, Debug)]
pub enum ForkFrom {
    /// A built-in guest, which is started and frozen first.
    Guest(Guest, Class),
    /// An image in memory.
    Image(String),
    /// The image of this name, which is loaded from the store if it is not in memory.
    Template(FullName),
    /// A running machine, which is frozen first and goes on.
    Machine(String),
    /// An image that other nodes hold: it is opened first, and stays open.
    Remote {
        /// Its digest.
        image: Digest,
        /// Nodes that hold it; 1 to [`HOLDERS_MAX`].
        holders: Vec<NodeAddress>,
    },
}

/// A child that runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForkedChild {
    /// What the engine said when it was forked.
    pub forked: Forked,
    /// Number of pages that it has proved to match its image, if that was asked for.
    pub verified_pages: Option<u64>,
    /// Time from the call of the fork until it had its identity, if it is a Linux guest.
    pub ready: Option<Duration>,
    /// Its addresses in the guest network, if that was asked for.
    pub link: Option<Link>,
    /// Its ports that the host listens for.
    pub published: Vec<api::wire::PublishedPort>,
}

/// The result of a fork.
#[derive(Clone, Debug)]
pub struct ForkReport {
    /// What the children were forked from.
    pub image: Image,
    /// How long the parent was paused and how much was copied, if a machine was frozen.
    pub freeze: Option<FreezeFacts>,
    /// Children that run.
    pub children: Vec<ForkedChild>,
    /// Children that failed, with the errors.
    pub failures: Vec<(MachineId, NodeError)>,
    /// When it was called.
    pub began: Instant,
    /// How long it took from then until there was an image to fork.
    pub image_after: Duration,
}

/// How long another node may take to fork this many children.
#[must_use]
pub fn elsewhere_deadline(children: u64) -> Duration {
    ELSEWHERE_DEADLINE + ELSEWHERE_DEADLINE_EACH * u32::try_from(children).unwrap_or(u32::MAX)
}

impl ForkFrom {
    /// Whether a new image is made for it, which nobody else knows.
    pub(super) fn makes_an_image(&self) -> bool {
        matches!(self, Self::Guest(..) | Self::Machine(_))
    }
}

impl Service {
    /// Forks children of a guest, an image or a machine.
    ///
    /// # Errors
    /// [`NodeError`] if nothing was forked; then nothing is left behind except an image that was opened.
    pub fn fork(&self, order: &ForkOrder) -> Result<ForkReport, NodeError> {
        let began = Instant::now();
        check_numbers(order)?;
        if order.network {
            // Before anything is frozen or forked for it.
            self.engine.check_guest_network()?;
            if order.stay.rules.is_some() && self.engine.nat().is_none() {
                return Err(NodeError::NoNat);
            }
        }
        self.admit_fork(order, order.count)?;
        let (image, freeze) = self.origin_of(order)?;
        self.images.mark_used(image.facts.id);
        let image_after = began.elapsed();
        match check_image(&image, order).and_then(|()| self.machines.fork(&image, order, self.claim_for(&image, order))) {
            Ok((children, failures)) => Ok(ForkReport { image, freeze, children, failures, began, image_after }),
            Err(error) => {
                if order.from.makes_an_image() {
                    self.forget_made(&image);
                }
                Err(error)
            }
        }
    }

    /// Forgets an image that was made for a fork that failed.
    pub(super) fn forget_made(&self, image: &Image) {
        self.images.forget_image(image.facts.id).unwrap_or_else(|error| tracing::warn!(%error, "an image stays"));
    }

    pub(super) fn origin_of(&self, order: &ForkOrder) -> Result<(Image, Option<FreezeFacts>), NodeError> {
        let tenant = || order.tenant.clone().unwrap_or_default();
        match &order.from {
            ForkFrom::Guest(guest, class) => {
                let facts = self.engine.prepare(*guest, *class, &tenant())?;
                Ok((self.images.note_image(facts, Origin::Guest(*guest), None), None))
            }
            ForkFrom::Image(given) => Ok((self.images.find(given, order.tenant.as_ref())?, None)),
            ForkFrom::Template(name) => Ok((self.images.template_image(name)?, None)),
            ForkFrom::Machine(given) => {
                let id = self.machines.registry.running_machine(given)?;
                let (facts, freeze) = self.engine.freeze(id)?;
                metrics::frozen(&freeze);
                Ok((self.images.note_image(facts, Origin::Machine(id), None), Some(freeze)))
            }
            ForkFrom::Remote { image, holders } => {
                self.network()?;
                if holders.is_empty() || holders.len() > HOLDERS_MAX {
                    return Err(NodeError::Holders { count: holders.len() });
                }
                let holders: Vec<_> = holders.iter().map(NodeAddress::resolve).collect::<Result<_, _>>()?;
                let open = OpenOrder { image: *image, tenant: tenant(), holders: holders.concat() };
                Ok((self.images.note_image(self.engine.open(&open)?, Origin::Remote, None), None))
            }
        }
    }
}

/// Checks what does not depend on the state of this node.
pub(super) fn check_numbers(order: &ForkOrder) -> Result<(), NodeError> {
    check_count(order.count)?;
    if order.limit_bytes == Some(0) { Err(NodeError::Limit) } else { Ok(()) }
}

/// Checks that children of this image can be what was asked for.
pub(super) fn check_image(image: &Image, order: &ForkOrder) -> Result<(), NodeError> {
    let (facts, id) = (&image.facts, || image.facts.id.to_string());
    if let Some(asked) = order.tenant.as_ref().filter(|asked| **asked != facts.tenant) {
        return Err(NodeError::OtherTenant { id: id(), owner: facts.tenant.clone(), asked: asked.clone() });
    }
    if order.verify && !facts.verifiable {
        return Err(NodeError::NotVerifiable { id: id() });
    }
    let has_card = matches!(facts.class.devices(), Devices::Linux { network: true, .. });
    if order.network && !has_card { Err(NodeError::NoNetworkCard { id: id() }) } else { Ok(()) }
}
