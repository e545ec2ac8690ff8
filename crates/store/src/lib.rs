//! The content-addressed image store of a node.
//!
//! An image is a tree of **blobs**, each named by its BLAKE3 digest: the head lists hash pages, and hash pages list extents.
//! Each tenant stores a blob once, compressed, however many images contain it. Tenants share nothing.
//!
//! ```text
//! store/TENANT/packs/00000007.pack    blobs, append-only (see `record`)
//! store/TENANT/packs/00000007.index   their positions; rebuilt from the pack if it is missing or corrupt
//! store/TENANT/names/NAME.json        the digest of the image that has this name
//! store/NOTES/KIND.KEY.json           records about images (see `notes`)
//! ```
//!
//! - Every blob is verified when it is read. A blob that is absent or corrupt is requested from the [`Origin`]s.
//! - A name is written only after the image's blobs are synced, so a power failure loses nothing that was acknowledged.
//! - The garbage collector frees the blobs that no name, [`StoredImage`] or [`Hold`] refers to.
#![forbid(unsafe_code)]

pub mod archive;
mod blobs;
mod collect;
mod decoded;
mod directory;
mod error;
#[cfg(feature = "testing")]
pub mod fault;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod hold;
mod image;
mod inspect;
pub mod migrate;
mod names;
mod notes;
mod origin;
mod pack;
pub mod record;
mod root;
mod tenant;
mod volume;

pub use collect::{Collected, Effort};
pub use error::StoreError;
pub use hold::Hold;
pub use image::StoredImage;
pub use inspect::{ImageUsage, Scrubbed, Usage};
pub use names::Entry;
pub use notes::Notes;
pub use origin::{Origin, Place, Wanted};
pub use pack::Key;
pub use root::{Limits, Store};
pub use volume::Revision;

/// Whether all bytes are zero.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    let (words, rest) = bytes.as_chunks::<16>();
    words.iter().all(|word| u128::from_ne_bytes(*word) == 0) && rest.iter().all(|byte| *byte == 0)
}

/// Returns the digest that a hash page lists for an extent with this content.
#[must_use]
pub fn extent_digest(bytes: &[u8]) -> types::Digest {
    if is_zero(bytes) { types::Digest::ZERO_CONTENT } else { types::Digest::of(bytes) }
}
