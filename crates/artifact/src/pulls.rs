//! Pulls. A pull stores an image's manifest and names the image, which can then be forked. Its extents follow on demand and in
//! the background.
//!
//! ```text
//! begin ──▶ Pulled ── save ──▶ transfer ── all extents are synced ──────────────▶ dropped, with its credentials
//!                                 ▲    └── the image has no name and is not open ──▶ dropped
//! start: each incomplete name ────┘
//! ```

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rootfs::{CredentialSource, RegistryReference as Reference, Repository};
use store::{Origin, Store, StoreError, StoredImage, Wanted};
use types::Backoff;
use types::{Digest, FullName, Tenant};

use crate::error::ArtifactError;
use crate::manifest::Manifest;
use crate::remote::{self, FirstOrigin, Remote};
use identity::template_key::PublicKey;

/// The background download leaves the network to guests until none has needed the registry for this long. It also starts this
/// long after a pull, which is often followed by a fork.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Longest time that the background download yields to guests between two batches.
const YIELD_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The delay after a failed background download doubles up to this limit.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// A read gives up after this many registries have failed.
const FAILURES_MAX: usize = 3;
/// Reads of more extents than this are prefetches, and get no read-ahead.
const SMALL_READ_EXTENTS: usize = 16;

thread_local! {
    /// Set while this thread fills an image. If the registry fails, the store must not ask it again as one of its origins.
    static IS_FILLING: Cell<bool> = const { Cell::new(false) };
}

/// The pulls of one store. It is the store's origin for the images that are incomplete. All methods may block.
pub struct Pulls {
    store: Weak<Store>,
    /// If there are any keys, only artifacts that one of them has signed are pulled.
    keys: Vec<PublicKey>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// At most one for each image of a tenant, oldest first.
    transfers: Vec<Arc<Transfer>>,
    has_thread: bool,
    last_demand: Option<Instant>,
}

/// An accepted artifact whose image has its manifest in the store, but no name yet.
pub struct Pulled {
    image: Arc<StoredImage>,
    pinned: Reference,
    remote: Arc<Remote>,
}

/// The link between an incomplete image and its artifact.
struct Transfer {
    tenant: Tenant,
    image: Digest,
    pinned: Reference,
    /// After a restart, the artifact is opened with `credentials` when it is first needed.
    remote: Mutex<Option<Arc<Remote>>>,
    /// The repository of `remote`, or of the last attempt to open it. Unlike `remote`, it is not locked during requests.
    repository: Mutex<Option<Arc<Repository>>>,
    credentials: CredentialSource,
    /// Held while the image is named or filled.
    busy: Mutex<()>,
    waiters: AtomicUsize,
    schedule: Mutex<Schedule>,
}

struct Schedule {
    due: Instant,
    backoff: Backoff,
    error: Option<String>,
}

/// Outcome of an attempt to fill an image.
enum Filled {
    Complete,
    Stopped,
    Unnamed,
}

impl Pulled {
    /// Returns the image's digest.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.image.digest()
    }

    /// Returns the image, which may lack extents.
    #[must_use]
    pub fn image(&self) -> &Arc<StoredImage> {
        &self.image
    }

    /// Downloads a version of a volume that the image has mounted. It has no name.
    ///
    /// # Errors
    /// If the artifact lacks it, or the registry or the store fails.
    pub fn download_volume(&self, store: &Arc<Store>, digest: Digest) -> Result<Arc<StoredImage>, ArtifactError> {
        let origin = FirstOrigin::new(&self.remote);
        let fetching = StoredImage::fetch(store.hold(self.image.tenant())?, digest, Some(&origin));
        let fetching = fetching.and_then(|volume| volume.fetch_missing(Some(&origin), &mut |_, _| true).map(|_| volume));
        fetching.map_err(|error| origin.explain(error))
    }
}

impl Pulls {
    /// Adds an origin for registries to the store, and resumes its incomplete pulls with `credentials`. If `keys` is not empty,
    /// new pulls need a signature from one of them.
    #[must_use]
    pub fn start(store: &Arc<Store>, keys: Vec<PublicKey>, credentials: &CredentialSource) -> Arc<Self> {
        let pulls = Arc::new(Self { store: Arc::downgrade(store), keys, state: Mutex::default() });
        for entry in store.entries() {
            if let (Some(image), Some(pinned)) = (entry.digest, entry.origin.as_deref().and_then(Reference::from_display)) {
                pulls.register(Arc::new(Transfer::new(entry.name.tenant, image, pinned, None, credentials.clone())));
            }
        }
        store.add_origin(Arc::<Self>::clone(&pulls));
        pulls
    }

    /// Checks an artifact's signatures, then downloads its index and the image's manifest.
    ///
    /// # Errors
    /// If the artifact is not accepted, in which case nothing was stored; or if it is corrupt, or the registry or store fails.
    pub fn begin(&self, tenant: &Tenant, from: &Reference, credentials: CredentialSource) -> Result<Pulled, ArtifactError> {
        let repository = Arc::new(Repository::new(from.clone(), credentials)?);
        let (manifest, pinned) = remote::read_manifest(&repository, from)?;
        self.check_signatures(from, &manifest)?;
        let remote = Arc::new(Remote::open(repository, manifest)?);
        let origin = FirstOrigin::new(&remote);
        let image = StoredImage::fetch(self.store()?.hold(tenant)?, remote.manifest.image, Some(&origin));
        let image = image.map_err(|error| origin.explain(error))?;
        remote.positions(&image.missing()?)?;
        Ok(Pulled { image, pinned, remote })
    }

    /// Names a pulled image, and starts its download. If the name already refers to this image, the download continues from
    /// the new artifact with the new credentials. Returns whether the name is new.
    ///
    /// # Errors
    /// If another image has the name, or the store cannot be written.
    ///
    /// # Panics
    /// If the name belongs to another tenant than the image.
    pub fn save(self: &Arc<Self>, pulled: &Pulled, name: &FullName) -> Result<bool, StoreError> {
        let Pulled { image, pinned, remote } = pulled;
        let existing = self.store.upgrade().and_then(|store| store.entry(name));
        if existing.as_ref().is_some_and(|entry| entry.digest != Some(image.digest())) {
            return Err(StoreError::NameTaken(name.clone()));
        }
        if existing.is_none() && image.missing()?.is_empty() {
            return image.save_as(name).map(|()| true);
        }
        let (remote, unused) = (Some(Arc::clone(remote)), CredentialSource::Given(None));
        let transfer = Arc::new(Transfer::new(name.tenant.clone(), image.digest(), pinned.clone(), remote, unused));
        // Readers need the transfer as soon as the name exists, and it must not finish without having seen the name.
        let _busy = transfer.busy.lock();
        self.register(Arc::clone(&transfer));
        if existing.is_none() {
            image.save_incomplete_as(name, &pinned.to_string())?;
        }
        image.set_origin(&pinned.to_string())?;
        Ok(existing.is_none())
    }

    /// Downloads the rest of an image on this thread, at full speed. Does nothing if the image is not being pulled.
    ///
    /// # Errors
    /// If the download fails, after which it is retried in the background; or if the image's last name is removed.
    pub fn complete(&self, tenant: &Tenant, image: Digest) -> Result<(), ArtifactError> {
        while let Some(transfer) = self.transfer(tenant, image) {
            transfer.waiters.fetch_add(1, Ordering::Relaxed);
            let _busy = transfer.busy.lock();
            transfer.waiters.fetch_sub(1, Ordering::Relaxed);
            if let Filled::Unnamed = self.attempt(&transfer, &|| true)? {
                return Err(ArtifactError::Removed);
            }
        }
        Ok(())
    }

    /// Returns the error of the last attempt to download an image, until an attempt makes progress.
    #[must_use]
    pub fn error(&self, tenant: &Tenant, image: Digest) -> Option<String> {
        self.transfer(tenant, image)?.schedule.lock().error.clone()
    }

    fn check_signatures(&self, from: &Reference, manifest: &Manifest) -> Result<(), ArtifactError> {
        let mut signers = manifest.signatures.iter().filter_map(|signature| signature.signer_of(manifest.image));
        if self.keys.is_empty() || signers.any(|signer| self.keys.contains(&signer)) {
            Ok(())
        } else if manifest.signatures.is_empty() {
            Err(ArtifactError::Unsigned { reference: from.to_string() })
        } else {
            Err(ArtifactError::Untrusted { reference: from.to_string() })
        }
    }

    fn store(&self) -> Result<Arc<Store>, ArtifactError> {
        self.store.upgrade().ok_or(ArtifactError::Removed)
    }

    fn transfer(&self, tenant: &Tenant, image: Digest) -> Option<Arc<Transfer>> {
        self.state.lock().transfers.iter().find(|transfer| transfer.is_of(tenant, image)).cloned()
    }

    /// Returns the transfers that may have blobs of an image. An image without one of its own may be a branch of another's.
    fn sources(&self, tenant: &Tenant, image: Digest) -> Vec<Arc<Transfer>> {
        if let Some(own) = self.transfer(tenant, image) {
            return vec![own];
        }
        let all = self.state.lock().transfers.clone();
        all.into_iter().filter(|transfer| transfer.tenant == *tenant && !transfer.has_failed_to_open()).collect()
    }

    /// Adds a transfer, which replaces an earlier one of the same image.
    fn register(self: &Arc<Self>, transfer: Arc<Transfer>) {
        let mut state = self.state.lock();
        state.transfers.retain(|other| !other.is_of(&transfer.tenant, transfer.image));
        state.transfers.push(transfer);
        if !state.has_thread {
            let pulls = Arc::clone(self);
            let spawned = thread::Builder::new().name("pulls".to_owned()).spawn(move || pulls.run());
            state.has_thread =
                spawned.inspect_err(|error| tracing::error!(%error, "cannot start the thread for pulls")).is_ok();
        }
    }

    fn unregister(&self, transfer: &Arc<Transfer>) {
        self.state.lock().transfers.retain(|other| !Arc::ptr_eq(other, transfer));
    }

    /// Fills one image after the other, until no transfer is left.
    fn run(&self) {
        loop {
            thread::sleep(POLL_INTERVAL);
            let transfers = {
                let mut state = self.state.lock();
                state.has_thread = !state.transfers.is_empty() && self.store.strong_count() > 0;
                if !state.has_thread {
                    return;
                }
                state.transfers.clone()
            };
            for transfer in transfers.iter().filter(|transfer| transfer.schedule.lock().due <= Instant::now()) {
                let Some(_busy) = transfer.busy.try_lock() else { continue };
                if let Err(error) = self.attempt(transfer, &|| self.yield_to_others(transfer)) {
                    tracing::warn!(%error, remedy = error.remedy(), from = %transfer.pinned, "a pull failed, and will be retried");
                }
            }
        }
    }

    /// Waits while guests are reading from a registry. Returns `false` if a caller of `complete` wants to take over.
    fn yield_to_others(&self, transfer: &Transfer) -> bool {
        let began = Instant::now();
        while transfer.waiters.load(Ordering::Relaxed) == 0 {
            let is_quiet = self.state.lock().last_demand.is_none_or(|last| last.elapsed() >= QUIET_PERIOD);
            if is_quiet || began.elapsed() >= YIELD_MAX {
                return true;
            }
            thread::sleep(POLL_INTERVAL);
        }
        false
    }

    /// Fills an image while `may_continue` allows it, and records the outcome. The caller holds the transfer's `busy` lock.
    fn attempt(&self, transfer: &Arc<Transfer>, may_continue: &dyn Fn() -> bool) -> Result<Filled, ArtifactError> {
        let filled = self.fill(transfer, may_continue);
        match &filled {
            Ok(Filled::Complete) => {
                tracing::info!(from = %transfer.pinned, "pull complete");
                self.unregister(transfer);
            }
            Ok(Filled::Stopped) => {}
            // Children of a removed template still read from its registry.
            Ok(Filled::Unnamed)
                if self.store.upgrade().is_some_and(|store| store.is_held(&transfer.tenant, transfer.image)) =>
            {
                transfer.schedule.lock().due = Instant::now() + QUIET_PERIOD;
            }
            Ok(Filled::Unnamed) => self.unregister(transfer),
            Err(error) => {
                let mut schedule = transfer.schedule.lock();
                schedule.due = Instant::now() + schedule.backoff.next_delay();
                schedule.error = Some(error.to_string());
            }
        }
        filled
    }

    fn fill(&self, transfer: &Arc<Transfer>, may_continue: &dyn Fn() -> bool) -> Result<Filled, ArtifactError> {
        let store = self.store()?;
        let Some(image) = store.find_image(&transfer.tenant, transfer.image)? else { return Ok(Filled::Unnamed) };
        if image.missing()?.is_empty() {
            // Everything arrived in another way, so the registry need not be reachable.
            image.fetch_missing(None, &mut |_, _| true)?;
            return Ok(Filled::Complete);
        }
        let remote = transfer.remote()?;
        let origin = FirstOrigin::new(&remote);
        let mut progress = |done_bytes: u64, total_bytes: u64| {
            if done_bytes > 0 {
                *transfer.schedule.lock() = Schedule::after(Duration::ZERO);
            }
            let is_current = || self.state.lock().transfers.iter().any(|other| Arc::ptr_eq(other, transfer));
            done_bytes < total_bytes
                && may_continue()
                && is_current()
                && !store.names_of(&transfer.tenant, transfer.image).is_empty()
        };
        IS_FILLING.set(true);
        let fetched = image.fetch_missing(Some(&origin), &mut progress);
        IS_FILLING.set(false);
        Ok(if fetched.map_err(|error| origin.explain(error))? { Filled::Complete } else { Filled::Stopped })
    }

    /// Downloads those of the blobs that an artifact has, and removes them from `wanted`.
    fn serve(
        &self,
        transfer: &Transfer,
        wanted: &mut Vec<Digest>,
        deliver: &mut dyn FnMut(&[u8]),
    ) -> Result<(), ArtifactError> {
        let remote = transfer.remote()?;
        let mut positions: Vec<usize> = wanted.iter().filter_map(|digest| remote.index.position(*digest)).collect();
        let Some(&last) = positions.last() else { return Ok(()) };
        if positions.len() <= SMALL_READ_EXTENTS {
            let hold = self.store()?.hold(&transfer.tenant)?;
            let ahead = remote.read_ahead(last, |digest| hold.contains(digest));
            positions.extend(ahead);
        }
        self.state.lock().last_demand = Some(Instant::now());
        remote.download(positions, deliver)?;
        wanted.retain(|digest| remote.index.position(*digest).is_none());
        Ok(())
    }
}

impl Origin for Pulls {
    fn fetch(&self, tenant: &Tenant, image: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        if IS_FILLING.get() {
            return Ok(());
        }
        let transfers = self.sources(tenant, image);
        let (mut wanted, mut failures) = (wanted.iter().map(|wanted| wanted.digest).collect::<Vec<_>>(), Vec::new());
        for transfer in &transfers {
            if wanted.is_empty() || failures.len() == FAILURES_MAX {
                break;
            }
            failures.extend(self.serve(transfer, &mut wanted, deliver).err().map(|error| error.to_string()));
        }
        if wanted.is_empty() || failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    fn is_throttled(&self, tenant: &Tenant, image: Digest) -> bool {
        self.sources(tenant, image).iter().any(|transfer| transfer.is_throttled())
    }
}

impl Transfer {
    fn new(
        tenant: Tenant,
        image: Digest,
        pinned: Reference,
        remote: Option<Arc<Remote>>,
        credentials: CredentialSource,
    ) -> Self {
        let repository = Mutex::new(remote.as_ref().map(|remote| Arc::clone(&remote.repository)));
        let (remote, schedule) = (Mutex::new(remote), Mutex::new(Schedule::after(QUIET_PERIOD)));
        Self {
            tenant,
            image,
            pinned,
            remote,
            repository,
            credentials,
            busy: Mutex::new(()),
            waiters: AtomicUsize::new(0),
            schedule,
        }
    }

    fn is_of(&self, tenant: &Tenant, image: Digest) -> bool {
        self.tenant == *tenant && self.image == image
    }

    fn is_throttled(&self) -> bool {
        self.repository.lock().as_ref().is_some_and(|repository| repository.is_throttled())
    }

    /// Whether the artifact could not be opened since a restart. Reads of other images must not wait for further attempts.
    fn has_failed_to_open(&self) -> bool {
        let has_failed = self.schedule.lock().error.is_some();
        has_failed && !self.is_throttled() && self.remote.try_lock().is_none_or(|remote| remote.is_none())
    }

    fn remote(&self) -> Result<Arc<Remote>, ArtifactError> {
        let mut remote = self.remote.lock();
        if let Some(remote) = &*remote {
            return Ok(Arc::clone(remote));
        }
        // A new repository reads the credentials again, but would forget the backoff.
        let last = self.repository.lock().clone();
        let repository = match last {
            Some(repository) if repository.is_throttled() => repository,
            _ => Arc::new(Repository::new(self.pinned.clone(), self.credentials.clone())?),
        };
        *self.repository.lock() = Some(Arc::clone(&repository));
        let (manifest, _) = remote::read_manifest(&repository, &self.pinned)?;
        Ok(Arc::clone(remote.insert(Arc::new(Remote::open(repository, manifest)?))))
    }
}

impl Schedule {
    fn after(delay: Duration) -> Self {
        Self { due: Instant::now() + delay, backoff: Backoff::new(2 * QUIET_PERIOD, RETRY_DELAY_MAX), error: None }
    }
}
