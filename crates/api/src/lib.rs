//! Request and response types of a node's API, and a typed client. Must not serve the API or depend on KVM or Raft.
//!
//! | module | contents |
//! |---|---|
//! | [`wire`] | requests and responses, described in `docs/openapi.json` |
//! | [`caller`] | identity, rights and tenant of a caller |
//! | [`code`] | error codes that programs match on |
//! | [`status`] | the HTTP status of each error code |
//! | [`client`] | one method per route, over a Unix socket or HTTPS |
//! | [`short_id`], [`address`], [`network_name`] | IDs, node addresses and private networks as users write them |
//! | [`placeholders`] | `{index}`, `{input}` and `{input.NAME}` in jobs |
//! | [`rules`] | limits and derived values on which clients and nodes must agree |
//! | [`browser`] | checks of the origin of a browser's request |
#![forbid(unsafe_code)]

pub mod address;
pub mod browser;
pub mod caller;
pub mod client;
pub mod code;
pub mod http1;
pub mod network_name;
pub mod placeholders;
pub mod rules;
pub mod short_id;
pub mod status;
pub mod wire;

pub use address::{AddressError, NodeAddress};
pub use caller::{Caller, Denied, Who};
pub use client::{Client, segment};
pub use code::ErrorCode;
pub use network_name::NetworkName;
pub use short_id::{ShortId, ShortIdError};

/// Version of this build. In a package it also has the time of the commit: `1.0.0+20261223.093000`.
pub const VERSION: &str = match option_env!("FARFORK_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};
