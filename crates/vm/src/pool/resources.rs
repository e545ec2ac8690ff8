//! The resources of a machine in a worker: measuring them, limiting rates, and paging memory out.

use std::num::NonZeroU64;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use procfs::ProcResult;
use procfs::process::Process;
use rustix::fs::Advice;
use types::{EXTENT_PAGES, EXTENT_SIZE, PAGE_SIZE, Reason};

use super::last_image::Turn;
use super::machine::Jailed;
use super::rebase::release_some;
use super::worker::base_overhead_bytes;
use super::{Failure, PoolError};
use crate::ended::Ended;
use crate::worker::protocol::ToWorker;

/// Number of extents that are paged out in one pause of the machine: 16 MiB. Until they are synced, they count towards the
/// worker's memory limit.
const PAGE_OUT_EXTENTS: u32 = 256;

/// The reason for paging a machine out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageOutCause {
    /// The machine is idle. Extents with only a few written pages stay, since they free little and are often in use.
    Idle,
    /// Memory is short, so those extents go too.
    Shortage,
    /// Like a shortage, but a user has asked for it. So it waits for a freeze, a rebase or the disk.
    Request,
}

impl PageOutCause {
    /// Whether memory that the machine will probably need soon is paged out too.
    #[must_use]
    pub fn is_urgent(self) -> bool {
        self != Self::Idle
    }
}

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

    /// Returns the memory that killing the machine would free, and [`Self::cpu_time`]. That memory is [`Self::private_bytes`], its
    /// translated code, and the layers of its earlier freezes that no image uses any more.
    ///
    /// # Errors
    /// If the machine has ended.
    pub fn measure(&self) -> std::io::Result<(u64, Duration)> {
        let (private_bytes, cpu) = self.measure_worker()?;
        // A compromised worker may report any number.
        let code_bytes = self.worker.mail().code_bytes.min(self.worker.overhead_bytes);
        Ok((private_bytes + code_bytes + self.last.sole_bytes(), cpu))
    }

    /// Kills the machine if it exceeds its memory limit.
    ///
    /// A cgroup alone is not enough: a node without root may have none, and a guest could use the room that its cgroup leaves for
    /// translated code.
    pub fn enforce_memory_limit(&self) {
        let limit_bytes = self.last.limit_bytes;
        if limit_bytes >= self.class().memory().bytes() {
            return;
        }

        // A freeze or a rebase may need more for a moment, so measure between those.
        let Some(turn) = self.last.try_turn() else { return };
        let Ok((own_bytes, _)) = self.measure_worker() else { return };
        let private_bytes = own_bytes + self.carried_bytes;

        let guest_bytes = limit_bytes + turn.inherited_loose_bytes + turn.lock().released_bytes;
        // Translated code is not private memory, but its tables are. They grow with it, and the heap keeps their memory when the
        // code is dropped.
        let table_bytes = self.worker.mail().peak_code_bytes.min(self.worker.overhead_bytes);
        let worker_bytes = base_overhead_bytes(self.class()) + table_bytes;
        if private_bytes > guest_bytes + worker_bytes {
            let detail = format!(
                "the machine exceeded its memory limit of {} MiB: it used {} MiB",
                limit_bytes >> 20,
                private_bytes >> 20
            );
            self.worker.kill_with_reason(Ended { reason: Reason::Oom, detail });
        }
    }

    /// A worker that has not run since the last call cannot have grown, so an idle machine costs one system call.
    fn measure_worker(&self) -> std::io::Result<(u64, Duration)> {
        let mut last = self.measured.lock();
        let cpu = self.cpu_time()?;
        match last.filter(|(_, then)| *then == cpu && self.ended().is_none()) {
            Some(unchanged) => Ok(unchanged),
            None => Ok(*last.insert((self.private_bytes()?, cpu))),
        }
    }

    /// Returns an upper estimate of the memory that the machine's next freeze adds: its private memory, what is paged out, and
    /// what it has mapped from the disk cache.
    #[must_use]
    pub fn changed_bytes(&self) -> u64 {
        let private_bytes = self.measure_worker().map_or(0, |(bytes, _)| bytes);
        // A page that was written again after its page-out is in both places.
        let other_bytes = self.paged_out_bytes() + self.mapped_bytes();
        private_bytes + other_bytes.min(self.class().memory().bytes().saturating_sub(private_bytes))
    }

    /// Returns an estimate of all that the machine holds beyond the image that it was forked from, shared or not.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        let changed_bytes = self.changed_bytes();
        let frozen_bytes = self.last.lock().frozen_bytes();
        changed_bytes + frozen_bytes.min(self.class().memory().bytes().saturating_sub(changed_bytes))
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
            self.is_throttled.store(true, Ordering::Release);
            let limited = groups.separate_cpu(group, self.worker.number, pid).and_then(|()| group.limit_cpu(millis));
            limited.map_err(|error| PoolError::Failed(Failure::of(&error, error.remedy())))?;
        }
        if disk.or(network).is_some() { self.request_done(&ToWorker::LimitRates { disk, network }, &[]) } else { Ok(()) }
    }

    /// Moves some of the memory that the machine has written to the host's disk, and returns the bytes that this has freed.
    ///
    /// # Errors
    /// If the disk is full or fails, or the machine stops.
    pub fn page_out(&self, cause: PageOutCause) -> Result<u64, PoolError> {
        // The copier of a freeze reads the page file.
        let turn = match cause {
            PageOutCause::Request => Some(self.last.take_turn()),
            PageOutCause::Idle | PageOutCause::Shortage => self.last.try_turn().filter(|_| !self.is_disk_busy()),
        };
        let Some(turn) = turn.filter(|_| self.image().is_some()) else { return Ok(0) };

        let is_urgent = cause.is_urgent();
        let freed_bytes = self.page_out_private(&turn, is_urgent)?;
        if freed_bytes > u64::from(PAGE_OUT_EXTENTS) * EXTENT_SIZE / 4 {
            return Ok(freed_bytes);
        }

        // Released memory is freed with the last part of its layer.
        let released_bytes = release_some(&turn)?;
        if released_bytes > 0 {
            self.page_out_private(&turn, is_urgent)?;
        }
        Ok(freed_bytes + released_bytes)
    }

    fn page_out_private(&self, turn: &Turn, is_urgent: bool) -> Result<u64, PoolError> {
        let disks = &self.inner.settings.disks;
        let failed = |source| PoolError::Step { step: "paging memory out", source };
        let space = rustix::fs::statvfs(&disks.directory).map_err(|error| failed(error.into()))?;
        if space.f_bavail.saturating_mul(space.f_frsize) < disks.reserve_bytes + u64::from(PAGE_OUT_EXTENTS) * EXTENT_SIZE {
            return Err(failed(std::io::ErrorKind::StorageFull.into()));
        }

        let known = turn.lock().page_file.clone();
        let file = known.map_or_else(|| tempfile::tempfile_in(&disks.directory).map(Arc::new), Ok).map_err(failed)?;
        turn.lock().page_file = Some(Arc::clone(&file));
        let request = ToWorker::PageOut { extents_max: PAGE_OUT_EXTENTS, pages_min: if is_urgent { 2 } else { 8 } };
        let freed_pages = self.worker.request_with_file(&request, &file);

        // Even a failed request may have moved some extents.
        if let Err(error) = file.sync_data() {
            let detail = format!("memory that was paged out could not be written to the host's disk: {error}");
            self.worker.kill_with_reason(Ended { reason: Reason::RamUnavailable, detail });
            return Err(failed(error));
        }
        // Without this advice the pages would stay in the page cache until the host is short of memory.
        rustix::fs::fadvise(&file, 0, None, Advice::DontNeed).unwrap_or_default();
        Ok(freed_pages?.min(u64::from(PAGE_OUT_EXTENTS) * EXTENT_PAGES) * PAGE_SIZE)
    }

    /// Whether the machine waits for its disk. It then looks idle, but cannot be paused.
    pub(super) fn is_disk_busy(&self) -> bool {
        self.worker.disk.get().is_some_and(|disk| disk.is_busy())
    }

    /// Returns the disk space of the machine's page file in bytes.
    #[must_use]
    pub fn paged_out_bytes(&self) -> u64 {
        let file = self.last.lock().page_file.clone();
        file.and_then(|file| file.metadata().ok()).map_or(0, |metadata| metadata.blocks() * 512)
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
