//! Images in registries, as layouts whose parts are fetched when they are asked for: of an image for many platforms, only what this
//! host needs.
//!
//! ```text
//! image ── layout ──▶ pull ──▶ session ──▶ network ──▶ trust
//!                      │          └──▶ account ──▶ credentials
//!                      └──▶ a file without a name, which is gone with this program
//! ```

mod account;
mod credentials;
mod error;
#[cfg(feature = "testing")]
pub(super) mod fuzzing;
mod mirrors;
mod network;
mod pull;
mod reference;
mod session;
mod trust;

pub use error::RegistryError;
pub(super) use mirrors::{MirrorFiles, Sources};
pub(super) use network::Limits;
pub(super) use pull::{Part, Pull, Surroundings};
pub use reference::Reference;
pub use reference::ReferenceError;
