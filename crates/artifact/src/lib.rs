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
mod signature;
#[cfg(feature = "testing")]
pub mod testing;

pub use error::ArtifactError;
pub use pulls::{Pulled, Pulls};
pub use push::{PushOptions, Pushed, Reuse, push};
pub use rootfs::{CredentialSource, Credentials, ReferenceError, RegistryError, RegistryReference as Reference};
pub use signature::{KeyError, PublicKey, SIGNATURES_MAX, Signature, SigningKey};

/// Parses exactly `N` bytes of lowercase hexadecimal text.
fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    hex::decode(text).ok().filter(|bytes| hex::encode(bytes) == text)?.try_into().ok()
}
