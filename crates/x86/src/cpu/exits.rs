//! Accesses to devices: each ends the run, and the instruction is begun again with what the device said.

use crate::board::Tsc;
use crate::cpu::watch::Touch;
use crate::cpu::{Cpu, Event, Exit};

/// What is accessed.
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

/// The device accesses of the instruction under way, in the order in which it makes them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Accesses {
    done: Vec<Access>,
    /// How many of them the current try of the instruction has passed.
    passed: usize,
    asked: Option<Access>,
}

impl Accesses {
    /// The device has answered, or was never asked.
    pub(crate) fn take_answer(&mut self) {
        self.done.extend(self.asked.take());
    }

    /// Whether an instruction is to be completed.
    pub(crate) fn is_under_way(&mut self) -> bool {
        self.passed = 0;
        !self.done.is_empty()
    }

    /// The same, without beginning a try.
    pub(crate) fn are_answered(&self) -> bool {
        !self.done.is_empty()
    }

    /// The instruction is complete, or will never be.
    pub(crate) fn clear(&mut self) {
        self.done.clear();
        self.passed = 0;
    }

    /// What the run came back for.
    pub(crate) fn exit(&mut self) -> Exit<'_> {
        let access = self.asked.as_mut().expect("a device is being asked");
        let data = &mut access.data[..usize::from(access.size)];
        match (access.target, access.is_write) {
            (Target::Port(port), false) => Exit::ReadPort { port, data },
            (Target::Port(port), true) => Exit::WritePort { port, data },
            (Target::Memory(at), false) => Exit::ReadMemory { at, data },
            (Target::Memory(at), true) => Exit::WriteMemory { at, data },
        }
    }

    /// The answer that is here already; otherwise it is asked for.
    fn ask(&mut self, target: Target, is_write: bool, size: u8, value: u64) -> Option<u64> {
        if let Some(done) = self.done.get(self.passed) {
            self.passed += 1;
            let mut data = [0; 8];
            data[..usize::from(size)].copy_from_slice(&done.data[..usize::from(size)]);
            return Some(u64::from_le_bytes(data));
        }
        self.asked = Some(Access { target, is_write, size, data: value.to_le_bytes() });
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
        self.ask(Target::Memory(at), false, size, 0)
    }

    pub(crate) fn write_device(&mut self, at: u64, value: u64, size: u8) -> Option<()> {
        let now = Tsc(self.tsc());
        if self.socket.write_memory(at, &value.to_le_bytes()[..usize::from(size)], now) {
            return Some(());
        }
        self.ask(Target::Memory(at), true, size, value).map(drop)
    }

    pub(crate) fn read_port(&mut self, port: u16, size: u8) -> Option<u64> {
        self.check_port(port, size)?;
        self.note(Touch::Port, port.into(), size.into());
        let mut data = [0; 8];
        let now = Tsc(self.tsc());
        if self.socket.board().read_port(port, &mut data[..usize::from(size)], now) {
            return Some(u64::from_le_bytes(data));
        }
        self.ask(Target::Port(port), false, size, 0)
    }

    pub(crate) fn write_port(&mut self, port: u16, value: u64, size: u8) -> Option<()> {
        self.check_port(port, size)?;
        self.note(Touch::Port, port.into(), size.into());
        let now = Tsc(self.tsc());
        if self.socket.board().write_port(port, &value.to_le_bytes()[..usize::from(size)], now) {
            return Some(());
        }
        self.ask(Target::Port(port), true, size, value).map(drop)
    }

    fn ask(&mut self, target: Target, is_write: bool, size: u8, value: u64) -> Option<u64> {
        match self.accesses.ask(target, is_write, size, value) {
            Some(value) => Some(value),
            None => self.stop(Event::Device),
        }
    }
}
