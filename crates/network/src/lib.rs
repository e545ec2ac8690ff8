//! The network of a node's guests (`docs/design/network.md`). Must not know machines, images or Raft.
//!
//! ```text
//!  links ─┬─▶ taps ───────── nat          nftables applies the policy
//!         └─▶ supervisor ─── dial         the router asks for each flow
//!                              │
//!  listeners ─▶ dns ─────▶ gateway ─▶ policy, rules, proxy
//! ```

#![forbid(unsafe_code)]

mod dial;
mod dns;
mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod gateway;
mod host;
mod link;
mod links;
mod listeners;
mod nat;
mod policy;
mod proxy;
mod range;
mod router_process;
mod rules;
mod supervisor;
mod taps;
mod upstream;

pub use error::NetworkError;
pub use gateway::{Gateway, GuestStream, Secrets, Stream};
pub use ipnet::Ipv4Net;
pub use link::{GuestId, Link, Membership, Plug, random_private_address};
pub use links::{GuestNetwork, GuestSettings};
pub use nat::{NatError, firewall, networks_in_use, remove_abandoned};
pub use policy::{HostService, LOOPBACK_NAME, PolicySettings};
pub use proxy::HttpProxy;
pub use range::{GuestRange, GuestRangeError, TAP_PREFIX};
pub use router::addresses::is_private;
pub use router::protocol::Attachment;
pub use router_process::router_main;
pub use rules::{Interception, Rules, RulesError, check_header, host_pattern, matches_host};
