//! Images, and the nodes that hold them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{CpuProfile, Digest, Epoch, NodeId, Tenant};

use super::sketch::Sketch;
use crate::clock::Tick;

/// Set in [`ImageFacts::working_set_bytes`] of a stored image. The bits below it are the size in MiB, then the sketch.
const STORED: u64 = 1 << 63;

/// The bits of [`ImageFacts::dirty_bytes`] that hold the vCPU count of a stored image. They are 0 if an older version wrote them.
const VCPU_BITS: u64 = 0xFF;

/// Identifies a tenant's image. Identical images of two tenants are distinct and share nothing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display)]
#[display("{tenant}/{:.12}", digest.to_string())]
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
///
/// A node with a store registers *stored* images ([`ImageFacts::stored`]), which reserve no memory. They use the same fields as
/// other images, so that versions without a store apply the log in the same way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFacts {
    /// The CPU that the image was created on.
    pub profile: CpuProfile,
    /// Memory that each holder reserves for the image, in bytes: its whole size, or 0 for a stored image.
    pub data_bytes: u64,
    /// Size of the working set (the memory that a child touches first) in bytes. For a stored image, this field encodes the
    /// image's size and sketch instead. Only placement reads it.
    pub working_set_bytes: u64,
    /// Memory that a child is expected to write to, in bytes. Placement reserves this much per child unless the job sets its
    /// own amount. For a stored image, the lowest bits are the number of vCPUs minus one.
    pub dirty_bytes: u64,
}

/// A node that has an image, wholly or in part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// Epoch in which the node was last told to open or release the image. Reports with another epoch are ignored.
    pub epoch: Epoch,
    /// Percentage of the image that the holder has, in memory or on disk; 100 once the copy is complete (settled).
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

impl ImageFacts {
    /// Describes an image that its holders keep on disk and read on demand. They report the part that is in memory themselves.
    #[must_use]
    pub fn stored(profile: CpuProfile, size_bytes: u64, dirty_bytes: u64, sketch: Sketch) -> Self {
        let size_mib = size_bytes.div_ceil(1 << 20).min((STORED - 1) >> Sketch::BITS);
        Self { profile, data_bytes: 0, working_set_bytes: STORED | (size_mib << Sketch::BITS) | sketch.0, dirty_bytes }
    }

    /// Records the number of vCPUs of a stored image.
    #[must_use]
    pub fn with_vcpus(self, vcpus: u8) -> Self {
        Self { dirty_bytes: self.dirty_bytes & !VCPU_BITS | u64::from(vcpus.saturating_sub(1)), ..self }
    }

    /// Returns the number of vCPUs, or 1 if it was not recorded.
    #[must_use]
    pub fn vcpus(&self) -> u64 {
        1 + if self.is_stored() { self.dirty_bytes & VCPU_BITS } else { 0 }
    }

    /// Returns whether these facts were made by [`ImageFacts::stored`].
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.data_bytes == 0 && self.working_set_bytes >= STORED
    }

    /// Returns the size of the image's non-zero memory and disk in bytes. A stored image's size is rounded up to whole MiB.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        if self.is_stored() { ((self.working_set_bytes - STORED) >> Sketch::BITS) << 20 } else { self.data_bytes }
    }

    /// Returns the number of bytes that a child is expected to touch first.
    #[must_use]
    pub fn first_touched_bytes(&self) -> u64 {
        if self.is_stored() { self.dirty_bytes } else { self.working_set_bytes }
    }

    /// Returns the sketch of a stored image.
    #[must_use]
    pub fn sketch(&self) -> Option<Sketch> {
        self.is_stored().then_some(Sketch(self.working_set_bytes % (1 << Sketch::BITS)))
    }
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
