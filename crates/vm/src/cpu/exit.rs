//! Results of running a vCPU, common to KVM and the software CPU.

use std::io;

use types::GuestAddress;

use super::CallError;

/// Reason for a VM exit. For a read, the caller fills in the data, and the next [`Vcpu::run`](super::Vcpu::run) completes the
/// access. Until then the registers reflect a partly executed instruction.
#[derive(Debug)]
pub(crate) enum Exit<'a> {
    ReadPort(u16, &'a mut [u8]),
    WritePort(u16, &'a [u8]),
    /// A read of an address that is not RAM, or of RAM that the host cannot provide.
    ReadMemory(GuestAddress, &'a mut [u8]),
    WriteMemory(GuestAddress, &'a [u8]),
    /// A triple fault.
    Shutdown,
    /// The guest shut down or reset. The number is KVM's system event type.
    SystemEvent(u32),
    /// The host cannot provide this RAM: address and number of bytes.
    NoRam(GuestAddress, u64),
    /// A KVM internal error; [`Vcpu::describe_internal_error`](super::Vcpu::describe_internal_error) has the details.
    InternalError,
    /// The software CPU does not support an instruction. The string gives the instruction's address and bytes, and the reason.
    Unsupported(String),
    /// Any other, unexpected exit.
    Other(String),
}

/// Reason why [`Vcpu::run`](super::Vcpu::run) returned without an exit to handle.
#[derive(Debug)]
pub(crate) enum NoExit {
    /// Another thread interrupted the vCPU: see [`Kicker`](super::Kicker).
    Kicked,
    /// `EAGAIN`: run the vCPU again.
    Again,
    /// The host cannot provide a page of RAM.
    NoRam(io::Error),
    Failed(CallError),
}
