//! Reads an artifact from its registry.

use std::sync::Arc;

use rootfs::{RegistryError, RegistryReference as Reference, Repository};
use store::{Origin, Wanted, record};
use types::{Digest, Tenant};

use crate::error::ArtifactError;
use crate::index::{Entry, Index};
use crate::manifest::{Layer, Manifest, ManifestError};
use crate::parallel;

/// Maximum number of concurrent range requests of one download.
const REQUESTS_MAX: usize = 8;
/// Maximum number of records that one request asks for.
const SPAN_RECORDS_MAX: usize = 32;
/// Records that are at most this far apart are read with one request.
const GAP_BYTES_MAX: u64 = 16 << 10;
/// The index is read in pieces of this size, so that an interruption costs only one piece.
const INDEX_PIECE_BYTES: u64 = 8 << 20;
const READ_AHEAD_RECORDS_MAX: usize = 16;

/// An artifact whose manifest and index have been read.
pub(crate) struct Remote {
    pub(crate) repository: Arc<Repository>,
    pub(crate) manifest: Manifest,
    pub(crate) index: Index,
}

/// Downloads a manifest. Also returns a reference that names it by its digest.
pub(crate) fn read_manifest(repository: &Repository, version: &Reference) -> Result<(Manifest, Reference), ArtifactError> {
    let bytes = repository.manifest(version).map_err(|error| match error {
        // The repository names its own tag, which may be another.
        RegistryError::Unknown { host, .. } => RegistryError::Unknown { host, image: version.to_string() },
        other => other,
    })?;
    match Manifest::decode(&bytes) {
        Ok(manifest) => Ok((manifest, pinned(version, &bytes))),
        Err(ManifestError::NotATemplate) => Err(ArtifactError::NotATemplate { reference: version.to_string() }),
        Err(ManifestError::Corrupt(what)) => Err(ArtifactError::Corrupt { reference: version.to_string(), what }),
    }
}

/// Returns the reference that names a manifest by its digest.
pub(crate) fn pinned(reference: &Reference, manifest: &[u8]) -> Reference {
    reference.with_version(&Layer::of(manifest).to_string()).expect("a layer formats as a valid digest")
}

/// Downloads and verifies the index of a manifest.
pub(crate) fn read_index(repository: &Repository, manifest: &Manifest) -> Result<Index, ArtifactError> {
    let (digest, size_bytes) = (manifest.index.to_string(), u64::from(manifest.index.size_bytes));
    let mut bytes = Vec::new();
    while (bytes.len() as u64) < size_bytes {
        let start = bytes.len() as u64;
        bytes.extend(repository.read_blob(&digest, start..size_bytes.min(start + INDEX_PIECE_BYTES))?);
    }
    if Layer::of(&bytes) != manifest.index {
        return Err(corrupt(repository, "its index does not match its digest"));
    }
    Index::decode(&bytes, &manifest.packs).map_err(|what| corrupt(repository, what))
}

fn corrupt(repository: &Repository, what: &'static str) -> ArtifactError {
    ArtifactError::Corrupt { reference: repository.reference().to_string(), what }
}

impl Remote {
    pub(crate) fn open(repository: Arc<Repository>, manifest: Manifest) -> Result<Self, ArtifactError> {
        Ok(Self { index: read_index(&repository, &manifest)?, repository, manifest })
    }

    /// Returns the positions of blobs in the index, which must have them all.
    pub(crate) fn positions(&self, wanted: &[Wanted]) -> Result<Vec<usize>, ArtifactError> {
        let positions: Option<Vec<usize>> = wanted.iter().map(|wanted| self.index.position(wanted.digest)).collect();
        positions.ok_or_else(|| corrupt(&self.repository, "its index lacks a part of the image"))
    }

    /// Returns the positions to read ahead of `position`. There are as many as the store has records directly before it, so the
    /// window grows during a sequential read and is empty for a random one.
    pub(crate) fn read_ahead(&self, position: usize, is_stored: impl Fn(Digest) -> bool) -> Vec<usize> {
        let entries = self.index.entries();
        let before = entries[..position].iter().rev().take(READ_AHEAD_RECORDS_MAX);
        let window = before.take_while(|entry| is_stored(entry.digest)).count();
        let is_wanted = |at: &usize| entries[*at].pack == entries[position].pack && !is_stored(entries[*at].digest);
        (position + 1..entries.len()).take(window).take_while(is_wanted).collect()
    }

    /// Downloads the records at these positions of the index, and delivers the blobs that match their digests.
    pub(crate) fn download(&self, mut positions: Vec<usize>, deliver: &mut dyn FnMut(&[u8])) -> Result<(), ArtifactError> {
        positions.sort_unstable();
        positions.dedup();
        let entries: Vec<Entry> = positions.iter().map(|at| self.index.entries()[*at]).collect();
        let runs = entries.chunk_by(|one, next| one.pack == next.pack && next.range().start - one.range().end <= GAP_BYTES_MAX);
        let spans: Vec<&[Entry]> = runs.flat_map(|run| run.chunks(SPAN_RECORDS_MAX)).collect();
        let mut delivered = 0;
        let consume = |_, blobs: Vec<Vec<u8>>| {
            delivered += blobs.len();
            blobs.iter().for_each(|blob| deliver(blob));
        };
        parallel::each(&spans, REQUESTS_MAX, |span| self.read_span(span), consume)?;
        if delivered == entries.len() { Ok(()) } else { Err(corrupt(&self.repository, "a record does not match its digest")) }
    }

    /// Reads neighbouring records with one request. Leaves out those that are corrupt.
    fn read_span(&self, span: &[Entry]) -> Result<Vec<Vec<u8>>, ArtifactError> {
        let (first, last) = (span[0], span[span.len() - 1]);
        let pack = self.manifest.packs[first.pack as usize].to_string();
        let bytes = self.repository.read_blob(&pack, first.range().start..last.range().end)?;
        let decode = |entry: &Entry| {
            let record = record::decode(&bytes[(entry.offset - first.offset) as usize..][..entry.len as usize]).ok()?;
            (record.digest == entry.digest).then_some(record.blob)
        };
        Ok(span.iter().filter_map(decode).collect())
    }
}

/// Serves the artifact's own image, and keeps the first error, which the store would reduce to text.
pub(crate) struct FirstOrigin<'a> {
    remote: &'a Remote,
    error: parking_lot::Mutex<Option<ArtifactError>>,
}

impl<'a> FirstOrigin<'a> {
    pub(crate) fn new(remote: &'a Remote) -> Self {
        Self { remote, error: parking_lot::Mutex::new(None) }
    }

    /// Replaces the store's report that a blob is unavailable with the registry's error.
    pub(crate) fn explain(&self, error: store::StoreError) -> ArtifactError {
        let cause = self.error.lock().take().filter(|_| matches!(error, store::StoreError::Unavailable { .. }));
        cause.unwrap_or_else(|| error.into())
    }
}

impl Origin for FirstOrigin<'_> {
    fn fetch(&self, _: &Tenant, _: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let Err(error) = self.remote.positions(wanted).and_then(|positions| self.remote.download(positions, deliver)) else {
            return Ok(());
        };
        let message = error.to_string();
        self.error.lock().get_or_insert(error);
        Err(message)
    }
}
