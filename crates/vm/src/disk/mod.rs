//! Disks. A disk is not memory: its clean extents are in the image store, and the extents that a machine writes are in an
//! unlinked file on the host's disk.
//!
//! ```text
//! guest ──virtio──▶ worker ──socket──▶ node: Drive ──▶ written extents   blocks of scratch files, shared with branches
//!                                                  └──▶ other extents     the base: the store, or another node
//! ```
//!
//! The node verifies every extent that it reads. The worker's only file is its image's [`Cache`], which is read-only. A branch
//! shares the machine's blocks, and the machine copies a shared block before it writes to it. So a branch copies no data, and
//! there is no chain of layers.
//!
//! A machine's volumes are served over the same socket: see [`Drives`].

mod base;
mod cache;
pub(crate) mod client;
mod contents;
mod drive;
mod drives;
mod error;
mod load;
pub(crate) mod protocol;
mod scratch;
pub(crate) mod server;

pub use base::{Base, Importer};
pub(crate) use cache::Cache;
pub use contents::Disk;
pub use drive::Drive;
pub use drives::{Drives, Store, Volume};
pub use error::DiskError;
pub use scratch::{Settings, Space};
