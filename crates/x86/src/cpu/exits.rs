//! Device accesses. Each one exits the run loop, and the instruction is then restarted with the device's response.

use crate::board::Tsc;
use crate::cpu::watch::WatchKind;
use crate::cpu::{Cpu, Event, Exit};

/// The I/O port or MMIO address of a device access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Port(u16),
    Memory(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Access {
    target: Target,
    is_write: bool,
    size: u8,
    data: [u8; 8],
}

/// Device accesses of the current instruction, in program order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Accesses {
    done: Vec<Access>,
    /// Number of already completed device accesses whose results the restarted instruction has consumed so far.
    replayed: usize,
    outstanding: Option<Access>,
}

impl Accesses {
    /// Marks the outstanding access, if any, as completed.
    pub(crate) fn complete_outstanding(&mut self) {
        self.done.extend(self.outstanding.take());
    }

    /// Starts a new attempt at the instruction. Returns whether an earlier attempt completed accesses, in which case the
    /// instruction must be finished.
    pub(crate) fn is_under_way(&mut self) -> bool {
        self.replayed = 0;
        !self.done.is_empty()
    }

    /// Returns whether the current instruction has completed any device access. Does not reset the replay position.
    pub(crate) fn has_completed(&self) -> bool {
        !self.done.is_empty()
    }

    /// Resets the list after the instruction has completed or faulted.
    pub(crate) fn clear(&mut self) {
        self.done.clear();
        self.replayed = 0;
    }

    /// Returns the [`Exit`] that asks the caller to perform the outstanding device access.
    pub(crate) fn exit(&mut self) -> Exit<'_> {
        let access = self.outstanding.as_mut().expect("a device access is outstanding");
        let data = &mut access.data[..usize::from(access.size)];
        match (access.target, access.is_write) {
            (Target::Port(port), false) => Exit::ReadPort { port, data },
            (Target::Port(port), true) => Exit::WritePort { port, data },
            (Target::Memory(at), false) => Exit::ReadMemory { at, data },
            (Target::Memory(at), true) => Exit::WriteMemory { at, data },
        }
    }

    /// Replays the next completed access. If there is none, records a new request and returns `None`.
    fn replay_or_request(&mut self, target: Target, is_write: bool, size: u8, value: u64) -> Option<u64> {
        if let Some(done) = self.done.get(self.replayed) {
            self.replayed += 1;
            let mut data = [0; 8];
            data[..usize::from(size)].copy_from_slice(&done.data[..usize::from(size)]);
            return Some(u64::from_le_bytes(data));
        }
        self.outstanding = Some(Access { target, is_write, size, data: value.to_le_bytes() });
        None
    }
}

impl Cpu {
    pub(crate) fn read_device(&mut self, at: u64, size: u8) -> Option<u64> {
        let mut data = [0; 8];
        let now = Tsc(self.tsc());
        if self.socket.read_memory(at, &mut data[..usize::from(size)], now) {
            return Some(u64::from_le_bytes(data));
        }
        self.replay_or_request(Target::Memory(at), false, size, 0)
    }

    pub(crate) fn write_device(&mut self, at: u64, value: u64, size: u8) -> Option<()> {
        let now = Tsc(self.tsc());
        if self.socket.write_memory(at, &value.to_le_bytes()[..usize::from(size)], now) {
            return Some(());
        }
        self.replay_or_request(Target::Memory(at), true, size, value).map(drop)
    }

    pub(crate) fn read_port(&mut self, port: u16, size: u8) -> Option<u64> {
        self.check_port(port, size)?;
        self.note(WatchKind::Port, port.into(), size.into());
        let mut data = [0; 8];
        let now = Tsc(self.tsc());
        if self.socket.board().read_port(port, &mut data[..usize::from(size)], now) {
            return Some(u64::from_le_bytes(data));
        }
        self.replay_or_request(Target::Port(port), false, size, 0)
    }

    pub(crate) fn write_port(&mut self, port: u16, value: u64, size: u8) -> Option<()> {
        self.check_port(port, size)?;
        self.note(WatchKind::Port, port.into(), size.into());
        let now = Tsc(self.tsc());
        if self.socket.board().write_port(port, &value.to_le_bytes()[..usize::from(size)], now) {
            return Some(());
        }
        self.replay_or_request(Target::Port(port), true, size, value).map(drop)
    }

    fn replay_or_request(&mut self, target: Target, is_write: bool, size: u8, value: u64) -> Option<u64> {
        match self.accesses.replay_or_request(target, is_write, size, value) {
            Some(value) => Some(value),
            None => self.stop(Event::Device),
        }
    }
}
