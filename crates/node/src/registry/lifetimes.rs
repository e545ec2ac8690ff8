//! Machine lifetimes: changing them, and finding expired machines to kill or pause.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::wire::{AtEnd, Lifecycle};
use types::{MachineId, Reason};

use super::{Machine, MachineGuard, Registry};
use crate::engine::Ended;
use crate::error::NodeError;

/// The detail of the end of a machine that has expired.
pub(crate) const EXPIRED: &str = "its lifetime expired";

impl Registry {
    /// Updates the entry of a running machine.
    ///
    /// # Errors
    /// As [`Registry::running_machine`].
    pub fn change(&self, guard: &MachineGuard, change: impl FnOnce(&mut Machine)) -> Result<(), NodeError> {
        let mut inner = self.lock();
        let machine = inner.live(guard.id())?;
        change(machine);
        let ends = machine.ends;
        inner.expect_end(ends);
        Ok(())
    }

    /// Like [`Self::change`], for a change that must not wait for the operation in progress. `change` must not block.
    pub(crate) fn change_unlocked(
        &self,
        id: MachineId,
        change: impl FnOnce(&mut Machine) -> Result<(), NodeError>,
    ) -> Result<(), NodeError> {
        change(self.lock().live(id)?)
    }

    /// Sets a running machine's lifetime, counted from now.
    ///
    /// # Errors
    /// As [`Registry::running_machine`].
    pub fn set_lifetime(&self, guard: &MachineGuard, lifetime: Option<Duration>) -> Result<(), NodeError> {
        self.change(guard, |machine| {
            machine.ends = lifetime.map(|lifetime| Instant::now() + lifetime);
            machine.is_due = false;
            Arc::make_mut(&mut machine.terms).lifetime_ms = lifetime.and_then(|time| time.as_millis().try_into().ok());
        })
    }

    /// Claims the expired machines that are to be killed, like [`Registry::claim`]. Expired machines that are to be paused are
    /// queued for [`Registry::take_to_pause`], and queued again every `PAUSE_RETRY_INTERVAL` while they still run. A machine
    /// with an operation in progress expires after that.
    #[must_use]
    pub fn claim_overdue(&self, now: Instant) -> Vec<MachineId> {
        const PAUSE_RETRY_INTERVAL: Duration = Duration::from_secs(60);
        let inner = &mut *self.lock();
        let mut claimed = Vec::new();
        if inner.next_end.take_if(|next| *next <= now).is_none() {
            return claimed;
        }
        for (id, machine) in &mut inner.machines {
            if machine.is_claimed || machine.lifecycle != Lifecycle::Running {
                continue;
            }
            match machine.terms.at_end {
                _ if machine.ends.is_none_or(|ends| ends > now) => {}
                // A new lifetime may be waiting for the lock.
                _ if self.locks.is_in_use(*id) => {}
                AtEnd::Kill => {
                    machine.is_claimed = true;
                    machine.claimed_end = Some(Arc::new(Ended { reason: Reason::Killed, detail: EXPIRED.to_owned() }));
                    claimed.push(*id);
                    continue;
                }
                AtEnd::Pause => {
                    (machine.ends, machine.is_due) = (Some(now + PAUSE_RETRY_INTERVAL), true);
                    inner.to_pause.push(*id);
                }
            }
            inner.next_end = inner.next_end.into_iter().chain(machine.ends).min();
        }
        claimed
    }

    /// Takes the machines that became due for pausing since the last call.
    #[must_use]
    pub fn take_to_pause(&self) -> Vec<MachineId> {
        std::mem::take(&mut self.lock().to_pause)
    }

    /// Removes an ended machine, so that it can be resumed under the same ID on this or another node.
    pub fn forget_ended(&self, id: MachineId) {
        let mut inner = self.lock();
        if let Some(at) = inner.ended.iter().rposition(|ended| *ended == id) {
            inner.ended.remove(at);
            inner.machines.remove(&id);
        }
    }
}
