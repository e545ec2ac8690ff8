//! Runs blocking work for many machines on a few threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// If no item is taken for this long, the threads are probably waiting, as for a guest's hook, and another one is started.
const STALL: Duration = Duration::from_millis(50);
const THREADS_PER_CPU_MAX: usize = 16;

/// Runs `work` on each item, with one thread per CPU at first. Results are in the order of the items.
pub(super) fn in_parallel<I: Sync, T: Send>(items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    if items.len() <= 1 {
        return items.iter().map(work).collect();
    }
    let cpus = crate::cores::count();
    let next = AtomicUsize::new(0);
    let take = || {
        let index = next.fetch_add(1, Ordering::Relaxed);
        Some((index, work(items.get(index)?)))
    };
    let (finished, has_finished) = mpsc::channel();
    let run = || {
        let results: Vec<(usize, T)> = std::iter::from_fn(take).collect();
        finished.send(()).unwrap_or_default();
        results
    };
    let mut results: Vec<(usize, T)> = std::thread::scope(|scope| {
        let mut threads: Vec<_> = (0..cpus.min(items.len())).map(|_| scope.spawn(run)).collect();
        let mut taken = threads.len();
        while threads.len() < cpus * THREADS_PER_CPU_MAX && has_finished.recv_timeout(STALL) == Err(RecvTimeoutError::Timeout) {
            let before = std::mem::replace(&mut taken, next.load(Ordering::Relaxed));
            if taken >= items.len() {
                break;
            }
            if taken <= before {
                threads.push(scope.spawn(run));
                taken += 1;
            }
        }
        threads.into_iter().flat_map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    });
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn items_that_wait_do_not_hold_up_the_others() {
        let count = std::thread::available_parallelism().unwrap().get() + 4;
        let (items, started, began) = (Vec::from_iter(0..count), AtomicUsize::new(0), Instant::now());
        let wait_for_all = |item: &usize| {
            started.fetch_add(1, Ordering::Relaxed);
            while started.load(Ordering::Relaxed) < count {
                assert!(began.elapsed() < Duration::from_secs(60), "the other items were not started");
                std::thread::sleep(Duration::from_millis(5));
            }
            *item
        };
        assert_eq!(in_parallel(&items, wait_for_all), items);
    }
}
