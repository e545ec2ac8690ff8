//! Accounts of tenants: the resources that their machines hold, the time for which they have held them, and their events.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::AddAssign;
use std::time::Instant;

use api::wire::{ClusterEvent, Lifecycle, Terms};
use control::quota::{Amounts, Holdings};
use control::state::Resources;
use serde::{Deserialize, Serialize};
use types::{MachineId, Tenant};

use super::{Inner, Machine, Registry};
use crate::events::EventLog;

/// Label under which the usage of a job's tasks is recorded.
const JOB_LABEL: &str = "farfork.job";
/// Label in which the gateway keeps its settings.
const GATEWAY_LABEL: &str = "farfork.e2b";
/// Number of characters of a label's name and value that usage is recorded under.
const LABEL_CHARS_MAX: usize = 200;

/// Resources multiplied by time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Totals {
    /// Number of machines that have started.
    pub starts: u64,
    /// Seconds of running time.
    pub machine_seconds: f64,
    /// The same, multiplied by vCPUs.
    pub vcpu_seconds: f64,
    /// The same, multiplied by GiB of RAM.
    pub gib_seconds: f64,
}

/// Usage of one tenant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Metered {
    /// Usage of all its machines.
    pub total: Totals,
    /// Usage by label name and value.
    pub labels: BTreeMap<String, BTreeMap<String, Totals>>,
}

#[derive(Debug, Default)]
pub(super) struct Accounts {
    /// `cpu_millis` counts vCPUs here.
    held: HashMap<Tenant, Amounts>,
    /// The part of `held` that runs tasks.
    tasks: HashMap<Tenant, Amounts>,
    /// For each running machine, the time until which it has been metered, and whether its start has been counted.
    metered_until: HashMap<MachineId, (Instant, bool)>,
    metered: BTreeMap<Tenant, Metered>,
    /// Machines whose start has been reported, and whose end therefore is.
    announced: HashSet<MachineId>,
}

impl AddAssign for Totals {
    fn add_assign(&mut self, more: Self) {
        self.starts += more.starts;
        self.machine_seconds += more.machine_seconds;
        self.vcpu_seconds += more.vcpu_seconds;
        self.gib_seconds += more.gib_seconds;
    }
}

impl Accounts {
    pub(super) fn open(&mut self, machine: &Machine) {
        let held = self.held.entry(machine.tenant.clone()).or_default();
        *held = *held + amounts_of(machine);
        if machine.purpose.is_task() {
            let tasks = self.tasks.entry(machine.tenant.clone()).or_default();
            *tasks = *tasks + amounts_of(machine);
        }

        self.metered_until.insert(machine.forked.id, (Instant::now(), false));
    }

    /// Returns whether the machine's start has been reported.
    pub(super) fn close(&mut self, machine: &Machine) -> bool {
        self.meter(machine);
        self.metered_until.remove(&machine.forked.id);
        let held = self.held.entry(machine.tenant.clone()).or_default();
        *held = held.less(amounts_of(machine));
        if machine.purpose.is_task() {
            let tasks = self.tasks.entry(machine.tenant.clone()).or_default();
            *tasks = tasks.less(amounts_of(machine));
        }

        self.announced.remove(&machine.forked.id)
    }

    /// Moves the account of a machine that has taken over another's ID, and reports that.
    pub(super) fn rename(&mut self, old: &Machine, new: &Machine, events: &EventLog) {
        let (from, to) = (old.forked.id, new.forked.id);
        if self.close(old) {
            events.record(ClusterEvent {
                message: Some(format!("it continues as {to}")),
                ..event("machine.ended", Lifecycle::Ended, old)
            });
        }
        self.open(new);
        self.metered_until.insert(to, (Instant::now(), true));
        self.announced.insert(to);
        events.record(ClusterEvent {
            message: Some(format!("it has the state of {from}")),
            ..event("machine.replaced", Lifecycle::Running, new)
        });
    }

    fn meter(&mut self, machine: &Machine) {
        let Some(entry) = self.metered_until.get_mut(&machine.forked.id) else { return };
        let now = Instant::now();
        let (since, is_counted) = std::mem::replace(entry, (now, true));
        let seconds = (now - since).as_secs_f64();
        let more = Totals {
            starts: u64::from(!is_counted),
            machine_seconds: seconds,
            vcpu_seconds: seconds * f64::from(machine.class.vcpu_count()),
            gib_seconds: seconds * machine.class.memory().bytes() as f64 / f64::from(1 << 30),
        };
        let metered = self.metered.entry(machine.tenant.clone()).or_default();
        metered.total += more;
        let job = machine.task.map(|(job, _)| (JOB_LABEL.to_owned(), job.to_string()));
        let cut = |text: &String| format!("{text:.LABEL_CHARS_MAX$}");
        let labels = machine.terms.own_labels().filter(|(name, _)| *name != GATEWAY_LABEL);
        for (name, value) in labels.map(|(name, value)| (cut(name), cut(value))).chain(job).collect::<BTreeMap<_, _>>() {
            *metered.labels.entry(name).or_default().entry(value).or_default() += more;
        }
    }
}

impl Registry {
    /// Returns the events of this node.
    #[must_use]
    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// Reports that a machine is ready, unless it has already ended.
    pub(crate) fn announce(&self, id: MachineId, kind: &str) {
        let Inner { machines, accounts, .. } = &mut *self.lock();
        if let Some(machine) = machines.get(&id).filter(|machine| machine.exit.is_none()) {
            accounts.announced.insert(id);
            let ready = machine.readiness.as_ref().map_or(machine.forked.times.first, |readiness| readiness.after);
            self.events.record(ClusterEvent {
                ready_us: ready.as_micros().try_into().ok(),
                ..event(kind, Lifecycle::Running, machine)
            });
        }
    }

    /// Has the end of a machine reported whose entry has returned to the registry.
    pub(crate) fn report_end(&self, id: MachineId) {
        self.lock().accounts.announced.insert(id);
    }

    /// Keeps a machine's end from being reported, because it continues elsewhere.
    pub(crate) fn leave_silently(&self, id: MachineId) {
        self.lock().accounts.announced.remove(&id);
    }

    /// Returns the resources of a tenant's machines, and of all others. `cpu_millis` counts vCPUs.
    pub(crate) fn held_by(&self, tenant: &Tenant) -> Holdings {
        let inner = self.lock();
        let all = inner.accounts.held.values().fold(Amounts::default(), |sum, held| sum + *held);
        let own = inner.accounts.held.get(tenant).copied().unwrap_or_default();
        let tasks = inner.accounts.tasks.get(tenant).copied().unwrap_or_default();
        Holdings { own, tasks, others: all.less(own).reserved }
    }

    /// Returns the usage since the last call.
    pub(crate) fn take_usage(&self) -> BTreeMap<Tenant, Metered> {
        let Inner { machines, accounts, .. } = &mut *self.lock();
        machines.values().for_each(|machine| accounts.meter(machine));
        accounts.held.retain(|_, held| held.reserved.machines > 0);
        accounts.tasks.retain(|_, tasks| tasks.reserved.machines > 0);
        std::mem::take(&mut accounts.metered)
    }
}

/// Returns the labels that events show.
#[must_use]
pub fn visible_labels(terms: &Terms) -> BTreeMap<String, String> {
    let mut labels = terms.listed_labels();
    labels.remove(GATEWAY_LABEL);
    labels
}

/// Returns an event that leaves a machine in the state `lifecycle`.
pub(super) fn event(kind: &str, lifecycle: Lifecycle, machine: &Machine) -> ClusterEvent {
    let labels = visible_labels(&machine.terms);
    let (parent, job) = (machine.parent, machine.task.map(|(job, _)| job));
    ClusterEvent {
        machine: Some(machine.forked.id),
        lifecycle: Some(lifecycle),
        parent,
        job,
        name: machine.name.as_ref().map(ToString::to_string),
        labels,
        ..ClusterEvent::new(kind, Some(&machine.tenant))
    }
}

fn amounts_of(machine: &Machine) -> Amounts {
    let vcpus = machine.class.vcpu_count().into();
    let reserved = Resources { memory_bytes: machine.claim_bytes, cpu_millis: vcpus, machines: 1 };
    Amounts { reserved, memory_bytes: machine.class.memory().bytes(), vcpus, builds: 0 }
}
