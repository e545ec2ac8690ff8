//! Lifetimes and other terms of machines, and machines that leave to be paused.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::wire::AtEnd;
use types::MachineId;

use super::{Machine, MachineState, Registry};
use crate::error::NodeError;

impl Registry {
    /// Changes what is known of a machine, if it runs.
    ///
    /// # Errors
    /// As [`Registry::running_machine`].
    pub fn change(&self, given: &str, change: impl FnOnce(&mut Machine)) -> Result<MachineId, NodeError> {
        let mut inner = self.lock();
        let id = inner.machine_id(given)?;
        let running = inner.machines.get_mut(&id).filter(|machine| matches!(machine.state, MachineState::Running));
        let Some(machine) = running else { return Err(inner.ended_error(id)) };
        change(machine);
        let ends = machine.ends;
        inner.expect_end(ends);
        Ok(id)
    }

    /// Gives a running machine another lifetime, from now on.
    ///
    /// # Errors
    /// As [`Registry::running_machine`].
    pub fn set_lifetime(&self, given: &str, lifetime: Option<Duration>) -> Result<MachineId, NodeError> {
        self.change(given, |machine| {
            machine.ends = lifetime.map(|lifetime| Instant::now() + lifetime);
            machine.is_due = false;
            Arc::make_mut(&mut machine.terms).lifetime_ms = lifetime.and_then(|time| time.as_millis().try_into().ok());
        })
    }

    /// As [`Registry::claim`], for all machines whose lifetime is over and that are killed then. The others are noted for
    /// [`Registry::take_to_pause`], again after each `PAUSE_AGAIN_AFTER` for which they stay.
    #[must_use]
    pub fn claim_overdue(&self, now: Instant) -> Vec<MachineId> {
        const PAUSE_AGAIN_AFTER: Duration = Duration::from_secs(60);
        let inner = &mut *self.lock();
        let mut claimed = Vec::new();
        if inner.next_end.take_if(|next| *next <= now).is_none() {
            return claimed;
        }
        for (id, machine) in inner.machines.iter_mut().filter(|(_, machine)| matches!(machine.state, MachineState::Running)) {
            match machine.terms.at_end {
                _ if machine.ends.is_none_or(|ends| ends > now) => {}
                AtEnd::Kill => {
                    machine.state = MachineState::Ending;
                    claimed.push(*id);
                    continue;
                }
                AtEnd::Pause => {
                    (machine.ends, machine.is_due) = (Some(now + PAUSE_AGAIN_AFTER), true);
                    inner.to_pause.push(*id);
                }
            }
            inner.next_end = inner.next_end.into_iter().chain(machine.ends).min();
        }
        claimed
    }

    /// Machines that are due to be paused since the last call.
    #[must_use]
    pub fn take_to_pause(&self) -> Vec<MachineId> {
        std::mem::take(&mut self.lock().to_pause)
    }

    /// Forgets a machine that has ended: it is going to run again under its id, here or elsewhere.
    pub fn forget_ended(&self, id: MachineId) {
        let mut inner = self.lock();
        if let Some(at) = inner.ended.iter().rposition(|ended| *ended == id) {
            inner.ended.remove(at);
            inner.machines.remove(&id);
        }
    }
}
