//! The requests and answers of a node's API, and a client. May not: serve it, know KVM or Raft.
//!
//! | module | holds |
//! |---|---|
//! | [`wire`] | requests and answers; their description is `docs/openapi.json` |
//! | [`caller`] | who makes a request, and for which tenant's machines and images |
//! | [`code`] | error codes that programs match on |
//! | [`client`] | sends requests to a node, over its socket or HTTPS |
#![forbid(unsafe_code)]

pub mod caller;
pub mod client;
pub mod code;
pub mod wire;

pub use caller::{Caller, Denied, Who};
pub use client::{Client, segment};
pub use code::ErrorCode;
