//! Spare children: children of a hot template that are forked and given their identity before anyone asks for them, and then
//! suspended (docs/decisions/0055-spare-children.md).

use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use agent::protocol::PORT;
use network::{GuestNetwork, Rules};
use parking_lot::{Condvar, Mutex, MutexGuard};
use types::ImageId;
use vm::image::Image;
use vm::pool::{Forecast, ForkOptions, Jailed};
use vm::{Class, Pool};

use super::links;
use super::maintenance::LOW_MEMORY_BYTES;
use crate::engine::SpareRequest;
use crate::guest::identity::Identified;

/// Maximum number of images with spare children, for two cores.
const IMAGES_MAX: usize = 16;
/// Time after an image's last fork for which its spare children are kept.
const RETENTION: Duration = Duration::from_secs(60);
/// Time without a fork before a spare child is prepared, so that this does not delay the first command of the last child.
const QUIET_TIME: Duration = Duration::from_millis(25);
/// Forks that follow each other more closely than this are a steady load, which leaves no time to wait or to warm a child up.
const STEADY_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum delay before a failed preparation is retried.
const RETRY_DELAY: Duration = Duration::from_secs(20);
/// Maximum private memory of a spare child in bytes. It runs code of the image outside the node's memory limit.
const PRIVATE_BYTES_MAX: u64 = 32 << 20;
/// Number of warmed-up children from which the workers of an image learn which pages to copy in advance.
const SAMPLES: u32 = 2;

/// A suspended child with its identity.
pub(super) struct Spare {
    pub(super) jailed: Arc<Jailed>,
    pub(super) identified: Identified,
}

/// The spare children of all images.
#[derive(Default)]
pub(super) struct Spares {
    /// Maximum number of spare children of one image.
    count_max: u64,
    network: Option<Arc<GuestNetwork>>,
    table: Mutex<Table>,
    changed: Condvar,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct Table {
    /// The least recently forked image comes first.
    entries: Vec<Entry>,
    last_fork: Option<Instant>,
    /// The time until which the load counts as steady.
    steady_until: Option<Instant>,
    is_stopped: bool,
}

/// The spare children of one image, either all with a link or all without. Dropping it kills them.
struct Entry {
    /// The last fork, which the next one is expected to resemble.
    request: SpareRequest,
    forked: Instant,
    demand: Forecast,
    /// Number of children to keep ready.
    wanted: usize,
    image: Weak<Image>,
    ready: Vec<Spare>,
    preparing: Option<Arc<Jailed>>,
    /// Time of the last failed preparation. The first fork after [`RETRY_DELAY`] clears it.
    failed: Option<Instant>,
    /// Number of its children whose writes have been sampled.
    samples: u32,
}

impl Entry {
    fn is_for(&self, request: &SpareRequest) -> bool {
        self.request.image == request.image && self.request.is_linked_early == request.is_linked_early
    }

    fn needs_more(&self) -> bool {
        self.failed.is_none() && self.ready.len() < self.wanted
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        // The thread that prepares this child has a reference too, and may be waiting for a hook.
        self.preparing.iter().for_each(|child| child.kill());
    }
}

impl Table {
    fn entry(&mut self, request: &SpareRequest) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.is_for(request))
    }
}

impl Spares {
    /// Starts the thread that prepares up to `count_max` children of each image.
    pub(super) fn start(pool: &Arc<Pool>, count_max: u64, network: Option<Arc<GuestNetwork>>) -> std::io::Result<Arc<Self>> {
        let spares = Arc::new(Self { count_max, network, ..Self::default() });
        let (shared, pool) = (Arc::clone(&spares), Arc::clone(pool));
        *spares.thread.lock() = Some(std::thread::Builder::new().name("spares".to_owned()).spawn(move || shared.run(&pool))?);
        Ok(spares)
    }

    /// Kills all spare children and stops the thread.
    pub(super) fn stop(&self) {
        self.table.lock().is_stopped = true;
        self.clear();
        self.changed.notify_all();
        let thread = self.thread.lock().take();
        thread.into_iter().for_each(|thread| thread.join().unwrap_or_default());
    }

    /// Records that the processors are busy with a fork.
    pub(super) fn note_fork(&self) {
        self.table.lock().last_fork = Some(Instant::now());
    }

    /// Asks for spare children that would serve `request`, which is a fork of `image` that has just finished.
    pub(super) fn keep(&self, request: &SpareRequest, image: &Arc<Image>) {
        if request.count > self.count_max {
            return;
        }
        let (mut table, now) = (self.table.lock(), Instant::now());
        let is_steady = table.entries.last().is_some_and(|last| now < last.forked + STEADY_INTERVAL);
        table.steady_until = is_steady.then(|| now + STEADY_INTERVAL);
        let old = table.entries.extract_if(.., |entry| entry.is_for(request)).next();
        let is_alike = |old: &Entry| old.request.limit_bytes == request.limit_bytes && old.image.as_ptr() == Arc::as_ptr(image);
        let mut entry = old.filter(is_alike).unwrap_or_else(|| {
            let image = Arc::downgrade(image);
            Entry {
                request: *request,
                forked: now,
                demand: Forecast::new(RETENTION),
                wanted: 0,
                image,
                ready: Vec::new(),
                preparing: None,
                failed: None,
                samples: 0,
            }
        });
        // With more images in use than there are entries, replacing one would waste a child on every fork.
        if table.entries.len() == crate::cores::scale(IMAGES_MAX) {
            if table.entries[0].forked.elapsed() < RETENTION / 6 {
                return;
            }
            table.entries.remove(0);
        }
        (entry.request, entry.forked, table.last_fork) = (*request, now, Some(now));
        entry.demand.note(now, u32::try_from(request.count).unwrap_or(u32::MAX));
        entry.wanted = usize::try_from(self.count_max.min(entry.demand.wanted(now, 1).into())).unwrap_or(usize::MAX);
        entry.failed.take_if(|failed| failed.elapsed() >= RETRY_DELAY);
        table.entries.push(entry);
        self.changed.notify_all();
    }

    /// Takes as many children as `request` asks for, or none.
    pub(super) fn take(&self, request: &SpareRequest) -> Vec<Spare> {
        let mut table = self.table.lock();
        let Some(entry) = table.entry(request).filter(|entry| entry.request.limit_bytes == request.limit_bytes) else {
            return Vec::new();
        };
        // A new fork takes milliseconds longer, while translating the code that a spare child lacks may take seconds.
        entry.ready.retain(|spare| spare.jailed.ended().is_none() && !spare.jailed.has_outdated_code());
        let count = usize::try_from(request.count).unwrap_or(usize::MAX);
        if entry.ready.len() < count || !entry.ready.iter().all(|spare| spare.identified.fits(request.is_connected)) {
            return Vec::new();
        }
        let taken = entry.ready.drain(..count).collect();
        table.last_fork = Some(Instant::now());
        taken
    }

    /// Returns the number of references to an image, without those of its spare children.
    pub(super) fn other_references(&self, image: &Arc<Image>) -> usize {
        let table = self.table.lock();
        let entries = table.entries.iter().filter(|entry| entry.image.as_ptr() == Arc::as_ptr(image));
        Arc::strong_count(image)
            .saturating_sub(entries.map(|entry| entry.ready.len() + usize::from(entry.preparing.is_some())).sum())
    }

    /// Returns the number of spare children of a class, including one that is being prepared.
    pub(super) fn count(&self, class: Class) -> u32 {
        let table = self.table.lock();
        let all = table.entries.iter().flat_map(|entry| entry.ready.iter().map(|spare| &spare.jailed).chain(&entry.preparing));
        all.filter(|child| child.class() == class && child.ended().is_none()).map(|_| 1).sum()
    }

    /// Kills the spare children of an image.
    pub(super) fn remove(&self, image: ImageId) {
        let removed: Vec<Entry> = self.table.lock().entries.extract_if(.., |entry| entry.request.image == image).collect();
        drop(removed);
    }

    /// Kills all spare children.
    pub(super) fn clear(&self) {
        let removed = std::mem::take(&mut self.table.lock().entries);
        drop(removed);
    }

    fn run(&self, pool: &Pool) {
        let mut table = self.table.lock();
        while !table.is_stopped {
            let now = Instant::now();
            table.entries.retain(|entry| now < entry.forked + RETENTION && entry.image.strong_count() > 0);
            let quiet_at = table.last_fork.map_or(now, |last| last + QUIET_TIME);
            let is_steady = table.steady_until.is_some_and(|until| now < until);
            let next = table.entries.iter().rfind(|entry| entry.needs_more()).map(|entry| (entry.request, entry.image.clone()));
            match (next, table.entries.first().map(|oldest| oldest.forked + RETENTION)) {
                (Some((request, image)), _) if is_steady || quiet_at <= now => {
                    MutexGuard::unlocked(&mut table, || self.add_one(pool, &request, &image, !is_steady));
                }
                (Some(_), _) => drop(self.changed.wait_until(&mut table, quiet_at)),
                (None, Some(expiry)) => drop(self.changed.wait_until(&mut table, expiry)),
                (None, None) => self.changed.wait(&mut table),
            }
        }
    }

    fn add_one(&self, pool: &Pool, request: &SpareRequest, image: &Weak<Image>, warms_up: bool) {
        let prepared = self.prepare(pool, request, image, warms_up);
        let mut table = self.table.lock();
        // The entry may have been removed or replaced meanwhile.
        let Some(entry) = table.entry(request).filter(|entry| entry.request.limit_bytes == request.limit_bytes) else {
            return;
        };
        let is_wanted = entry.preparing.take().is_some();
        match prepared {
            Ok(spare) => entry.ready.extend(spare.filter(|_| is_wanted)),
            Err(error) => {
                tracing::debug!(image = %request.image, error, "cannot prepare a spare child");
                entry.failed = Some(Instant::now());
            }
        }
    }

    /// Forks a child and prepares it. Returns `None` if it is no longer wanted.
    fn prepare(
        &self,
        pool: &Pool,
        request: &SpareRequest,
        image: &Weak<Image>,
        warms_up: bool,
    ) -> Result<Option<Spare>, String> {
        let Some(open) = image.upgrade() else { return Ok(None) };
        if vm::host::available_memory().unwrap_or(u64::MAX) < LOW_MEMORY_BYTES {
            return Err("the host is short of memory".to_owned());
        }
        let id = crate::machine_id::new(request.node);
        let forked = pool.fork(&open, &[id], ForkOptions { limit_bytes: request.limit_bytes, ..ForkOptions::default() }).pop();
        drop(open);
        let jailed = Arc::new(forked.expect("fork returns one result per ID").map_err(|error| error.to_string())?.0);

        let mut table = self.table.lock();
        let Some(entry) = table.entry(request).filter(|entry| entry.image.ptr_eq(image)) else { return Ok(None) };
        let is_sample = warms_up && entry.samples < SAMPLES;
        entry.samples += u32::from(is_sample);
        entry.preparing = Some(Arc::clone(&jailed));
        drop(table);

        // The child gets its rules when it is taken.
        let connect = |network: &Arc<GuestNetwork>| links::plug(&jailed, network.connect(Some(&Rules::deny_all()), None)?);
        let network = self.network.as_ref().filter(|_| request.is_linked_early);
        let link = network.map(connect).transpose().map_err(|error| error.to_string())?;

        let identified =
            Identified::new(&|| jailed.connect(PORT).ok(), id, link, warms_up).map_err(|error| error.to_string())?;
        let identified = identified.ok_or("the guest's agent is too old")?;
        if is_sample {
            jailed.sample_writes().map_err(|error| error.to_string())?;
        }
        jailed.suspend().map_err(|error| error.to_string())?;

        // Hooks that use the network must run under the rules of their fork.
        let gateway = self.network.as_ref().and_then(|network| network.gateway());
        if gateway.zip(link.and_then(|link| link.guest)).is_some_and(|(gateway, guest)| gateway.has_sent(guest)) {
            return Err("its hooks use the network".to_owned());
        }
        match jailed.private_bytes().map_err(|error| error.to_string())? {
            ..=PRIVATE_BYTES_MAX => Ok(Some(Spare { jailed, identified })),
            bytes => Err(format!("it has {bytes} bytes of private memory")),
        }
    }
}
