//! The rules of quotas (decision 62). Nodes apply them to new machines, builds and stored data, and the leader to tasks.

use std::collections::BTreeMap;
use std::ops::Add;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::Tenant;

use crate::state::{Job, Quota, Resources, State};

/// Resources that count against a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts {
    /// The machines, and the capacity that placement reserves for them.
    pub reserved: Resources,
    /// Sum of their RAM sizes.
    pub memory_bytes: u64,
    /// Sum of their vCPUs.
    pub vcpus: u64,
    /// Running builds.
    pub builds: u64,
}

/// The resources that are in use on a node, as one tenant sees them.
#[derive(Clone, Copy, Debug)]
pub struct Holdings {
    /// The tenant's machines.
    pub own: Amounts,
    /// The part of them that runs tasks.
    pub tasks: Amounts,
    /// The capacity that everything else uses.
    pub others: Resources,
}

/// A quota that a request would exceed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum Exceeded {
    #[error("`{name}` is {limit}: {used} in use, and {wanted} requested")]
    Limit { name: &'static str, limit: u64, used: u64, wanted: u64 },
    #[error("`share_percent` is {percent}: it may take that share of the {of} that other tenants leave free")]
    Share { percent: u8, of: &'static str },
    #[error("`stored_bytes` is {limit}, and it stores {used}")]
    Stored { limit: u64, used: u64 },
    #[error("`requests_per_second` is {0}")]
    Rate(u64),
}

impl Amounts {
    fn zip(self, other: Self, merge: impl Fn(u64, u64) -> u64) -> Self {
        let (one, two) = (self.reserved, other.reserved);
        Self {
            reserved: Resources {
                memory_bytes: merge(one.memory_bytes, two.memory_bytes),
                cpu_millis: merge(one.cpu_millis, two.cpu_millis),
                machines: merge(one.machines, two.machines),
            },
            memory_bytes: merge(self.memory_bytes, other.memory_bytes),
            vcpus: merge(self.vcpus, other.vcpus),
            builds: merge(self.builds, other.builds),
        }
    }

    /// Returns these amounts multiplied by `count`.
    #[must_use]
    pub fn times(self, count: u64) -> Self {
        self.zip(self, |amount, _| amount.saturating_mul(count))
    }

    /// Subtracts `other`, saturating at zero.
    #[must_use]
    pub fn less(self, other: Self) -> Self {
        self.zip(other, u64::saturating_sub)
    }

    /// Returns the larger amount of each resource.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        self.zip(other, u64::max)
    }
}

impl Add for Amounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.zip(other, u64::saturating_add)
    }
}

impl Quota {
    /// Returns whether a number limits the tenant's machines.
    #[must_use]
    pub fn limits_machines(&self) -> bool {
        self.machines.or(self.memory_bytes).or(self.vcpus).is_some()
    }

    /// Checks that a tenant that holds `used` may get `wanted`. `left` is the cluster's capacity less what others use.
    ///
    /// # Errors
    /// The first limit that would be exceeded. The share never refuses a tenant's first machine.
    pub fn check(&self, used: Amounts, wanted: Amounts, left: Resources) -> Result<(), Exceeded> {
        let limits = [
            ("machines", self.machines, used.reserved.machines, wanted.reserved.machines),
            ("memory_bytes", self.memory_bytes, used.memory_bytes, wanted.memory_bytes),
            ("vcpus", self.vcpus, used.vcpus, wanted.vcpus),
            ("builds", self.builds, used.builds, wanted.builds),
        ];
        for (name, limit, used, wanted) in limits {
            if let Some(limit) = limit.filter(|limit| wanted > 0 && used.saturating_add(wanted) > *limit) {
                return Err(Exceeded::Limit { name, limit, used, wanted });
            }
        }
        let all = (used + wanted).reserved;
        let Some(percent) = self.share_percent.filter(|_| wanted.reserved.machines > 0 && all.machines > 1) else {
            return Ok(());
        };
        let share = share_of(left, percent);
        let parts = [
            ("memory", all.memory_bytes > share.memory_bytes),
            ("CPU capacity", all.cpu_millis > share.cpu_millis),
            ("room for machines", all.machines > share.machines),
        ];
        parts.into_iter().find(|(_, is_over)| *is_over).map_or(Ok(()), |(of, _)| Err(Exceeded::Share { percent, of }))
    }

    /// Like [`Self::check`], where `tasks` is the part of `used` that runs tasks. For the share, they count like another
    /// tenant's machines, since a job always fills it. The leader treats the tenant's other machines in the same way.
    ///
    /// # Errors
    /// The first limit that would be exceeded.
    pub fn check_beside_tasks(&self, used: Amounts, tasks: Amounts, wanted: Amounts, left: Resources) -> Result<(), Exceeded> {
        Self { share_percent: None, ..*self }.check(used, wanted, left)?;
        self.check(used.less(tasks), wanted, left.less(tasks.reserved))
    }

    /// Checks that a tenant may store more. Each pair is the bytes that it stores and the bytes that are free.
    ///
    /// # Errors
    /// The limit that it has reached.
    pub fn check_storage(&self, here: (u64, u64), everywhere: (u64, u64)) -> Result<(), Exceeded> {
        if let Some(limit) = self.stored_bytes.filter(|limit| everywhere.0 >= *limit) {
            return Err(Exceeded::Stored { limit, used: everywhere.0 });
        }
        let is_over =
            |percent: &u8| [here, everywhere].iter().any(|(own, free)| *own > part(own.saturating_add(*free), *percent));
        self.share_percent.filter(is_over).map_or(Ok(()), |percent| Err(Exceeded::Share { percent, of: "disk space" }))
    }
}

fn part(amount: u64, percent: u8) -> u64 {
    u64::try_from(u128::from(amount) * u128::from(percent) / 100).unwrap_or(u64::MAX)
}

fn share_of(all: Resources, percent: u8) -> Resources {
    let of = |amount| part(amount, percent);
    Resources { memory_bytes: of(all.memory_bytes), cpu_millis: of(all.cpu_millis), machines: of(all.machines) }
}

/// The tasks of each tenant during a placement pass.
pub(crate) struct TaskRoom<'a> {
    state: &'a State,
    placed: BTreeMap<&'a Tenant, Amounts>,
}

impl<'a> TaskRoom<'a> {
    pub(crate) fn of(state: &'a State) -> Self {
        let mut room = Self { state, placed: BTreeMap::new() };
        state.jobs.running().for_each(|(_, job)| room.add(job, job.tasks.counts().placed.into()));
        room
    }

    pub(crate) fn add(&mut self, job: &'a Job, tasks: u64) {
        let more = Amounts { reserved: job.spec.each, vcpus: self.vcpus(job), ..Amounts::default() }.times(tasks);
        let placed = self.placed.entry(&job.spec.image.tenant).or_default();
        *placed = *placed + more;
    }

    /// Returns how many more tasks of a job may be placed, while the nodes have `free` left. A task that fits no quota is still
    /// placed, one at a time, so that its node reports why it fails.
    pub(crate) fn tasks(&self, job: &Job, free: impl FnOnce() -> Resources) -> u64 {
        let tenant = &job.spec.image.tenant;
        let (quota, placed) = (self.state.quota_of(tenant), self.placed.get(tenant).copied().unwrap_or_default());
        let by_share = quota.share_percent.map(|percent| {
            let mut left = free();
            left += placed.reserved;
            share_of(left, percent).less(placed.reserved).holds(job.spec.each)
        });
        let by_machines = quota.machines.map(|limit| limit.saturating_sub(placed.reserved.machines));
        let by_vcpus = quota.vcpus.map(|limit| limit.saturating_sub(placed.vcpus) / self.vcpus(job));
        let room = [by_share, by_machines, by_vcpus].into_iter().flatten().min().unwrap_or(u64::MAX);
        room.max(u64::from(placed.reserved.machines == 0))
    }

    fn vcpus(&self, job: &Job) -> u64 {
        self.state.images.get(&job.spec.image).map_or(1, |image| image.facts.vcpus())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machines(count: u64) -> Amounts {
        let reserved = Resources { memory_bytes: 10, cpu_millis: 1, machines: 1 };
        Amounts { reserved, memory_bytes: 40, vcpus: 2, builds: 0 }.times(count)
    }

    #[test]
    fn a_limit_is_named_and_concerns_only_what_is_requested() {
        let quota = Quota { memory_bytes: Some(120), builds: Some(1), ..Quota::default() };
        let (left, build) = (Resources::default(), Amounts { builds: 1, ..Amounts::default() });
        assert_eq!(quota.check(machines(2) + build, machines(1), left), Ok(()));
        let refusal = quota.check(machines(2), machines(2), left).unwrap_err();
        assert_eq!(refusal.to_string(), "`memory_bytes` is 120: 80 in use, and 80 requested");
        assert_eq!(quota.check(machines(9), build, left), Ok(()));
        assert!(quota.check(build, build, left).is_err());
    }

    #[test]
    fn tasks_that_fill_a_share_leave_a_share_of_the_rest() {
        let quota = Quota { share_percent: Some(75), ..Quota::default() };
        let tasks = machines(12);
        let left = machines(16).reserved;

        assert_eq!(quota.check_beside_tasks(tasks, tasks, machines(3), left), Ok(()));
        assert!(quota.check_beside_tasks(tasks, tasks, machines(4), left).is_err());
        assert!(Quota { machines: Some(12), ..quota }.check_beside_tasks(tasks, tasks, machines(1), left).is_err());
    }

    #[test]
    fn a_share_leaves_room_and_allows_a_first_machine() {
        let quota = Quota { share_percent: Some(75), ..Quota::default() };
        assert_eq!(quota.check(machines(5), machines(1), machines(8).reserved), Ok(()));
        assert!(quota.check(machines(6), machines(1), machines(8).reserved).is_err());
        assert_eq!(quota.check(machines(0), machines(1), machines(1).reserved), Ok(()));
        assert_eq!(quota.check_storage((75, 25), (75, 900)), Ok(()));
        assert_eq!(quota.check_storage((0, 0), (0, 0)), Ok(()));
        assert!(quota.check_storage((76, 24), (76, 900)).is_err() && quota.check_storage((0, 9), (80, 9)).is_err());
    }
}
