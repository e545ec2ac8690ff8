//! A software x86-64 CPU and its interrupt controllers, for running guests without KVM.
//!
//! This crate does not depend on KVM, images or devices. The CPU interprets cached blocks of decoded instructions, and translates
//! those that are hot to host code. It supports only 64-bit mode with paging, apart from the startup of further CPUs, and the
//! features of x86-64-v2 or x86-64-v3. Arithmetic uses the host's own instructions.
//!
//! ```text
//!  Cpu::run ── event ── interrupts ── poll events ── tier ──▶ translated code ◀── translator
//!                                                     │
//!                                                   blocks ──▶ chain of operations ──▶ exit
//!                                                     ▲              │
//!                                                  decode         exec, memory ──▶ sys: registers, RAM, the host's instructions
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
pub mod cpuid;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod instructions;
mod layout;
mod state;
#[expect(unsafe_code, reason = "all unsafe code is confined to this module")]
mod sys;
mod translator;

pub use cpu::blocks::prepare;
pub use cpu::code_map::Memory;
#[cfg(feature = "testing")]
pub use cpu::reach;
pub use cpu::shared::LoggedBlock;
pub use cpu::system::{is_inert_msr, msr_list};
pub use cpu::tier::Tuning;
pub use cpu::{Cpu, Exit, Stuck};
pub use state::{Activity, BadState, Pending, Segment, State, Table};
pub use sys::memory::{Ram, leave_wait};
pub use sys::native::check_executable_memory;
pub use sys::shared::{BlockLog, SHARED_CODE_FILE_LEN, export_units, import_units};
#[cfg(feature = "testing")]
pub use translator::check::check_translations;
