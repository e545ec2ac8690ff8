//! Tracks the children and nodes that wait for extents of an image.

use std::collections::HashMap;
use std::sync::Arc;

use pages::transfer::{ExtentId, Waiter};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use vm::Watched;

/// A waiter for an extent.
pub(super) enum Waiting {
    /// A child, and the task that reads its faults.
    Child(Arc<Watched>, AbortHandle),
    /// Another node's request, received by the image server.
    Pull(oneshot::Sender<()>),
    /// The background work that completes a branched image. It polls the host image and needs no notification.
    Background,
}

impl Waiting {
    /// If the waiter is another node's request, wakes it up. The request then checks whether the extent has arrived.
    pub(super) fn notify(self) {
        if let Self::Pull(reply) = self {
            // Ignore a send error: the request may have timed out or been cancelled.
            reply.send(()).unwrap_or_default();
        }
    }
}

/// All waiters of an image. A child stays registered across faults; the other waiters wait for a single extent.
#[derive(Default)]
pub(super) struct Waiters {
    last: u64,
    waiting: HashMap<Waiter, Waiting>,
}

impl Waiters {
    /// Adds the waiter that `create` builds from a new ID, and returns the ID.
    pub(super) fn add(&mut self, create: impl FnOnce(Waiter) -> Waiting) -> Waiter {
        self.last += 1;
        let waiter = Waiter(self.last);
        self.waiting.insert(waiter, create(waiter));
        waiter
    }

    /// Removes a child and stops reading its faults. Returns its waiter ID, if it was registered.
    pub(super) fn remove(&mut self, child: &Arc<Watched>) -> Option<Waiter> {
        let is_it = |waiting: &Waiting| matches!(waiting, Waiting::Child(other, _) if Arc::ptr_eq(other, child));
        let waiter = self.waiting.iter().find(|(_, waiting)| is_it(waiting)).map(|(waiter, _)| *waiter)?;
        if let Some(Waiting::Child(_, task)) = self.waiting.remove(&waiter) {
            task.abort();
        }
        Some(waiter)
    }

    /// Wakes the waiters of an extent that has arrived.
    pub(super) fn wake(&mut self, id: ExtentId, waiters: &[Waiter]) {
        for waiter in waiters {
            if let Some(Waiting::Child(child, _)) = self.waiting.get(waiter) {
                child.wake(usize::from(id.region), id.extent);
            } else if let Some(waiting) = self.waiting.remove(waiter) {
                waiting.notify();
            }
        }
    }

    /// Gives up on an extent that cannot be fetched, and kills the children that wait for it.
    pub(super) fn give_up(&mut self, waiters: &[Waiter], ended: &vm::Ended) {
        for waiter in waiters {
            match self.waiting.get(waiter) {
                Some(Waiting::Child(child, _)) => {
                    tracing::warn!(machine = %child.machine(), detail = ended.detail, "killed: cannot fetch a page");
                    child.end(ended.clone());
                }
                // Dropping the sender tells the receiver that the extent did not arrive.
                Some(_) => drop(self.waiting.remove(waiter)),
                None => {}
            }
        }
    }

    /// Notifies and removes all waiters but the children.
    pub(super) fn notify_requests(&mut self) {
        self.waiting.extract_if(|_, waiting| !matches!(waiting, Waiting::Child(..))).for_each(|(_, waiting)| waiting.notify());
    }

    /// Removes all waiters, and stops reading the children's faults.
    pub(super) fn clear(&mut self) {
        for (_, waiting) in self.waiting.drain() {
            match waiting {
                Waiting::Child(_, task) => task.abort(),
                other => other.notify(),
            }
        }
    }
}
