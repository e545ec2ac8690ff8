//! A software x86-64 CPU and its interrupt controllers, for running guests without KVM.
//!
//! This crate does not depend on KVM, images or devices. The CPU interprets cached blocks of decoded instructions. It supports
//! only 64-bit mode with paging, apart from the startup of further CPUs, and the x86-64-v2 features.
//! Integer, SSE and x87 arithmetic uses the host's own instructions.
//!
//! ```text
//!  Cpu::run ── event ── interrupts ── poll events ── blocks ──▶ chain of operations ──▶ exit
//!                                                       ▲              │
//!                                                    decode         exec, memory ──▶ sys: registers, RAM, the host's instructions
//! ```
//!
//! To run a machine, create a [`Board`](board::Board), a [`Ram`] with the guest's regions, a [`Memory`] over it, and a [`Cpu`]
//! for each socket of the board. Load a [`State`] into each CPU and [run](Cpu::run) it on its own thread.

#![deny(unsafe_code)]
#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::precedence,
    reason = "an interpreter constantly truncates registers to operand size and reinterprets their sign"
)]

pub mod board;
mod cpu;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod state;
#[expect(unsafe_code, reason = "all unsafe code is confined to this module")]
mod sys;

pub use cpu::blocks::prepare;
pub use cpu::code_map::Memory;
pub use cpu::cpuid;
#[cfg(feature = "testing")]
pub use cpu::reach;
pub use cpu::shared::{LoggedBlock, decode_shared};
pub use cpu::system::{is_inert_msr, msr_list};
pub use cpu::{Cpu, Exit, Stuck};
pub use state::{Activity, BadState, Pending, Segment, State, Table};
pub use sys::memory::{Ram, leave_wait};
pub use sys::shared::{BlockLog, SharedCode};
