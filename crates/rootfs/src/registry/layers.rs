//! A directory of downloaded layers, so that images with a common base download it once. Several processes may share it.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use super::super::digest::Digest;
use super::super::packed::Packed;

/// Maximum total size of the layers, in bytes. The oldest are deleted first.
const BYTES_MAX: u64 = 4 << 30;

pub(crate) struct LayerCache {
    directory: PathBuf,
}

/// The right to download a layer.
pub(super) struct LayerLock {
    path: PathBuf,
    _file: File,
}

impl Drop for LayerLock {
    fn drop(&mut self) {
        // If the download has failed, a waiting process and a new one may now both repeat it, which is harmless.
        fs::remove_file(&self.path).unwrap_or_default();
    }
}

impl LayerCache {
    pub(crate) fn new(directory: impl Into<PathBuf>) -> Self {
        Self { directory: directory.into() }
    }

    /// Returns a layer if it is cached and intact.
    pub(super) fn get(&self, digest: &Digest) -> Option<Packed> {
        let packed = Packed::whole(File::open(self.directory.join(digest.to_string())).ok()?).ok()?;
        digest.matches(packed.part()).ok()?.then_some(packed)
    }

    /// Waits until no other process downloads a layer. Others then wait until the result is dropped. A process takes its locks
    /// in the order of their digests, so there is no deadlock.
    pub(super) fn lock(&self, digest: &Digest) -> io::Result<LayerLock> {
        let path = self.directory.join(format!("{digest}.lock"));
        let file = File::create(&path)?;
        file.lock()?;
        Ok(LayerLock { path, _file: file })
    }

    /// Adds a layer, and makes room by deleting others than those in `used`.
    pub(super) fn put(&self, digest: &Digest, layer: &Packed, used: &[String]) -> io::Result<()> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.directory)?.flatten() {
            let is_used = used.iter().any(|name| entry.file_name() == name.as_str());
            files.extend(entry.metadata().ok().map(|of| (is_used, of.modified().ok(), of.len(), entry.path())));
        }
        files.sort();
        let mut total = layer.length + files.iter().map(|(_, _, bytes, _)| bytes).sum::<u64>();
        for (_, _, bytes, path) in
            files.iter().filter(|(is_used, _, bytes, _)| !is_used && *bytes > 0 && layer.length <= BYTES_MAX)
        {
            if total > BYTES_MAX && fs::remove_file(path).is_ok() {
                total -= bytes;
            }
        }
        if total > BYTES_MAX {
            return Ok(());
        }
        let partial = self.directory.join(format!("partial-{}", std::process::id()));
        let written = File::create(&partial).and_then(|mut file| io::copy(&mut layer.part(), &mut file));
        let renamed = written.and_then(|_| fs::rename(&partial, self.directory.join(digest.to_string())));
        renamed.inspect_err(|_| fs::remove_file(&partial).unwrap_or_default())
    }
}
