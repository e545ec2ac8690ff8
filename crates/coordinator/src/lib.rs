//! What the nodes of a cluster do together, and the operations that users may ask for. It does not serve HTTP.
//!
//! ```text
//!  the program ──▶ operations ──▶ member ──▶ raft       what users ask: fork, kill, submit, publish ...
//!                      │            ▲
//!                      ▼            │
//!                    jobs ◀── reconciler                what the state says is this node's: images, tasks
//!                      │
//!                      ▼
//!                   outputs                             what tasks have printed and kept, on disk
//! ```
#![forbid(unsafe_code)]

pub mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod jobs;
pub mod member;
pub mod operations;
pub mod outputs;
pub mod raft;
pub mod reconciler;

pub use error::ClusterError;
