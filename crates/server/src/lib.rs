//! The node daemon and its API: HTTP/1.1 with JSON, over a Unix socket for users of the host and over TLS for users of the cluster.
//! Handlers parse a request, call one of the coordinator's operations, and respond; they see neither the Raft state nor the engine.
//!
//! ```text
//!  server ──▶ count ──▶ audit ──▶ admit ────▶ forward ──▶ handlers ──▶ coordinator::operations
//!  slots,     metrics             401, 403                extract: 400, 408, 413
//!  timeouts                                               error: all other statuses
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`daemon`] | startup and shutdown of a node, its settings and its log |
//! | [`socket`] | the Unix socket, and the lock that reserves it for one node |
//! | [`server`] | connections: authentication, limits, timeouts, shutdown |
//! | `gateway` | the listener for E2B's SDKs, whose requests the `e2b` crate handles |
//! | `guest_claims` | the listener for claims from inside guests |
//! | `secret_proxy` | the proxy that adds secrets to the requests of guests |
//! | `dashboard` | the dashboard's files |
//! | `peers` | requests that arrive on streams from other nodes |
//! | `routes`, `description` | the table of routes and their rights; the OpenAPI document |
//! | `admit`, `audit_log`, `forward` | middleware: authorization, the audit log, forwarding to other nodes |
//! | `app` | state that handlers share |
//! | `machines`, `kill`, `pause`, `history`, [`images`], `templates`, `archive`, `push`, `volumes`, `jobs`, `job_tasks` | handlers for machines, images, volumes and jobs |
//! | `networks`, `groups` | handlers for private networks, and for the groups of machines that they connect |
//! | `programs`, `files`, `terminal`, `events` | handlers for what runs in machines, and for events |
//! | `tenants`, `cluster`, `facts`, `node`, `store`, `trust`, `users`, `audit` | handlers for administration |
//! | `between` | handlers for requests between nodes |
//! | [`extract`], [`error`] | reading requests within limits; errors as HTTP responses |
//! | `upgrade` | upgraded connections |
#![forbid(unsafe_code)]

mod accept;
mod admit;
mod app;
mod archive;
mod audit;
mod audit_log;
mod backups;
mod between;
mod builds;
mod cluster;
pub mod daemon;
mod dashboard;
mod description;
pub mod error;
mod events;
pub mod extract;
mod facts;
mod files;
mod forward;
mod gateway;
mod groups;
mod guest_claims;
mod history;
pub mod images;
mod job_tasks;
mod jobs;
mod kill;
mod machines;
mod names;
mod networks;
mod node;
mod pause;
mod peers;
mod programs;
mod push;
mod revocable;
mod routes;
mod secret_proxy;
pub mod server;
pub mod socket;
mod store;
mod templates;
mod tenants;
mod terminal;
mod trust;
mod upgrade;
mod users;
mod volumes;

pub use api::VERSION;
pub use api::status::status;
pub use app::{App, Limits};
pub use peers::ForMembers;
#[cfg(feature = "testing")]
pub use routes::is_permitted;
pub use routes::{openapi_json, who_may};
pub use server::{Access, serve};
pub use socket::{Socket, SocketError};
