//! The resources of a machine in a worker: measuring them, limiting rates, and paging memory out.

use std::num::NonZeroU64;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use procfs::ProcResult;
use procfs::process::Process;
use rustix::fs::Advice;
use types::{EXTENT_PAGES, EXTENT_SIZE, PAGE_SIZE, Reason};

use super::machine::{Backing, Jailed};
use super::{Failure, PoolError};
use crate::ended::Ended;
use crate::worker::protocol::ToWorker;

/// Number of extents that are paged out in one pause of the machine: 16 MiB. Until they are synced, they count towards the
/// worker's memory limit.
const PAGE_OUT_EXTENTS: u32 = 256;

/// Limits on how fast a machine may use the host.
#[derive(Clone, Copy, Debug, Default)]
pub struct RateLimits {
    /// CPU time of the worker, in thousandths of a CPU.
    pub cpu_millis: Option<u64>,
    /// Bytes per second that are read from and written to the disk.
    pub disk: Option<NonZeroU64>,
    /// Bytes per second in each direction of the network card.
    pub network: Option<NonZeroU64>,
}

/// The memory and CPU time that a machine's process uses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    /// Proportional set size: a page shared by n processes counts 1/n.
    pub pss_bytes: u64,
    /// Bytes in pages that no other process maps.
    pub private_bytes: u64,
    /// Size of the process's page tables in bytes.
    pub page_table_bytes: u64,
    /// CPU time that the process has used since it started.
    pub cpu: Duration,
}

impl super::Pool {
    /// Returns whether workers run in control groups.
    #[must_use]
    pub fn has_groups(&self) -> bool {
        self.inner.groups.is_some()
    }
}

impl Jailed {
    /// Returns the memory and CPU time that the machine's worker process uses, as reported by the kernel.
    ///
    /// # Errors
    /// If the machine has ended, or this process lacks the permission.
    pub fn memory(&self) -> std::io::Result<Memory> {
        let pid = self.pid().filter(|_| self.ended().is_none()).ok_or(std::io::ErrorKind::NotFound)?;
        Memory::of_process(pid)
    }

    /// Returns the bytes that the guest has written, plus the worker's own memory and page tables. Unlike [`Jailed::memory`],
    /// this walks no page tables and needs no privilege.
    ///
    /// # Errors
    /// If the machine has ended.
    pub fn private_bytes(&self) -> std::io::Result<u64> {
        let pid = self.pid().filter(|_| self.ended().is_none()).ok_or(std::io::ErrorKind::NotFound)?;
        // Parsed by hand, since the node polls this for every machine and needs only three lines.
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let kib = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name))?;
            line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()
        };
        Ok(["RssAnon:", "VmSwap:", "VmPTE:"].into_iter().filter_map(kib).sum::<u64>() << 10)
    }

    /// Returns [`Self::private_bytes`] and [`Self::cpu_time`]. A worker that has not run since the last call cannot have grown, so
    /// an idle machine costs one system call.
    ///
    /// # Errors
    /// If the machine has ended.
    pub fn measure(&self) -> std::io::Result<(u64, Duration)> {
        let (mut last, cpu) = (self.measured.lock(), self.cpu_time()?);
        match last.filter(|(_, then)| *then == cpu && self.ended().is_none()) {
            Some(unchanged) => Ok(unchanged),
            None => Ok(*last.insert((self.private_bytes()?, cpu))),
        }
    }

    /// Returns the CPU time that the worker has used. Cheap enough to poll.
    ///
    /// # Errors
    /// If the machine has ended.
    pub fn cpu_time(&self) -> std::io::Result<Duration> {
        crate::sys::process::cpu_time(self.pid().ok_or(std::io::ErrorKind::NotFound)?)
    }

    /// Returns the machine's outbound traffic since its fork, by destination.
    ///
    /// # Errors
    /// If the machine stops or the worker times out.
    pub fn flows(&self) -> Result<Vec<crate::device::virtio::net::flows::Flow>, PoolError> {
        let _one_at_a_time = self.worker.lock_requests();
        self.worker.mail().await_flows();
        self.worker.send(&ToWorker::Flows, &[])?;
        self.worker.wait(|mail| mail.flows.take())
    }

    /// Applies rate limits. Those of the disk and the network may be replaced later; a CPU limit is set once.
    ///
    /// # Errors
    /// If a CPU limit is given and the node has no cgroups for it, or if the machine stops.
    pub fn limit_rates(&self, limits: RateLimits) -> Result<(), PoolError> {
        let RateLimits { cpu_millis, disk, network } = limits;
        if let Some(millis) = cpu_millis {
            let (pid, mut group) = (self.pid(), self.worker.group.lock());
            let (Some(groups), Some(group), Some(pid)) = (&self.inner.groups, &mut *group, pid) else {
                let remedy = "omit the CPU limit, or give the node control groups (farfork doctor shows how)";
                return Err(PoolError::Failed(Failure::of(&"a CPU limit needs control groups, and the node has none", remedy)));
            };
            let limited = groups.separate_cpu(group, self.worker.number, pid).and_then(|()| group.limit_cpu(millis));
            limited.map_err(|error| PoolError::Failed(Failure::of(&error, error.remedy())))?;
        }
        if disk.or(network).is_some() { self.request_done(&ToWorker::LimitRates { disk, network }, &[]) } else { Ok(()) }
    }

    /// Moves some of the memory that the machine has written to the host's disk, and returns the bytes that this has freed.
    /// Extents with only a few written pages free little and are often in use, so they stay unless `is_urgent`.
    ///
    /// # Errors
    /// If the disk is full or fails, or the machine stops.
    pub fn page_out(&self, is_urgent: bool) -> Result<u64, PoolError> {
        // A machine that waits for its disk looks idle, but cannot respond.
        if self.worker.disk.get().is_some_and(|disk| disk.is_busy()) {
            return Ok(0);
        }
        // The copier of a branch reads the page file.
        let Some(_no_freeze) = self.backing.try_lock().filter(|backing| matches!(**backing, Backing::Image { .. })) else {
            return Ok(0);
        };
        let (disks, failed) = (&self.inner.settings.disks, |source| PoolError::Step { step: "paging memory out", source });
        let space = rustix::fs::statvfs(&disks.directory).map_err(|error| failed(error.into()))?;
        if space.f_bavail.saturating_mul(space.f_frsize) < disks.reserve_bytes + u64::from(PAGE_OUT_EXTENTS) * EXTENT_SIZE {
            return Err(failed(std::io::ErrorKind::StorageFull.into()));
        }
        let request = ToWorker::PageOut { extents_max: PAGE_OUT_EXTENTS, pages_min: if is_urgent { 2 } else { 8 } };
        let _one_at_a_time = self.worker.lock_requests();
        let file = match self.page_file.get() {
            Some(file) => {
                self.worker.mail().await_paged_out();
                self.worker.send(&request, &[]).map(|()| file)?
            }
            None => {
                let file = tempfile::tempfile_in(&disks.directory).map_err(failed)?;
                let file = self.page_file.get_or_init(|| file);
                self.worker.send(&ToWorker::ExpectPageFile, &[])?;
                self.worker.mail().await_paged_out();
                self.worker.send(&request, &[file.as_fd()]).map(|()| file)?
            }
        };
        let freed_pages = self.worker.wait(|mail| mail.paged_out.take())?;
        if let Err(error) = file.sync_data() {
            let detail = format!("memory that was paged out could not be written to the host's disk: {error}");
            self.worker.kill_with_reason(Ended { reason: Reason::RamUnavailable, detail });
            return Err(failed(error));
        }
        // Without this advice the pages would stay in the page cache until the host is short of memory.
        rustix::fs::fadvise(file, 0, None, Advice::DontNeed).unwrap_or_default();
        Ok(freed_pages.map_err(PoolError::Failed)?.min(u64::from(PAGE_OUT_EXTENTS) * EXTENT_PAGES) * PAGE_SIZE)
    }

    /// Returns the disk space of the machine's page file in bytes.
    #[must_use]
    pub fn paged_out_bytes(&self) -> u64 {
        self.page_file.get().and_then(|file| file.metadata().ok()).map_or(0, |metadata| metadata.blocks() * 512)
    }

    /// Returns the total of the disk reads that were mapped into the guest's memory instead of copied. The guest may have freed
    /// some of them.
    #[must_use]
    pub fn mapped_bytes(&self) -> u64 {
        self.worker.disk.get().map_or(0, |disk| disk.mapped_bytes())
    }
}

impl Memory {
    /// Reads the usage of any process from `/proc/PID/smaps_rollup`, `status` and `stat`.
    ///
    /// # Errors
    /// If the process does not exist or permission is denied.
    pub fn of_process(pid: i32) -> std::io::Result<Self> {
        let read = || -> ProcResult<Self> {
            let process = Process::new(pid)?;
            let (rollup, stat) = (process.smaps_rollup()?.memory_map_rollup, process.stat()?);
            let bytes = |name: &str| rollup.0.iter().filter_map(|map| map.extension.map.get(name)).sum::<u64>();
            Ok(Self {
                pss_bytes: bytes("Pss"),
                private_bytes: bytes("Private_Clean") + bytes("Private_Dirty"),
                page_table_bytes: process.status()?.vmpte.unwrap_or(0) << 10,
                cpu: Duration::from_millis((stat.utime + stat.stime) * 1000 / rustix::param::clock_ticks_per_second().max(1)),
            })
        };
        read().map_err(std::io::Error::other)
    }
}
