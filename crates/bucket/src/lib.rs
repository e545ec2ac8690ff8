//! Packs of blobs in an S3 bucket or a directory: the durable tier of the image store, and the data of backups. This crate knows
//! neither VMs nor Raft.
//!
//! ```text
//! PREFIX/packs/TENANT/ID.pack            blobs, in the format of `store::record`
//! PREFIX/packs/TENANT/ID.index           their digests and lengths; ID is the digest of this object
//! PREFIX/packs/TENANT/ID.damaged         among backups: a mark that the pack has invalid records
//! PREFIX/garbage/TENANT/ID               records that a collection is about to drop
//! PREFIX/names/TENANT/templates/...      one entry per template
//! PREFIX/names/TENANT/checkpoints/...    one entry per checkpoint
//! PREFIX/names/TENANT/volumes/...        one entry per volume
//! PREFIX/names/TENANT/paused/...         one entry per paused machine
//! PREFIX/names/TENANT/resumed/...        tombstones of paused machines
//! PREFIX/clusters/GENERATION.CLUSTER     the clusters that have used the prefix; the last one owns it
//! ```
//!
//! - Live data is never overwritten. A pack is written before its index, and an [`Entry`] after all blobs of its image.
//! - Only [`Bucket::collect`] and a [`Compaction`] delete packs, and they keep every blob that a node relies on.
//! - Every object is verified when it is read, and every call has a deadline.
//!
//! [`Bucket`] is a [`store::Origin`]. [`plan`] compares the entries with a cluster's state.
#![forbid(unsafe_code)]

mod catalog;
mod collect;
mod compact;
mod damage;
mod entry;
mod error;
mod files;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod http;
mod index;
mod inspect;
mod names;
mod objects;
mod plan;
mod read;
mod records;
mod root;
mod settings;
#[cfg(feature = "testing")]
pub mod simulated;
#[cfg(feature = "testing")]
pub mod testing;
mod upload;

pub use collect::{Collected, Grace};
pub use compact::Compaction;
pub use entry::{ClusterId, Details, Entry, Item, Subject};
pub use error::BucketError;
pub use inspect::Walk;
pub use objects::Listed;
pub use plan::{Known, Step, plan, stored};
pub use records::Records;
pub use root::Bucket;
pub use settings::{BucketUrl, Settings};
pub use upload::{Uploaded, Writer};
