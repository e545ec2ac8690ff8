//! All `unsafe` code of the crate. Everything exported from here is safe to use in any way that its type allows.

pub(crate) mod alu;
pub(crate) mod code;
pub(crate) mod float;
#[cfg(feature = "testing")]
pub(crate) mod guarded;
pub(crate) mod imm8;
pub(crate) mod jumps;
pub(crate) mod memory;
pub(crate) mod mmx;
pub(crate) mod native;
pub(crate) mod pages;
pub(crate) mod regs;
pub(crate) mod scalar;
pub(crate) mod shared;
pub(crate) mod time;
pub(crate) mod tlb;
pub(crate) mod vector;
pub(crate) mod vex;
pub(crate) mod workspace;
pub(crate) mod x87;
