//! The reasons for a placement, node by node.

use std::fmt;

use types::profile::ForeignCpu;

use super::headroom::Shortage;
use crate::state::{Life, Resources};

/// Why a node was chosen, or was not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Machines are placed on the node.
    Takes {
        /// Number of machines.
        count: u64,
        /// The node's preference tier.
        because: Tier,
    },
    /// Machines are placed on a node that lacks the image, although nodes that have it have room.
    Relieves {
        /// Number of machines.
        count: u64,
        /// The node's preference tier.
        tier: Tier,
    },
    /// The node has room, but no free processor.
    Busy {
        /// Number of machines that would fit.
        room: u64,
    },
    /// The node has room, but others were preferred.
    NotNeeded {
        /// Number of machines that would fit.
        room: u64,
        /// The node's preference tier.
        tier: Tier,
        /// Whether the node uses the software CPU, although another that could take the work does not.
        in_software: bool,
    },
    /// The node accepts no new work: it is not up, or is cordoned or draining.
    Closed {
        /// The node's liveness.
        life: Life,
    },
    /// The node cannot provide the image's CPU.
    ForeignCpu(ForeignCpu),
    /// The node lacks this label.
    Label(String),
    /// The node has no room for even one machine.
    Full {
        /// The node's free resources.
        free: Resources,
        /// Resources needed for one machine, plus the memory that the image reserves if the node does not have it yet.
        needed: Resources,
    },
    /// The node is releasing the image.
    LetsGo,
    /// The node has no complete copy of the image, and no chain of sources that leads to a complete copy.
    NoSource,
    /// The node has just failed to open the image, for this cause.
    OpenFailed(String),
    /// The task's last attempt failed on this node.
    FailedLast,
}

/// Preference tier of a node, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum Tier {
    /// The node has a complete copy of the image, in memory or on disk.
    #[display("it has the whole image")]
    Settled,
    /// The node is fetching the image, and already has at least as many bytes as the image's working set.
    #[display("the image is being fetched, and its working set is resident")]
    MostOfIt,
    /// The node is fetching the image.
    #[display("the image is being fetched")]
    Open,
    /// The node does not have the image, but has another that probably shares most of its extents.
    #[display("it has a similar image")]
    Related,
    /// The node does not have the image, but a node in its zone does.
    #[display("the image is in its zone")]
    Near,
    /// No node in this node's zone has the image.
    #[display("the image is in another zone")]
    Far,
    /// The node does not have the image, and must fetch all of it before a child can start.
    #[display("it has no userfaultfd, and must fetch the whole image first")]
    FetchesFirst,
    /// The node does not have the image, and may lack the disk space for it.
    #[display("it lacks the image, and is short of disk space")]
    ShortOfDisk,
}

impl Verdict {
    /// Returns the number of machines that the node takes.
    #[must_use]
    pub fn count(&self) -> u64 {
        if let Self::Takes { count, .. } | Self::Relieves { count, .. } = self { *count } else { 0 }
    }
}

impl Tier {
    /// Returns whether a node of this tier has yet to open the image.
    #[must_use]
    pub fn must_open(self) -> bool {
        self > Self::Open
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Takes { count, because } => write!(f, "takes {count}: {because}"),
            Self::Relieves { count, tier } => write!(f, "takes {count}: the nodes with the image would be too busy; {tier}"),
            Self::Busy { room } => write!(f, "has room for {room}, but its processors are busy"),
            Self::NotNeeded { room, tier: Tier::Settled, in_software: false } => {
                write!(
                    f,
                    "has room for {room} and the whole image, but other nodes are preferred: they have it too, and are no busier"
                )
            }
            Self::NotNeeded { room, tier, in_software } => {
                let slower = if *in_software { ", and it uses the software CPU" } else { "" };
                write!(f, "has room for {room}, but other nodes are preferred: {tier}{slower}")
            }
            Self::Closed { life: Life::Up } => write!(f, "is cordoned or drained"),
            Self::Closed { life: Life::Suspect } => write!(f, "is suspect: its heartbeats are late"),
            Self::Closed { life: Life::Lost } => write!(f, "is lost"),
            Self::ForeignCpu(ForeignCpu { image, host, difference }) => {
                write!(f, "has a different CPU than the image: {host}, not {image} ({difference})")
            }
            Self::Label(label) => write!(f, "does not have the label {label}"),
            Self::Full { free, needed } => write!(f, "is full: it is {}", Shortage { free: *free, needed: *needed }),
            Self::LetsGo => write!(f, "is releasing the image"),
            Self::NoSource => write!(f, "cannot get the image: no node has a complete copy"),
            Self::OpenFailed(cause) => write!(f, "could not open the image, and is retried after a delay: {cause}"),
            Self::FailedLast => write!(f, "ran the last failed attempt, and is retried after a delay"),
        }
    }
}
