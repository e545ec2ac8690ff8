//! Request and response types of a node's API, and a typed client. Must not serve the API or depend on KVM or Raft.
//!
//! | module | contents |
//! |---|---|
//! | [`wire`] | requests and responses, described in `docs/openapi.json` |
//! | [`caller`] | identity, rights and tenant of a caller |
//! | [`code`] | error codes that programs match on |
//! | [`status`] | the HTTP status of each error code |
//! | [`client`] | one method per route, over a Unix socket or HTTPS |
#![forbid(unsafe_code)]

pub mod caller;
pub mod client;
pub mod code;
pub mod status;
pub mod wire;

pub use caller::{Caller, Denied, Who};
pub use client::{Client, segment};
pub use code::ErrorCode;
