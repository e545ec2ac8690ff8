//! Background work on images: closes idle ones, collects garbage, scrubs, and finishes the migration of old image files.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Condvar, Mutex};
use store::migrate::Migration;
use store::{Effort, Scrubbed, Store};

use super::code_files::CodeFiles;
use super::table::Cache;
use crate::engine::RESERVE_BYTES;
use crate::engine::{EngineError, ErrorKind};
use crate::metrics;
use crate::storage::{IdleTimeouts, StorageSettings};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between two collections, and between two attempts of a failed migration.
const COLLECT_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between collections is at least this multiple of the time that the last one took.
const IDLE_FACTOR: u32 = 20;
/// Rate at which a background scrub reads, in bytes per second: 1 TiB takes 18 hours.
const SCRUB_BYTES_PER_SECOND: u64 = 16 << 20;
/// Longest interval at which the scrub's thread updates its metrics, and the delay after a failed scrub.
const SCRUB_CHECK_INTERVAL: Duration = Duration::from_secs(15);
const SCRUB_RETRY_DELAY: Duration = Duration::from_mins(10);
/// Unused images are closed early when the host has less available memory than this, in bytes.
pub(super) const LOW_MEMORY_BYTES: u64 = 4 * RESERVE_BYTES;

/// The background threads.
pub(super) struct Maintenance {
    stop: Arc<Stop>,
    /// The thread that closes images. The store's threads are not joined: the store tolerates an exit at any point.
    images: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct Stop {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl Stop {
    /// Waits for `delay`. Returns whether to continue.
    fn sleep(&self, delay: Duration) -> bool {
        let mut is_set = self.is_set.lock();
        self.changed.wait_while_for(&mut is_set, |is_set| !*is_set, delay);
        !*is_set
    }
}

impl Maintenance {
    pub(super) fn start(
        cache: &Arc<Cache>,
        migration: &Arc<Migration>,
        code: CodeFiles,
        settings: StorageSettings,
    ) -> Result<Self, EngineError> {
        let failed = |error: std::io::Error| EngineError {
            kind: ErrorKind::Host,
            message: format!("cannot start a maintenance thread: {error}"),
            remedy: "raise the thread limit (ulimit -u)".to_owned(),
        };
        let thread = |name: &str| std::thread::Builder::new().name(name.to_owned());
        let maintenance = Self { stop: Arc::default(), images: Mutex::default() };
        let (stop, store, migration) = (Arc::clone(&maintenance.stop), Arc::clone(&cache.store), Arc::clone(migration));
        thread("store").spawn(move || maintain_store(&stop, &store, &migration, &code)).map_err(failed)?;
        let (stop, store) = (Arc::clone(&maintenance.stop), Arc::clone(&cache.store));
        thread("scrub").spawn(move || scrub_store(&stop, &store, settings.scrub_interval)).map_err(failed)?;
        let (stop, cache) = (Arc::clone(&maintenance.stop), Arc::clone(cache));
        let images =
            thread("images").spawn(move || close_idle_images(&stop, &cache, settings.image_idle_timeouts)).map_err(failed)?;
        *maintenance.images.lock() = Some(images);
        Ok(maintenance)
    }

    pub(super) fn stop(&self) {
        *self.stop.is_set.lock() = true;
        self.stop.changed.notify_all();
        let images = self.images.lock().take();
        images.into_iter().for_each(|thread| thread.join().unwrap_or_default());
    }
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        self.stop();
    }
}

fn close_idle_images(stop: &Stop, cache: &Cache, timeouts: IdleTimeouts) {
    let idle_timeout = timeouts.ordinary;

    while stop.sleep(CHECK_INTERVAL) {
        let short_bytes = LOW_MEMORY_BYTES.saturating_sub(vm::host::available_memory().unwrap_or(u64::MAX));
        // A copy that no template or job needs is removed after about one timeout. Writing it first would be wasted work.
        cache.store_remote_copies(if short_bytes > 0 { COLLECT_INTERVAL.min(idle_timeout) } else { idle_timeout * 2 });
        cache.release(u64::MAX, timeouts);
        if short_bytes > 0 {
            cache.release_all_retained();
            cache.release(short_bytes, IdleTimeouts::all(CHECK_INTERVAL));
        }
        // Transfers leave tens of megabytes of free buffers in the arenas of many threads.
        vm::host::trim_heap();
        metrics::store(cache.store.used_bytes(), cache.store.corrupt_records());
    }
}

fn maintain_store(stop: &Stop, store: &Store, migration: &Migration, code: &CodeFiles) {
    let (mut migrate_at, mut make_room_at, mut collect_at) =
        (Instant::now(), Instant::now(), Instant::now() + COLLECT_INTERVAL);
    let (mut migration_error, mut collection_error) = (None, None);
    let mut pruning_error = None;
    loop {
        // This comes first, since that cache is the cheapest way to make room.
        if let Err(error) = code.prune()
            && pruning_error.replace(error.kind()) != Some(error.kind())
        {
            tracing::warn!(%error, "cannot remove files of translated code");
        }

        if Instant::now() >= migrate_at {
            let error = migration.finish(&|| !*stop.is_set.lock()).err();
            migrate_at = Instant::now() + if error.is_some() { COLLECT_INTERVAL } else { CHECK_INTERVAL };
            log_once(&mut migration_error, error, "cannot move an image file into the store");
        }
        if Instant::now() >= collect_at {
            let began = Instant::now();
            let error = store.collect(None, Effort::Routine).err();
            collect_at = Instant::now() + COLLECT_INTERVAL.max(began.elapsed() * IDLE_FACTOR);
            log_once(&mut collection_error, error, "cannot collect garbage");
        }
        // Children of remote images wait for this, since fetched disk extents need space.
        if Instant::now() >= make_room_at && store.is_short_of_space() {
            let began = Instant::now();
            if !store.make_room() {
                make_room_at = Instant::now() + COLLECT_INTERVAL.max(began.elapsed() * IDLE_FACTOR);
            }
        }
        if !stop.sleep(CHECK_INTERVAL) {
            return;
        }
    }
}

/// Scrubs the store whenever the last whole scrub is older than `interval`, and reports damage.
fn scrub_store(stop: &Stop, store: &Arc<Store>, interval: Option<Duration>) {
    let age = |at: SystemTime| at.elapsed().unwrap_or_default();
    let (started, mut scrubbed_at) = (SystemTime::now(), None);
    // Origins are added during the start, and a scrub needs them.
    let mut not_before = Instant::now() + interval.unwrap_or_default().min(SCRUB_RETRY_DELAY);
    while stop.sleep(interval.map_or(SCRUB_CHECK_INTERVAL, |interval| interval.clamp(CHECK_INTERVAL, SCRUB_CHECK_INTERVAL))) {
        let last = store.scrubbed_at().max(scrubbed_at);
        let report = || {
            let overdue = interval.map(|interval| age(last.unwrap_or(started)).saturating_sub(interval));
            metrics::scrub(store.damaged_images(), overdue.unwrap_or_default());
        };
        report();
        if Instant::now() < not_before || interval.is_none_or(|interval| last.is_some_and(|last| age(last) < interval)) {
            continue;
        }
        let (began, mut reported) = (Instant::now(), Instant::now());
        let scrubbed = store.scrub_paced(None, &mut |bytes| {
            if reported.elapsed() > SCRUB_CHECK_INTERVAL {
                reported = Instant::now();
                report();
            }
            stop.sleep(Duration::from_millis(bytes * 1000 / SCRUB_BYTES_PER_SECOND).saturating_sub(began.elapsed()))
        });
        match scrubbed {
            Ok(None) => return,
            Ok(Some(Scrubbed { checked_bytes, corrupt_records, repaired, damaged })) => {
                scrubbed_at = Some(SystemTime::now());
                tracing::info!(checked_bytes, corrupt_records, repaired = repaired.len(), "scrubbed the store");
                for (name, cause) in damaged {
                    let remedy = "start the nodes with other copies and run `farfork store scrub`, or restore it from a backup";
                    tracing::error!(%name, cause, remedy, "a scrub could not repair an image");
                }
            }
            Err(error) => {
                not_before = Instant::now() + SCRUB_RETRY_DELAY;
                tracing::warn!(%error, remedy = error.remedy(), "cannot scrub the store; will retry");
            }
        }
    }
}

/// Logs the error of a repeated task, unless it is the same as the last time.
fn log_once(last: &mut Option<String>, error: Option<store::StoreError>, what: &str) {
    let text = error.as_ref().map(ToString::to_string);
    if let Some(error) = error.filter(|_| text != *last) {
        tracing::warn!(%error, remedy = error.remedy(), "{what}; will retry");
    }
    *last = text;
}
