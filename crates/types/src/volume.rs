//! Volumes: file systems in the store that machines mount beside their root disk.
//!
//! A guest has one block device for all volumes. It is divided into slots of the largest disk size, and the agent makes a
//! partition of each slot that is in use.

use serde::{Deserialize, Serialize};

use crate::{Digest, DiskSize, Name};

/// Maximum number of volumes of a machine.
pub const MOUNTS_MAX: usize = 8;
/// Size of a slot of the guest's volume device, in bytes.
pub const SLOT_BYTES: u64 = DiskSize::MAX;
/// Maximum length of a mount point, in bytes.
pub const PATH_BYTES_MAX: usize = 255;

/// The write mode of a mounted volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
pub enum Mode {
    /// They fail.
    #[display("ro")]
    ReadOnly,
    /// They belong to the machine, like writes to its root disk.
    #[display("cow")]
    CopyOnWrite,
    /// They change the volume.
    #[display("rw")]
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
    /// Whether `size` bytes after the machine's root disk hold what the machine writes to the volume.
    pub has_overlay: bool,
}

/// The mounts of a machine, and where each has its slot and its overlay. Images store this too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The mounts, in the order of their slots.
    pub mounts: Vec<Mount>,
    /// The position of each mount.
    pub positions: Vec<Position>,
    /// Number of bytes by which the machine's disk is extended. Those that belong to no overlay are zeros.
    pub overlay_bytes: u64,
}

/// The position of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The slot of the volume device.
    pub slot: u8,
    /// Offset of the overlay from the end of the root disk, in bytes, if the mount has one.
    pub overlay: Option<u64>,
}

impl Mount {
    /// Whether an image's mount was persistent in the machine that was frozen. Each child gets an overlay for it, unless it
    /// goes on writing to the volume.
    #[must_use]
    pub fn was_persistent(&self) -> bool {
        self.mode == Mode::CopyOnWrite && !self.has_overlay
    }
}

impl Layout {
    /// Returns the layout in which slots and overlays follow each other without gaps.
    #[must_use]
    pub fn packed(mounts: Vec<Mount>) -> Self {
        let mut positions = Vec::new();
        let mut overlay_bytes = 0;
        for (slot, mount) in (0..=u8::MAX).zip(&mounts) {
            positions.push(Position { slot, overlay: mount.has_overlay.then_some(overlay_bytes) });
            if mount.has_overlay {
                overlay_bytes += mount.size.bytes();
            }
        }
        Self { mounts, positions, overlay_bytes }
    }

    /// Whether an image may have this layout.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_inside = |mount: &Mount, offset: u64| {
            offset.is_multiple_of(DiskSize::STEP) && offset.saturating_add(mount.size.bytes()) <= self.overlay_bytes
        };
        let is_valid = |(mount, position): (&Mount, &Position)| {
            mount.mode != Mode::Persistent
                && mount.path.len() <= PATH_BYTES_MAX
                && usize::from(position.slot) < MOUNTS_MAX
                && position.overlay.is_some() == mount.has_overlay
                && position.overlay.is_none_or(|offset| is_inside(mount, offset))
        };

        self.mounts.len() == self.positions.len()
            && self.overlay_bytes <= DiskSize::MAX * MOUNTS_MAX as u64
            && self.positions.is_sorted_by(|one, next| one.slot < next.slot)
            && self.mounts.iter().zip(&self.positions).all(is_valid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layout_with_a_position_outside_the_machine_is_invalid() {
        let mount = Mount {
            name: Name::parse("data").unwrap(),
            path: "/data".to_owned(),
            mode: Mode::CopyOnWrite,
            digest: Digest::ZERO_CONTENT,
            size: DiskSize::from_bytes(DiskSize::STEP).unwrap(),
            has_overlay: true,
        };
        let packed = Layout::packed(vec![mount; 2]);
        assert!(packed.is_valid());
        assert_eq!(packed.positions[1], Position { slot: 1, overlay: Some(DiskSize::STEP) });

        for (slot, overlay) in [(0, Some(0)), (8, Some(0)), (1, None), (1, Some(1)), (1, Some(2 * DiskSize::STEP))] {
            let mut layout = packed.clone();
            layout.positions[1] = Position { slot, overlay };
            assert!(!layout.is_valid(), "{layout:?}");
        }
        assert!(!Layout { positions: Vec::new(), ..packed }.is_valid());
    }
}
