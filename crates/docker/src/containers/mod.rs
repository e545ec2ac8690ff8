//! Containers.
//!
//! ```text
//!  create ─▶ created ── start ─▶ running ◀─▶ paused
//!                         ▲         │ the program exits, or the machine ends
//!                         └────── exited
//! ```
//!
//! The machine of a container that does not run is paused once it is idle, and resumed by the next request that needs it.

mod binds;
pub(crate) mod commit;
pub(crate) mod copy;
pub(crate) mod create;
pub(crate) mod exec;
mod health;
pub(crate) mod inspect;
pub(crate) mod lifecycle;
mod machine;
pub(crate) mod monitor;
pub(crate) mod options;
mod ports;
pub(crate) mod streams;
