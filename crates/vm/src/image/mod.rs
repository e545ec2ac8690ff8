//! Images: immutable snapshots of a machine at one instant.
//!
//! An image is a [`MachineState`], a [`Disk`] if its class has one, and for each region of RAM an [`ExtentMap`] over sealed
//! memfds, its layers, and perhaps some loose pages. Images share layers with the images they were branched from; a layer lives as long as the last image
//! that uses it.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use thiserror::Error;
use types::manifest::WorkingSetRun;
use types::{CpuProfile, Digest, EXTENT_SIZE, ExtentIndex, ExtentMap, GuestAddress, Head, ImageId, Manifest};
use uuid::Uuid;

use crate::class::{Class, VcpuCountError};
use crate::cpu::ImageCpu;
use crate::disk::{Cache, Disk, Volume};
use crate::host_image::HostImage;
use crate::memfd;
use crate::state::{MachineState, StateError};
use assembly::{Assembly, Incomplete};
use checked::Checked;
use dependent::{Dependent, Dependents};
use patched::Patched;
use usual_writes::UsualWrites;
use wire::WireImage;

pub(crate) mod assembly;
pub(crate) mod changes;
pub(crate) mod checked;
pub(crate) mod copier_link;
pub(crate) mod dependent;
mod disk_cache;
pub(crate) mod first;
mod hashing;
mod layer;
pub mod load;
pub(crate) mod loose;
pub mod manifest;
mod parallel;
pub(crate) mod patch;
pub(crate) mod patched;
mod plan;
mod provisional;
mod region;
mod resident;
pub mod save;
pub(crate) mod sent_patch;
pub(crate) mod unchanged;
pub(crate) mod usual_writes;
mod volumes;
pub mod wire;

pub use crate::state::RESTRICTIONS_SIZE_MAX;
pub use checked::{LoadError, class_of, restrictions_of, volumes_of};
pub use layer::Layer;
pub use load::load;
pub use plan::Policy;
pub use provisional::{Nonce, Provisional};
pub use region::ImageRegion;
pub use resident::resident_bytes;
pub use save::{SaveError, save};
pub use sent_patch::{SentPatch, SentPatchError};

/// An immutable snapshot of a machine.
#[derive(Debug)]
pub struct Image {
    id: ImageId,
    cpu: ImageCpu,
    state: MachineState,
    class: Class,
    regions: Vec<ImageRegion>,
    disk: Option<Disk>,
    /// It exists while the image has children or prepared workers.
    disk_cache: Mutex<Weak<Cache>>,
    /// The volumes that `state` lists, once they have been opened.
    volumes: OnceLock<Vec<Volume>>,
    identity_page: Option<GuestAddress>,
    depth: u32,
    /// Digests of the known ancestor images, nearest first.
    parents: Vec<Digest>,
    /// IDs of the ancestor images on this node: the nearest few, and the oldest.
    ancestor_ids: Vec<ImageId>,
    /// For a branch that was opened on top of an earlier branch of its machine: the first image in that chain.
    series: Option<ImageId>,
    /// The working set of the nearest ancestor that has one.
    inherited_working_set: Vec<WorkingSetRun>,
    digest: DigestCell,
    /// The manifest by which other nodes have opened the image before it was hashed.
    provisional: OnceLock<Provisional>,
    /// The extents that children touch first, if they were recorded before the image was hashed.
    working_set: OnceLock<Vec<WorkingSetRun>>,
    wire: OnceLock<Vec<u8>>,
    /// The manifest, once the image has been hashed.
    manifest: OnceLock<Arc<Manifest>>,
    /// Held while the image is being hashed.
    hashing: Mutex<()>,
    /// The host image that backs this image, if any of its memory is or was fetched from other hosts.
    host_image: Option<Arc<HostImage>>,
    /// Whether the image was opened from a head, rather than frozen on this node.
    is_opened: bool,
    /// The assembly of the top layers, if the image was put to use before they were complete.
    assembly: Option<Arc<Assembly>>,
    /// Set if children start from another image and a patch. The regions have the same content, for all other uses.
    patched: Option<Patched>,
    /// The file that keeps the translated code of its children.
    pub(crate) code_path: OnceLock<PathBuf>,
    pub(crate) usual_writes: UsualWrites,
    dependents: Dependents,
}

/// The digest of an image, once it is known. It may outlive the image.
pub type DigestCell = Arc<OnceLock<Digest>>;

/// Maximum number of ancestors that an image records.
const PARENTS_MAX: usize = 64;
const ANCESTOR_IDS_MAX: usize = 4;

impl Image {
    /// Creates the image of a first parent (a booted machine) from the memfds that it ran on and their extent maps, one per
    /// region.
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

    /// Creates an image. `parent` is the image that its machine was forked from.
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
        let mut parents: Vec<Digest> = nearest.into_iter().chain(further.iter().copied()).collect();
        if parents.len() > PARENTS_MAX {
            // Keep the oldest ancestor: it is usually the template, whose memory a resumed machine shares.
            parents.remove(PARENTS_MAX - 1);
        }
        let depth = parent.map_or(0, |parent| parent.depth + 1);
        let host_image = parent.and_then(|parent| parent.host_image.clone());
        let id = ImageId::from_uuid(Uuid::now_v7());
        Self {
            id,
            cpu,
            state,
            class,
            regions,
            disk: None,
            disk_cache: Mutex::default(),
            volumes: OnceLock::new(),
            identity_page,
            depth,
            parents,
            ancestor_ids: parent.map(Self::ids_for_descendant).unwrap_or_default(),
            series: None,
            inherited_working_set: parent.map(|parent| parent.likely_touches().to_vec()).unwrap_or_default(),
            digest: Arc::default(),
            provisional: OnceLock::new(),
            working_set: OnceLock::new(),
            wire: OnceLock::new(),
            manifest: OnceLock::new(),
            hashing: Mutex::default(),
            host_image,
            is_opened: false,
            assembly: None,
            patched: None,
            code_path: OnceLock::new(),
            usual_writes: UsualWrites::default(),
            dependents: Dependents::default(),
        }
    }

    /// Creates the image that `head` describes, from the store or from another node. With a host image, its memory need not be
    /// resident yet.
    pub(crate) fn opened(
        (digest, head): (Digest, &Head),
        Checked { class, state, kept }: Checked,
        regions: Vec<ImageRegion>,
        host_image: Option<Arc<HostImage>>,
    ) -> Self {
        let cpu = ImageCpu::new(head.cpu.clone(), head.cpuid.clone(), kept);
        Self {
            depth: u32::try_from(head.parents.len()).unwrap_or(u32::MAX),
            parents: head.parents.clone(),
            digest: match &host_image {
                Some(host_image) => host_image.image_digest(),
                None => Arc::new(OnceLock::from(digest)),
            },
            is_opened: true,
            working_set: OnceLock::from(head.working_set.clone()),
            host_image,
            ..Self::new(cpu, state, class, regions, head.identity_page, None)
        }
    }

    fn ids_for_descendant(&self) -> Vec<ImageId> {
        let mut ids = [&[self.id], &self.ancestor_ids[..]].concat();
        if ids.len() > ANCESTOR_IDS_MAX {
            ids.remove(ANCESTOR_IDS_MAX - 1);
        }
        ids
    }

    /// Records the image whose memory an opened image shares.
    pub(crate) fn with_base(self, base: Option<&Self>) -> Self {
        let Some(base) = base else { return self };
        let (ancestor_ids, series) = match base.digest() {
            Some(digest) if self.parents.contains(&digest) => (base.ids_for_descendant(), None),
            _ => (base.ancestor_ids.clone(), Some(base.series())),
        };
        Self { ancestor_ids, series, inherited_working_set: base.likely_touches().to_vec(), ..self }
    }

    /// Returns the digests of the ancestors, nearest first, if the image was opened without sharing the memory of any other.
    #[must_use]
    pub fn unshared_ancestors(&self) -> &[Digest] {
        let is_unshared = self.is_opened && self.ancestor_ids.is_empty() && self.series.is_none();
        if is_unshared { &self.parents } else { &[] }
    }

    /// Returns the ID of the oldest ancestor whose memory the image shares.
    #[must_use]
    pub fn shared_ancestor(&self) -> Option<ImageId> {
        self.ancestor_ids.last().copied()
    }

    /// Returns the ID of the first image in a series of branches from another node. Any other image is its own series.
    pub(crate) fn series(&self) -> ImageId {
        self.series.unwrap_or(self.id)
    }

    pub(crate) fn ancestor_ids(&self) -> &[ImageId] {
        &self.ancestor_ids
    }

    /// Sets the disk of a new image.
    pub(crate) fn with_disk(self, disk: Option<Disk>) -> Self {
        Self { disk, ..self }
    }

    /// Marks a new image as one whose memory is still being copied.
    pub(crate) fn with_assembly(self, assembly: Arc<Assembly>) -> Self {
        Self { assembly: Some(assembly), ..self }
    }

    pub(crate) fn assembly(&self) -> Option<&Arc<Assembly>> {
        self.assembly.as_ref()
    }

    /// Waits until the image's memory has been copied from its machine.
    pub(crate) fn wait_for_copy(&self) -> Result<(), Incomplete> {
        self.assembly.as_ref().map_or(Ok(()), |assembly| assembly.wait())
    }

    /// Whether a child only has to map the image's layers, and needs no page faults served.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        let is_plain =
            |region: &ImageRegion| region.loose.extent_count() == 0 && region.layers.iter().all(|layer| layer.is_whole());
        self.unsettled().is_none() && self.regions.iter().all(is_plain)
    }

    /// Returns the image's disk, if its class has one.
    #[must_use]
    pub fn disk(&self) -> Option<&Disk> {
        self.disk.as_ref()
    }

    /// Returns the host image that backs this image, if its memory is or was fetched from other hosts.
    #[must_use]
    pub fn host_image(&self) -> Option<&Arc<HostImage>> {
        self.host_image.as_ref()
    }

    /// Returns the host image that was opened together with this image. A branch has none of its own.
    #[must_use]
    pub fn own_host_image(&self) -> Option<&Arc<HostImage>> {
        self.host_image.as_ref().filter(|_| self.is_opened)
    }

    /// Returns the backing host image, or `None` if there is none or it has settled (is fully resident).
    #[must_use]
    pub fn unsettled(&self) -> Option<&Arc<HostImage>> {
        self.host_image.as_ref().filter(|host_image| !host_image.is_settled())
    }

    /// Returns the region index and layer index of each layer that is only partially resident.
    pub(crate) fn arriving_layers(&self) -> Vec<(u8, u16)> {
        let of_region = |(region, of): (u8, &ImageRegion)| {
            let arriving = (0..).zip(&of.layers).filter(|(_, layer)| layer.is_arriving());
            arriving.map(|(number, _)| (region, number)).collect::<Vec<_>>()
        };
        (0..).zip(&self.regions).flat_map(of_region).collect()
    }

    /// Records which extents children touch first, so that other hosts can prefetch them. Only the first call counts.
    /// The record reaches the manifest only if the image has not been hashed yet, because the digest covers it.
    pub fn record_working_set(&self, runs: Vec<WorkingSetRun>) {
        self.working_set.set(runs).unwrap_or_default();
    }

    /// Returns the extents that children touch first. Empty if no working set is known.
    #[must_use]
    pub fn working_set(&self) -> &[WorkingSetRun] {
        self.working_set.get().map_or(&[], Vec::as_slice)
    }

    /// Returns the working set. A branch has none, but its children touch much the same extents as those of its template.
    #[must_use]
    pub fn likely_touches(&self) -> &[WorkingSetRun] {
        Some(self.working_set()).filter(|own| !own.is_empty()).unwrap_or(&self.inherited_working_set)
    }

    /// Returns the extents that a branch's machine had written since its last freeze, or none if there are more than `most`.
    #[must_use]
    pub fn last_changes(&self, most: u32) -> Vec<WorkingSetRun> {
        let mut runs = Vec::new();
        for (number, region) in (0u8..).zip(&self.regions).filter(|(_, region)| region.layers().len() > 1) {
            let mut changed = region.own_extents();
            if self.is_patch() {
                changed.extend(manifest::ranges(region.loose.extents().map(|(extent, _)| extent.0)));
            }

            runs.extend(changed.into_iter().map(|extents| WorkingSetRun {
                region: number,
                start: ExtentIndex(extents.start),
                count: extents.end - extents.start,
            }));
        }
        if runs.iter().map(|run| run.count).sum::<u32>() > most { Vec::new() } else { runs }
    }

    /// Returns the ID that identifies the image on this node only.
    #[must_use]
    pub fn id(&self) -> ImageId {
        self.id
    }

    /// Returns the content digest that identifies the image on all nodes. `None` until the image has been hashed.
    #[must_use]
    pub fn digest(&self) -> Option<Digest> {
        self.digest.get().copied()
    }

    /// Returns the cell that has the image's digest as soon as the image has been hashed.
    #[must_use]
    pub fn digest_cell(&self) -> DigestCell {
        Arc::clone(&self.digest)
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

    /// Number of branch operations between this image and the originally booted machine. For an image from the store, only
    /// ancestors that had a digest at the time of the branch are counted.
    #[must_use]
    pub fn depth(&self) -> u32 {
        self.depth
    }

    /// Returns the image's regions of RAM, in order of guest address. In a manifest, the disk follows them.
    #[must_use]
    pub fn regions(&self) -> &[ImageRegion] {
        &self.regions
    }

    /// Returns the region that contains a guest address, and the offset in it.
    fn locate(&self, address: GuestAddress) -> Option<(usize, u64)> {
        region::locate(&self.regions, address)
    }

    /// Reads bytes that lie within one extent. Returns `false` if they are outside RAM or not resident.
    pub(crate) fn read_ram(&self, address: GuestAddress, bytes: &mut [u8]) -> bool {
        self.locate(address).is_some_and(|(region, offset)| self.regions[region].read_at(offset, bytes))
    }

    /// Guest address of the page from which a child reads its machine ID.
    #[must_use]
    pub fn identity_page(&self) -> Option<GuestAddress> {
        self.identity_page
    }

    /// Rebuilds an image in a worker from the description and layer descriptors that the node sent.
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
            postcard::to_vec(&wire).expect("plain data")
        })
    }

    /// Registers a dependent to be notified when this image is dropped.
    pub(crate) fn notify_on_drop(&self, dependent: Weak<dyn Dependent>) {
        self.dependents.add(dependent);
    }

    /// Returns a read-only file descriptor for each layer (memfd) of the image, ordered by region.
    pub(crate) fn read_only_layers(&self) -> io::Result<Vec<&File>> {
        self.regions.iter().flat_map(|region| &region.layers).map(|layer| layer.read_only()).collect()
    }

    /// Seals the top layer of each region, the one created for this image, against further writes.
    pub(crate) fn seal(&self) -> io::Result<()> {
        self.regions.iter().try_for_each(ImageRegion::seal)
    }

    pub(crate) fn state(&self) -> &MachineState {
        &self.state
    }

    /// Returns the restrictions that the image was [frozen with](crate::pool::Jailed::freeze_with).
    #[must_use]
    pub fn restrictions(&self) -> &[u8] {
        &self.state.restrictions
    }

    /// Bytes of memory in the layers or the patch that were made for this image, without those of its parents.
    ///
    /// # Errors
    /// If `fstat` fails.
    pub fn own_bytes(&self) -> io::Result<u64> {
        let layers = self.regions.iter().filter_map(|region| region.layers.last());
        layers.map(|layer| memfd::stored_bytes(layer.memfd())).chain([self.patched_bytes()]).sum()
    }

    /// Bytes of memory in all of the image's layers, including those shared with its ancestors.
    ///
    /// # Errors
    /// If `fstat` fails.
    pub fn stored_bytes(&self) -> io::Result<u64> {
        let layers = self.regions.iter().flat_map(|region| &region.layers);
        layers.map(|layer| memfd::stored_bytes(layer.memfd())).chain([self.patched_bytes()]).sum()
    }
}

/// Reason why an image that a worker received from the node is invalid.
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
    #[error("a region's extent map does not match the memory layers sent with the image")]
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
