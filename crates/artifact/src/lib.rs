//! Templates as OCI artifacts in container registries. May not import the VM, node, coordinator or server crates.
//!
//! ```text
//! tag ──▶ manifest    the image's digest, its signatures, and the list of layers
//!           ├──▶ index    for each blob of the image: pack, offset, length
//!           └──▶ packs    the store's records (`store::record`), read by range; other tags may share them
//! ```
//!
//! The registry is not trusted. A signature covers the image's digest, from which the store verifies every blob.
#![forbid(unsafe_code)]

mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod index;
mod manifest;
mod parallel;
mod pulls;
mod push;
mod remote;
#[cfg(feature = "testing")]
pub mod testing;

pub use error::ArtifactError;
pub use identity::template_key::{KeyError, PublicKey, SIGNATURES_MAX, Signature, SigningKey};
pub use pulls::{Pulled, Pulls};
pub use push::{PushOptions, Pushed, Reuse, push};
pub use rootfs::{CredentialSource, Credentials, ReferenceError, RegistryError, RegistryReference as Reference};
