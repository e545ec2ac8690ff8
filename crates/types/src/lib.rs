//! Types shared by all farfork crates. Must not use I/O, clocks, randomness, async or KVM.
//!
//! | module | contents |
//! |---|---|
//! | [`id`] | ids of images, machines and nodes, tenants, epochs, BLAKE3 digests |
//! | [`name`] | names of images and templates |
//! | [`unit`] | pages, extents, guest and host addresses, memory sizes, each with a type of its own |
//! | [`extents`] | [`extents::ExtentMap`], the flat index from a region's extents to the layer that holds them |
//! | [`profile`] | an image's CPU profile, and whether a host can resume it |
//! | [`guards`] | safety mechanisms that test builds can disable |
//! | [`manifest`] | the portable description of an image: a head and hash pages |
//! | [`volume`] | modes and limits of volumes |
//! | [`ancestry`] | the graph of branches and merges; the base of a merge |
//! | [`reason`] | reason codes for stopped machines and failed operations; CLI exit codes |
//! | [`text`] | decoding of text files; escaping of unprintable characters |
//! | `document` | TOML parsing with errors that name the line and the field |
//! | [`time`] | durations as whole numbers |
//! | [`backoff`] | delays between retries |
//! | [`secret`] | redaction of secrets |
//! | `system_calls` | the system calls that every jail allows |
#![forbid(unsafe_code)]

pub mod ancestry;
pub mod backoff;
#[cfg(feature = "document")]
pub mod document;
pub mod extents;
pub mod guards;
pub mod id;
pub mod manifest;
pub mod name;
pub mod profile;
pub mod reason;
pub mod secret;
#[cfg(feature = "system-calls")]
pub mod system_calls;
pub mod text;
pub mod time;
pub mod unit;
pub mod volume;

pub use backoff::Backoff;
pub use extents::{ExtentMap, LayerIndex, Run, Source};
pub use guards::Guard;
pub use id::{Digest, Epoch, ImageId, MachineId, NodeId, Tenant};
pub use manifest::{HashPage, Head, Manifest, RegionHead, RegionKind};
pub use name::{FullName, Name, NameError};
pub use profile::CpuProfile;
pub use reason::{ExitCode, Reason};
pub use secret::Secret;
pub use unit::{
    DiskSize, EXTENT_LEN, EXTENT_PAGES, EXTENT_SIZE, ExtentIndex, GuestAddress, HostAddress, MemorySize, PAGE_SIZE, PageIndex,
};
