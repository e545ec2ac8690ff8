//! Moves the image files of earlier releases (`images/NAME.img`) into the store.
//!
//! ```text
//! NAME.img ──adopt: store the manifest, name it──▶ TENANT@DIGEST@NAME.migrating ──finish: copy the extents──▶ deleted
//! ```
//!
//! Adopting reads no extent, so a node starts at once. Until an image is finished, its file is an [`Origin`] of its extents.
//! Each step is repeated after a crash. If disk space is short, the copied part of a file is freed as the copy proceeds.

use std::collections::BTreeMap;
use std::io::BufReader;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use types::{Digest, EXTENT_LEN, EXTENT_SIZE, FullName, Tenant};

use crate::archive::{ArchiveError, Import, Layout};
use crate::directory::{Directory, OpenFile};
use crate::{Origin, Place, Store, StoreError, StoredImage, Wanted};

const IMAGE_SUFFIX: &str = ".img";
const MIGRATING_SUFFIX: &str = ".migrating";
/// Suffix of an upload that an earlier release did not complete.
const IMPORT_SUFFIX: &str = ".importing";
/// The [`Entry::origin`](crate::Entry::origin) of an image that is being migrated.
pub const ORIGIN: &str = "file";
/// Number of extents that are copied between two syncs.
const BATCH: usize = 512;

/// The directory of image files, and their migration into a store.
#[derive(Debug)]
pub struct Migration {
    store: Arc<Store>,
    files: Arc<Files>,
    /// The files that could not be adopted, by name. Locked while files are adopted.
    refused: Mutex<BTreeMap<FullName, Refused>>,
}

/// An image file that could not be adopted.
#[derive(Clone, Debug)]
pub struct Refused {
    /// The reason.
    pub error: Arc<ArchiveError>,
    /// Disk usage of the file in bytes.
    pub bytes: u64,
}

#[derive(Debug)]
struct Files(Directory);

impl Migration {
    /// Adopts the image files in `directory`, and makes the unfinished ones an origin of `store`.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn open(store: &Arc<Store>, directory: &Path) -> Result<Self, StoreError> {
        let files = Arc::new(Files(Directory::open(directory)?));
        for file in files.0.list()?.iter().filter(|file| file.ends_with(IMPORT_SUFFIX)) {
            files.0.remove(file)?;
        }
        store.add_origin(Arc::clone(&files) as _);
        let migration = Self { store: Arc::clone(store), files, refused: Mutex::default() };
        migration.adopt()?;
        Ok(migration)
    }

    /// Gives each image file its name in the store. Returns the files for which that failed; they stay where they are.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn adopt(&self) -> Result<BTreeMap<FullName, Refused>, StoreError> {
        let mut refused = self.refused.lock();
        let before = std::mem::take(&mut *refused);
        for file in self.files.0.list()? {
            let Some(name) = file.strip_suffix(IMAGE_SUFFIX).and_then(FullName::of_file_stem) else { continue };
            // A symlink or a directory is not an image file.
            let Some(metadata) = std::fs::symlink_metadata(self.files.0.path().join(&file)).ok().filter(|of| of.is_file())
            else {
                continue;
            };
            if let Err(error) = self.adopt_file(&file, &name) {
                if !before.contains_key(&name) {
                    tracing::warn!(%name, %error, remedy = error.remedy(), "cannot move an image file into the store");
                }
                refused.insert(name, Refused { error: Arc::new(error), bytes: metadata.blocks() * 512 });
            }
        }
        Ok(refused.clone())
    }

    fn adopt_file(&self, file: &str, name: &FullName) -> Result<(), ArchiveError> {
        let opened = self.files.0.file(file)?;
        let import = Import::begin(BufReader::new(opened.as_file()))?;
        let (digest, expected_bytes, actual_bytes) = (import.digest(), Layout::of(import.head()).len, opened.metadata()?.len());
        if actual_bytes < expected_bytes {
            return Err(ArchiveError::Truncated { expected_bytes, actual_bytes });
        }
        if actual_bytes > expected_bytes {
            return Err(ArchiveError::TooLong { expected_bytes });
        }
        if self.store.entry(name).is_none_or(|entry| entry.digest != Some(digest)) {
            let image = StoredImage::create(self.store.hold(&name.tenant)?, &import.into_manifest()?)?;
            image.save_incomplete_as(name, ORIGIN)?;
        }
        self.files.0.rename(file, &format!("{}{}{MIGRATING_SUFFIX}", prefix(&name.tenant, digest), name.name))?;
        Ok(self.files.0.sync()?)
    }

    /// Renames a file that could not be adopted.
    ///
    /// # Errors
    /// If the file cannot be renamed.
    pub fn rename_refused(&self, from: &FullName, to: &FullName) -> Result<(), StoreError> {
        self.files.0.rename(&image_file(from), &image_file(to))?;
        self.files.0.sync()
    }

    /// Deletes a file that could not be adopted.
    ///
    /// # Errors
    /// If the file cannot be deleted.
    pub fn remove_refused(&self, name: &FullName) -> Result<(), StoreError> {
        self.files.0.remove(&image_file(name))?;
        self.files.0.sync()
    }

    /// Copies the extents of all adopted files into the store, and deletes the files. Stops early when `is_wanted` returns
    /// false. Returns the number of files that are left.
    ///
    /// # Errors
    /// The first error, after all files have been tried.
    pub fn finish(&self, is_wanted: &dyn Fn() -> bool) -> Result<usize, StoreError> {
        let (mut left, mut failure) = (0, None);
        for file in self.files.0.list()? {
            let mut parts = file.strip_suffix(MIGRATING_SUFFIX).unwrap_or_default().split('@');
            let (Some(Ok(tenant)), Some(Ok(digest))) = (parts.next().map(str::parse), parts.next().map(str::parse)) else {
                continue;
            };
            match self.finish_file(&file, &tenant, digest, is_wanted) {
                Ok(is_done) => left += usize::from(!is_done),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(left), Err)
    }

    fn finish_file(
        &self,
        file: &str,
        tenant: &Tenant,
        digest: Digest,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<bool, StoreError> {
        match self.store.find_image(tenant, digest)? {
            // Copying again would find the same corrupt extent.
            Some(image) if image.damage().is_some() => return Ok(false),
            Some(image) => {
                if !self.copy(&image, file, is_wanted)? || !image.fetch_missing(None, &mut |_, _| is_wanted())? {
                    return Ok(false);
                }
                tracing::info!(image = %digest, "moved an image file into the store");
            }
            None => {}
        }
        // Lock out `adopt`, which may rename another file to this name.
        let _no_adoption = self.refused.lock();
        let names = self.store.names_of(tenant, digest);
        let has_corrupt_name = self.store.entries().iter().any(|entry| entry.name.tenant == *tenant && entry.digest.is_none());
        // Children of a removed image may still read the file, and a corrupt name may be that of this image.
        if names.iter().any(|entry| entry.origin.is_some())
            || names.is_empty() && (self.store.is_held(tenant, digest) || has_corrupt_name)
        {
            return Ok(false);
        }
        self.files.0.remove(file)?;
        self.files.0.sync()?;
        Ok(true)
    }

    /// Copies the intact extents that the store lacks. Returns `false` if it was stopped.
    fn copy(&self, image: &StoredImage, file: &str, is_wanted: &dyn Fn() -> bool) -> Result<bool, StoreError> {
        let opened = self.files.0.writable_file(file).or_else(|_| self.files.0.file(file))?;
        let (layout, metadata) = (Layout::of(image.head()), opened.metadata()?);
        // A file with a second link, such as a backup, must stay whole, and freeing parts of it would gain nothing.
        let frees_early = metadata.nlink() == 1 && self.store.free_bytes()? < metadata.blocks() * 1024;
        for batch in image.missing()?.chunks(BATCH) {
            if !is_wanted() {
                return Ok(false);
            }
            let mut copied = Vec::new();
            for (offset, wanted) in batch.iter().filter_map(|wanted| Some((offset_of(&layout, wanted)?, wanted))) {
                let bytes = opened.read_at(EXTENT_LEN, offset)?;
                if Digest::of(&bytes) == wanted.digest {
                    image.hold().put(wanted.digest, &bytes)?;
                    copied.push((offset, wanted.digest));
                }
            }
            if frees_early {
                image.make_durable(false)?;
                // An extent is absent again if the sync of its pack failed in the background.
                for (offset, _) in copied.into_iter().filter(|(_, digest)| image.hold().is_durable(*digest)) {
                    // On a file system without holes, the space is freed when the file is deleted.
                    opened.punch(offset, EXTENT_SIZE).unwrap_or_default();
                }
            }
        }
        Ok(true)
    }
}

impl Origin for Files {
    fn fetch(&self, tenant: &Tenant, image: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let prefix = prefix(tenant, image);
        for file in self.0.list().map_err(|error| error.to_string())?.iter().filter(|file| file.starts_with(&prefix)) {
            match self.0.file(file).and_then(|file| read_blobs(&file, wanted, deliver)) {
                Err(error) if !error.is_not_found() => return Err(error.to_string()),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Delivers the wanted blobs that are intact in an image file.
fn read_blobs(file: &OpenFile, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), StoreError> {
    let Ok(import) = Import::begin(BufReader::new(file.as_file())) else { return Ok(()) };
    let (head, layout) = (import.head(), Layout::of(import.head()));
    for wanted in wanted {
        let bytes = match (wanted.place, offset_of(&layout, wanted)) {
            (Place::Head, _) => head.encode()?,
            (Place::HashPage { region, page }, Some(offset)) => {
                file.read_at(head.regions[usize::from(region)].page_len(page as usize) as usize * 32, offset)?
            }
            (Place::Extent { .. }, Some(offset)) => file.read_at(EXTENT_LEN, offset)?,
            (_, None) => continue,
        };
        if Digest::of(&bytes) == wanted.digest {
            deliver(&bytes);
        }
    }
    Ok(())
}

fn offset_of(layout: &Layout, wanted: &Wanted) -> Option<u64> {
    match wanted.place {
        Place::Head => None,
        Place::HashPage { region, page } => layout.hash_pages.get(usize::from(region))?.get(page as usize).copied(),
        Place::Extent { region, extent } => Some(layout.regions.get(usize::from(region))? + extent.byte_offset()),
    }
}

fn prefix(tenant: &Tenant, image: Digest) -> String {
    format!("{tenant}@{image}@")
}

fn image_file(name: &FullName) -> String {
    format!("{}{IMAGE_SUFFIX}", name.file_stem())
}
