//! Reads the page faults of a child.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::rc::Rc;
use std::sync::Arc;

use pages::transfer::{ExtentId, Waiter};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use types::Reason;
use vm::Watched;

use super::fetch::Fetch;
use super::waiters::Waiting;

/// Wraps a child's userfaultfd so that tokio can poll it.
struct Faults(Arc<Watched>);

impl AsRawFd for Faults {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl Fetch {
    /// Starts handling a child's page faults, until it is forgotten. That may be after the image has settled: the kernel
    /// can report a fault long after it has found the page absent, and a child cannot close its userfaultfd while its start waits.
    pub(super) fn watch(self: &Rc<Self>, child: Arc<Watched>) {
        let mut state = self.state.borrow_mut();
        state.waiters.add(|waiter| {
            let task = self.tasks.spawn_detached(serve(Rc::clone(self), Arc::clone(&child), waiter));
            Waiting::Child(child, task)
        });
    }
}

/// Reads and handles a child's page faults until the task is aborted.
async fn serve(fetch: Rc<Fetch>, child: Arc<Watched>, waiter: Waiter) {
    let end = |error: std::io::Error| {
        let detail = format!("cannot read the machine's page faults: {error}");
        child.end(vm::Ended { reason: Reason::PageSourceLost, detail });
    };
    #[expect(deprecated, reason = "the replacements are unsafe in case the descriptor is closed early; `Faults` keeps it open")]
    let faults = AsyncFd::with_interest(Faults(Arc::clone(&child)), Interest::READABLE);
    let faults = match faults {
        Ok(faults) => faults,
        Err(error) => return end(error),
    };
    #[cfg(feature = "testing")]
    super::testing::delay_faults(&fetch.host_image).await;
    loop {
        let mut ready = match faults.readable().await {
            Ok(ready) => ready,
            Err(error) => return end(error),
        };
        let ready_at = fetch.shared.now();
        // Several vCPUs may touch the same extent, or one may touch it again after a spurious wakeup.
        let mut touched = BTreeSet::new();
        let read = child.read_faults(|region, extent| {
            let region = u8::try_from(region).expect("a head has at most 8 regions");
            touched.insert(ExtentId { region, extent });
        });
        match read {
            // Clear readiness only after an empty read, since one read may not return all faults.
            Ok(0) => ready.clear_ready(),
            Ok(_) => {}
            Err(error) => return end(error),
        }
        drop(ready);
        let read_at = fetch.shared.now();
        for id in &touched {
            fetch.fault(waiter, &child, *id, (ready_at, read_at));
        }
        if !touched.is_empty() {
            fetch.pump();
        }
        // Yield, so that a child that faults continuously does not starve the others.
        tokio::task::yield_now().await;
    }
}
