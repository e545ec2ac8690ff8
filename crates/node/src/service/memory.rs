//! Enforces the node's memory limit (`--machine-memory`). A thread measures the memory of machines and images. When memory is
//! short, retained branches are freed, stored images are closed and [idle machines](super::idle) are paged out. Only then are
//! requests rejected, and machines are killed last.
//!
//! The limit is not a cgroup limit, for three reasons: images are charged to the node or to workers that have exited, many
//! hosts give a node no cgroups, and the kernel would choose its own victims, including idle workers and machines being paused.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use agent::protocol::ToAgent;
use control::catalog::Kind;
use control::place::Load;
use parking_lot::MutexGuard;
use types::{MachineId, Reason};
use vm::class::Devices;

use super::machines::Machines;
use crate::engine::{Ended, EngineError, PageOutCause, RESERVE_BYTES};
use crate::error::NodeError;
use crate::guest::blocking::BlockingClient;

const DROP_CACHES_TIMEOUT: Duration = Duration::from_secs(10);
/// Assumed growth rate of memory use. The next measurement is due when usage would reach the limit at this rate.
const GROWTH_BYTES_PER_MS: u64 = 4 << 20;
/// Lower and upper bounds of the time between two memory measurements.
const INTERVAL_MIN: Duration = Duration::from_millis(25);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The measurement interval is at least this multiple of the time that the last measurement took.
const IDLE_FACTOR: u32 = 10;
/// Maximum time for which machines are paged out between two measurements.
const PAGE_OUT_ROUND: Duration = Duration::from_millis(250);
/// Time for which small machines may exceed the limit while the node parks or pages them out, as long as the host has memory.
const PARKING_TIME: Duration = Duration::from_secs(10);
/// The same for machines that have been saved to a standby, while they release the layers of earlier saves.
const RELEASE_TIME: Duration = Duration::from_secs(10);
const SMALL_BYTES_MAX: u64 = 16 << 20;
/// A step that frees fewer bytes than this has reached the end of a machine's private memory.
const PAGE_OUT_PART_MIN: u64 = 1 << 20;
/// Idle time after which placement no longer counts the memory that a machine uses beyond its claim.
const UNCOUNTED_AFTER: Duration = Duration::from_secs(5);

/// The node's memory limit, and the most recent measurement of its memory use.
#[derive(Default)]
pub(super) struct Accounts {
    limit_bytes: Option<u64>,
    machines: HashMap<MachineId, Measured>,
    /// This field and the next two are sums over `machines`: the memory of all machines, the memory of job tasks, and the
    /// memory that the other machines use beyond their claims (reservations), unless it can be paged out.
    pub(super) machine_bytes: u64,
    task_bytes: u64,
    unclaimed_bytes: u64,
    /// The claims of parked machines without a memory limit, which count only as their patches.
    pub(super) unused_claim_bytes: u64,
    /// The vCPUs of those machines, which do not count either.
    pub(super) parked_vcpus: u64,
    image_bytes: u64,
    /// The part of `image_bytes` that only retained branches of other nodes' machines use. Placement counts it as free.
    retained_bytes: u64,
    /// Bytes that the cluster state has reserved on this node for tasks and images.
    placed_bytes: u64,
    was_over_limit: bool,
    over_limit_since: Option<Instant>,
    load: Load,
    /// Bytes that are reserved for each machine that is moving here.
    pub(super) arrivals: Vec<Weak<u64>>,
}

#[derive(Clone, Copy)]
struct Measured {
    bytes: u64,
    claim_bytes: u64,
    /// The machine's claim, if that does not count because the machine is parked. `claim_bytes` is then 0.
    unused_claim_bytes: u64,
    is_task: bool,
    /// Whether the machine has been idle for a while, so that the node would page it out to make room.
    is_pageable: bool,
}

/// Measured memory of a node's machines and images.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// Memory in use, in bytes. Shared memory is counted once.
    pub used_bytes: u64,
    /// The memory limit in bytes, if any.
    pub limit_bytes: Option<u64>,
}

impl MemoryUse {
    /// Whether less than a quarter of the limit is free.
    #[must_use]
    pub fn is_tight(self) -> bool {
        self.limit_bytes.is_some_and(|limit| self.used_bytes > limit - limit / 4)
    }
}

impl Measured {
    fn unclaimed_bytes(self) -> u64 {
        self.bytes.saturating_sub(self.claim_bytes)
    }
}

impl Accounts {
    fn add(&mut self, id: MachineId, machine: Measured) {
        self.machines.insert(id, machine);
        self.machine_bytes += machine.bytes;
        self.unused_claim_bytes += machine.unused_claim_bytes;
        if machine.is_task {
            self.task_bytes += machine.bytes;
        } else if !machine.is_pageable {
            self.unclaimed_bytes += machine.unclaimed_bytes();
        }
    }

    /// Counts a new machine that has no worker and no memory limit, so that its claim does not hold up other forks until the next
    /// measurement.
    pub(super) fn add_unstarted(&mut self, id: MachineId, claim_bytes: u64, vcpus: u8) {
        // A measurement may have counted it already.
        let was_parked = self.machines.get(&id).is_some_and(|machine| machine.unused_claim_bytes > 0);
        self.remove(id);
        self.add(
            id,
            Measured { bytes: 0, claim_bytes: 0, unused_claim_bytes: claim_bytes, is_task: false, is_pageable: false },
        );
        self.parked_vcpus += if was_parked { 0 } else { u64::from(vcpus) };
    }

    /// Stops counting a machine that has ended.
    pub(super) fn remove(&mut self, id: MachineId) {
        let Some(machine) = self.machines.remove(&id) else { return };
        self.machine_bytes -= machine.bytes;
        self.unused_claim_bytes -= machine.unused_claim_bytes;
        if machine.is_task {
            self.task_bytes -= machine.bytes;
        } else if !machine.is_pageable {
            self.unclaimed_bytes -= machine.unclaimed_bytes();
        }
    }

    /// Records that a machine has given memory back since it was measured.
    pub(super) fn subtract(&mut self, id: MachineId, bytes: u64) {
        if let Some(machine) = self.machines.get(&id).copied() {
            self.remove(id);
            self.add(id, Measured { bytes: machine.bytes.saturating_sub(bytes), ..machine });
        }
    }

    /// Returns the measured bytes that are reserved neither by a machine's claim nor in the cluster state. The value is rounded
    /// up to six significant bits so that it rarely changes, because each change adds an entry to the Raft log.
    pub(super) fn uncounted_bytes(&self) -> u64 {
        let image_bytes = self.image_bytes - self.retained_bytes;
        let bytes = self.unclaimed_bytes + (self.task_bytes + image_bytes).saturating_sub(self.placed_bytes);
        bytes.next_multiple_of((bytes.next_power_of_two() / 64).max(1 << 20))
    }

    fn bytes_of(&self, ids: &HashSet<MachineId>) -> u64 {
        ids.iter().filter_map(|id| self.machines.get(id)).map(|machine| machine.bytes).sum()
    }

    fn small_machines(&self) -> impl Iterator<Item = MachineId> {
        self.machines.iter().filter(|(_, machine)| machine.bytes <= SMALL_BYTES_MAX).map(|(id, _)| *id)
    }

    /// Returns for how long the measurements have been above the limit, if the latest is.
    fn time_over_limit(&mut self) -> Option<Duration> {
        let is_over = self.limit_bytes.is_some_and(|limit| self.machine_bytes + self.image_bytes > limit);
        self.over_limit_since = is_over.then(|| self.over_limit_since.unwrap_or_else(Instant::now));
        self.over_limit_since.map(|since| since.elapsed())
    }

    /// Selects the machines to kill in order to free `excess_bytes`. Machines that exceed their reserved memory the most come
    /// first. Parked ones free too little.
    fn victims(&self, mut excess_bytes: u64, spared: &HashSet<MachineId>) -> Vec<(MachineId, Measured)> {
        let mut machines: Vec<_> = self.machines.iter().map(|(id, machine)| (*id, *machine)).collect();
        machines.retain(|(id, machine)| !spared.contains(id) && machine.unused_claim_bytes == 0);
        if excess_bytes > self.machine_bytes - self.bytes_of(spared) {
            // The images alone exceed the limit, so killing every machine would not help. Kill only machines that exceed their
            // reserved memory.
            machines.retain(|(_, machine)| machine.unclaimed_bytes() > 0);
        }
        machines.sort_by_key(|(id, machine)| Reverse((machine.unclaimed_bytes(), machine.bytes, *id)));
        machines.retain(|(_, machine)| {
            let is_needed = excess_bytes > 0 && machine.bytes > 0;
            excess_bytes = excess_bytes.saturating_sub(machine.bytes);
            is_needed
        });
        machines
    }
}

impl Machines {
    /// Limits the memory of all machines and images together.
    pub fn limit_memory(&self, limit_bytes: u64) {
        self.accounts().limit_bytes = Some(limit_bytes);
    }

    /// Records how many bytes the cluster state has reserved on this node for tasks and images, so that [`Machines::taken`]
    /// does not count them twice.
    pub fn set_placed_bytes(&self, bytes: u64) {
        self.accounts().placed_bytes = bytes;
    }

    /// Returns the most recently measured memory use, and the limit.
    #[must_use]
    pub fn memory_use(&self) -> MemoryUse {
        let accounts = self.accounts();
        MemoryUse { used_bytes: accounts.machine_bytes + accounts.image_bytes, limit_bytes: accounts.limit_bytes }
    }

    /// Returns the most recently measured CPU use of the machines. It counts no ended tasks.
    #[must_use]
    pub fn load(&self) -> Load {
        self.accounts().load
    }

    fn measure_load(&self) {
        let (running, mut load) = (self.registry.claims(), Load::default());
        let activity = self.activity.lock();
        for (millis, is_task) in running.into_iter().filter_map(|(id, _, is_task)| Some((activity.busy_millis(id)?, is_task))) {
            load.busy_millis = load.busy_millis.saturating_add(millis);
            load.tasks += u64::from(is_task);
        }
        drop(activity);
        self.accounts().load = load;
    }

    pub(super) fn accounts(&self) -> MutexGuard<'_, Accounts> {
        self.accounts.lock()
    }

    /// Measures memory and kills machines if the limit is exceeded twice in a row. Returns the delay until the next check.
    pub(super) fn check_memory(&self) -> Duration {
        let began = Instant::now();
        self.measure();
        self.measure_load();
        let idle = began.elapsed() * IDLE_FACTOR;
        self.drop_idle_caches();
        self.release_images(0);
        let has_paged_out = self.page_out(0, PAGE_OUT_ROUND);
        let host_has_memory = || vm::host::available_memory().ok().is_none_or(|bytes| bytes > RESERVE_BYTES);
        let is_paging_out = has_paged_out && host_has_memory();
        let MemoryUse { used_bytes, limit_bytes } = self.memory_use();
        let Some(limit_bytes) = limit_bytes else { return if is_paging_out { idle } else { INTERVAL_MAX.max(idle) } };
        // Machines may exceed the limit by the memory that is about to be paged out, as long as the host has memory.
        let mut spared =
            if is_paging_out { self.activity.lock().pageable(Duration::ZERO, Instant::now()) } else { HashSet::new() };
        let time_over_limit = self.accounts().time_over_limit();
        if time_over_limit.is_some_and(|time| time < PARKING_TIME) && self.engine.parks() && host_has_memory() {
            spared.extend(self.accounts().small_machines());
        }

        // Saves must not kill a machine that would fit without them. Until it has released its old layers, they may exceed its
        // own memory, and after that they may be as large.
        let is_saved =
            |machine: &crate::registry::Machine| machine.is_saved && machine.is_live() && !spared.contains(&machine.forked.id);
        let mut saved = HashSet::from_iter(self.select(|machine| is_saved(machine).then_some(machine.forked.id)));
        if !saved.is_empty() && !host_has_memory() {
            saved.clear();
        } else if time_over_limit.is_some_and(|time| time < RELEASE_TIME) {
            spared.extend(saved.drain());
        }

        let repeated_bytes = self.accounts().bytes_of(&saved) / 2;
        let allowed_bytes = limit_bytes.saturating_add(self.accounts().bytes_of(&spared) + repeated_bytes);
        let excess_bytes = if used_bytes > allowed_bytes { self.lasting_bytes().saturating_sub(allowed_bytes) } else { 0 };
        let was_over_limit = std::mem::replace(&mut self.accounts().was_over_limit, excess_bytes > 0);
        if was_over_limit && excess_bytes > 0 {
            self.kill_for_memory(excess_bytes, limit_bytes, &spared);
        }
        let until_full = Duration::from_millis(limit_bytes.saturating_sub(used_bytes) / GROWTH_BYTES_PER_MS);
        if is_paging_out { idle } else { until_full.clamp(INTERVAL_MIN, INTERVAL_MAX).max(idle) }
    }

    /// Frees the memory of retained and stored images, if memory is tight or would be with `more_bytes`.
    pub(super) fn release_images(&self, more_bytes: u64) {
        let MemoryUse { used_bytes, limit_bytes: Some(limit_bytes) } = self.memory_use() else { return };
        let wanted = MemoryUse { used_bytes: used_bytes.saturating_add(more_bytes), limit_bytes: Some(limit_bytes) };
        if !wanted.is_tight() {
            return;
        }

        self.engine.release_memory(wanted.used_bytes - (limit_bytes - limit_bytes / 4), false);
        if self.registry.removed_branches().is_empty() {
            self.measure_images();
        } else {
            // The layers that a parent has shared with a retained branch now count as its own.
            self.measure();
        }

        let excess_bytes = self.memory_use().used_bytes.saturating_add(more_bytes).saturating_sub(limit_bytes);
        if excess_bytes > 0 {
            self.engine.release_memory(excess_bytes, true);
            self.measure_images();
        }
    }

    /// Pages out idle machines for at most `timeout`: until `more_bytes` fit within the limit or, if that is 0, until memory is no
    /// longer tight. Returns whether that has freed anything.
    pub(super) fn page_out(&self, more_bytes: u64, timeout: Duration) -> bool {
        let (deadline, mut has_freed) = (Instant::now() + timeout, false);
        while Instant::now() < deadline {
            let usage = self.memory_use();
            let is_over = usage.limit_bytes.is_some_and(|limit| usage.used_bytes.saturating_add(more_bytes) > limit);
            // A node without a limit is short of memory when its host is.
            let is_host_short = || vm::host::available_memory().is_ok_and(|bytes| bytes < 2 * RESERVE_BYTES);
            if !is_over && (more_bytes > 0 || !usage.is_tight() && !is_host_short()) {
                break;
            }
            let Some(freed_bytes) = self.page_out_some(false).or_else(|| self.page_out_some(is_over)) else { break };
            has_freed |= freed_bytes > 0;
        }
        has_freed
    }

    /// Sets the time after which an idle guest whose memory has grown is asked to drop its page cache.
    pub fn drop_caches_after(&self, idle: Option<Duration>) {
        self.activity.lock().drop_caches_after = idle;
    }

    /// Pages out a part of one idle machine. Returns the bytes that this has freed, or `None` if there is no such machine.
    fn page_out_some(&self, is_urgent: bool) -> Option<u64> {
        let id = self.activity.lock().next_to_page_out(is_urgent, Instant::now())?;
        let cause = if is_urgent { PageOutCause::Shortage } else { PageOutCause::Idle };
        let paged_out = self.page_out_part(id, cause);
        Some(paged_out.inspect_err(|error| tracing::debug!(machine = %id, %error, "cannot page a machine out")).unwrap_or(0))
    }

    /// Pages a machine out, whether or not it is idle.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is not running, or the disk is full or fails.
    pub fn page_out_now(&self, id: MachineId) -> Result<(), NodeError> {
        // A busy guest writes pages again, so the work is bounded by its size.
        let mut left_bytes = self.registry.running_machine(id)?.class.memory().bytes();
        loop {
            let freed_bytes = self.page_out_part(id, PageOutCause::Request)?;
            left_bytes = left_bytes.saturating_sub(freed_bytes);
            if freed_bytes < PAGE_OUT_PART_MIN || left_bytes == 0 {
                return Ok(());
            }
        }
    }

    fn page_out_part(&self, id: MachineId, cause: PageOutCause) -> Result<u64, EngineError> {
        let paged_out = self.engine.page_out(id, cause);
        let freed_bytes = *paged_out.as_ref().unwrap_or(&0);
        // The worker's time for paging out does not make its machine busy.
        let cpu = self.engine.cpu_time(id);
        self.activity.lock().record_page_out(id, freed_bytes, cpu, cause.is_urgent());
        self.accounts().subtract(id, freed_bytes);
        crate::metrics::paged_out(freed_bytes);
        paged_out
    }

    /// Asks idle guests to drop their page cache, without waiting for them.
    fn drop_idle_caches(&self) {
        let grown = self.activity.lock().take_grown(Instant::now(), |id| self.engine.mapped_bytes(id));
        let has_balloon = |id: &MachineId| {
            self.known(*id).is_some_and(|machine| matches!(machine.class.devices(), Devices::Linux { balloon: true, .. }))
        };
        for id in grown.into_iter().filter(has_balloon) {
            let engine = Arc::clone(&self.engine);
            let ask = move || {
                let Ok(stream) = engine.connect(id) else { return };
                let client = BlockingClient::handshake(stream, DROP_CACHES_TIMEOUT);
                if let Err(error) = client.and_then(|mut client| client.request_done(&ToAgent::DropCaches)) {
                    tracing::debug!(machine = %id, %error, "an idle guest did not drop its page cache");
                }
            };
            drop(std::thread::Builder::new().name("caches".to_owned()).spawn(ask));
        }
    }

    pub(super) fn measure(&self) {
        let used = self.engine.measure();
        self.activity.lock().record(&used, Instant::now());
        let mut pageable = self.activity.lock().pageable(UNCOUNTED_AFTER, Instant::now());
        let pageable_bytes: u64 = pageable.iter().filter_map(|id| used.get(id)).map(|(bytes, _)| bytes).sum();
        if pageable_bytes > 0 && pageable_bytes > self.engine.page_out_room_bytes() {
            pageable.clear();
        }
        self.measure_images();

        // Under the lock, so that children that have just been added do not count as awake.
        let mut accounts = self.accounts();
        let mut parked = self.engine.parked();
        let parked_vcpus = self.registry.retain_unlimited(&mut parked);
        accounts.machines.clear();
        accounts.unused_claim_bytes = 0;
        accounts.parked_vcpus = parked_vcpus;
        (accounts.machine_bytes, accounts.task_bytes, accounts.unclaimed_bytes) = (0, 0, 0);
        // List the machines while holding the `accounts` lock, so that a machine that has just ended is not added back.
        for (id, claim_bytes, is_task) in self.registry.claims() {
            let bytes = used.get(&id).map_or(0, |(bytes, _)| *bytes);
            let unused_claim_bytes = if parked.contains(&id) && !is_task { claim_bytes } else { 0 };
            let claim_bytes = claim_bytes - unused_claim_bytes;
            accounts.add(id, Measured { bytes, claim_bytes, unused_claim_bytes, is_task, is_pageable: pageable.contains(&id) });
        }

        let limit_bytes = accounts.limit_bytes.unwrap_or(u64::MAX);
        let used_bytes = accounts.machine_bytes + accounts.image_bytes;
        drop(accounts);

        let room_bytes = limit_bytes.saturating_sub(used_bytes);
        let host_bytes = vm::host::available_memory().map_or(u64::MAX, |bytes| bytes.saturating_sub(RESERVE_BYTES));
        self.engine.set_room(room_bytes.min(host_bytes));
    }

    /// Measures the memory of all images, including retained ones.
    pub(super) fn measure_images(&self) {
        let mut ids = self.registry.image_ids(|_| true);
        let mut fetched = Vec::new();
        for (series, image) in self.registry.removed_branches() {
            // A branch that was sent shares its layers with its parent, so placement must count them.
            if series.reader.is_some() {
                ids.push(image);
            } else {
                fetched.push(image);
            }
        }

        let needed_bytes = self.engine.resident_bytes(&ids);
        let image_bytes = if fetched.is_empty() { needed_bytes } else { self.engine.resident_bytes(&[ids, fetched].concat()) };

        let mut accounts = self.accounts();
        accounts.image_bytes = image_bytes;
        accounts.retained_bytes = image_bytes.saturating_sub(needed_bytes);
    }

    /// Returns the memory in use, excluding temporary images that are being saved or transferred or are about to be freed. Such
    /// images must not cause machines to be killed.
    fn lasting_bytes(&self) -> u64 {
        let ids = self.registry.image_ids(|image| image.name.as_ref().is_some_and(|name| Kind::of(&name.name) != Kind::Paused));
        let image_bytes = self.engine.resident_bytes(&ids);
        image_bytes + self.accounts().machine_bytes
    }

    fn kill_for_memory(&self, excess_bytes: u64, limit_bytes: u64, spared: &HashSet<MachineId>) {
        let victims = self.accounts().victims(excess_bytes, spared);
        for (id, machine) in victims {
            let hint = if machine.is_task {
                "; give the job that much memory with --memory-limit, or lower --max-parallel"
            } else {
                ""
            };
            let detail = format!(
                "the node's machines and images exceeded --machine-memory ({} MiB); this machine used {} MiB{hint}",
                limit_bytes >> 20,
                machine.bytes.div_ceil(1 << 20)
            );
            // Do not report a task as out of memory, because such a task is not retried. It may fit later or on another node.
            let reason = if machine.is_task { Reason::RamUnavailable } else { Reason::Oom };
            let ended = Ended { reason, detail };

            // Skip machines that are already being killed.
            if self.registry.claim_for(id, &ended).is_ok() {
                self.reap_claimed(id, ended);
            }
        }
    }

    /// Returns the most memory in bytes that a machine's next freeze adds on this node.
    #[must_use]
    pub fn changed_bytes(&self, id: MachineId) -> u64 {
        self.engine.changed_bytes(id)
    }

    /// Returns the memory in bytes that a machine needs on another node, beyond the image that it was forked from.
    #[must_use]
    pub fn written_bytes(&self, id: MachineId) -> u64 {
        self.engine.written_bytes(id)
    }
}
