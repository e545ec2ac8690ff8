//! The engine's support for forks across nodes: looks up local images that other nodes request, and opens images that other
//! nodes hold.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use paging::PagerError;
use parking_lot::{Mutex, MutexGuard};
use store::{Store, StoredImage};
use types::{Digest, Head, ImageId, Tenant};
use vm::Pool;
use vm::image::{Image, SaveError};

use super::errors::{pager_error, unknown_image};
use super::table::KnownImage;
use super::{KvmEngine, Machine, State};
use crate::engine::{Ended, EngineError, ErrorKind, ImageFacts, OpenSpec, Residency, Store as _};
use crate::fitness::Fitness;
use crate::network::NetworkSettings;
use crate::offer::{Catalogue, Content, ImageServer, Offered};
use crate::pager::{Key, Library, Pager, Settings};
use crate::quic::Credentials;
use crate::volumes::Volumes;

/// Maximum time to wait for the digests of non-resident extents.
const DIGESTS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that each GiB of a provisional image adds, since its source has yet to copy and hash it.
const PENDING_TIMEOUT_PER_GIB: Duration = Duration::from_secs(10);
const DIGESTS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Read access to the engine's images for the pager and the image server.
struct ImageTable {
    state: Arc<Mutex<State>>,
    volumes: Arc<Volumes>,
}

impl ImageTable {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Catalogue for ImageTable {
    fn find(&self, tenant: &Tenant, image: Digest) -> Option<Offered> {
        let state = self.lock();
        let known = state.best_copy(tenant, image, Fitness::Arriving).or_else(|| state.provisional_copy(tenant, image))?;
        drop(state);
        offered(known)
    }

    fn find_base(&self, tenant: &Tenant, image: Digest) -> Option<Offered> {
        let retained = self.lock().retained_copy(tenant, image);
        retained.and_then(offered).or_else(|| self.find(tenant, image))
    }

    fn find_stored(&self, tenant: &Tenant, image: Digest) -> Option<Offered> {
        let mut stored = self.volumes.store().find_image(tenant, image).ok()??;
        if stored.head().is_volume() {
            // Readers of a volume take many short leases, each of which needs all hash pages.
            let key = control::state::ImageKey { tenant: tenant.clone(), digest: image };
            stored = Arc::clone(crate::pager::without_peers(|| self.volumes.open(&key)).ok()?.stored());
        }
        let content = Content::Stored(stored);
        Some(Offered { tenant: tenant.clone(), content, pattern_pages: None, origin: None })
    }
}

fn offered(known: KnownImage) -> Option<Offered> {
    let KnownImage { id, tenant, machine, open, stored, pattern_pages, .. } = known;
    let content = open.map(Content::Open).or_else(|| Some(Content::Stored(stored?.reopen())))?;
    Some(Offered { tenant, content, pattern_pages, origin: machine.map(|machine| (machine, id)) })
}

impl Library for ImageTable {
    fn images(&self, tenant: &Tenant) -> Vec<Arc<Image>> {
        let state = self.lock();
        let open = state.images.values().filter(|known| known.tenant == *tenant).filter_map(|known| known.open.as_ref());
        open.filter(|image| image.digest().is_some()).cloned().collect()
    }

    fn whole(&self, (tenant, digest): &Key) -> Option<Arc<Image>> {
        let state = self.lock();
        let known = state.retained_copy(tenant, *digest).or_else(|| state.best_copy(tenant, *digest, Fitness::Whole))?;
        known.open.filter(|image| image.unsettled().is_none())
    }

    fn stored(&self, (tenant, digest): &Key) -> Option<Arc<StoredImage>> {
        let known = self.lock().best_copy(tenant, *digest, Fitness::Whole)?;
        Some(known.stored?.reopen())
    }

    fn resident_ancestor(&self, tenant: &Tenant, head: &Head) -> Option<Arc<Image>> {
        self.lock().resident_ancestor(tenant, head)
    }

    fn store(&self) -> &Arc<Store> {
        self.volumes.store()
    }
}

/// Starts the pager, which fetches images from other nodes, and the image server, which serves local images to them.
pub(super) fn start(
    network: &NetworkSettings,
    credentials: &Credentials,
    pool: &Arc<Pool>,
    volumes: &Arc<Volumes>,
    state: &Arc<Mutex<State>>,
) -> Result<(Pager, Arc<ImageServer>), EngineError> {
    let settings = Settings {
        host_image_bytes: network.host_image_bytes,
        streams: network.streams,
        replays: network.replays,
        has_one_connection: network.has_one_connection,
        ..Settings::new(crate::cores::count(), network.page_deadline)
    };
    let Credentials { identity, trust } = credentials;
    let table = Arc::new(ImageTable { state: Arc::clone(state), volumes: Arc::clone(volumes) });
    let pager = Pager::start(settings, identity, trust, pool, &(Arc::clone(&table) as _));
    let pager = pager.map_err(|error| pager_error(error, identity.node()))?;
    let server = ImageServer::new(table, trust.clone());
    server.fetch_by(pager.handle());
    Ok((pager, server))
}

impl KvmEngine {
    pub(super) fn open_remote(&self, spec: &OpenSpec) -> Result<ImageFacts, EngineError> {
        if !self.pool.host().can_watch_memory() {
            return self.fetch_whole(spec);
        }
        let known = self.lock().best_copy(&spec.tenant, spec.image, Fitness::Whole);
        if let Some(known) = known {
            return known.facts();
        }
        if let Ok(Some(stored)) = self.saved.store.find_image(&spec.tenant, spec.image)
            && stored.damage().is_none()
        {
            return self.keep_stored(&stored, &spec.image);
        }

        let open = || self.pager.handle().open(spec.clone());
        let opened = match open() {
            Err(PagerError::NoMemory { needed_bytes, .. }) if self.make_room(needed_bytes) >= needed_bytes => open(),
            // Retained images also hold file descriptors and mappings.
            Err(PagerError::TooManyImages { .. } | PagerError::Open { .. }) if self.cache.release_all_retained() => open(),
            opened => opened,
        };
        let opened = opened.map_err(|error| pager_error(error, self.node))?;
        self.keep(KnownImage::new(opened.image, spec.tenant.clone(), opened.about.pattern_pages))
    }

    /// Copies an image into the store before any child runs. Without userfaultfd, children cannot wait for absent pages.
    fn fetch_whole(&self, spec: &OpenSpec) -> Result<ImageFacts, EngineError> {
        let turn = {
            let fetches = &mut self.lock().fetches;
            fetches.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(fetches.entry((spec.tenant.clone(), spec.image)).or_default())
        };
        let _one_fetch_of_this_image = turn.lock();
        let known = self.lock().best_copy(&spec.tenant, spec.image, Fitness::Whole);
        if let Some(known) = known {
            return known.facts();
        }
        let stored = self.fetch(spec)?;
        self.keep_stored(&stored, &spec.image)
    }

    pub(super) fn residency_of(&self, image: ImageId) -> Result<Residency, EngineError> {
        let (known, children) = {
            let state = self.lock();
            let known = state.images.get(&image).cloned();
            // A closed image has no children. A node may have thousands of those, so their search is skipped.
            let machines = state.machines.values().take_while(|_| known.as_ref().is_none_or(|known| known.open.is_some()));
            let mut children = machines.filter_map(|machine| match machine {
                Machine::Running(running) if running.image == image => Some(running),
                _ => None,
            });
            let first = children.next();
            let forgotten = || first.map(|child| KnownImage::new(Arc::clone(&child.base), child.tenant.clone(), None));
            let count = usize::from(first.is_some()) + children.count();
            (known.or_else(forgotten).ok_or_else(|| unknown_image(image))?, u32::try_from(count).unwrap_or(u32::MAX))
        };
        let data_bytes = known.data_bytes;
        let failed = known.damage().map(|detail| Ended { reason: types::Reason::PageSourceLost, detail });
        let here =
            Residency { data_bytes, resident_bytes: data_bytes, is_settled: true, children, failed, ..Residency::default() };
        let Some(host_image) = known.open.as_ref().and_then(|image| image.host_image()) else { return Ok(here) };
        let resident = host_image.resident();
        let here = Residency { settled_after: host_image.settled_after(), faults: resident.faults, ..here };
        if host_image.stored().is_some() {
            return Ok(here);
        }

        // Drop `known` before waiting for the pager: its reference makes the image count as in use.
        let host_image = Arc::clone(host_image);
        let key = (known.tenant.clone(), host_image.digest());
        drop(known);

        let progress = self.pager.handle().progress(key);
        let absent_bytes = progress.as_ref().map_or(resident.data_bytes - resident.resident_bytes, |of| of.absent_bytes);
        let progress = progress.unwrap_or_default();
        Ok(Residency {
            resident_bytes: data_bytes.saturating_sub(if resident.is_settled { 0 } else { absent_bytes }),
            is_settled: resident.is_settled,
            wire_bytes: progress.wire_bytes,
            sources: progress.sources,
            // The fetch may have failed just as the last extent arrived.
            failed: host_image.failed().filter(|_| !resident.is_settled).cloned().or(here.failed),
            ..here
        })
    }
}

/// Hashes an image. Right after the image was opened, this waits for the digests of non-resident extents.
pub(super) fn hash(image: &Image) -> Result<(), SaveError> {
    let provisional = image.unsettled().filter(|host_image| host_image.is_provisional());
    let gibs = provisional.map_or(0, |host_image| host_image.data_bytes().div_ceil(1 << 30));
    let deadline = Instant::now() + DIGESTS_TIMEOUT + PENDING_TIMEOUT_PER_GIB * u32::try_from(gibs).expect("at most 32 GiB");

    loop {
        match image.manifest() {
            Err(SaveError::Unsettled) if Instant::now() < deadline => std::thread::sleep(DIGESTS_POLL_INTERVAL),
            hashed => return hashed.map(drop),
        }
    }
}

/// Hashes images one at a time in the background, so that other nodes can request them by digest.
pub(super) struct Hasher(Sender<Weak<Image>>);

impl Hasher {
    pub(super) fn start() -> Result<Self, EngineError> {
        let (sender, images) = channel::<Weak<Image>>();
        let live = move || {
            for image in images.iter().filter_map(|image| image.upgrade()) {
                // If hashing fails here, the image is hashed when its digest is first requested.
                if let Err(error) = image.manifest() {
                    tracing::debug!(image = %image.id(), %error, "cannot hash the image yet");
                }
            }
        };
        let thread = std::thread::Builder::new().name("hasher".into()).spawn(live);
        thread.map(|_| Self(sender)).map_err(|error| EngineError {
            kind: ErrorKind::Host,
            message: format!("cannot start the hasher thread: {error}"),
            remedy: "raise the thread limit (ulimit -u)".to_owned(),
        })
    }

    pub(super) fn hash(&self, image: &Arc<Image>) {
        self.0.send(Arc::downgrade(image)).unwrap_or_default();
    }
}
