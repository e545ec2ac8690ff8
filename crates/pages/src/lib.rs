//! Moves image extents between hosts, over QUIC. Must not depend on KVM or Raft.
//!
//! ```text
//!   pager thread (reader)                                             node (holder)
//!   client::Client ── Link ─┬─ demand connection ─┐
//!                           ├─ bulk connection ───┼─ one UDP port ──> server::Server ──> dyn ImageStore
//!   client::Way ────────────── a service's own ─────┘  ALPN, mTLS                     └──> server::Service
//! ```
//!
//! | module | holds |
//! |---|---|
//! | [`wire`] | requests and responses as versioned frames |
//! | [`endpoint`] | transport settings, and limits on the resources that a peer can use up |
//! | [`server`] | serves the images of an [`server::ImageStore`], and the node's other services for its peers |
//! | [`client`] | sends requests to another node |
//! | [`join`] | requests to join a cluster |
//! | [`transfer`] | decides which extent to request next, from which source, and whom to wake: no I/O |
#![forbid(unsafe_code)]

pub mod client;
pub mod endpoint;
#[cfg(feature = "testing")]
pub mod fakes;
pub mod fuzzing;
pub mod join;
pub mod server;
pub mod transfer;
pub mod wire;

pub use client::{Client, Link, LinkError};
pub use server::{ImageStore, Server};
