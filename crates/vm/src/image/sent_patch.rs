//! A [patch](super::patched) in the form in which it goes to another node, with the request to fork it. If that node has the base
//! in memory, it needs nothing else, and neither node hashes the image.
//!
//! The encoding is never stored, and only nodes of one cluster exchange it.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use thiserror::Error;
use types::volume::Layout;
use types::{Digest, EXTENT_LEN, ExtentIndex};

use super::patch::Patch;
use super::patched::PatchedRegions;
use super::{Image, PARENTS_MAX};
use crate::cpu::given::Asked;
use crate::disk::{Disk, DiskError, Drive, Space};
use crate::host::Host;
use crate::state::{MachineState, StateError};

/// Maximum size of the encoding. A larger image is fetched while its children run.
const LEN_MAX: usize = 512 << 10;
/// Maximum number of extents in which the disk may differ from that of the base.
const DISK_EXTENTS_MAX: usize = 64;
/// Maximum memory of the image. Scattered pages take a whole extent each if the base has zeros there, however well they compress.
const OWN_BYTES_MAX: u64 = 24 << 20;

/// Everything in which an image differs from its base.
#[derive(derive_more::Debug, Serialize, Deserialize)]
#[debug("SentPatch({patch:?} over {base})")]
pub struct SentPatch {
    base: Digest,
    /// The image's ancestors, on which its ordinary digest depends.
    parents: Vec<Digest>,
    /// The machine state, encoded.
    #[serde(with = "serde_bytes")]
    state: Vec<u8>,
    pub(crate) patch: Patch,
    /// The changed extents of the disk, each with its compressed content.
    disk: Vec<(ExtentIndex, ByteBuf)>,
}

/// Reason why a patch from another node was not opened.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum SentPatchError {
    #[error("the patch is invalid: {0}")]
    Invalid(String),
    #[error("the patch has an invalid machine state: {0}")]
    State(#[from] StateError),
    #[error("the image that the patch builds on is not fully in memory")]
    BaseIsNotPlain,
    #[error("cannot open the memory of the patch: {0}")]
    Memory(#[from] io::Error),
    #[error("cannot store the disk of the patch: {0}")]
    Disk(#[from] DiskError),
}

impl SentPatch {
    /// Returns the digest of an image's base, if the image is a patch that may be small enough to send.
    #[must_use]
    pub fn base_of(image: &Image) -> Option<Digest> {
        let patched = image.patched.as_ref()?;
        let is_alike = image.cpu.profile == patched.base.cpu.profile && image.state.volumes == Layout::default();
        let is_small = patched.patch.bytes() < LEN_MAX as u64 && image.own_bytes().is_ok_and(|bytes| bytes <= OWN_BYTES_MAX);
        patched.base.digest().filter(|_| is_alike && is_small)
    }

    /// Encodes an image. Returns `None` if it is no patch, has volumes, or is too large.
    ///
    /// # Errors
    /// If its disk cannot be read.
    pub fn encode(image: &Image) -> Result<Option<Vec<u8>>, DiskError> {
        let Some((base, patched)) = Self::base_of(image).zip(image.patched.as_ref()) else { return Ok(None) };

        let mut disk = Vec::new();
        if let Some((own, original)) = image.disk.as_ref().zip(patched.base.disk.as_ref()) {
            let extents = own.changes_since(original).filter(|extents| extents.len() <= DISK_EXTENTS_MAX);
            let Some(extents) = extents else { return Ok(None) };

            for extent in extents {
                let content = own.read_extent(extent)?.unwrap_or_else(|| vec![0; EXTENT_LEN]);
                disk.push((extent, ByteBuf::from(lz4_flex::block::compress(&content))));
            }
        }

        let sent =
            Self { base, parents: image.parents.clone(), state: image.state.encode(), patch: patched.patch.clone(), disk };
        let bytes = postcard::to_vec(&sent).expect("plain data");
        Ok((bytes.len() <= LEN_MAX).then_some(bytes))
    }

    /// Decodes a patch. Its content is validated when it is opened.
    ///
    /// # Errors
    /// If the bytes are too many or malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, SentPatchError> {
        if bytes.len() > LEN_MAX {
            return Err(SentPatchError::Invalid(format!("it has {} bytes", bytes.len())));
        }

        let sent: Self = postcard::from_bytes(bytes).map_err(|error| SentPatchError::Invalid(error.to_string()))?;
        if sent.disk.len() > DISK_EXTENTS_MAX || sent.parents.len() > PARENTS_MAX {
            return Err(SentPatchError::Invalid("it lists too many extents or ancestors".to_owned()));
        }
        Ok(sent)
    }

    /// Returns the digest of the image that the patch builds on.
    #[must_use]
    pub fn base(&self) -> Digest {
        self.base
    }

    /// Makes the image. `base` must be plain. The changed extents of the disk go into `space`.
    pub(crate) fn open(self, host: &Host, base: &Arc<Image>, space: &Arc<Space>) -> Result<Image, SentPatchError> {
        let state = self.checked_state(host, base)?;

        let mut regions = PatchedRegions::new(base, None)?;
        self.patch.check(base.regions(), |page| regions.add(page))?;
        let (regions, _) = regions.finish()?;

        let disk = self.patched_disk(base.disk(), space)?;
        let image = Image::new(base.cpu.clone(), state, base.class, regions, base.identity_page, Some(base));
        Ok(Image { parents: self.parents, ..image }.with_disk(disk).with_patch(Arc::clone(base), self.patch))
    }

    fn checked_state(&self, host: &Host, base: &Image) -> Result<MachineState, SentPatchError> {
        let state = MachineState::decode(&self.state)?;
        let class = base.class;

        let asked = Asked { profile: &base.cpu.profile, leaves: &base.cpu.leaves, msrs: state.msrs() };
        let fits = state.vcpu_count() == usize::from(class.vcpu_count())
            && state.devices(class.disk()) == class.devices()
            && state.volumes == Layout::default()
            && host.model_for(&asked).is_ok_and(|(model, _)| model == class.cpu());
        if fits { Ok(state) } else { Err(SentPatchError::Invalid("its state is that of another kind of machine".to_owned())) }
    }

    pub(crate) fn patched_disk(&self, original: Option<&Disk>, space: &Arc<Space>) -> Result<Option<Disk>, SentPatchError> {
        let Some(original) = original else { return Ok(None) };
        let mut drive = Drive::new(original.clone(), Arc::clone(space));
        let mut content = vec![0; EXTENT_LEN];

        for (extent, compressed) in &self.disk {
            if !lz4_flex::block::decompress_into(compressed, &mut content).is_ok_and(|len| len == EXTENT_LEN) {
                return Err(SentPatchError::Invalid(format!("extent {extent} of its disk is malformed")));
            }
            drive.write(extent.byte_offset(), &content)?;
        }
        Ok(Some(drive.disk().clone()))
    }

    /// Returns an encoded patch with one extent of a disk, for the corpus of the fuzz target.
    #[cfg(feature = "testing")]
    pub(crate) fn sample(state: &[u8], patch: Patch) -> Vec<u8> {
        let disk = vec![(ExtentIndex(3), ByteBuf::from(lz4_flex::block::compress(&vec![1; EXTENT_LEN])))];
        postcard::to_vec(&Self { base: Digest::ZERO_CONTENT, parents: Vec::new(), state: state.to_vec(), patch, disk })
            .expect("plain data")
    }
}
