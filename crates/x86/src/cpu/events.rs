//! Events that end a chain of operations, and exits that end a run of the CPU.

/// Reason why a chain (a sequence of linked blocks) returned to the run loop, other than to look up the next block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    None,
    /// An exception at the instruction at RIP.
    Raise(Exception),
    /// A software interrupt (INT n) by the `length`-byte instruction at RIP.
    Interrupt {
        vector: u8,
        length: u8,
    },
    /// The guest executed HLT.
    Halt,
    /// The instruction must be restarted: the thread was kicked while it waited for a page.
    Restart,
    /// The instruction needs a device access.
    Device,
    /// A guest page is permanently unavailable.
    Lost,
    /// A page table or code lies outside guest RAM.
    TableOutside(u64),
    CodeOutside(u64),
    /// An instruction that CPUID advertises but that is not implemented.
    Unimplemented(u16),
}

/// A CPU exception, with its error code if it has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exception {
    Divide,
    Debug,
    Undefined,
    DeviceNotAvailable,
    NotPresent(u16),
    Stack(u16),
    General(u16),
    /// A non-canonical address. Becomes #SS or #GP, depending on the base register.
    NonCanonical,
    Page {
        at: u64,
        code: u32,
    },
    Float,
    Alignment,
    Simd,
}

/// Reason why [`Cpu::run`](super::Cpu::run) returned.
#[derive(Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields say what is accessed")]
pub enum Exit<'a> {
    /// Port read. The device must fill `data` before the next run.
    ReadPort { port: u16, data: &'a mut [u8] },
    /// Port write. The next run completes the instruction.
    WritePort { port: u16, data: &'a [u8] },
    /// MMIO read. The device must fill `data` before the next run.
    ReadMemory { at: u64, data: &'a mut [u8] },
    /// MMIO write. The next run completes the instruction.
    WriteMemory { at: u64, data: &'a [u8] },
    /// [`Attention::KICK`](crate::board::Attention::KICK) is set.
    Kicked,
    /// A guest page is permanently unavailable.
    Lost,
    /// Triple fault.
    Shutdown,
    /// The interpreter cannot continue.
    Stuck(Stuck),
}

/// An instruction that the interpreter cannot execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stuck {
    /// The instruction's address.
    pub rip: u64,
    /// The instruction's bytes, as far as they can be read.
    pub code: Vec<u8>,
    /// Description of why the instruction cannot be executed.
    pub why: &'static str,
}
