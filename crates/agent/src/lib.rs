//! The agent that runs inside a Linux guest, and its protocol. Must not depend on any farfork crate except `types`.
//!
//! | module | contents |
//! |---|---|
//! | `archive` | tar archives for copying files into and out of a guest (feature `archive`) |
//! | [`build`] | message payloads for the steps of a Dockerfile |
//! | `client` | the async client of the protocol (feature `client`) |
//! | [`compare`] | message payloads for diffs and merges |
//! | [`interface`] | network interface configuration, in the guest and on the host |
//! | [`protocol`] | the vsock protocol between host and agent |
//! | [`sandbox`] | message payloads for spawned programs and file operations |
//! | `tunnel` | TCP connections to the guest's ports (feature `tunnel`) |
//! | `guest` | the agent itself: PID 1, sessions, and the steps after a fork (feature `guest`) |
//! | `trees` | diffs and merges of file trees (feature `guest`) |
#![deny(unsafe_code)]

#[cfg(feature = "archive")]
pub mod archive;
pub mod build;
mod capabilities;
#[cfg(feature = "client")]
pub mod client;
pub mod compare;
#[cfg(target_os = "linux")]
pub mod interface;
pub mod protocol;
pub mod sandbox;
#[cfg(feature = "tunnel")]
pub mod tunnel;

#[cfg(feature = "guest")]
pub mod guest;
#[cfg(target_os = "linux")]
mod sys;
#[cfg(feature = "guest")]
mod trees;

pub use capabilities::Capabilities;
#[cfg(feature = "guest")]
pub use sys::Allocator;
