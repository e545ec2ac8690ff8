//! An x86-64 CPU in software, and the board around it: what runs a guest where there is no KVM.
//!
//! Knows neither KVM nor images nor devices. The CPU is an interpreter of decoded blocks for 64-bit code with paging, with the
//! features of x86-64-v2; integer, SSE and x87 instructions are carried out by the host's own.
//!
//! ```text
//!  Cpu::run ── event ── interrupts ── look around ── blocks ──▶ chain of operations ──▶ exit
//!                                                       ▲              │
//!                                                    decode         exec, memory ──▶ sys: registers, RAM, the host's instructions
//! ```
//!
//! To run a machine: a [`Board`](board::Board) with its sockets, a [`Ram`] of the guest's regions, a [`Memory`] over it, and a
//! [`Cpu`] for each socket, which takes a [`State`] and is [run](Cpu::run) by a thread of its own.

#![deny(unsafe_code)]
#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::precedence,
    reason = "registers are cut to the size of operands, and read as signed or not, by every other line"
)]

pub mod board;
mod cpu;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod state;
#[expect(unsafe_code, reason = "the island")]
mod sys;

pub use cpu::blocks::prepare;
pub use cpu::code_map::Memory;
pub use cpu::cpuid;
#[cfg(feature = "testing")]
pub use cpu::reach;
pub use cpu::system::{is_inert_msr, msr_list};
pub use cpu::{Cpu, Exit, Stuck};
pub use state::{Activity, BadState, Pending, Segment, State, Table};
pub use sys::memory::{Ram, leave_wait};
