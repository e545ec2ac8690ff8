//! The engine's support for forks across nodes: looks up local images that other nodes request, and opens images that other
//! nodes hold.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use control::lease::LeaseKey;
use parking_lot::{Mutex, MutexGuard};
use types::{Digest, ImageId, Tenant};
use vm::Pool;
use vm::image::{Image, SaveError};

use super::super::engine::{EngineError, ErrorKind, ImageFacts, OpenOrder, Residency};
use super::super::fitness::Fitness;
use super::super::network::NetworkSettings;
use super::super::offer::{About, Catalogue, ImageServer, Offered};
use super::super::pager::{Library, Pager, Settings};
use super::super::quic::Credentials;
use super::errors::{convert_exit, unknown_image};
use super::{KnownImage, KvmEngine, Machine, State, facts};

/// Maximum time to wait for the digests of non-resident extents.
const DIGESTS_TIMEOUT: Duration = Duration::from_secs(10);
const DIGESTS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Read access to the engine's images for the pager and the image server.
pub(super) struct ImageTable(Arc<Mutex<State>>);

impl ImageTable {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    /// Returns the local copy of an image that ranks highest by [`Fitness`], provided that it ranks at least `least`.
    fn best_copy(&self, tenant: &Tenant, digest: Digest, least: Fitness) -> Option<KnownImage> {
        let copies = self.images.values().filter(|known| known.image.digest() == Some(digest) && known.tenant == *tenant);
        copies.max_by_key(|known| fitness(&known.image)).filter(|known| fitness(&known.image) >= least).cloned()
    }
}

impl Catalogue for ImageTable {
    fn find(&self, tenant: &Tenant, image: Digest) -> Option<Offered> {
        let KnownImage { image, tenant, pattern_pages } = self.lock().best_copy(tenant, image, Fitness::Arriving)?;
        Some(Offered { tenant, image, about: About { pattern_pages } })
    }
}

impl Library for ImageTable {
    fn images(&self, tenant: &Tenant) -> Vec<Arc<Image>> {
        let is_hashed = |known: &&KnownImage| known.image.digest().is_some() && known.tenant == *tenant;
        self.lock().images.values().filter(is_hashed).map(|known| Arc::clone(&known.image)).collect()
    }

    fn whole(&self, (tenant, digest): &(Tenant, Digest)) -> Option<Arc<Image>> {
        self.lock().best_copy(tenant, *digest, Fitness::Whole).map(|known| known.image)
    }
}

/// Starts the pager, which fetches images from other nodes, and the image server, which serves local images to them.
pub(super) fn start(
    network: &NetworkSettings,
    credentials: &Credentials,
    pool: &Arc<Pool>,
    state: &Arc<Mutex<State>>,
) -> Result<(Pager, Arc<ImageServer>), EngineError> {
    let settings = Settings {
        host_image_bytes: network.host_image_bytes,
        streams: network.streams,
        replays: network.replays,
        has_one_connection: network.has_one_connection,
        ..Settings::new(credentials.identity.node(), network.page_deadline)
    };
    let Credentials { identity, trust } = credentials;
    let library = Arc::new(ImageTable(Arc::clone(state)));
    let pager = Pager::start(settings, identity, trust, Arc::clone(pool), library)?;
    let mut key = [0; 32];
    rustix::rand::getrandom(&mut key, rustix::rand::GetRandomFlags::empty()).map_err(|error| EngineError {
        kind: ErrorKind::Host,
        message: format!("getrandom failed: {error}"),
        remedy: "check the kernel log for the cause".to_owned(),
    })?;
    let store = ImageServer::new(Arc::new(ImageTable(Arc::clone(state))), trust.clone(), LeaseKey::new(key));
    store.fetch_by(pager.handle());
    Ok((pager, store))
}

impl KvmEngine {
    pub(super) fn open_remote(&self, order: &OpenOrder) -> Result<ImageFacts, EngineError> {
        let known = self.lock().best_copy(&order.tenant, order.image, Fitness::Whole);
        if let Some(known) = known {
            return facts(&known);
        }
        let opened = self.pager.handle().open(order.clone())?;
        let pattern_pages = opened.about.pattern_pages;
        self.keep(KnownImage { image: opened.image, tenant: order.tenant.clone(), pattern_pages })
    }

    pub(super) fn data_bytes_of(&self, image: ImageId) -> Result<u64, EngineError> {
        let known = self.known(image)?;
        known.image.host_image().map_or_else(|| Ok(facts(&known)?.stored_bytes), |host_image| Ok(host_image.data_bytes()))
    }

    pub(super) fn residency_of(&self, image: ImageId) -> Result<Residency, EngineError> {
        let (known, children) = {
            let state = self.lock();
            let of_it = state.machines.values().filter_map(|machine| match machine {
                Machine::Running(running) if running.image == image => Some(running),
                _ => None,
            });
            (state.images.get(&image).cloned(), of_it.cloned().collect::<Vec<_>>())
        };
        // If the image was removed from the table, get it from one of its children. Do this outside the engine's lock, because
        // `Jailed::image` blocks while the child is being branched.
        let forgotten = || {
            let first = children.first()?;
            Some(KnownImage { image: first.jailed.image()?, tenant: first.tenant.clone(), pattern_pages: None })
        };
        let known = known.or_else(forgotten).ok_or_else(|| unknown_image(image))?;
        let children = u32::try_from(children.len()).unwrap_or(u32::MAX);
        let Some(host_image) = known.image.host_image() else {
            let data_bytes = facts(&known)?.stored_bytes;
            return Ok(Residency {
                data_bytes,
                resident_bytes: data_bytes,
                is_settled: true,
                children,
                ..Residency::default()
            });
        };
        let resident = host_image.resident();
        let progress = self.pager.handle().progress((known.tenant, host_image.digest())).unwrap_or_default();
        Ok(Residency {
            data_bytes: resident.data_bytes,
            resident_bytes: resident.resident_bytes,
            is_settled: resident.is_settled,
            settled_after: progress.settled_after,
            faults: resident.faults,
            wire_bytes: progress.wire_bytes,
            children,
            sources: progress.sources,
            // Report no failure for a fully resident image, even if its fetch failed just as the last extent arrived.
            failed: host_image.failed().filter(|_| !resident.is_settled).cloned().map(convert_exit),
        })
    }
}

/// Returns whether an image is still being fetched, or is referenced outside the engine's table: by a machine, a read lease,
/// the hasher or a save.
pub(super) fn is_in_use(image: &Arc<Image>) -> bool {
    // Discount the pager's own reference. The pager holds one to the image that it opened, but none to branches of that image.
    let opened = image.host_image().filter(|host_image| image.digest() == Some(host_image.digest()));
    let is_arriving = opened.is_some_and(|host_image| !host_image.is_settled() && host_image.failed().is_none());
    is_arriving || Arc::strong_count(image) > 1 + usize::from(opened.is_some())
}

fn fitness(image: &Image) -> Fitness {
    Fitness::of(image.unsettled().is_none(), image.host_image().is_some_and(|host_image| host_image.failed().is_some()))
}

/// Hashes an image. Right after the image was opened, this waits for the digests of non-resident extents.
pub(super) fn hash(image: &Image) -> Result<(), SaveError> {
    let deadline = Instant::now() + DIGESTS_TIMEOUT;
    loop {
        match image.manifest(|_, _| {}) {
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
                if let Err(error) = image.manifest(|_, _| {}) {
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
