//! Locks that let only one operation at a time change a machine (decision 89).

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use types::MachineId;

/// The exclusive right to change the machine with one ID on this node. Anybody may still kill the machine.
///
/// An operation clones its guard for its blocking calls, which may outlive it. The lock is released with the last clone.
#[derive(Clone, Debug)]
pub struct MachineGuard {
    id: MachineId,
    _lock: Arc<OwnedMutexGuard<()>>,
}

impl MachineGuard {
    /// Returns the ID of the machine, which need not be on this node.
    #[must_use]
    pub fn id(&self) -> MachineId {
        self.id
    }
}

/// The locks that are held or awaited.
#[derive(Debug, Default)]
pub(super) struct Locks {
    by_id: Mutex<HashMap<MachineId, Weak<tokio::sync::Mutex<()>>>>,
}

impl Locks {
    /// Waits for a machine's lock. Waiters get it in the order of their arrival.
    pub(super) async fn acquire(&self, id: MachineId) -> MachineGuard {
        let lock = {
            let mut by_id = self.by_id.lock();
            // A fork may hold thousands of locks, so unused ones are removed only before the map would grow.
            if by_id.len() == by_id.capacity() {
                by_id.retain(|_, lock| lock.strong_count() > 0);
            }

            let lock = by_id.get(&id).and_then(Weak::upgrade).unwrap_or_default();
            by_id.insert(id, Arc::downgrade(&lock));
            lock
        };

        MachineGuard { id, _lock: Arc::new(lock.lock_owned().await) }
    }

    /// Returns whether an operation holds a machine's lock or waits for it.
    pub(super) fn is_in_use(&self, id: MachineId) -> bool {
        self.by_id.lock().get(&id).is_some_and(|lock| lock.strong_count() > 0)
    }
}
