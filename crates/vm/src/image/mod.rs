//! Images: immutable snapshots of a machine at one instant.
//!
//! In memory an image is a [`MachineState`] and, for each region, an [`ExtentMap`] over sealed memfds, its layers. Images share
//! layers with the images they were branched from; a layer lives as long as the last image that uses it. On disk an image is
//! one sparse file (see [`file`]).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use thiserror::Error;
use types::manifest::WorkingSetRun;
use types::{
    CpuProfile, Digest, EXTENT_SIZE, ExtentIndex, ExtentMap, GuestAddress, ImageId, LayerIndex, Manifest, RegionKind, Source,
};
use uuid::Uuid;

use crate::class::{Class, VcpuCountError};
use crate::cpu::ImageCpu;
use crate::host_image::{EXTENT_LEN, HostImage, Presence};
use crate::memfd;
use crate::state::{MachineState, StateError};
use crate::sys::slot::{Content, Piece};
use dependent::{Dependent, Dependents};
use wire::WireImage;

pub(crate) mod complete;
pub(crate) mod dependent;
pub mod file;
pub(crate) mod first;
pub mod load;
pub mod manifest;
mod resident;
pub mod save;
pub mod wire;

pub use file::digest_in;
pub use load::{LoadError, learn_cpu_in, load, load_branch, load_in};
pub use resident::resident_bytes;
pub use save::{SaveError, SaveReport, save, save_branch, save_in};

/// An immutable snapshot of a machine.
#[derive(Debug)]
pub struct Image {
    id: ImageId,
    cpu: ImageCpu,
    state: MachineState,
    class: Class,
    regions: Vec<ImageRegion>,
    identity_page: Option<GuestAddress>,
    depth: u32,
    /// Digests of the known ancestor images, nearest first.
    parents: Vec<Digest>,
    digest: OnceLock<Digest>,
    /// The extents that children touch first, if they were recorded before the image was hashed.
    working_set: OnceLock<Vec<WorkingSetRun>>,
    wire: OnceLock<Vec<u8>>,
    /// The manifest, once the image has been hashed. Locked while it is being hashed.
    manifest: Mutex<Option<Arc<Manifest>>>,
    /// The host image that backs it, if some of its memory came, or is still to come, from other hosts.
    host_image: Option<Arc<HostImage>>,
    dependents: Dependents,
}

/// One region of an image.
#[derive(Clone, Debug)]
pub struct ImageRegion {
    kind: RegionKind,
    map: ExtentMap,
    layers: Vec<Arc<Layer>>,
}

/// A memfd of the region's size, of which the map uses some extents.
#[derive(Debug)]
pub struct Layer {
    memfd: File,
    /// The same memfd, opened read-only when first needed.
    read_only: OnceLock<File>,
    /// Residency bitmap, if the layer's pages are fetched from other hosts.
    presence: Option<Arc<Presence>>,
}

/// Maximum number of ancestors that an image records.
const PARENTS_MAX: usize = 64;

impl Image {
    /// The image of a first parent: the memfds that it ran on, one for each region, and the maps over them.
    pub(crate) fn first(
        cpu: ImageCpu,
        state: MachineState,
        class: Class,
        maps: Vec<ExtentMap>,
        memfds: Vec<File>,
        identity_page: Option<GuestAddress>,
    ) -> Self {
        let region = |(((kind, _), map), memfd)| ImageRegion::new(kind, map, vec![Arc::new(Layer::new(memfd))]);
        let regions = class.regions().into_iter().zip(maps).zip(memfds).map(region).collect();
        Self::new(cpu, state, class, regions, identity_page, None)
    }

    /// The image of a machine that is backed by `base`: a new layer for each region, and maps over all layers.
    pub(crate) fn branched(
        base: &Self,
        cpu: ImageCpu,
        state: MachineState,
        maps: Vec<ExtentMap>,
        layers: Vec<File>,
        identity_page: Option<GuestAddress>,
    ) -> Self {
        let region = |((base, map), layer): ((&ImageRegion, _), _)| base.with_layer(map, Arc::new(Layer::new(layer)));
        let regions = base.regions.iter().zip(maps).zip(layers).map(region).collect();
        Self::new(cpu, state, base.class, regions, identity_page, Some(base))
    }

    pub(crate) fn new(
        cpu: ImageCpu,
        state: MachineState,
        class: Class,
        regions: Vec<ImageRegion>,
        identity_page: Option<GuestAddress>,
        parent: Option<&Self>,
    ) -> Self {
        let nearest = parent.and_then(|parent| parent.digest.get().copied());
        let further = parent.map_or(&[][..], |parent| &parent.parents);
        let parents = nearest.into_iter().chain(further.iter().copied()).take(PARENTS_MAX).collect();
        let depth = parent.map_or(0, |parent| parent.depth + 1);
        let host_image = parent.and_then(|parent| parent.host_image.clone());
        let id = ImageId::from_uuid(Uuid::now_v7());
        Self {
            id,
            cpu,
            state,
            class,
            regions,
            identity_page,
            depth,
            parents,
            digest: OnceLock::new(),
            working_set: OnceLock::new(),
            wire: OnceLock::new(),
            manifest: Mutex::default(),
            host_image,
            dependents: Dependents::default(),
        }
    }

    /// Creates an image backed by a host image, which need not be resident yet.
    pub(crate) fn arriving(
        host_image: &Arc<HostImage>,
        cpu: ImageCpu,
        state: MachineState,
        class: Class,
        regions: Vec<ImageRegion>,
    ) -> Self {
        let head = host_image.head();
        Self {
            id: ImageId::from_uuid(Uuid::now_v7()),
            cpu,
            state,
            class,
            regions,
            identity_page: head.identity_page,
            depth: u32::try_from(head.parents.len()).unwrap_or(u32::MAX),
            parents: head.parents.clone(),
            digest: OnceLock::from(host_image.digest()),
            working_set: OnceLock::from(head.working_set.clone()),
            wire: OnceLock::new(),
            manifest: Mutex::default(),
            host_image: Some(Arc::clone(host_image)),
            dependents: Dependents::default(),
        }
    }

    /// The host image that backs it, if its memory came from other hosts.
    #[must_use]
    pub fn host_image(&self) -> Option<&Arc<HostImage>> {
        self.host_image.as_ref()
    }

    /// Returns the backing host image, or `None` if there is none or it has settled (is fully resident).
    #[must_use]
    pub fn unsettled(&self) -> Option<&Arc<HostImage>> {
        self.host_image.as_ref().filter(|host_image| !host_image.is_settled())
    }

    /// The partially resident layers: region, and the layer's number within it.
    pub(crate) fn arriving_layers(&self) -> Vec<(u8, u16)> {
        let of_region = |(region, of): (u8, &ImageRegion)| {
            let arriving = (0..).zip(&of.layers).filter(|(_, layer)| !layer.is_whole());
            arriving.map(|(number, _)| (region, number)).collect::<Vec<_>>()
        };
        (0..).zip(&self.regions).flat_map(of_region).collect()
    }

    /// Records which extents children touch first, for hosts that will fetch the image from here. Only the first record counts,
    /// and only if the image has not been hashed: the record is part of its digest.
    pub fn record_working_set(&self, runs: Vec<WorkingSetRun>) {
        self.working_set.set(runs).unwrap_or_default();
    }

    /// The extents that children touch first, as far as known.
    #[must_use]
    pub fn working_set(&self) -> &[WorkingSetRun] {
        self.working_set.get().map_or(&[], Vec::as_slice)
    }

    /// The image's ID, which is its name on this node.
    #[must_use]
    pub fn id(&self) -> ImageId {
        self.id
    }

    /// The image's digest, which is its name on all nodes. `None` until it has been hashed.
    #[must_use]
    pub fn digest(&self) -> Option<Digest> {
        self.digest.get().copied()
    }

    /// The machine class that a shell (a pre-built VM) must have to become a child of this image.
    #[must_use]
    pub fn class(&self) -> Class {
        self.class
    }

    /// The CPU on which the image was made.
    #[must_use]
    pub fn cpu(&self) -> &CpuProfile {
        &self.cpu.profile
    }

    /// Number of branches between this image and the first parent. A loaded image counts only the ancestors that had a digest
    /// when it was branched.
    #[must_use]
    pub fn depth(&self) -> u32 {
        self.depth
    }

    /// Its regions: RAM by guest address, then its disk.
    #[must_use]
    pub fn regions(&self) -> &[ImageRegion] {
        &self.regions
    }

    /// Address of the page in which a child finds its machine ID.
    #[must_use]
    pub fn identity_page(&self) -> Option<GuestAddress> {
        self.identity_page
    }

    /// Decodes an image in a worker, to which the node has sent it.
    pub(crate) fn received(cpu: ImageCpu, wire: WireImage, layers: Vec<OwnedFd>) -> Result<Self, BadWireImage> {
        let class = Class::try_from(wire.class)?;
        let state = MachineState::decode(&wire.state)?;
        let due = class.regions();
        if due.len() != wire.regions.len() {
            return Err(BadWireImage::Regions { due: due.len(), there: wire.regions.len() });
        }
        let mut layers = layers.into_iter();
        let mut regions = Vec::with_capacity(due.len());
        for ((kind, bytes), (map, count)) in due.into_iter().zip(wire.regions) {
            check_map(&map, bytes, usize::from(count))?;
            let own: Vec<_> = layers.by_ref().take(usize::from(count)).map(|fd| Arc::new(Layer::new(File::from(fd)))).collect();
            if own.len() != usize::from(count) {
                return Err(BadWireImage::Layers);
            }
            regions.push(ImageRegion::new(kind, map, own));
        }
        if layers.next().is_some() {
            return Err(BadWireImage::Layers);
        }
        Ok(Self::new(cpu, state, class, regions, wire.identity_page, None))
    }

    /// Returns the encoded [`WireImage`] that a worker needs to fork this image.
    pub(crate) fn wire(&self) -> &[u8] {
        self.wire.get_or_init(|| {
            let regions = self.regions.iter().map(|region| (region.map.clone(), region.next_layer().0)).collect();
            let state = self.state.encode();
            let wire = WireImage { class: self.class.into(), state, identity_page: self.identity_page, regions };
            postcard::to_stdvec(&wire).expect("plain data")
        })
    }

    /// Registers a dependent to be notified when this image is dropped.
    pub(crate) fn notify_on_drop(&self, dependent: Weak<dyn Dependent>) {
        self.dependents.add(dependent);
    }

    /// Read-only descriptors of its layers, in the order of its regions.
    pub(crate) fn read_only_layers(&self) -> io::Result<Vec<&File>> {
        self.regions.iter().flat_map(|region| &region.layers).map(|layer| layer.read_only()).collect()
    }

    /// Seals this image's own layers, and ensures that no writable mapping of them exists.
    pub(crate) fn seal_for_mapping(&self) -> io::Result<()> {
        self.regions
            .iter()
            .filter_map(|region| region.layers.last())
            .try_for_each(|layer| memfd::seal_for_mapping(&layer.memfd))
    }

    /// Seals the layers that were made for this image.
    pub(crate) fn seal(&self) -> io::Result<()> {
        self.regions.iter().try_for_each(ImageRegion::seal)
    }

    pub(crate) fn state(&self) -> &MachineState {
        &self.state
    }

    /// Bytes of memory in the layers that were made for this image, without those of its parents.
    ///
    /// # Errors
    /// If `fstat` fails.
    pub fn own_bytes(&self) -> io::Result<u64> {
        self.regions.iter().filter_map(|region| region.layers.last()).map(|layer| memfd::stored_bytes(&layer.memfd)).sum()
    }

    /// Bytes of memory in all its layers.
    ///
    /// # Errors
    /// If `fstat` fails.
    pub fn stored_bytes(&self) -> io::Result<u64> {
        self.regions.iter().flat_map(|region| &region.layers).map(|layer| memfd::stored_bytes(&layer.memfd)).sum()
    }
}

/// Why an image that came over a channel is invalid.
#[derive(Debug, Error)]
pub(crate) enum BadWireImage {
    #[error(transparent)]
    Class(#[from] VcpuCountError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error("the image has {there} regions, expected {due}")]
    Regions { due: usize, there: usize },
    #[error("a region's extent map has {there} extents, expected {due}")]
    Extents { due: u64, there: u64 },
    #[error("a region's extent map does not match the layers provided")]
    Layers,
}

/// Checks that a received map fits its region and refers only to existing layers.
pub(crate) fn check_map(map: &ExtentMap, region_bytes: u64, layer_count: usize) -> Result<(), BadWireImage> {
    let (due, there) = (region_bytes.div_ceil(EXTENT_SIZE), u64::from(map.extent_count()));
    if due != there {
        return Err(BadWireImage::Extents { due, there });
    }
    if map.used_layers().last().is_some_and(|last| usize::from(last.0) >= layer_count) {
        return Err(BadWireImage::Layers);
    }
    Ok(())
}

impl ImageRegion {
    /// A region with these layers. The map uses no others.
    pub(crate) fn new(kind: RegionKind, map: ExtentMap, layers: Vec<Arc<Layer>>) -> Self {
        assert!(map.used_layers().last().is_none_or(|last| usize::from(last.0) < layers.len()));
        Self { kind, map, layers }
    }

    /// The region's kind: RAM with its guest address, or the disk.
    #[must_use]
    pub fn kind(&self) -> RegionKind {
        self.kind
    }

    /// Map from extents to layers.
    #[must_use]
    pub fn map(&self) -> &ExtentMap {
        &self.map
    }

    /// Its layers, in the order in which the map numbers them.
    #[must_use]
    pub fn layers(&self) -> &[Arc<Layer>] {
        &self.layers
    }

    /// The runs whose layer is only partially resident.
    pub(crate) fn arriving_runs(&self) -> impl Iterator<Item = std::ops::Range<u32>> {
        let is_arriving = |source| matches!(source, Source::Layer(layer) if !self.layers[usize::from(layer.0)].is_whole());
        self.map.runs().iter().filter(move |run| is_arriving(run.source)).map(types::Run::extents)
    }

    /// Reads some bytes of one extent, if they are resident. Returns whether they were.
    #[must_use]
    pub fn read_at(&self, offset: u64, bytes: &mut [u8]) -> bool {
        let extent = ExtentIndex(u32::try_from(offset / EXTENT_SIZE).expect("at most 32 GiB"));
        match self.map.source_of(extent) {
            None => false,
            Some(Source::Zero) => {
                bytes.fill(0);
                true
            }
            Some(Source::Layer(layer)) => self.layers[usize::from(layer.0)].read_at(offset, bytes),
        }
    }

    /// Index that the next layer will get.
    pub(crate) fn next_layer(&self) -> LayerIndex {
        LayerIndex(u16::try_from(self.layers.len()).expect("the open file limit keeps the layer count below 2^16"))
    }

    /// The region with `layer` on top and `map` over all layers. Layers that the map no longer uses are dropped; the new one
    /// stays, used or not, since it is the image's own.
    pub(crate) fn with_layer(&self, map: ExtentMap, layer: Arc<Layer>) -> Self {
        let new = self.next_layer();
        let mut kept = map.used_layers();
        if kept.last() != Some(&new) {
            kept.push(new);
        }
        let renumber: BTreeMap<LayerIndex, LayerIndex> = kept.iter().copied().zip((0..).map(LayerIndex)).collect();
        let layers = kept.iter().map(|index| Arc::clone(self.layers.get(usize::from(index.0)).unwrap_or(&layer))).collect();
        Self { kind: self.kind, map: map.renumbered(|index| renumber[&index]), layers }
    }

    /// The pieces of memory that a child maps.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = Piece<'_>> {
        self.map.runs().iter().map(|run| Piece {
            bytes: run.bytes(),
            content: match run.source {
                Source::Zero => Content::Zero,
                Source::Layer(layer) => Content::Private(self.layers[usize::from(layer.0)].memfd.as_fd()),
            },
        })
    }

    /// Seals the top layer.
    pub(crate) fn seal(&self) -> io::Result<()> {
        self.layers.last().map_or(Ok(()), |layer| memfd::seal(&layer.memfd))
    }
}

impl Layer {
    pub(crate) fn new(memfd: File) -> Self {
        Self { memfd, read_only: OnceLock::new(), presence: None }
    }

    /// Creates a layer whose pages are still being fetched from other hosts.
    pub(crate) fn arriving(memfd: File, presence: Arc<Presence>) -> Self {
        Self { memfd, read_only: OnceLock::new(), presence: Some(presence) }
    }

    /// Whether the layer is permanently and fully resident.
    pub(crate) fn is_whole(&self) -> bool {
        self.presence.as_ref().is_none_or(|presence| presence.is_settled())
    }

    /// Whether all of these extents are resident now.
    pub(crate) fn has_all(&self, extents: std::ops::Range<u32>) -> bool {
        self.presence.as_ref().is_none_or(|presence| presence.has_all(extents))
    }

    /// Reads some bytes of an extent, if it is fully resident. Returns whether it was.
    fn read_at(&self, offset: u64, bytes: &mut [u8]) -> bool {
        let extent = ExtentIndex(u32::try_from(offset / EXTENT_SIZE).expect("at most 32 GiB"));
        self.while_resident(extent, || self.memfd.read_exact_at(bytes, offset)).unwrap_or(false)
    }

    /// Calls `read` and returns whether the extent stayed resident throughout: it may have been evicted and fetched again.
    fn while_resident(&self, extent: ExtentIndex, read: impl FnOnce() -> io::Result<()>) -> io::Result<bool> {
        let look = || (self.presence.as_ref().map(|presence| presence.evictions()), self.has_all(extent.0..extent.0 + 1));
        let before = look();
        if !before.1 {
            return Ok(false);
        }
        read()?;
        Ok(look() == before)
    }

    /// Reads an extent, if it is fully resident. Returns whether it was. Never creates a page.
    pub(crate) fn read_extent(&self, extent: ExtentIndex, buffer: &mut [u8; EXTENT_LEN]) -> io::Result<bool> {
        self.while_resident(extent, || self.memfd.read_exact_at(buffer, extent.byte_offset()))
    }

    /// A read-only descriptor, for workers.
    pub(crate) fn read_only(&self) -> io::Result<&File> {
        if let Some(file) = self.read_only.get() {
            return Ok(file);
        }
        // A memfd has no path of its own, but its descriptor has one.
        let file = File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&self.memfd)))?;
        Ok(self.read_only.get_or_init(|| file))
    }

    pub(crate) fn memfd(&self) -> &File {
        &self.memfd
    }
}
