//! KVM's counters for each VM, from debugfs.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Sub;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

const DIRECTORY: &str = "/sys/kernel/debug/kvm";

/// The counters of one VM.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    /// Second-level page faults.
    pub(super) faults: u64,
    pub(super) exits: u64,
    /// Exits for MMIO that the VMM handles, and all for port I/O.
    pub(super) user_exits: u64,
}

impl Sub for Counts {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            faults: self.faults - before.faults,
            exits: self.exits - before.exits,
            user_exits: self.user_exits - before.user_exits,
        }
    }
}

/// The counters of all VMs at one time, by their directory.
pub(super) struct Counters(BTreeMap<PathBuf, Counts>);

pub(super) fn are_available() -> bool {
    Path::new(DIRECTORY).join("exits").exists()
}

impl Counters {
    pub(super) fn read() -> Result<Self> {
        // Entries that are not VMs, and VMs that have just exited, have no counters.
        let counts = |vm: &Path| {
            let read = |name: &str| fs::read_to_string(vm.join(name)).ok()?.trim().parse::<u64>().ok();
            Some(Counts {
                faults: read("pf_taken")?,
                exits: read("exits")?,
                user_exits: read("mmio_exits")? + read("io_exits")?,
            })
        };
        let directories = fs::read_dir(DIRECTORY).context(DIRECTORY)?.flatten().map(|entry| entry.path());
        Ok(Self(directories.filter_map(|vm| counts(&vm).map(|counts| (vm, counts))).collect()))
    }

    /// Returns a VM's counts, which are zero if it did not exist yet.
    pub(super) fn of(&self, vm: &Path) -> Counts {
        self.0.get(vm).copied().unwrap_or_default()
    }

    /// Returns the VM that has had the most exits since `before`.
    pub(super) fn busiest_since(&self, before: &Self) -> Result<&Path> {
        let busiest = self.0.iter().max_by_key(|(vm, counts)| counts.exits - before.of(vm).exits);
        Ok(busiest.context("there is no VM")?.0)
    }

    /// Waits until one of these VMs is gone, and returns it.
    pub(super) fn wait_for_exit(&self) -> Result<&Path> {
        crate::failover::eventually(
            "the VM is gone",
            || match self.0.keys().filter(|vm| !vm.exists()).collect::<Vec<_>>()[..] {
                [] => Ok(None),
                [vm] => Ok(Some(vm.as_path())),
                _ => bail!("several VMs have exited; this benchmark needs a host without other VMs"),
            },
        )
    }
}
