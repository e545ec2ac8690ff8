//! HTTP/1.1 with JSON: over a Unix socket for users of the host, over TLS for users of the cluster.
//!
//! ```text
//!  server ──▶ count ──▶ audit ──▶ admit ────▶ routes ──▶ handlers ──▶ coordinator::operations ──▶ node::Host
//!  slots,     metrics             401, 403    404, 405   extract: 400, 408, 413
//!  deadlines                                             error: everything else
//! ```
//!
//! | file | holds |
//! |---|---|
//! | [`socket`] | the Unix socket that the node listens on, and the lock that makes it this node's alone |
//! | [`server`] | connections: who is let in, how many, for how long; stopping |
//! | [`admit`] | which rights each route needs, and which requests another node has to answer |
//! | [`audit`] | writes down who asked for what |
//! | [`routes`] | every path, and what all routes share |
//! | [`description`] | the OpenAPI description of all routes |
//! | [`cluster`], [`machines`], [`kill`], [`pause`], [`images`], [`templates`], [`archive`], [`trust`], [`users`], [`facts`], [`jobs`], [`job_tasks`], [`node`] | handlers |
//! | [`e2b`] | the gateway for E2B's SDKs |
//! | [`between`] | requests between nodes, most of them for jobs |
//! | [`peers`] | requests that other nodes pass on |
//! | [`error`] | refusals and failures as status and body |
//! | [`extract`] | reads the parts of a request, within limits |
#![forbid(unsafe_code)]

pub mod admit;
pub mod archive;
pub mod audit;
pub mod between;
pub mod cluster;
mod description;
pub mod e2b;
pub mod error;
pub mod extract;
pub mod facts;
pub mod images;
pub mod job_tasks;
pub mod jobs;
pub mod kill;
pub mod machines;
pub mod node;
pub mod pause;
pub mod peers;
pub mod routes;
pub mod server;
pub mod socket;
pub mod templates;
pub mod trust;
pub mod users;
mod write_deadline;

pub use description::openapi_json;
pub use error::{ApiError, status};
pub use routes::{App, Limits, router};
pub use server::{Access, Https, Tls, serve};
pub use socket::{Socket, SocketError};

/// The version of this build. One that was built for a package says of when its commit is, too: `0.1.0+20261223.093000`.
pub const VERSION: &str = match option_env!("FARFORK_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};
