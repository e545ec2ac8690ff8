//! Images, and the nodes that hold them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use types::{CpuProfile, Digest, Epoch, NodeId, Tenant};

use crate::clock::Tick;

/// Identifies a tenant's image. Identical images of two tenants are distinct and share nothing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImageKey {
    /// The tenant that owns the image.
    pub tenant: Tenant,
    /// The digest that names the image on every node.
    pub digest: Digest,
}

/// Cluster-wide state of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Immutable properties.
    pub facts: ImageFacts,
    /// The nodes that have all or part of the image.
    pub holders: BTreeMap<NodeId, Holder>,
    /// Time since which no node has had a complete copy.
    pub stranded: Option<Tick>,
    /// Time since which no template or job has referred to the image.
    pub unneeded: Option<Tick>,
}

/// Immutable properties of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFacts {
    /// The CPU that the image was created on.
    pub profile: CpuProfile,
    /// Size of the image's non-zero memory in bytes. A node needs this much memory to hold the image.
    pub data_bytes: u64,
    /// Size of the working set (the memory that a child touches first) in bytes.
    pub working_set_bytes: u64,
    /// Memory that a child is expected to write to, in bytes. Placement reserves this much per child unless the job sets its
    /// own amount.
    pub dirty_bytes: u64,
}

/// A node that has an image, wholly or in part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// Epoch in which the node was last told to open or release the image. Reports with another epoch are ignored.
    pub epoch: Epoch,
    /// Percentage of the image that is in the holder's memory; 100 once the copy is complete (settled).
    pub percent: u8,
    /// The nodes that the holder reads from until its copy is complete, the preferred one first.
    pub sources: Vec<NodeId>,
    /// Whether the holder must keep the image.
    pub hold: Hold,
}

/// Whether a holder must keep its image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hold {
    /// The holder must keep the image.
    Kept,
    /// The holder may release the image, and reports when it has done so. The holder gets no new readers or tasks.
    LetGo,
}

impl Holder {
    /// Returns whether the holder has the whole image.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.percent == 100
    }

    /// Returns whether the holder must keep the image, so that new readers and tasks may rely on its copy.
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

    /// Returns whether the chain of primary sources that starts at `node` reaches a complete copy.
    #[must_use]
    pub fn reaches_full_copy(&self, mut node: NodeId) -> bool {
        for _ in 0..=self.holders.len() {
            match self.holders.get(&node) {
                Some(holder) if holder.is_settled() => return true,
                Some(Holder { sources, .. }) if !sources.is_empty() => node = sources[0],
                _ => return false,
            }
        }
        false
    }

    /// Returns the nodes that have a complete copy and are not releasing it.
    pub fn settled(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.holders.iter().filter(|(_, holder)| holder.is_settled() && holder.is_kept()).map(|(node, _)| *node)
    }

    /// Returns the nodes that have `source` as a primary or fallback source.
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
