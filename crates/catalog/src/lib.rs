//! Keeps a node's files in line with the cluster's catalog: makes and repairs copies, and deletes what was removed. All
//! decisions are in [`control::catalog`]. This crate opens no file and no socket: it gets a [`Log`], a [`Storage`] and [`Peers`],
//! and its only clock is Tokio's.
//!
//! ```text
//!  Log::state ────────┐
//!                     ├──▶ control::catalog::plan ──▶ schedule ──▶ executor ──▶ Storage, Peers, Log::propose
//!  Storage::files ────┘                                               ▲
//!                                 operations that write files ──▶ holds
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `interfaces` | what the service needs from its node |
//! | `holds` | protects files between their creation and their record in the log |
//! | `schedule` | when each step of a plan runs: delays, retries, concurrency |
//! | `executor` | carries out steps |

#![forbid(unsafe_code)]

mod executor;
mod holds;
mod interfaces;
mod schedule;

pub use executor::{Executor, Sweep};
pub use holds::{Hold, Scope};
pub use interfaces::{Deletion, Error, LocalFile, Log, Peers, Reply, Storage};
