//! Volumes: file systems in the store that machines mount beside their root disk.
//!
//! A guest has one block device for all volumes. It is divided into slots of the largest disk size, and the agent makes a
//! partition of each slot that is in use.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Digest, DiskSize, Name};

/// Maximum number of volumes of a machine.
pub const MOUNTS_MAX: usize = 8;
/// Size of a slot of the guest's volume device, in bytes.
pub const SLOT_BYTES: u64 = DiskSize::MAX;
/// Maximum length of a mount point, in bytes.
pub const PATH_BYTES_MAX: usize = 255;

/// The write mode of a mounted volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// They fail.
    ReadOnly,
    /// They belong to the machine, like writes to its root disk.
    CopyOnWrite,
    /// They change the volume.
    Persistent,
}

/// A volume of a machine. Images store this, so a change needs a new version of the machine state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The volume's name at the time of the mount.
    pub name: Name,
    /// The mount point in the guest.
    pub path: String,
    /// The write mode.
    pub mode: Mode,
    /// The volume's content at the time of the mount.
    pub digest: Digest,
    /// The volume's size.
    pub size: DiskSize,
    /// Whether the machine's disk is extended by `size`, for what the machine writes to the volume.
    pub has_overlay: bool,
}

/// Returns the number of bytes by which these mounts extend a machine's disk.
#[must_use]
pub fn overlay_bytes(mounts: &[Mount]) -> u64 {
    mounts.iter().filter(|mount| mount.has_overlay).map(|mount| mount.size.bytes()).sum()
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ReadOnly => "ro",
            Self::CopyOnWrite => "cow",
            Self::Persistent => "rw",
        })
    }
}
