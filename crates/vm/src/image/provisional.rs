//! Provisional manifests, by which another node opens an image that is still being copied from its machine.
//!
//! Such a manifest lists a marker in place of the digest of each extent in the new layers, its *pending* extents. The node that
//! froze the image supplies their digests later. The ordinary manifest differs only in those entries.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use types::{Digest, EXTENT_LEN, EXTENT_SIZE, ExtentIndex, Manifest, Source};
use uuid::Uuid;

use super::Image;
use super::manifest::{Content, SaveError};
use crate::counters::HASHED_BYTES;

/// Prefix of the bytes whose digest is a marker.
const MARKER_PREFIX: &[u8] = b"farfork pending extent ";

/// The value that distinguishes a provisional manifest from all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nonce(pub [u8; 16]);

impl Nonce {
    /// Returns the entry of pending extents. It is the digest of fewer bytes than an extent has, so no choice of the nonce makes
    /// an extent of an ordinary image count as pending.
    #[must_use]
    pub fn marker(self) -> Digest {
        Digest::of(&[MARKER_PREFIX, &self.0[..]].concat())
    }
}

/// A provisional manifest. It must never be stored.
#[derive(Debug)]
pub struct Provisional {
    /// The digest of the manifest's head.
    pub digest: Digest,
    /// The origin of the marker.
    pub nonce: Nonce,
    /// The manifest, with the marker for each pending extent.
    pub manifest: Arc<Manifest>,
}

impl Image {
    /// Returns the provisional manifest, and creates it if necessary. Returns `None` unless the image was put to use before its
    /// memory was copied.
    ///
    /// # Errors
    /// If the older layers or the disk cannot be hashed.
    pub fn make_provisional(&self) -> Result<Option<&Provisional>, SaveError> {
        if self.assembly.is_none() || self.provisional.get().is_some() {
            return Ok(self.provisional.get());
        }

        // Both heads must have the same working set.
        self.record_working_set(Vec::new());

        let nonce = Nonce(Uuid::now_v7().into_bytes());
        let manifest = Arc::new(self.build_manifest(Some(nonce.marker()))?);
        let digest = Digest::of(&manifest.head().encode()?);
        Ok(Some(self.provisional.get_or_init(|| Provisional { digest, nonce, manifest })))
    }

    /// Returns the provisional manifest, if this node has made one and `digest` names it.
    #[must_use]
    pub fn provisional(&self, digest: Digest) -> Option<&Provisional> {
        self.provisional.get().filter(|provisional| provisional.digest == digest)
    }

    /// Hashes one extent ahead of the others. The digest is not kept, since the worker can still write to an unsealed layer.
    ///
    /// # Errors
    /// If the extent cannot be copied or read.
    pub fn hash_extent(&self, region: usize, extent: ExtentIndex) -> Result<Digest, SaveError> {
        let mut buffer = Box::new([0; EXTENT_LEN]);
        match self.read_extent(region, extent, &mut buffer)? {
            Content::Absent => Err(SaveError::Unsettled),
            Content::Zero => Ok(Digest::ZERO_CONTENT),
            Content::Data => {
                HASHED_BYTES.add(EXTENT_SIZE);
                Ok(Digest::of(&buffer[..]))
            }
        }
    }

    /// Completes an extent of a new layer ahead of the others, and reads it. Any other extent is reported absent.
    pub(super) fn read_pending(
        &self,
        region: usize,
        extent: ExtentIndex,
        buffer: &mut [u8; EXTENT_LEN],
    ) -> Result<Content, SaveError> {
        let (Some(assembly), Some(memory)) = (&self.assembly, self.regions.get(region)) else { return Ok(Content::Absent) };
        let layer = match memory.map.source_of(extent) {
            Some(Source::Layer(layer)) if usize::from(layer.0) + 1 == memory.layers.len() => memory.layer(layer),
            _ => return Ok(Content::Absent),
        };

        let number = u8::try_from(region).expect("an image has at most 8 regions");
        assembly.complete_extent(number, extent).map_err(|error| SaveError::Incomplete(error.to_string()))?;
        let read = layer.memfd().read_exact_at(buffer, extent.byte_offset());

        // An assembly that fails empties its layers, so this check must follow the read.
        if let Some(Err(error)) = assembly.result() {
            return Err(SaveError::Incomplete(error.to_string()));
        }
        read.map_err(|source| SaveError::Memory { source })?;
        Ok(if store::is_zero(&buffer[..]) { Content::Zero } else { Content::Data })
    }
}
