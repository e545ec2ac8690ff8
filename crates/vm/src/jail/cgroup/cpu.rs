//! Limits on the CPU time of a worker.
//!
//! In cgroup v2 every worker has its own group for all controllers. In v1, a group in the CPU hierarchy would slow every fork, so
//! only workers that need one get it.

use super::{CgroupError, Groups, Hierarchy, WorkerGroup, make, write};

/// The period in which a limit is enforced, in microseconds. It bounds how long a worker is stopped at a time.
const PERIOD_US: u64 = 20_000;

impl Groups {
    /// Gives a worker its own group for CPU time, so that it gets the same share of a busy host however many threads it has.
    ///
    /// # Errors
    /// If the group cannot be created or joined.
    pub fn separate_cpu(&self, group: &mut WorkerGroup, number: u64, pid: i32) -> Result<(), CgroupError> {
        let Some(top) = self.tops.iter().find(|top| top.hierarchy == Hierarchy::Cpu) else { return Ok(()) };
        let directory = (top.path.join("workers").join(number.to_string()), Hierarchy::Cpu);
        if group.directories.contains(&directory) {
            return Ok(());
        }
        make(&directory.0)?;
        let join_file = directory.0.join("cgroup.procs");
        group.directories.push(directory);
        write(&join_file, &pid.to_string())
    }
}

impl WorkerGroup {
    /// Limits the worker to this many thousandths of a CPU. Call [`Groups::separate_cpu`] first.
    ///
    /// # Errors
    /// If the node has no CPU controller, or the limit cannot be written.
    pub fn limit_cpu(&self, millis: u64) -> Result<(), CgroupError> {
        let quota_us = millis * PERIOD_US / 1000;
        self.directories.iter().try_for_each(|(directory, hierarchy)| match hierarchy {
            Hierarchy::Unified if !directory.join("cpu.max").exists() => {
                Err(CgroupError::NotDelegated { path: directory.clone(), missing: "cpu" })
            }
            Hierarchy::Unified => write(&directory.join("cpu.max"), &format!("{quota_us} {PERIOD_US}")),
            Hierarchy::Cpu => {
                write(&directory.join("cpu.cfs_period_us"), &PERIOD_US.to_string())?;
                write(&directory.join("cpu.cfs_quota_us"), &quota_us.to_string())
            }
            Hierarchy::Memory | Hierarchy::Pids => Ok(()),
        })
    }
}
