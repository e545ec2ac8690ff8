//! Registry client. An image is presented as a layout whose blobs are downloaded on demand, so only the platform that guests
//! need is fetched. A [`Repository`] gives other crates the same access, with uploads and range requests.
//!
//! ```text
//! image ── layout ──▶ pull ──▶ session ──▶ network ──▶ trust
//!                      │          └──▶ account ──▶ credentials
//!                      └──▶ an unnamed temporary file
//! ```

mod account;
mod addresses;
mod credentials;
mod download;
mod error;
#[cfg(feature = "testing")]
pub(super) mod fuzzing;
mod layers;
mod mirrors;
mod network;
mod pool;
mod pull;
mod reference;
mod rejection;
mod repository;
mod session;
mod trust;

pub use credentials::{CredentialSource, Credentials};
pub(super) use download::download;
pub use error::RegistryError;
pub(super) use layers::LayerCache;
pub(super) use mirrors::{MirrorFiles, Sources};
pub(super) use network::Timeouts;
pub(super) use pull::{Part, Pull, PullConfig};
pub use reference::Reference;
pub use reference::ReferenceError;
pub use repository::Repository;
