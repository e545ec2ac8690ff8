//! Pauses the machines that have been idle for as long as their terms allow. The next request [wakes](crate::waking) them.
//!
//! The node that has paused a machine keeps its ports open, also after a restart, so that a connection wakes it too.

use std::collections::{BTreeMap, HashSet};
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{Lifecycle, ResumeRequest};
use membership::background::supervise;
use membership::{LocalNode, OperationError};
use node::engine::Progress;
use node::registry::Machine;
use node::settings::Record;
use parking_lot::Mutex;
use storage::paused::record_of;
use tokio::time::{Instant, sleep};
use types::MachineId;

use crate::locator::Locator;
use crate::pause::Pauses;
use crate::standalone;
use crate::survival::BUSY_SHARE;

/// Interval at which the machines are measured, and the time that each adds to it.
const INTERVAL: Duration = Duration::from_millis(500);
const INTERVAL_PER_MACHINE: Duration = Duration::from_micros(100);
/// CPU time is judged over intervals of at least this length, so that the timers of an idle guest do not count as work.
const CPU_SAMPLE_MIN: Duration = Duration::from_secs(1);
/// Delay before a machine whose pause has failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// A measurement of a machine.
#[derive(Clone, Copy)]
struct Sample {
    /// `None` while a request or a connection is in progress.
    uses: Option<u64>,
    progress: Progress,
    at: Instant,
}

/// The last measurement of a machine, and the time since which it has been idle.
#[derive(Clone, Copy)]
struct Watch {
    last: Sample,
    idle_since: Instant,
}

impl Watch {
    fn new(sample: Sample) -> Self {
        Self { last: sample, idle_since: sample.at }
    }

    fn record(&mut self, sample: Sample) {
        let passed = sample.at - self.last.at;
        let is_used = sample.uses.is_none() || sample.uses != self.last.uses;
        let is_busy = sample.progress.cpu.saturating_sub(self.last.progress.cpu) > passed.max(CPU_SAMPLE_MIN) / BUSY_SHARE;

        if is_used || is_busy || sample.progress.changes != self.last.progress.changes {
            *self = Self::new(sample);
        } else if passed >= CPU_SAMPLE_MIN {
            self.last = sample;
        }
    }
}

/// Puts idle machines to sleep.
#[derive(derive_new::new)]
pub struct Sleeps {
    local: Arc<LocalNode>,
    locator: Arc<Locator>,
    pauses: Arc<Pauses>,
    /// The machines that are being paused, or whose pause has failed a moment ago.
    #[new(default)]
    pausing: Mutex<HashSet<MachineId>>,
}

impl Sleeps {
    /// Starts the background task, once the node knows whether it is in a cluster.
    pub fn start(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.locator.waker.resume.get_or_init(|| {
            Box::new(move |record| {
                let this = weak.upgrade();
                Box::pin(async move { this.ok_or(node::NodeError::Panicked)?.resume(record).await })
            })
        });
        supervise("idle machines", self, Self::run);
    }

    /// Resumes a machine. Clients know its ports by the address of the node on which it has fallen asleep, so that comes first.
    async fn resume(&self, record: Record) -> Result<(), OperationError> {
        let state = self.local.stale_state();
        let is_open = |node: &types::NodeId| state.nodes.get(node).is_some_and(|node| node.is_open());

        if let Some(node) = record.asleep_on.filter(|node| !record.terms.publish.is_empty() && is_open(node)) {
            let request = ResumeRequest { on: Some(node.to_string()), lifetime_ms: None };
            match self.pauses.resume(record.id, &request).await {
                Ok(_) => return Ok(()),
                Err(error) => tracing::debug!(machine = %record.id, %error, "cannot wake a machine on the node of its ports"),
            }
        }
        self.pauses.resume(record.id, &ResumeRequest::default()).await.map(drop)
    }

    async fn run(self: Arc<Self>) {
        let mut watches: BTreeMap<MachineId, Watch> = BTreeMap::new();
        let mut has_opened_ports = false;

        loop {
            // An earlier state may be far out of date.
            if !has_opened_ports && self.local.member().map_or(true, |member| member.is_registered(&member.consensus.stale())) {
                self.open_ports().await;
                has_opened_ports = true;
            }

            let counts = self.local.service().counts();
            sleep(INTERVAL + INTERVAL_PER_MACHINE * u32::try_from(counts.running + counts.ended).unwrap_or(u32::MAX)).await;
            if self.local.is_stopping() {
                continue;
            }

            let mut earlier = std::mem::take(&mut watches);
            for (id, limit, sample) in self.measure().await {
                let mut watch = earlier.remove(&id).unwrap_or_else(|| Watch::new(sample));
                watch.record(sample);
                watches.insert(id, watch);

                if sample.at - watch.idle_since >= limit {
                    self.start_pause(id, sample);
                }
            }
            self.close_ports().await;
        }
    }

    /// Measures the machines that may sleep. Each comes with the time after which it does.
    async fn measure(&self) -> Vec<(MachineId, Duration, Sample)> {
        let candidates = self.local.service().machines().select(|machine| {
            let limit = Duration::from_millis(machine.terms.idle_ms.filter(|_| may_sleep(machine))?);
            Some((machine.forked.id, limit, machine.completed_uses()))
        });
        if candidates.is_empty() {
            return Vec::new();
        }

        let at = Instant::now();
        let measuring = self.local.run_unlimited(move |service| {
            // A child that has not started has no progress, and costs less than a paused machine.
            let measure =
                |(id, limit, uses)| Some((id, limit, Sample { uses, progress: service.machines().progress(id)?, at }));
            Vec::from_iter(candidates.into_iter().filter_map(measure))
        });
        measuring.await.unwrap_or_default()
    }

    fn start_pause(self: &Arc<Self>, id: MachineId, sample: Sample) {
        if !self.pausing.lock().insert(id) {
            return;
        }

        let this = Arc::clone(self);
        tokio::spawn(async move {
            let _pausing = DropGuard::new((), |()| _ = this.pausing.lock().remove(&id));
            let is_idle = |machine: &Machine| may_sleep(machine) && machine.completed_uses() == sample.uses;

            if let Err(error) = Box::pin(this.pauses.put_to_sleep(id, is_idle)).await
                && this.local.machine(id).is_ok_and(|machine| machine.is_live())
            {
                tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot pause an idle machine; will retry");
                sleep(RETRY_DELAY).await;
            }
        });
    }

    /// Opens the ports of the machines that an earlier process of this node has put to sleep.
    async fn open_ports(&self) {
        let state = self.local.stale_state();
        let candidates = state.paused.values().filter(|paused| paused.record.expose().contains("asleep_on"));
        let mut records = Vec::from_iter(candidates.filter_map(|paused| record_of(paused).ok()));
        if self.local.member().is_err() {
            records.extend(standalone::list(&self.local).into_iter().map(|saved| saved.record));
        }

        let machines = self.local.service().machines();
        for record in records.into_iter().filter(|record| self.sleeps_here(record)) {
            let id = record.id;
            let _guard = self.local.lock_machine(id).await;
            if machines.known(id).is_some() {
                continue;
            }

            match machines.open_ports_of(record) {
                Ok(ports) => machines.waiting_ports.keep(id, ports, self.locator.detour(id)),
                Err(error) => tracing::warn!(machine = %id, %error, "cannot open the ports of a machine that is asleep"),
            }
        }
    }

    /// Closes the ports of the machines that have woken on another node, have expired, or were killed.
    async fn close_ports(&self) {
        let machines = self.local.service().machines();
        let is_needed = |id: MachineId, state: &control::State| {
            let record = match self.local.member() {
                Ok(_) => state.paused.get(&id).and_then(|paused| record_of(paused).ok()),
                Err(_) => standalone::find(&self.local, id).map(|saved| saved.record),
            };
            record.is_some_and(|record| self.sleeps_here(&record))
        };
        let is_changing = |id: MachineId| machines.is_locked(id) || machines.remains.is_rebooting(id);

        for id in machines.waiting_ports.machines() {
            if is_changing(id) || is_needed(id, &self.local.stale_state()) {
                continue;
            }

            // The replica may lack a pause that has just finished.
            let _guard = self.local.lock_machine(id).await;
            let state = match self.local.member() {
                Ok(member) => member.read_or_stale().await,
                Err(_) => Arc::default(),
            };
            if !is_needed(id, &state) {
                machines.waiting_ports.close(id);
            }
        }
    }

    fn sleeps_here(&self, record: &Record) -> bool {
        record.is_asleep() && record.asleep_on == Some(self.local.id())
    }
}

/// The packets of a private network wake no machine, so its members stay awake.
fn may_sleep(machine: &Machine) -> bool {
    let is_ready = machine.is_live() && machine.lifecycle == Lifecycle::Running && !machine.is_starting();
    is_ready && machine.purpose.is_user() && machine.has_agent() && machine.terms.networks.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_traffic_and_work_end_an_idle_time() {
        let start = Instant::now();
        let sample = |uses, changes, cpu_ms, ms| Sample {
            uses,
            progress: Progress { changes, cpu: Duration::from_millis(cpu_ms) },
            at: start + Duration::from_millis(ms),
        };
        let table = [
            (sample(Some(1), 7, 115, 500), true),
            (sample(Some(1), 7, 150, 3000), true),
            (sample(Some(1), 7, 130, 500), false),
            (sample(Some(1), 8, 100, 500), false),
            (sample(Some(2), 7, 100, 500), false),
            (sample(None, 7, 100, 500), false),
        ];

        for (row, (next, is_idle)) in table.into_iter().enumerate() {
            let mut watch = Watch::new(sample(Some(1), 7, 100, 0));
            watch.record(next);
            assert_eq!(watch.idle_since == start, is_idle, "row {row}");
        }
    }
}
