//! The durable tier of the image store: an S3 bucket. This crate knows neither VMs nor Raft.
//!
//! ```text
//! PREFIX/packs/TENANT/ID.pack            blobs, in the format of `store::record`
//! PREFIX/packs/TENANT/ID.index           their digests and lengths; ID is the digest of this object
//! PREFIX/names/TENANT/templates/...      one entry per template
//! PREFIX/names/TENANT/paused/...         one entry per paused machine
//! PREFIX/names/TENANT/resumed/...        tombstones of paused machines
//! PREFIX/clusters/GENERATION.CLUSTER     the clusters that have used the prefix; the last one owns it
//! ```
//!
//! - An object's content never changes. A pack is written before its index, and an [`Entry`] after all blobs of its image.
//! - Packs are never deleted, so a blob that a node has evicted stays available.
//! - Every object is verified when it is read, and every call has a deadline.
//!
//! [`Bucket`] is a [`store::Origin`]. [`plan`] compares the entries with a cluster's state.
#![forbid(unsafe_code)]

mod catalog;
mod entry;
mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod http;
mod index;
mod inspect;
mod names;
mod objects;
mod plan;
mod read;
mod root;
mod settings;
#[cfg(feature = "testing")]
pub mod testing;
mod upload;

pub use entry::{ClusterId, Entry, Item, Subject};
pub use error::BucketError;
pub use plan::{Known, Step, plan, stored};
pub use root::Bucket;
pub use settings::{BucketUrl, Settings};
pub use upload::Uploaded;
