//! Backups of a cluster (decision 76): its machines, stored objects and settings, in a directory or a bucket.
//!
//! ```text
//! DEST/farfork-backup/backups/ID             the manifest of one backup: its objects, and their encrypted records
//! DEST/farfork-backup/packs/TENANT/...       the data that all backups share, in the format of the `bucket` crate
//! DEST/farfork-backup/locks/HOLDER           exists while a node writes, or a command prunes
//! ```
//!
//! A manifest is written after all of its data, so an interrupted backup leaves only packs, which the next one reuses.
//!
//! | module | contents |
//! |---|---|
//! | `manifest`, `machine_record` | the format of a backup |
//! | `repository`, `lock`, `prune`, `verify` | a destination: reading, writing, retention and verification. They need no node |
//! | `service`, `context` | [`Backups`], the service of a node, and what it uses |
//! | `objects`, `create` | lists the objects of a state, and copies their data |
//! | `select`, `plan`, `restore`, `sources` | chooses objects, compares them with the cluster, adds them, and serves their data while it arrives |
#![forbid(unsafe_code)]

mod context;
mod create;
mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod lock;
mod machine_record;
mod manifest;
mod objects;
mod plan;
mod prune;
mod repository;
mod restore;
mod select;
mod service;
mod sources;
mod verify;

pub use context::Services;
pub use error::BackupError;
pub use manifest::{AuthorityFiles, ListedObject, Manifest};
pub use prune::{Pruned, prune, remove};
pub use repository::{Repository, Stored, passphrase_of};
pub use service::Backups;
pub use verify::Verifier;
