//! Why a chain of operations ends, and a run of the CPU.

/// Why a chain has ended, if not just to look up the block at RIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    None,
    /// An exception at the instruction at RIP.
    Raise(Exception),
    /// The instruction at RIP, of so many bytes, asks for it.
    Interrupt {
        vector: u8,
        length: u8,
    },
    /// HLT.
    Halt,
    /// The instruction is begun again: somebody wanted the thread while it waited for a page.
    Again,
    /// A device is to answer first.
    Device,
    /// A page of memory will never come.
    Lost,
    /// Page tables, or code, where no memory is.
    TableOutside(u64),
    CodeOutside(u64),
    /// An instruction that CPUID offers and this CPU lacks.
    Gap(u16),
}

/// A fault, with its error code where it has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exception {
    Divide,
    Debug,
    Undefined,
    NoFloat,
    NotPresent(u16),
    Stack(u16),
    General(u16),
    /// The address is not canonical. Becomes `Stack` or `General`, by the register that the address comes from.
    NoAddress,
    Page {
        at: u64,
        code: u32,
    },
    Float,
    Alignment,
    Simd,
}

/// Why [`Cpu::run`](super::Cpu::run) has come back.
#[derive(Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields say what is accessed")]
pub enum Exit<'a> {
    /// A device is to fill `data`, which the next run takes.
    ReadPort { port: u16, data: &'a mut [u8] },
    /// A device is written to. The instruction is completed by the next run.
    WritePort { port: u16, data: &'a [u8] },
    /// As for ports.
    ReadMemory { at: u64, data: &'a mut [u8] },
    /// As for ports.
    WriteMemory { at: u64, data: &'a [u8] },
    /// [`Attention::KICK`](crate::board::Attention::KICK) is up.
    Kicked,
    /// A page of its memory cannot be had.
    Lost,
    /// A triple fault: an exception could not be delivered, nor the one that says so.
    Shutdown,
    /// The interpreter cannot go on, and says at which instruction and why.
    Stuck(Stuck),
}

/// An instruction that the interpreter cannot carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stuck {
    /// The instruction's address.
    pub rip: u64,
    /// The instruction's bytes, as far as they can be read.
    pub code: Vec<u8>,
    /// The reason.
    pub why: &'static str,
}
