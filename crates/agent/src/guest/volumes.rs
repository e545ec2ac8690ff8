//! Mounts volumes. Each is a partition of the volume device, which has no partition table.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;

use parking_lot::Mutex;
use rustix::mount::{MountFlags, mount};
use types::volume::{Mode, Mount, SLOT_BYTES};

use super::container::context;
use crate::sys;

const DEVICE: &str = "/dev/vdb";
/// The interval of periodic writeback, which is off until a machine writes to a volume, and Linux's default for it.
const WRITEBACK_INTERVAL: (&str, &str) = ("/proc/sys/vm/dirty_writeback_centisecs", "500");

/// The machine's persistent volumes: the mount point of each, and its device number.
#[derive(Default)]
pub(super) struct Volumes(Mutex<Vec<(String, u64)>>);

impl Volumes {
    pub(super) fn mount(&self, slot: u8, Mount { path, mode, size, .. }: &Mount) -> io::Result<()> {
        let number = i32::from(slot) + 1;
        let added =
            File::open(DEVICE).and_then(|disk| sys::add_partition(&disk, number, u64::from(slot) * SLOT_BYTES, size.bytes()));
        added.map_err(|error| context(&format!("adding a partition to {DEVICE}"), error))?;
        fs::create_dir_all(path).map_err(|error| context(&format!("creating {path}"), error))?;
        let (flags, options) = match mode {
            Mode::ReadOnly => (MountFlags::RDONLY, c""),
            Mode::CopyOnWrite => (MountFlags::empty(), c"noinit_itable,discard,nobarrier"),
            Mode::Persistent => (MountFlags::empty(), c"noinit_itable,discard"),
        };
        mount(format!("{DEVICE}{number}"), path, "ext4", flags | MountFlags::NOATIME, options)
            .map_err(|error| context(&format!("mounting {path}"), error.into()))?;
        if *mode == Mode::Persistent {
            self.0.lock().push((path.clone(), fs::metadata(path)?.dev()));
            fs::write(WRITEBACK_INTERVAL.0, WRITEBACK_INTERVAL.1).map_err(|error| context("enabling writeback", error))?;
        }
        Ok(())
    }

    /// Leaves each persistent volume as if it were unmounted, even while files are open.
    pub(super) fn freeze(&self) -> io::Result<()> {
        let freeze = |(path, device): (String, u64)| match File::open(&path) {
            Ok(root) if root.metadata()?.dev() == device => sys::freeze(&root).map_err(|error| context(&path, error)),
            // A program has moved, covered or unmounted the volume.
            _ => {
                rustix::fs::sync();
                Ok(())
            }
        };
        std::mem::take(&mut *self.0.lock()).into_iter().map(freeze).collect::<Vec<_>>().into_iter().collect()
    }
}
