//! Images, and the nodes that hold them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use types::{CpuProfile, Digest, Epoch, NodeId, Tenant};

use crate::clock::Tick;

/// An image of a tenant. The same bytes of two tenants are two images, which share nothing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImageKey {
    /// The tenant that owns it.
    pub tenant: Tenant,
    /// The digest that names the image on every node.
    pub digest: Digest,
}

/// What the cluster knows of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Its properties that never change.
    pub facts: ImageFacts,
    /// The nodes that have it, wholly or in part.
    pub holders: BTreeMap<NodeId, Holder>,
    /// Since when no node has all of it.
    pub stranded: Option<Tick>,
    /// Since when no template and no job refers to it.
    pub unneeded: Option<Tick>,
}

/// The properties of an image that never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFacts {
    /// The CPU that it was made on.
    pub profile: CpuProfile,
    /// The size of its memory that is not zero, in bytes: what a host needs to hold it.
    pub data_bytes: u64,
    /// The size of what a child touches first, in bytes.
    pub working_set_bytes: u64,
    /// How much a child is expected to write, in bytes. Admission counts on this unless the job says otherwise.
    pub dirty_bytes: u64,
}

/// A node that has an image, wholly or in part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The epoch of the order to have the image, or to let go of it. Reports for another epoch do not count.
    pub epoch: Epoch,
    /// How much of it is there, in percent; 100 once it is fully resident (settled).
    pub percent: u8,
    /// The nodes that it reads from while it is not settled, the preferred one first.
    pub sources: Vec<NodeId>,
    /// Whether it must keep the image.
    pub hold: Hold,
}

/// Whether a holder must keep its image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hold {
    /// It must keep the image.
    Kept,
    /// It may let go of the image, and reports when it has. Nothing new relies on it.
    LetGo,
}

impl Holder {
    /// Whether the whole image is there.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.percent == 100
    }

    /// Whether new readers and tasks may rely on it.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        self.hold == Hold::Kept
    }
}

impl Image {
    /// Removes a node from the holders, and from the sources of the remaining holders.
    pub(crate) fn remove_holder(&mut self, id: NodeId) {
        self.holders.remove(&id);
        self.holders.values_mut().for_each(|holder| holder.sources.retain(|source| *source != id));
    }

    /// Whether a reader of this node gets the whole image in the end: the node has it all, or reads from one of which the same
    /// is true.
    #[must_use]
    pub fn leads_to_all(&self, mut node: NodeId) -> bool {
        for _ in 0..=self.holders.len() {
            match self.holders.get(&node) {
                Some(holder) if holder.is_settled() => return true,
                Some(Holder { sources, .. }) if !sources.is_empty() => node = sources[0],
                _ => return false,
            }
        }
        false
    }

    /// The nodes that have all of it, and keep it.
    pub fn settled(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.holders.iter().filter(|(_, holder)| holder.is_settled() && holder.is_kept()).map(|(node, _)| *node)
    }

    /// The nodes that read it from this one, or may have to.
    pub fn readers_of(&self, source: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.holders.iter().filter(move |(_, holder)| holder.sources.contains(&source)).map(|(node, _)| *node)
    }
}

impl fmt::Display for ImageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digest = self.digest.to_string();
        write!(f, "{}/{}", self.tenant, &digest[..12])
    }
}
