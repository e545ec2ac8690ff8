//! Concurrent requests to a registry.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

/// Runs `work` for each item on up to `threads` threads. `consume` receives each item's position and result on this thread, in
/// any order. Stops at the first error.
pub(crate) fn each<I: Sync, T: Send, E: Send>(
    items: &[I],
    threads: usize,
    work: impl Fn(&I) -> Result<T, E> + Sync,
    mut consume: impl FnMut(usize, T),
) -> Result<(), E> {
    let (next, work) = (AtomicUsize::new(0), &work);
    let take = || Some(next.fetch_add(1, Ordering::Relaxed)).filter(|at| *at < items.len());
    thread::scope(|scope| {
        let (sender, results) = mpsc::sync_channel(0);
        for _ in 0..if items.len() > 1 { threads.min(items.len()) } else { 0 } {
            let (sender, take) = (sender.clone(), &take);
            let worker = move || while take().is_some_and(|at| sender.send((at, work(&items[at]))).is_ok()) {};
            if let Err(error) = thread::Builder::new().name("transfer".to_owned()).spawn_scoped(scope, worker) {
                tracing::debug!(%error, "cannot start a thread for a transfer");
            }
        }
        drop(sender);
        // Returning drops the receiver, which stops the workers.
        for (at, result) in results {
            consume(at, result?);
        }
        // Items are left only if there was no worker.
        while let Some(at) = take() {
            consume(at, work(&items[at])?);
        }
        Ok(())
    })
}
