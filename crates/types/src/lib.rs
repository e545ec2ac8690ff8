//! The types that all farfork crates share. May not: do I/O, read a clock, draw randomness, use async, touch KVM.
//!
//! | module | holds |
//! |---|---|
//! | [`id`] | ids of images, machines and nodes, tenants, epochs, BLAKE3 digests |
//! | [`name`] | names of images and templates |
//! | [`unit`] | pages, extents, guest and host addresses, memory sizes, each with a type of its own |
//! | [`extents`] | [`extents::ExtentMap`], the flat index from a region's extents to the layer that holds them |
//! | [`profile`] | what CPU an image was made on, and whether this host may resume it |
//! | [`guards`] | rules that builds for tests can take out |
//! | [`manifest`] | the description of an image that leaves the node: a head of at most 64 KiB, and hash pages |
//! | [`reason`] | the closed list of reasons why a machine or an operation ended, with the exit codes of the CLI |
//! | [`text`] | text as people's tools save it |
//! | `document` | TOML parsing with errors that name the line and the field |
//! | [`secret`] | what must not be printed |
#![forbid(unsafe_code)]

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
pub mod text;
pub mod unit;

pub use extents::{ExtentMap, LayerIndex, Run, Source};
pub use guards::Guard;
pub use id::{Digest, Epoch, ImageId, MachineId, NodeId, Tenant};
pub use manifest::{Head, Manifest, RegionHead, RegionKind};
pub use name::{FullName, Name, NameError};
pub use profile::CpuProfile;
pub use reason::{ExitCode, Reason};
pub use secret::Secret;
pub use unit::{EXTENT_PAGES, EXTENT_SIZE, ExtentIndex, GuestAddress, HostAddress, MemorySize, PAGE_SIZE, PageIndex};
