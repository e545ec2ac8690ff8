//! Control plane logic: decides what a cluster and each of its nodes should do. Must not use I/O, clocks or randomness, or
//! spawn tasks.
//!
//! ```text
//!              plan, tend ──▶ Command ──▶ log ──▶ apply ──▶ State ──▶ reconcile ──▶ Actions of one node
//!  (the leader's choices)      (agreed on)        (on every node)         (each node's own)
//!                 ▲                                                            │
//!                 └───────────────────────── reports ◀─────────────────────────┘
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`state`] | the replicated state: all that a cluster agrees on |
//! | [`command`] | log entries and their responses |
//! | [`apply`] | applies an entry to the state; the only way to change it |
//! | [`validate`] | the invariants of the state |
//! | [`place`] | placement of tasks and images, with reasons |
//! | [`quota`] | the rules of quotas |
//! | [`leader`] | the leader's duties: failure detection, image replication, scheduling |
//! | [`catalog`] | the stored objects: which nodes keep them, and what each node must copy or delete |
//! | [`reconcile`] | the actions that a node must take to match the state |
//! | [`timing`] | failure detection timeouts |
//! | [`clock`] | the cluster's time |
//! | [`lease`] | read leases: a node's right to read an image's extents |
#![forbid(unsafe_code)]

pub mod apply;
pub mod catalog;
pub mod clock;
pub mod command;
pub mod leader;
pub mod lease;
pub mod place;
pub mod quota;
pub mod reconcile;
pub mod state;
pub mod timing;
pub mod validate;

pub use apply::apply;
pub use clock::Tick;
pub use command::{Command, CommandResponse, Entry, Key, Refusal};
pub use state::State;
pub use timing::Timing;
