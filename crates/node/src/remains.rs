//! The disks of users' machines that have stopped unasked, until the node has stored them or has booted them again.
//!
//! A machine whose guest has asked for a reboot stays in the registry as a running one, although it has no worker.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use api::ShortId;
use api::rules::{CONTAINER_LABEL, E2B_LABEL};
use api::wire::{EventKind, VolumeMode};
use parking_lot::Mutex;
use tokio::sync::Notify;
use types::{MachineId, Reason};
use vm::disk::Disk;

use crate::engine::Ended;
use crate::registry::Machine;

/// A guest may reboot this many times within this number of minutes.
const REBOOTS_MAX: usize = 5;
const REBOOT_WINDOW_MINUTES: u64 = 10;
/// The message of Linux before a reset, from kernel/reboot.c. It is among the last bytes of the console.
const RESTART_MESSAGE: &str = "reboot: Restarting system";
const RESTART_TAIL_BYTES: usize = 256;
/// The agents of the templates of version 1.0.0 print this, and then power off with a reset.
const POWER_OFF_MESSAGE: &str = "farfork-agent: powering off";

/// A machine that has stopped, and its disk.
#[derive(Clone, Debug)]
pub struct Stopped {
    /// Its entry at that time.
    pub machine: Machine,
    /// The reason.
    pub ended: Ended,
    /// Whether it is to boot again. Otherwise it has ended.
    pub is_reboot: bool,
    pub(crate) disk: Disk,
}

/// The stopped machines of a node.
#[derive(Debug, Default)]
pub struct Remains {
    /// Whether each machine reboots, and the machine until it is taken.
    table: Mutex<BTreeMap<MachineId, (bool, Option<Stopped>)>>,
    added: Notify,
    is_watched: AtomicBool,
}

impl Remains {
    /// Waits for a machine to stop. The caller must [finish](Self::finish) it. Until the first call, no disk is kept.
    pub async fn next(&self) -> Stopped {
        self.is_watched.store(true, Ordering::SeqCst);
        loop {
            let waiting = self.table.lock().values_mut().find_map(|(_, stopped)| stopped.take());
            match waiting {
                Some(stopped) => return stopped,
                None => self.added.notified().await,
            }
        }
    }

    /// Records that a machine's disk has been stored or given up, and that it has booted or ended, unless it has stopped again.
    pub fn finish(&self, id: MachineId) {
        self.table.lock().retain(|other, (_, waiting)| *other != id || waiting.is_some());
    }

    /// Returns whether a machine has stopped, and has not been finished.
    #[must_use]
    pub fn contains(&self, id: MachineId) -> bool {
        self.table.lock().contains_key(&id)
    }

    /// Returns whether all machines that have stopped have been finished.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.lock().is_empty()
    }

    /// Returns whether a machine is booting again.
    #[must_use]
    pub fn is_rebooting(&self, id: MachineId) -> bool {
        self.table.lock().get(&id).is_some_and(|(is_reboot, _)| *is_reboot)
    }

    /// Like [`Self::is_rebooting`], for the end of an ID.
    #[must_use]
    pub fn has_rebooting(&self, short: &ShortId) -> bool {
        self.table.lock().iter().any(|(id, (is_reboot, _))| *is_reboot && short.matches(id.as_uuid()))
    }

    /// Returns whether anybody takes the disk of a machine.
    pub(crate) fn wants(&self, machine: &Machine) -> bool {
        // These two APIs keep state in the guest's memory, and have no way to bring a machine back.
        let is_managed = [CONTAINER_LABEL, E2B_LABEL].iter().any(|label| machine.terms.labels.contains_key(*label));
        self.is_watched.load(Ordering::SeqCst) && machine.purpose.is_user() && !machine.is_starting() && !is_managed
    }

    pub(crate) fn add(&self, stopped: Stopped) {
        self.table.lock().insert(stopped.machine.forked.id, (stopped.is_reboot, Some(stopped)));
        self.added.notify_one();
    }
}

/// Returns whether a guest has stopped in order to reboot.
pub(crate) fn asks_for_reboot(ended: &Ended, console: &[u8]) -> bool {
    let tail = String::from_utf8_lossy(&console[console.len().saturating_sub(RESTART_TAIL_BYTES)..]);
    let has_powered_off = String::from_utf8_lossy(console).lines().any(|line| line.trim_end() == POWER_OFF_MESSAGE);
    ended.reason == Reason::GuestShutdown && tail.contains(RESTART_MESSAGE) && !has_powered_off
}

/// Returns the reason why a machine whose guest has asked for a reboot ends instead.
pub(crate) fn refusal_to_reboot(machine: &Machine) -> Option<String> {
    let since = crate::now_ms().saturating_sub(REBOOT_WINDOW_MINUTES * 60_000);
    let reboots = machine.history.events.iter().filter(|event| event.kind == EventKind::Reboot && event.unix_ms >= since);

    if reboots.count() >= REBOOTS_MAX {
        Some(format!("the guest asked for a reboot, and has had {REBOOTS_MAX} in {REBOOT_WINDOW_MINUTES} minutes"))
    } else if machine.volumes.iter().any(|mount| mount.mode == VolumeMode::Cow) {
        Some("the guest asked for a reboot, which does not keep the changes to its cow volumes".to_owned())
    } else if machine.variables.as_ref().is_some_and(|variables| variables.expose().is_empty()) {
        Some("the guest asked for a reboot, which does not keep variables of this size".to_owned())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_restart_that_is_no_power_off_is_a_reboot() {
        let restart = "[ 1.5] reboot: Restarting system\r\n[ 1.5] reboot: machine restart\r\n";
        let table = [
            (Reason::GuestShutdown, restart.to_owned(), true),
            (Reason::GuestShutdown, format!("farfork-agent: rebooting\r\n{restart}"), true),
            (Reason::GuestShutdown, format!("farfork-agent: powering off\r\n{restart}"), false),
            (Reason::GuestShutdown, "[ 1.5] reboot: System halted\r\n".to_owned(), false),
            (Reason::GuestPanic, restart.to_owned(), false),
        ];

        for (reason, console, expected) in table {
            assert_eq!(asks_for_reboot(&Ended { reason, detail: String::new() }, console.as_bytes()), expected, "{console}");
        }
    }
}
