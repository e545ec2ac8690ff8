//! Saves an image: writes a temporary file in the same directory, syncs it, and only then renames it. A crash leaves the old
//! file or the new file, never a partial file.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{AtFlags, Mode, OFlags};
use thiserror::Error;
use types::manifest::{HeadError, ManifestError, encode_hash_page};
use types::{Digest, EXTENT_SIZE, ExtentIndex, Manifest, PAGE_SIZE, Source};
use uuid::Uuid;

use super::file::{Offsets, Preamble};
use super::{Image, ImageRegion};
use crate::sys::file_map::SealedMap;

/// The result of saving an image.
#[derive(Clone, Copy, Debug)]
pub struct SaveReport {
    /// The content digest, which identifies the image on all nodes.
    pub digest: Digest,
    /// Bytes of non-zero pages that were written.
    pub written_bytes: u64,
}

/// Failure to save an image. No new file exists and any old file is unchanged, unless the error says that only the directory's
/// fsync failed.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum SaveError {
    #[error("no space for the image at {path}: {step} failed: {source}")]
    Full { path: PathBuf, step: &'static str, source: io::Error },
    #[error("cannot write the image to {path}: {step} failed: {source}")]
    Io { path: PathBuf, step: &'static str, source: io::Error },
    #[error("{path} is not a valid file name")]
    NoName { path: PathBuf },
    #[error("cannot read the image's memory: {source}")]
    Memory { source: io::Error },
    #[error("cannot encode the image's manifest: {0}")]
    Head(#[from] HeadError),
    #[error("the image's manifest is inconsistent: {0}")]
    Manifest(#[from] ManifestError),
    #[error("part of the image is still being fetched from another host")]
    Unsettled,
    #[error("the base image has no digest yet; save it before saving a branch of it")]
    UnsavedBase,
    #[error("the base image has a different memory size or vCPU count")]
    ForeignBase,
}

impl SaveError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Full { .. } => "free space on that file system, or save elsewhere; no partial file was left",
            Self::Io { .. } => "check that the directory exists and is writable, and that the disk has no errors",
            Self::NoName { .. } => "specify the path of a file",
            Self::Memory { .. } => "kill other machines to free memory on the host",
            Self::Unsettled => "wait until the image has settled (farfork watch)",
            Self::UnsavedBase => "save the base image first, or save this image in full",
            Self::ForeignBase => "use an ancestor of this image as the base, or save this image in full",
            Self::Head(_) | Self::Manifest(_) => "freeze again: the image exceeds the size limits of a manifest",
        }
    }
}

/// Saves the full `image` at `path`, replacing any existing file. `progress` receives the number of extents done and their
/// total.
///
/// # Errors
/// If the image is not fully resident or the file cannot be written. No temporary file is left behind.
pub fn save(image: &Image, path: &Path, progress: impl FnMut(u64, u64)) -> Result<SaveReport, SaveError> {
    write(image, None, &Destination::of(path)?, progress)
}

/// Like [`save()`], for a name in an open directory. Does not follow symlinks or leave the directory.
///
/// # Errors
/// As [`save()`].
pub fn save_in(
    image: &Image,
    directory: BorrowedFd<'_>,
    name: &OsStr,
    progress: impl FnMut(u64, u64),
) -> Result<SaveReport, SaveError> {
    write(image, None, &Destination::beneath(directory, name)?, progress)
}

/// Saves `image` at `path` without the extents that it shares with `base`, an ancestor that has been saved or loaded.
/// [`load_branch`](super::load_branch) needs both.
///
/// # Errors
/// As [`save()`], and if `base` has no digest or a different class.
pub fn save_branch(image: &Image, base: &Image, path: &Path, progress: impl FnMut(u64, u64)) -> Result<SaveReport, SaveError> {
    write(image, Some(base), &Destination::of(path)?, progress)
}

fn write(
    image: &Image,
    base: Option<&Image>,
    destination: &Destination,
    mut progress: impl FnMut(u64, u64),
) -> Result<SaveReport, SaveError> {
    let base = base.map(|base| Base::of(base, image)).transpose()?;
    let path = &destination.shown;
    let temporary = Temporary::of(destination);
    let io = |step| move |source| classify(path, step, source);

    if image.unsettled().is_some() {
        return Err(SaveError::Unsettled);
    }
    let manifest = image.manifest(&mut progress)?;
    let frame = manifest.head().encode()?;
    let digest = Digest::of(&frame);
    let file = temporary.create().map_err(io("creating a temporary file"))?;
    let written_bytes = write_all(&file, image, base.as_ref(), &manifest, &frame).map_err(|failed| match failed {
        WriteFailed::Memory(source) => SaveError::Memory { source },
        WriteFailed::File(step, source) => classify(path, step, source),
    })?;
    sync(&file).map_err(io("fsync"))?;
    temporary.rename().map_err(io("renaming"))?;
    sync(&destination.directory).map_err(io(SYNC_DIRECTORY))?;
    Ok(SaveReport { digest, written_bytes })
}

/// Error text for the last step of a save. If that step fails, the new file is in place but may not survive a host crash.
const SYNC_DIRECTORY: &str = "fsync of the directory (the image was saved, but may not survive a host crash)";

/// The base image of a branch. Extents shared with the base are omitted from the branch's file.
struct Base<'a> {
    digest: Digest,
    regions: &'a [ImageRegion],
}

impl<'a> Base<'a> {
    fn of(base: &'a Image, image: &Image) -> Result<Self, SaveError> {
        let digest = base.digest().ok_or(SaveError::UnsavedBase)?;
        if base.class != image.class {
            return Err(SaveError::ForeignBase);
        }
        Ok(Self { digest, regions: &base.regions })
    }

    /// Whether the image and its base read `extent` from the same layer.
    fn has(&self, number: usize, region: &ImageRegion, extent: ExtentIndex) -> bool {
        let base = &self.regions[number];
        match (region.map.source_of(extent), base.map.source_of(extent)) {
            (Some(Source::Layer(ours)), Some(Source::Layer(theirs))) => {
                Arc::ptr_eq(&region.layers[usize::from(ours.0)], &base.layers[usize::from(theirs.0)])
            }
            _ => false,
        }
    }
}

enum WriteFailed {
    Memory(io::Error),
    File(&'static str, io::Error),
}

fn write_all(
    file: &File,
    image: &Image,
    base: Option<&Base<'_>>,
    manifest: &Manifest,
    frame: &[u8],
) -> Result<u64, WriteFailed> {
    let failed = |step| move |source| WriteFailed::File(step, source);
    let offsets = Offsets::of(manifest.head(), base.is_some());
    file.set_len(offsets.file_len).map_err(failed("setting the file's length"))?;
    let preamble = Preamble { head_len: frame.len(), head_digest: Digest::of(frame), base: base.map(|base| base.digest) };
    write_at(file, &preamble.encode(), 0).map_err(failed("writing the preamble"))?;
    write_at(file, frame, Offsets::HEAD).map_err(failed("writing the manifest"))?;
    let mut written = 0;
    for (number, region) in image.regions.iter().enumerate() {
        let mut digests = manifest.extent_digests(number);
        for (at, count) in &offsets.hash_pages[number] {
            let (page, rest) = digests.split_at(*count as usize);
            write_at(file, &encode_hash_page(page), *at).map_err(failed("writing a hash page"))?;
            digests = rest;
        }
        let mut bits = offsets.bits.get(number).map(|(at, bytes)| (*at, vec![0u8; *bytes]));
        let mut wrong = None;
        let read = each_extent(region, |extent, bytes| {
            if let (Some(base), Some((_, bits))) = (base, &mut bits) {
                if base.has(number, region, extent) {
                    return Ok(());
                }
                bits[extent.0 as usize / 8] |= 1 << (extent.0 % 8);
            }
            write_pages(file, bytes, offsets.regions[number] + extent.byte_offset()).map(|bytes| written += bytes).map_err(
                |source| {
                    wrong = Some(source);
                    io::ErrorKind::Interrupted.into()
                },
            )
        });
        match (wrong, read) {
            (Some(source), _) => return Err(WriteFailed::File("writing memory", source)),
            (None, read) => read.map_err(WriteFailed::Memory)?,
        }
        if let Some((at, bits)) = bits {
            write_at(file, &bits, at).map_err(failed("writing the extent bitmap"))?;
        }
    }
    Ok(written)
}

/// Calls `each` with every extent that is held by a fully resident layer.
pub(super) fn each_extent(region: &ImageRegion, mut each: impl FnMut(ExtentIndex, &[u8]) -> io::Result<()>) -> io::Result<()> {
    let extent_len = usize::try_from(EXTENT_SIZE).expect("64-bit host");
    for run in region.map.data_runs() {
        let Source::Layer(layer) = run.source else {
            continue;
        };
        if !region.layers[usize::from(layer.0)].is_whole() {
            continue;
        }
        let bytes = run.bytes();
        let len = usize::try_from(bytes.end - bytes.start).expect("64-bit host");
        let map = SealedMap::of(region.layers[usize::from(layer.0)].memfd(), bytes.start, len)?;
        for (extent, content) in run.extents().zip(map.chunks_exact(extent_len)) {
            each(ExtentIndex(extent), content)?;
        }
    }
    Ok(())
}

/// Writes the non-zero pages of an extent. Returns the number of bytes written.
fn write_pages(file: &File, extent: &[u8], at: u64) -> io::Result<u64> {
    let page_len = usize::try_from(PAGE_SIZE).expect("64-bit host");
    let mut written = 0;
    let mut from = 0;
    while from < extent.len() {
        let len = extent[from..].chunks(page_len).take_while(|page| !is_zero(page)).count() * page_len;
        if len > 0 {
            write_at(file, &extent[from..from + len], at + from as u64)?;
            written += len as u64;
        }
        from += len + page_len;
    }
    Ok(written)
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    let (words, rest) = bytes.as_chunks::<16>();
    words.iter().all(|word| u128::from_ne_bytes(*word) == 0) && rest.iter().all(|byte| *byte == 0)
}

fn write_at(file: &File, bytes: &[u8], at: u64) -> io::Result<()> {
    failpoint!("save.write", |source| source);
    file.write_all_at(bytes, at)
}

fn sync(file: &File) -> io::Result<()> {
    failpoint!("save.sync", |source| source);
    file.sync_all()
}

/// Destination of a save: a name in an open directory.
struct Destination {
    directory: File,
    name: OsString,
    /// Path for error messages.
    shown: PathBuf,
}

impl Destination {
    fn of(path: &Path) -> Result<Self, SaveError> {
        let parent = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        let name = path.file_name().ok_or_else(|| SaveError::NoName { path: path.to_owned() })?.to_owned();
        let directory = File::open(parent).map_err(|source| classify(path, "opening its directory", source))?;
        Ok(Self { directory, name, shown: path.to_owned() })
    }

    fn beneath(directory: BorrowedFd<'_>, name: &OsStr) -> Result<Self, SaveError> {
        let shown = PathBuf::from(name);
        let mut components = shown.components();
        if !matches!((components.next(), components.next()), (Some(Component::Normal(only)), None) if only == name) {
            return Err(SaveError::NoName { path: shown });
        }
        let directory = directory.try_clone_to_owned().map_err(|source| classify(&shown, "opening its directory", source))?;
        Ok(Self { directory: File::from(directory), name: name.to_owned(), shown })
    }
}

/// A temporary file, which is deleted unless it is renamed.
struct Temporary<'a> {
    destination: &'a Destination,
    name: Option<OsString>,
}

impl<'a> Temporary<'a> {
    fn of(destination: &'a Destination) -> Self {
        let mut name = OsString::from(".");
        name.push(&destination.name);
        name.push(format!(".{}.tmp", Uuid::now_v7()));
        Self { destination, name: Some(name) }
    }

    fn create(&self) -> io::Result<File> {
        let name = self.name.as_ref().expect("renamed only once");
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(File::from(rustix::fs::openat(&self.destination.directory, name, flags, Mode::RUSR | Mode::WUSR)?))
    }

    fn rename(mut self) -> io::Result<()> {
        failpoint!("save.rename", |source| source);
        let name = self.name.as_ref().expect("renamed only once");
        rustix::fs::renameat(&self.destination.directory, name, &self.destination.directory, &self.destination.name)?;
        self.name = None;
        Ok(())
    }
}

impl Drop for Temporary<'_> {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            // The file may not exist yet. If it cannot be deleted, its name and suffix identify it as temporary.
            rustix::fs::unlinkat(&self.destination.directory, name, AtFlags::empty()).unwrap_or_default();
        }
    }
}

fn classify(path: &Path, step: &'static str, source: io::Error) -> SaveError {
    let path = path.to_owned();
    match source.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT | libc::EFBIG) => SaveError::Full { path, step, source },
        _ => SaveError::Io { path, step, source },
    }
}
