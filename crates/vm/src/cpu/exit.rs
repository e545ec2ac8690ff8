//! Results of running a vCPU, common to KVM and the software CPU.

use std::io;

use types::GuestAddress;

use super::CallError;

/// Why the vCPU left the guest. For a read, the caller fills in the data; the next [`Vcpu::run`](super::Vcpu::run) completes the access. Until
/// then the registers are those of the middle of an instruction.
#[derive(Debug)]
pub(crate) enum Exit<'a> {
    ReadPort(u16, &'a mut [u8]),
    WritePort(u16, &'a [u8]),
    /// Of an address that is not RAM, or of RAM that the host cannot provide.
    ReadMemory(GuestAddress, &'a mut [u8]),
    WriteMemory(GuestAddress, &'a [u8]),
    /// A triple fault.
    Shutdown,
    /// The guest ended its machine. The number is KVM's type of system event.
    SystemEvent(u32),
    /// The host cannot provide this RAM: address and number of bytes.
    NoRam(GuestAddress, u64),
    /// An internal error of KVM; [`Vcpu::trouble`](super::Vcpu::trouble) describes it.
    Trouble,
    /// The software CPU cannot do what the guest wants: where, why, and the bytes of the instruction.
    Unsupported(String),
    /// Anything else, which should not happen.
    Other(String),
}

/// Why [`Vcpu::run`](super::Vcpu::run) returned without an exit to handle.
#[derive(Debug)]
pub(crate) enum NoExit {
    /// The vCPU was kicked: see [`Kicker`](super::Kicker).
    Kicked,
    /// Nothing is wrong; run it again.
    Again,
    /// The host cannot provide a page of RAM.
    NoRam(io::Error),
    Failed(CallError),
}
