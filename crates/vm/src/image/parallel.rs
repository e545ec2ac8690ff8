//! Spreads the work on many extents over several threads.

use std::num::NonZero;
use std::sync::LazyLock;

use parking_lot::Mutex;
use types::EXTENT_LEN;

/// Number of extents that a thread takes at once. Hashing them takes several times as long as starting a thread.
const BATCH_EXTENTS: usize = 16;
/// More threads would be limited by the memory's bandwidth.
const THREADS_MAX: usize = 8;

/// The number of CPUs. Finding it reads several files.
static CPU_COUNT: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));

/// Calls `work` for each item, with a buffer for its extent. Stops soon after the first error.
pub(super) fn try_for_each<T: Send, E: Send>(
    items: &mut [T],
    work: impl Fn(&mut T, &mut [u8; EXTENT_LEN]) -> Result<(), E> + Sync,
) -> Result<(), E> {
    if items.is_empty() {
        return Ok(());
    }

    let thread_count = (items.len() / BATCH_EXTENTS).min(*CPU_COUNT).min(THREADS_MAX);
    let batches = Mutex::new(Some(items.chunks_mut(BATCH_EXTENTS)));
    let next_batch = || batches.lock().as_mut()?.next();

    let run = || {
        let mut buffer = [0; EXTENT_LEN];
        while let Some(batch) = next_batch() {
            if let Err(error) = batch.iter_mut().try_for_each(|item| work(item, &mut buffer)) {
                *batches.lock() = None;
                return Err(error);
            }
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        // If a thread cannot be started, the others do its share.
        let start = |_| std::thread::Builder::new().name("extents".into()).spawn_scoped(scope, run).ok();
        let helpers: Vec<_> = (1..thread_count).filter_map(start).collect();

        let own = run();
        helpers.into_iter().map(|helper| helper.join().expect("the work does not panic")).fold(own, Result::and)
    })
}
