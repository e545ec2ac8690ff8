//! The router: connects guests to the internet and to one another without privileges (`docs/design/network.md`). Must not open
//! a socket or decide what a guest may reach. The node does both, and sends it the connected sockets.
//!
//! ```text
//!  worker ◀── batches of frames ──▶ process ◀── protocol ──▶ node
//!                                      │
//!                                   routing ──▶ switch    between the members of private networks
//!                                      ├──────▶ uplink    to a member's tap
//!                                      └──────▶ link ──▶ tcp, packets    to the node's sockets
//! ```
//!
//! Only `process`, `channel` and `testing` do I/O. The other modules get their sockets, time and randomness from the caller.

#![forbid(unsafe_code)]

pub mod addresses;
pub mod channel;
pub mod dns;
mod fragments;
pub mod frames;
mod link;
mod merging;
mod packets;
pub mod process;
pub mod protocol;
mod routing;
mod switch;
mod tcp;
#[cfg(feature = "testing")]
pub mod testing;
mod uplink;

pub use link::FLOWS_MAX;
pub use routing::Router;
pub use switch::Switch;
pub use tcp::Socket;
