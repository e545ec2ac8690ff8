//! Cluster coordination (membership, jobs) and the operations that users can request. It does not serve HTTP.
//!
//! ```text
//!  HTTP server ──▶ operations ──▶ member ──▶ consensus  user requests: fork, kill, submit, publish ...
//!                      │            ▲
//!                      ▼            │
//!                    jobs ◀── reconciler                applies the cluster's state to this node: images, tasks
//!                      │
//!                      ▼
//!                   outputs                             output and files of tasks, on disk
//! ```
//!
//! [`volumes`] opens volumes for forks and tasks. [`quotas`] admits forks, tasks and builds. [`storage`] connects the executor of the
//! [`catalog`], which copies and deletes files, to this node.
//!
//! Large operations return a `BoxFuture`. The body of an `async fn` is compiled again in every crate that awaits it, with that
//! crate's optimisation level; a boxed one is compiled once, here.
#![forbid(unsafe_code)]

mod background;
pub mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod jobs;
pub mod member;
pub mod operations;
pub mod outputs;
pub mod quotas;
pub mod reconciler;
pub mod storage;
pub mod volumes;

pub use error::ClusterError;
