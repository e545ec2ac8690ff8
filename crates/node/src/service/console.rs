//! The console output of a machine. Each worker has only its own, so the end of it is carried across pauses, moves and rollbacks.

use api::wire::Console;
use types::MachineId;

use super::machines::Machines;
use crate::engine::ErrorKind;

/// Bytes of output that outlive a worker. For 10,000 ended machines this adds up to 40 MiB.
const KEPT_BYTES: usize = 4096;

impl Machines {
    /// Returns the output for a machine's record, or `None` if it has printed nothing.
    #[must_use]
    pub fn console_to_keep(&self, id: MachineId) -> Option<Console> {
        let (tail, dropped_bytes) = self.console_end(id);
        (!tail.is_empty()).then(|| Console { tail: String::from_utf8_lossy_owned(tail), dropped_bytes })
    }

    /// Returns the output that outlives a worker, and the number of bytes before it.
    pub(super) fn console_end(&self, id: MachineId) -> (Vec<u8>, u64) {
        let own = match self.engine.console(id) {
            // The worker hangs, and its output ends with it.
            Err(error) if error.kind == ErrorKind::Internal => {
                (format!("\nfarfork: the machine's last output is lost: {error}\n").into_bytes(), 0)
            }
            own => own.unwrap_or_default(),
        };

        let (mut console, dropped_bytes) = self.with_earlier_output(id, own);
        let tail = console.split_off(console.len().saturating_sub(KEPT_BYTES));
        (tail, dropped_bytes + console.len() as u64)
    }

    /// Returns all output that the node has, and the number of bytes before it.
    pub(super) fn whole_console(&self, id: MachineId) -> (Vec<u8>, u64) {
        self.with_earlier_output(id, self.engine.console(id).unwrap_or_default())
    }

    /// Joins the output of a machine's worker to that of its earlier workers.
    fn with_earlier_output(&self, id: MachineId, own: (Vec<u8>, u64)) -> (Vec<u8>, u64) {
        let machine = self.known(id);
        if let Some(exit) = machine.as_ref().and_then(|machine| machine.exit.as_ref()) {
            return (exit.console.to_vec(), exit.console_dropped_bytes);
        }

        let (own, dropped_bytes) = own;
        let Some(earlier) = machine.and_then(|machine| machine.earlier_console) else { return (own, dropped_bytes) };
        if dropped_bytes > 0 {
            return (own, earlier.dropped_bytes + earlier.tail.len() as u64 + dropped_bytes);
        }
        ([earlier.tail.as_bytes(), &own].concat(), earlier.dropped_bytes)
    }
}
