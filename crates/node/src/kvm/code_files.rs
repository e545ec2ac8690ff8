//! The directory in which the pool keeps the translated code of templates: one file for each, named `DIGEST-TENANT`.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use control::catalog::Kind;
use store::Store;
use types::{Digest, Tenant};
use vm::Pool;
use vm::image::Image;

use crate::data::DataDirectory;

/// Number of files that are kept. Those that were written last stay.
const FILES_MAX: usize = 16;
/// Age at which a file that belongs to no template can no longer be one that is being written.
const WRITING_TIME: Duration = Duration::from_secs(5);

/// The files of translated code.
#[derive(Clone)]
pub(super) struct CodeFiles {
    directory: PathBuf,
    store: Arc<Store>,
}

impl CodeFiles {
    pub(super) fn new(data: &DataDirectory, store: Arc<Store>) -> Self {
        Self { directory: data.path().join("code"), store }
    }

    /// Has the pool keep the code of a stored image, if it is a template.
    pub(super) fn keep(&self, pool: &Pool, image: &Arc<Image>, tenant: &Tenant, digest: Digest) {
        if !pool.shares_code() || !self.is_template(tenant, digest) {
            return;
        }

        match DirBuilder::new().recursive(true).mode(0o700).create(&self.directory) {
            Ok(()) => pool.keep_code(image, self.directory.join(format!("{digest}-{tenant}"))),
            Err(error) => tracing::warn!(directory = %self.directory.display(), %error, "cannot keep translated code"),
        }
    }

    /// Removes the files of templates that are gone, and the oldest of too many. If the disk is nearly full, it removes all.
    pub(super) fn prune(&self) -> io::Result<()> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };

        let mut wanted = Vec::new();
        for entry in entries {
            let entry = entry?;
            // A temporary file may have been renamed meanwhile.
            let Ok(written) = entry.metadata().and_then(|file| file.modified()) else { continue };

            if self.has_template(&entry.file_name().to_string_lossy()) {
                wanted.push((Reverse(written), entry.path()));
            } else if !written.elapsed().is_ok_and(|age| age < WRITING_TIME) {
                fs::remove_file(entry.path())?;
            }
        }

        wanted.sort_unstable();
        let kept = if self.store.is_short_of_space() { 0 } else { FILES_MAX };
        wanted.into_iter().skip(kept).try_for_each(|(_, path)| fs::remove_file(path))
    }

    fn has_template(&self, file_name: &str) -> bool {
        let Some((digest, tenant)) = file_name.split_once('-') else { return false };
        let parsed = tenant.parse().ok().zip(digest.parse().ok());
        parsed.is_some_and(|(tenant, digest)| self.is_template(&tenant, digest))
    }

    fn is_template(&self, tenant: &Tenant, digest: Digest) -> bool {
        self.store
            .names_of(tenant, digest)
            .iter()
            .any(|entry| matches!(Kind::of(&entry.name.name), Kind::Template | Kind::Build))
    }
}
