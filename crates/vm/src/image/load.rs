//! Loads an image file: validates it before allocating anything, copies its extents into memory, and verifies the in-memory
//! copy rather than the file.
//!
//! The file is read with `pread`, not mapped: a file that shrinks under a mapping kills the process with SIGBUS, and mapped
//! bytes can change after verification (`docs/decisions/0003`).

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use thiserror::Error;
use types::extents::ExtentMapError;
use types::manifest::{HashPageError, HeadError, ManifestError, decode_hash_page};
use types::profile::ForeignCpu;
use types::{Digest, EXTENT_SIZE, ExtentIndex, ExtentMap, Head, ImageId, Manifest, MemorySize, RegionHead, RegionKind};
use uuid::Uuid;

use super::dependent::Dependents;
use super::file::{Offsets, PREAMBLE_SIZE, Preamble, PreambleError, VERSION};
use super::save::{self, each_extent};
use super::{Image, ImageRegion, Layer};
use crate::class::{Class, VcpuCountError};
use crate::cpu::given::Asked;
use crate::cpu::{GuestCpu, ImageCpu};
use crate::host::{Host, HostError, available_memory};
use crate::memfd;
use crate::state::{MachineState, StateError};

/// Failure to load an image. Nothing of the image is left in memory.
#[derive(Debug, Error)]
#[error("{path}: {kind}")]
pub struct LoadError {
    /// The image file.
    pub path: PathBuf,
    /// The cause.
    pub kind: Box<LoadErrorKind>,
}

/// Cause of a [`LoadError`].
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum LoadErrorKind {
    #[error("cannot open the image file: {0}")]
    Open(io::Error),
    #[error("not a regular file")]
    NotAFile,
    #[error("not a farfork image")]
    NotAnImage,
    #[error("unsupported image version {version}; this farfork reads version {VERSION}")]
    UnknownVersion { version: u16 },
    #[error("the image's preamble is corrupt")]
    DamagedPreamble,
    #[error("wrong file size: {actual_bytes} bytes, expected {expected_bytes}")]
    Length { expected_bytes: u64, actual_bytes: u64 },
    #[error("invalid manifest: {0}")]
    Head(#[from] HeadError),
    #[error("invalid machine state: {0}")]
    State(#[from] StateError),
    #[error(transparent)]
    ForeignCpu(#[from] ForeignCpu),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Class(#[from] VcpuCountError),
    #[error("the image's regions do not match a machine with {0} of memory")]
    Layout(MemorySize),
    #[error("the machine state has {state} vCPUs, but the manifest has {head}")]
    VcpuCount { state: usize, head: u8 },
    #[error("invalid hash page {page} of region {region}: {source}")]
    HashPage { region: usize, page: usize, source: HashPageError },
    #[error("extent {extent} of region {region} is corrupt: digest {actual}, expected {expected}")]
    Extent { region: usize, extent: ExtentIndex, expected: Digest, actual: Digest },
    #[error("inconsistent manifest: {0}")]
    Manifest(#[from] ManifestError),
    #[error("the file is a branch of image {needed} and cannot be loaded without that base image")]
    NeedsBase { needed: Digest },
    #[error("the file is a branch of image {needed}, but a different base image was given")]
    OtherBase { needed: Digest },
    #[error("cannot combine the branch's extent map with that of its base image: {0}")]
    Extents(ExtentMapError),
    #[error("extent {extent} of region {region} is in neither the file nor its base image")]
    Missing { region: usize, extent: ExtentIndex },
    #[error("unexpected end of file while reading the image")]
    Shrank,
    #[error("cannot read the image file: {0}")]
    Read(io::Error),
    #[error("cannot allocate memory for the image: {0}")]
    Memory(io::Error),
    #[error("the image needs {needed_bytes} bytes of memory, but only {available_bytes} are available")]
    NoRoom { needed_bytes: u64, available_bytes: u64 },
}

impl LoadError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self.kind.as_ref() {
            LoadErrorKind::Open(_) => "check the path and its permissions",
            LoadErrorKind::NotAFile | LoadErrorKind::NotAnImage => "use a file that was created by saving an image",
            LoadErrorKind::UnknownVersion { .. } => "use the farfork version that wrote the file, or a newer version",
            LoadErrorKind::NeedsBase { .. } | LoadErrorKind::OtherBase { .. } => {
                "load the image with that digest and pass it as the base"
            }
            LoadErrorKind::State(error) => error.remedy(),
            LoadErrorKind::ForeignCpu(_) => "fork the image on a host with the CPU that it was created on",
            LoadErrorKind::Host(error) => error.remedy(),
            LoadErrorKind::Class(error) => error.remedy(),
            LoadErrorKind::Shrank | LoadErrorKind::Read(_) => {
                "check the disk, make sure that the file is not being modified, and load it again"
            }
            LoadErrorKind::Memory(_) | LoadErrorKind::NoRoom { .. } => "kill other machines to free memory on the host",
            LoadErrorKind::DamagedPreamble
            | LoadErrorKind::Length { .. }
            | LoadErrorKind::Head(_)
            | LoadErrorKind::Layout(_)
            | LoadErrorKind::VcpuCount { .. }
            | LoadErrorKind::HashPage { .. }
            | LoadErrorKind::Extent { .. }
            | LoadErrorKind::Manifest(_)
            | LoadErrorKind::Extents(_)
            | LoadErrorKind::Missing { .. } => "copy the file again from where it was saved",
        }
    }
}

/// Loads the full image at `path`. `progress` receives the number of extents done and their total.
///
/// # Errors
/// If the file is unreadable, corrupt or incompatible with this host, or memory is short. An invalid head is rejected before
/// anything is allocated.
pub fn load(host: &Host, path: &Path, mut progress: impl FnMut(u64, u64)) -> Result<Arc<Image>, LoadError> {
    let loaded = open(path).and_then(|file| read_image(host, None, &file, &mut progress));
    loaded.map_err(|kind| LoadError { path: path.to_owned(), kind: Box::new(kind) })
}

/// Like [`load()`], for a name in an open directory. Does not follow symlinks or leave the directory.
///
/// # Errors
/// As [`load()`].
pub fn load_in(
    host: &Host,
    directory: BorrowedFd<'_>,
    name: &OsStr,
    mut progress: impl FnMut(u64, u64),
) -> Result<Arc<Image>, LoadError> {
    let loaded = open_beneath(directory, name).and_then(|file| read_image(host, None, &file, &mut progress));
    loaded.map_err(|kind| LoadError { path: PathBuf::from(name), kind: Box::new(kind) })
}

/// Registers an image's CPU with the host, as [`load_in()`] does, without loading the image.
///
/// # Errors
/// As [`load()`].
pub fn learn_cpu_in(host: &Host, directory: BorrowedFd<'_>, name: &OsStr) -> Result<(), LoadError> {
    let head = open_beneath(directory, name).and_then(|file| read_head(&file));
    let learned = head.and_then(|(_, head)| Ok(host.learn(&head.cpu, &head.cpuid)?));
    learned.map_err(|kind| LoadError { path: PathBuf::from(name), kind: Box::new(kind) })
}

/// Loads a branch that was saved without the extents it shares with `base`. The loaded image shares those layers with `base`.
///
/// # Errors
/// As [`load`].
pub fn load_branch(
    host: &Host,
    base: &Image,
    path: &Path,
    mut progress: impl FnMut(u64, u64),
) -> Result<Arc<Image>, LoadError> {
    let loaded = open(path).and_then(|file| read_image(host, Some(base), &file, &mut progress));
    loaded.map_err(|kind| LoadError { path: path.to_owned(), kind: Box::new(kind) })
}

/// Opens the file with `O_NONBLOCK`, so that a FIFO at that path cannot hang the caller.
fn open(path: &Path) -> Result<File, LoadErrorKind> {
    OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path).map_err(LoadErrorKind::Open)
}

fn open_beneath(directory: BorrowedFd<'_>, name: &OsStr) -> Result<File, LoadErrorKind> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let file = rustix::fs::openat2(directory, name, flags, Mode::empty(), resolve);
    file.map(File::from).map_err(|error| LoadErrorKind::Open(error.into()))
}

fn read_image(
    host: &Host,
    base: Option<&Image>,
    file: &File,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Arc<Image>, LoadErrorKind> {
    let metadata = file.metadata().map_err(LoadErrorKind::Open)?;
    if !metadata.is_file() {
        return Err(LoadErrorKind::NotAFile);
    }
    let (preamble, head) = read_head(file)?;
    let (class, state, kept) = check_head(host, &head)?;
    let base = match (preamble.base, base) {
        (None, _) => None,
        (Some(needed), None) => return Err(LoadErrorKind::NeedsBase { needed }),
        (Some(needed), Some(base)) if base.digest() != Some(needed) || base.class.with_cpu(class.cpu()) != class => {
            return Err(LoadErrorKind::OtherBase { needed });
        }
        (Some(_), Some(base)) => Some(base),
    };
    let offsets = Offsets::of(&head, base.is_some());
    if metadata.len() != offsets.file_len {
        return Err(LoadErrorKind::Length { expected_bytes: offsets.file_len, actual_bytes: metadata.len() });
    }
    let digests: Result<Vec<_>, _> =
        head.regions.iter().enumerate().map(|(number, region)| read_digests(file, number, region, &offsets)).collect();
    let manifest = Manifest::new(head, digests?)?;
    let stored = Stored::read(file, &manifest, &offsets)?;
    // Check memory first: even a small sparse file may need a lot, since zeros within a run of data extents are allocated too.
    let (needed_bytes, available_bytes) = (stored.count * EXTENT_SIZE, available_memory().map_err(LoadErrorKind::Memory)?);
    if needed_bytes > available_bytes {
        return Err(LoadErrorKind::NoRoom { needed_bytes, available_bytes });
    }
    let mut done = 0;
    let mut regions = Vec::with_capacity(manifest.head().regions.len());
    for (number, region) in manifest.head().regions.iter().enumerate() {
        let source = Source {
            file,
            number,
            start: offsets.regions[number],
            digests: manifest.extent_digests(number),
            base: base.map(|base| &base.regions[number]),
        };
        regions.push(source.copy(region, &stored.regions[number], &mut || {
            done += 1;
            progress(done, stored.count);
        })?);
    }
    let head = manifest.into_head();
    Ok(Arc::new(Image {
        working_set: OnceLock::from(head.working_set),
        id: ImageId::from_uuid(Uuid::now_v7()),
        cpu: ImageCpu::new(head.cpu, head.cpuid, kept),
        state,
        class,
        regions,
        identity_page: head.identity_page,
        depth: u32::try_from(head.parents.len()).unwrap_or(u32::MAX),
        parents: head.parents,
        digest: OnceLock::from(preamble.head_digest),
        wire: OnceLock::new(),
        manifest: Mutex::default(),
        host_image: None,
        dependents: Dependents::default(),
    }))
}

/// Data extents that the file contains.
struct Stored {
    /// For each region, the ranges of extents that are stored in the file.
    regions: Vec<Vec<Range<u32>>>,
    count: u64,
}

impl Stored {
    fn read(file: &File, manifest: &Manifest, offsets: &Offsets) -> Result<Self, LoadErrorKind> {
        let mut regions = Vec::with_capacity(manifest.head().regions.len());
        for (number, region) in manifest.head().regions.iter().enumerate() {
            let data = region.map.data_runs().map(types::Run::extents);
            let Some((at, bytes)) = offsets.bits.get(number) else {
                regions.push(data.collect());
                continue;
            };
            let mut bits = vec![0; *bytes];
            read_at(file, &mut bits, *at)?;
            let mut runs: Vec<Range<u32>> = Vec::new();
            for extent in data.flatten().filter(|extent| bits[*extent as usize / 8] >> (extent % 8) & 1 == 1) {
                match runs.last_mut() {
                    Some(last) if last.end == extent => last.end += 1,
                    _ => runs.push(extent..extent + 1),
                }
            }
            regions.push(runs);
        }
        let count = regions.iter().flatten().map(|run: &Range<u32>| run.len() as u64).sum();
        Ok(Self { regions, count })
    }
}

fn read_head(file: &File) -> Result<(Preamble, Head), LoadErrorKind> {
    let mut page = [0; PREAMBLE_SIZE];
    // A file shorter than a preamble is reported as not an image, since nothing shows that it is a truncated image.
    read_at(file, &mut page, 0)
        .map_err(|kind| if matches!(kind, LoadErrorKind::Shrank) { LoadErrorKind::NotAnImage } else { kind })?;
    let preamble = Preamble::decode(&page).map_err(|error| match error {
        PreambleError::NotAnImage => LoadErrorKind::NotAnImage,
        PreambleError::UnknownVersion(version) => LoadErrorKind::UnknownVersion { version },
        PreambleError::Damaged => LoadErrorKind::DamagedPreamble,
    })?;
    let mut frame = vec![0; preamble.head_len];
    read_at(file, &mut frame, Offsets::HEAD)?;
    let head = Head::decode(&frame, preamble.head_digest)?;
    Ok((preamble, head))
}

/// Checks that this host can run the image. Also returns the CPU description, which must be kept as long as the image exists.
pub(crate) fn check_head(host: &Host, head: &Head) -> Result<(Class, MachineState, Option<Arc<GuestCpu>>), LoadErrorKind> {
    let state = MachineState::decode(&head.state)?;
    let (cpu, kept) = host.model_for(&Asked { profile: &head.cpu, told: &head.cpuid, msrs: state.msrs() })?;
    let is_disk = |region: &&RegionHead| matches!(region.kind, RegionKind::Disk(_));
    let size = |bytes: u64| MemorySize::from_bytes(bytes).map_err(|_| LoadErrorKind::NotAnImage);
    let memory = size(head.regions.iter().filter(|region| !is_disk(region)).map(RegionHead::size_bytes).sum())?;
    let disk = head.regions.iter().find(is_disk).map(|region| size(region.size_bytes())).transpose()?;
    let class = Class::with_devices(memory, head.vcpu_count, state.devices(disk))?.with_cpu(cpu);
    host.check_class(class)?;
    let regions: Vec<(RegionKind, u64)> = head.regions.iter().map(|region| (region.kind, region.size_bytes())).collect();
    if regions != class.regions() {
        return Err(LoadErrorKind::Layout(memory));
    }
    if state.vcpu_count() != usize::from(head.vcpu_count) {
        return Err(LoadErrorKind::VcpuCount { state: state.vcpu_count(), head: head.vcpu_count });
    }
    Ok((class, state, kept))
}

fn read_digests(file: &File, number: usize, region: &RegionHead, offsets: &Offsets) -> Result<Vec<Digest>, LoadErrorKind> {
    let mut digests = Vec::with_capacity(region.map.extent_count() as usize);
    for (page, ((at, count), expected)) in offsets.hash_pages[number].iter().zip(&region.hash_pages).enumerate() {
        let mut bytes = vec![0; *count as usize * 32];
        read_at(file, &mut bytes, *at)?;
        let decoded = decode_hash_page(&bytes, *count, *expected);
        digests.extend(decoded.map_err(|source| LoadErrorKind::HashPage { region: number, page, source })?);
    }
    Ok(digests)
}

/// Where one region's extents are loaded from: the image file and, for a branch, the base image.
struct Source<'a> {
    file: &'a File,
    number: usize,
    start: u64,
    digests: &'a [Digest],
    base: Option<&'a ImageRegion>,
}

impl Source<'_> {
    /// Loads the region and verifies every extent. Extents from the file are verified after copying; the base's are not copied.
    fn copy(&self, region: &RegionHead, stored: &[Range<u32>], done: &mut dyn FnMut()) -> Result<ImageRegion, LoadErrorKind> {
        let memfd = memfd::create("farfork-image", region.size_bytes()).map_err(LoadErrorKind::Memory)?;
        let mut buffer = vec![0; usize::try_from(EXTENT_SIZE).expect("64-bit host")];
        for run in stored {
            for extent in run.clone().map(ExtentIndex) {
                self.copy_extent(extent, &mut buffer, &memfd)?;
                done();
            }
            // Allocate the zero pages within a data run now, so that a child's later access cannot increase the image's memory
            // use.
            let bytes = ExtentIndex(run.start).byte_offset()..ExtentIndex(run.end).byte_offset();
            memfd::fill_holes(&memfd, bytes).map_err(LoadErrorKind::Memory)?;
        }
        let layer = Arc::new(Layer::new(memfd));
        let loaded = match self.base {
            None => ImageRegion::new(region.kind, region.map.clone(), vec![layer]),
            Some(base) => self.over(base, region, stored, layer)?,
        };
        loaded.seal().map_err(LoadErrorKind::Memory)?;
        Ok(loaded)
    }

    /// Builds a region that takes the extents `stored` from `layer`, and all other data from the layers of `base`.
    fn over(
        &self,
        base: &ImageRegion,
        region: &RegionHead,
        stored: &[Range<u32>],
        layer: Arc<Layer>,
    ) -> Result<ImageRegion, LoadErrorKind> {
        let mut sources: Vec<_> = (0..region.map.extent_count())
            .map(ExtentIndex)
            .map(|extent| {
                let is_zero = region.map.source_of(extent) == Some(types::Source::Zero);
                if is_zero { types::Source::Zero } else { base.map().source_of(extent).unwrap_or(types::Source::Zero) }
            })
            .collect();
        for run in stored {
            sources[run.start as usize..run.end as usize].fill(types::Source::Layer(base.next_layer()));
        }
        let lengths =
            sources.chunk_by(|a, b| a == b).map(|run| (u32::try_from(run.len()).expect("extent counts fit in u32"), run[0]));
        let map = ExtentMap::from_lengths(lengths).map_err(LoadErrorKind::Extents)?;
        let loaded = base.with_layer(map, layer);
        let is_stored = |extent: ExtentIndex| stored.iter().any(|run| run.contains(&extent.0));
        let mut wrong = None;
        let verified = each_extent(&loaded, |extent, bytes| {
            let actual = if save::is_zero(bytes) { Digest::ZERO_CONTENT } else { Digest::of(bytes) };
            let expected = self.digests[extent.0 as usize];
            if actual != expected && !is_stored(extent) {
                wrong = Some(LoadErrorKind::Extent { region: self.number, extent, expected, actual });
                return Err(io::ErrorKind::Interrupted.into());
            }
            Ok(())
        });
        match (wrong, verified) {
            (Some(wrong), _) => Err(wrong),
            (None, Err(error)) => Err(LoadErrorKind::Memory(error)),
            // An extent that is in neither the file nor the base would read as zeros, so its digest must be that of zeros.
            (None, Ok(())) => match sources
                .iter()
                .zip(self.digests)
                .position(|(source, digest)| *source == types::Source::Zero && *digest != Digest::ZERO_CONTENT)
            {
                Some(extent) => Err(LoadErrorKind::Missing {
                    region: self.number,
                    extent: ExtentIndex(u32::try_from(extent).expect("extent counts fit in u32")),
                }),
                None => Ok(loaded),
            },
        }
    }

    /// Copies an extent through a private buffer, so that the verified bytes are the stored bytes.
    fn copy_extent(&self, extent: ExtentIndex, buffer: &mut [u8], to: &File) -> Result<(), LoadErrorKind> {
        let expected = self.digests[extent.0 as usize];
        if expected == Digest::ZERO_CONTENT {
            return Ok(());
        }
        read_at(self.file, buffer, self.start + extent.byte_offset())?;
        let actual = Digest::of(buffer);
        if actual != expected {
            return Err(LoadErrorKind::Extent { region: self.number, extent, expected, actual });
        }
        to.write_all_at(buffer, extent.byte_offset()).map_err(LoadErrorKind::Memory)
    }
}

fn read_at(file: &File, buffer: &mut [u8], at: u64) -> Result<(), LoadErrorKind> {
    failpoint!("load.read", |source| LoadErrorKind::Read(source));
    file.read_exact_at(buffer, at).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => LoadErrorKind::Shrank,
        _ => LoadErrorKind::Read(error),
    })
}
