//! Brings the memory of images to a host while their children run, and serves it to other hosts. Must not depend on the node's
//! engine or on Raft, or serve HTTP.
//!
//! | module | holds |
//! |---|---|
//! | [`pager`] | fetches images from other nodes and from the store, and handles their children's page faults |
//! | [`offer`] | serves this node's images to other nodes, under read leases |
//! | [`metrics`] | the metrics of both |
//!
//! The node lends them its images through [`pager::Library`] and [`offer::Catalogue`].

#![forbid(unsafe_code)]

mod error;
pub mod metrics;
pub mod offer;
pub mod pager;

pub use error::PagerError;

/// Host memory in bytes that images and forks must leave free for other processes.
pub const RESERVE_BYTES: u64 = 256 << 20;
