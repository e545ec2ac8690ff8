//! Containers.
//!
//! ```text
//!  create ─▶ created ── start ─▶ running ◀─▶ paused
//!                         ▲       │   ▲
//!                         │       │   ▼ the restart policy
//!                         │       │ restarting
//!                         │       ▼ the program exits, or the machine ends
//!                         └──── exited
//! ```
//!
//! The guest's agent knows the state, and a [`follower`] copies it into the record. The machine of a container that does not run
//! has no volumes. It is paused once it is idle, and resumed by the next request that needs it.

mod binds;
pub(crate) mod commit;
pub(crate) mod connect;
pub(crate) mod copy;
pub(crate) mod create;
pub(crate) mod detach_keys;
pub(crate) mod diff;
mod earlier_agent;
pub(crate) mod exec;
pub(crate) mod export;
mod follower;
mod health;
pub(crate) mod inspect;
mod joins;
pub(crate) mod lifecycle;
mod machine;
mod mounts;
pub(crate) mod options;
mod ports;
mod removal;
mod short_run;
pub(crate) mod start;
mod state;
pub(crate) mod stats;
pub(crate) mod streams;
pub(crate) mod top;
pub(crate) mod upkeep;
