//! The engine's table of images, in which memory is a cache of the store.
//!
//! ```text
//!                first fork                    second child
//! closed ─────────────────────▶ open, lazy ─────────────────────▶ open, resident (hot)
//!    ▲                              │                                  │
//!    └──────────────────────────────┴──── idle, or memory is short ────┘
//! ```
//!
//! An image that is not in the store, such as a branch, stays open until it is removed. A *retained* one has been removed, and
//! serves only as the base of later branches.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use store::{Store, StoredImage};
use types::{CpuProfile, Digest, Head, ImageId, MachineId, Tenant};
use uuid::Uuid;
use vm::Class;
use vm::image::Image;

use super::{Machine, State};
use crate::engine::{EngineError, ErrorKind, ImageFacts};
use crate::fitness::Fitness;
use crate::pager::Handle;
use crate::storage::IdleTimeouts;

/// Number of children from which a stored image is made fully resident. An image with one child reads only what that needs.
const HOT_CHILDREN: u64 = 2;

/// An image of the engine. It is open, or stored, or both.
#[derive(Clone)]
pub(super) struct KnownImage {
    pub(super) id: ImageId,
    pub(super) tenant: Tenant,
    /// The machine of this node that the image was frozen from.
    pub(super) machine: Option<MachineId>,
    /// Number of pages, from the first work page, that hold the test pattern, if a built-in guest wrote one.
    pub(super) pattern_pages: Option<u64>,
    pub(super) open: Option<Arc<Image>>,
    /// The image in the store. Use it through [`StoredImage::reopen`], so that a closed image keeps no hash pages in memory.
    pub(super) stored: Option<Arc<StoredImage>>,
    /// Whether the image has been removed, and is kept only as a base.
    pub(super) is_retained: bool,
    /// Number of children that were forked since the image was opened.
    pub(super) children: u64,
    /// Time at which the image was last seen in use.
    pub(super) used: Instant,
    pub(super) class: Class,
    /// Size of the RAM and the disk without zeros, in bytes.
    pub(super) data_bytes: u64,
    ram_bytes: u64,
    depth: u32,
    cpu: CpuProfile,
    pub(super) volumes: Vec<types::volume::Mount>,
    egress: Option<api::wire::Egress>,
}

impl KnownImage {
    /// Describes an open image.
    pub(super) fn new(image: Arc<Image>, tenant: Tenant, pattern_pages: Option<u64>) -> Self {
        let ram_bytes = image.ram_data_bytes();
        Self {
            id: image.id(),
            tenant,
            machine: None,
            pattern_pages,
            stored: None,
            is_retained: false,
            children: 0,
            used: Instant::now(),
            class: image.class(),
            data_bytes: ram_bytes + image.disk().map_or(0, vm::disk::Disk::data_bytes),
            ram_bytes,
            depth: image.depth(),
            cpu: image.cpu().clone(),
            volumes: image.mounts().to_vec(),
            egress: crate::egress::decode(image.restrictions()),
            open: Some(image),
        }
    }

    /// Describes a stored image that is not open.
    pub(super) fn closed(stored: &StoredImage, class: Class) -> Self {
        let head = stored.head();
        Self {
            id: ImageId::from_uuid(Uuid::now_v7()),
            tenant: stored.tenant().clone(),
            machine: None,
            pattern_pages: None,
            open: None,
            stored: Some(stored.reopen()),
            is_retained: false,
            children: 0,
            used: Instant::now(),
            class,
            data_bytes: head.data_bytes(),
            ram_bytes: head.ram_data_bytes(),
            depth: u32::try_from(head.parents.len()).unwrap_or(u32::MAX),
            cpu: head.cpu.clone(),
            volumes: vm::image::volumes_of(head),
            egress: crate::egress::decode(&vm::image::restrictions_of(head)),
        }
    }

    /// Whether the image has had several children since it was opened.
    pub(super) fn is_hot(&self) -> bool {
        self.children >= HOT_CHILDREN
    }

    pub(super) fn digest(&self) -> Option<Digest> {
        self.stored.as_ref().map(|stored| stored.digest()).or_else(|| self.open.as_ref()?.digest())
    }

    /// Describes the damage that keeps the image from being forked. A fully resident image needs the store only for its disk.
    pub(super) fn damage(&self) -> Option<String> {
        let is_resident = self.open.as_ref().is_some_and(|image| image.unsettled().is_none() && image.disk().is_none());
        self.stored.as_ref().filter(|_| !is_resident)?.damage()
    }

    pub(super) fn fitness(&self) -> Fitness {
        match (&self.stored, self.open.as_ref().and_then(|image| image.unsettled())) {
            (Some(_), _) if self.damage().is_some() => Fitness::of(false, true),
            (None, Some(host_image)) => Fitness::of(host_image.stored().is_some(), host_image.failed().is_some()),
            _ => Fitness::of(true, false),
        }
    }

    pub(super) fn facts(&self) -> Result<ImageFacts, EngineError> {
        let bytes = |measure: fn(&Image) -> std::io::Result<u64>| {
            self.open.as_deref().map_or(Ok(0), measure).map_err(|error| EngineError {
                kind: ErrorKind::Internal,
                message: format!("cannot read the size of image {}: {error}", self.id),
                remedy: "check the kernel log for the cause".to_owned(),
            })
        };
        Ok(ImageFacts {
            id: self.id,
            digest: self.digest(),
            tenant: self.tenant.clone(),
            class: self.class,
            depth: self.depth,
            own_bytes: bytes(Image::own_bytes)?,
            stored_bytes: bytes(Image::stored_bytes)?,
            ram_bytes: self.ram_bytes,
            is_patch: self.open.as_ref().is_some_and(|image| image.is_patch()),
            verifiable: self.pattern_pages.is_some(),
            cpu: self.cpu.clone(),
            volumes: self.volumes.clone(),
            egress: self.egress.clone(),
        })
    }
}

impl State {
    /// Returns the best copy of an image, if its fitness is at least `least`. Of equal copies, an open one is best.
    pub(super) fn best_copy(&self, tenant: &Tenant, digest: Digest, least: Fitness) -> Option<KnownImage> {
        let copies = self.images.values().filter(|known| known.digest() == Some(digest) && known.tenant == *tenant);
        let copies = copies.filter(|known| !known.is_retained);
        copies.max_by_key(|known| (known.fitness(), known.open.is_some())).filter(|known| known.fitness() >= least).cloned()
    }

    /// Returns the image that this node has frozen and offered by a provisional digest.
    pub(super) fn provisional_copy(&self, tenant: &Tenant, digest: Digest) -> Option<KnownImage> {
        let mut listed = self.images.values().filter(|known| !known.is_retained && known.tenant == *tenant);
        listed.find(|known| known.open.as_ref().is_some_and(|image| image.provisional(digest).is_some())).cloned()
    }

    /// Returns a retained copy of an image that is fully resident.
    pub(super) fn retained_copy(&self, tenant: &Tenant, digest: Digest) -> Option<KnownImage> {
        let is_copy = |known: &&KnownImage| known.is_retained && known.digest() == Some(digest) && known.tenant == *tenant;
        let is_resident = |known: &&KnownImage| known.open.as_ref().is_some_and(|image| image.unsettled().is_none());
        self.images.values().filter(is_copy).find(is_resident).cloned()
    }

    /// Returns the nearest ancestor of an image that is fully resident, whose memory the image can share.
    pub(super) fn resident_ancestor(&self, tenant: &Tenant, head: &Head) -> Option<Arc<Image>> {
        let open = self.images.values().filter(|known| known.tenant == *tenant).filter_map(|known| known.open.as_ref());
        let distance = |image: &Image| head.parents.iter().position(|parent| image.digest() == Some(*parent));
        let ancestors = open.filter(|image| image.unsettled().is_none()).filter_map(|image| Some((distance(image)?, image)));
        ancestors.min_by_key(|(distance, _)| *distance).map(|(_, image)| Arc::clone(image))
    }

    /// Returns the images that the running machines were forked from.
    pub(super) fn bases(&self) -> impl Iterator<Item = (&Tenant, &Arc<Image>)> {
        self.machines.values().filter_map(|machine| match machine {
            Machine::Running(running) => Some((&running.tenant, &running.base)),
            Machine::Gone { .. } => None,
        })
    }

    /// Whether an image is still being fetched from other nodes, or is referenced outside the table: by a machine, a read
    /// lease, the hasher or a save. Spare children do not count.
    pub(super) fn is_in_use(&self, image: &Arc<Image>) -> bool {
        // The pager holds a reference to the image that it opened, but not to its branches.
        let opened = image.own_host_image();
        let is_arriving = opened.is_some_and(|of| of.stored().is_none() && !of.is_settled() && of.failed().is_none());
        // Two names of one digest share their open image.
        let entries = self.images.values().filter(|known| known.open.as_ref().is_some_and(|open| Arc::ptr_eq(open, image)));
        is_arriving || self.spares.other_references(image) > entries.count() + usize::from(opened.is_some())
    }
}

/// Frees the memory of images.
pub(super) struct Cache {
    pub(super) state: Arc<Mutex<State>>,
    pub(super) store: Arc<Store>,
    pub(super) pager: Handle,
}

impl Cache {
    /// Returns the open images that have been unused for at least their timeout, least recently used first.
    fn unused(state: &mut State, timeouts: IdleTimeouts) -> Vec<ImageId> {
        // Closing the template of a resumed or moved machine would free nothing, and the next such machine could not share it.
        let ancestors: HashSet<ImageId> = state.bases().filter_map(|(_, base)| base.shared_ancestor()).collect();
        let is_in_use = |image: &Arc<Image>| ancestors.contains(&image.id()) || state.is_in_use(image);

        let listed = state.images.values().filter(|known| !known.is_retained);
        let open = listed.filter_map(|known| Some((known.id, is_in_use(known.open.as_ref()?))));
        let mut unused = Vec::new();
        for (id, is_in_use) in open.collect::<Vec<_>>() {
            let Some(known) = state.images.get_mut(&id) else { continue };
            let timeout = if known.is_hot() { timeouts.hot } else { timeouts.ordinary };
            if is_in_use {
                known.used = Instant::now();
            } else if known.used.elapsed() >= timeout {
                unused.push((known.used, id));
            }
        }
        unused.sort_unstable();
        unused.into_iter().map(|(_, id)| id).collect()
    }

    /// Frees the retained images, except for `wanted`. Returns whether there were any.
    pub(super) fn release_retained(&self, wanted: &HashSet<ImageId>) -> bool {
        let mut state = self.state.lock();
        let released: Vec<_> = state.images.extract_if(|id, known| known.is_retained && !wanted.contains(id)).collect();
        drop(state);
        if released.is_empty() {
            return false;
        }

        tracing::debug!(images = released.len(), "freed retained branches");
        drop(released);
        self.pager.sweep();
        true
    }

    /// Frees all retained images when memory is short. They share layers, so freeing only some may free nothing.
    pub(super) fn release_all_retained(&self) -> bool {
        self.release_retained(&HashSet::new())
    }

    /// Returns the most bytes that [`Self::release`] could free.
    pub(super) fn releasable_bytes(&self, timeouts: IdleTimeouts) -> u64 {
        let mut state = self.state.lock();
        let unused = Self::unused(&mut state, timeouts);

        let stored = unused.iter().filter_map(|id| state.images.get(id)).filter(|known| known.stored.is_some());
        stored.filter_map(|known| known.open.as_ref()?.own_bytes().ok()).sum()
    }

    /// Closes stored images that have been unused for at least their timeout, until `bytes` are freed. Returns the bytes freed.
    pub(super) fn release(&self, bytes: u64, timeouts: IdleTimeouts) -> u64 {
        let (mut freed, mut closed) = (0, Vec::new());
        let mut state = self.state.lock();
        for id in Self::unused(&mut state, timeouts) {
            let known = state.images.get_mut(&id).filter(|known| known.stored.is_some() && freed < bytes);
            if let Some(image) = known.and_then(|known| known.open.take()) {
                freed += image.own_bytes().unwrap_or(0);
                state.spares.remove(id);
                closed.push(image);
            }
        }
        drop(state);
        if !closed.is_empty() {
            tracing::debug!(images = closed.len(), freed, "closed unused images");
            drop(closed);
            self.pager.sweep();

            // A patch has kept its base in use.
            if freed < bytes {
                freed += self.release(bytes - freed, timeouts);
            }
        }
        freed
    }

    /// Closes an image unless it is in use.
    pub(super) fn close(&self, id: ImageId) {
        // The images of a resumed machine may never settle, but what they lack is in the store.
        self.store_if(id, |image| image.unsettled().is_none_or(|host_image| host_image.stored().is_some()));

        let mut state = self.state.lock();
        let is_unused = |known: &KnownImage| known.open.as_ref().is_some_and(|image| !state.is_in_use(image));
        if !state.images.get(&id).is_some_and(|known| known.stored.is_some() && is_unused(known)) {
            return;
        }
        let closed = state.images.get_mut(&id).and_then(|known| known.open.take());
        state.spares.remove(id);
        drop(state);

        drop(closed);
        self.pager.sweep();
    }

    /// Writes the complete copies of other nodes' images that have been unused for `idle` to the store, so that they can be
    /// closed. They get no name, so they last until they are removed or the node restarts.
    pub(super) fn store_remote_copies(&self, idle: Duration) {
        let unused = Self::unused(&mut self.state.lock(), IdleTimeouts::all(idle));
        for id in unused {
            self.store_if(id, |image| image.own_host_image().is_some_and(|of| of.is_settled()));
        }
    }

    /// Writes an image to the store, if it is not there yet and `is_selected` accepts it.
    fn store_if(&self, id: ImageId, is_selected: impl Fn(&Image) -> bool) {
        let known = self.state.lock().images.get(&id).cloned();
        let Some(KnownImage { tenant, open: Some(image), stored: None, .. }) = known else { return };
        if !is_selected(&image) {
            return;
        }

        let saved = self.store.hold(&tenant).map_err(Into::into).and_then(|hold| vm::image::save(&image, hold, |_, _| {}));
        let mut state = self.state.lock();
        let Some(known) = state.images.get_mut(&id) else { return };
        match saved {
            Ok(stored) => known.stored = Some(stored.reopen()),
            Err(error) => {
                tracing::warn!(image = %id, %error, "cannot move an unused image from memory to the store");
                known.used = Instant::now();
            }
        }
    }
}
