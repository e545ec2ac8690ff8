//! Enforces quotas without the Raft log (decision 62).
//!
//! ```text
//!  within the allowance? ──yes──▶ proceeds, with no message
//!        │ no
//!        ▼
//!  count the request as pending ──▶ ask the leader ──▶ fits: proceeds, with a new allowance
//!        ┌─────────────────────────────────│ does not fit
//!        ▼
//!  count it as pending ──▶ the leader revokes the others' allowances ──▶ fits: proceeds
//!        ▲                                                               exceeds what is running: refused
//!        └────────────────────────── withdraw, wait ◀─────────────────── exceeds only what is pending
//! ```
//!
//! Without a leader, a node surveys all others itself. A node publishes what it wants before it reads the others, so of two
//! concurrent requests at least one sees the other.
//!
//! A request that would fit without the tenant's tasks waits for them to end. New tasks count it as if it were running.

mod totals;

use std::collections::HashMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use control::quota::{Amounts, Exceeded, Holdings};
use control::state::{Life, Quota, Resources};
use membership::Membership;
use membership::capacity::ROOM_TIMEOUT;
use membership::peers::{Call, Message};
use node::Host;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use types::{NodeId, Tenant};
use uuid::Uuid;

const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a request waits to see whether pending ones start.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(3);
const BACKOFF_MS_MAX: u8 = 40;
/// Interval at which a waiting task or request checks the quota again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ALLOWANCE_TERM: Duration = Duration::from_secs(10);
/// Maximum number of further machines that an allowance covers.
const SPARE_MAX: u64 = 32;
/// A tenant that is this close to a limit on stored bytes, or within an eighth of them, is checked by a survey.
const STORED_MARGIN_BYTES: u64 = 1 << 30;
/// Interval at which a node learns the request counts of the others.
const RATE_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the size of a tenant's data on this node outside the store: the files of its jobs and builds.
pub type FileBytes = Box<dyn Fn(&Tenant) -> u64 + Send + Sync>;

/// This node's part in the quotas of all tenants.
pub struct Accounts {
    host: Arc<Host>,
    member: Arc<Membership>,
    file_bytes: FileBytes,
    accounts: Mutex<HashMap<Tenant, Arc<Account>>>,
}

/// A request for a node's [`Report`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Survey {
    tenant: Tenant,
    purpose: Purpose,
}

impl Message for Survey {
    const PATH: &'static str = "/v1/between/quotas";
    type Response = Report;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    Read,
    /// The node gives up its allowance.
    Revoke,
    /// The node catches up with the log first, so that a new quota or secret applies there.
    Sync,
    /// The node sends its later reports to this one, the leader.
    Subscribe(NodeId, Allowances),
    /// The leader records this node's report.
    Publish(NodeId, Box<Report>),
    /// The same, and it responds with the sum of the reports of all other nodes.
    Exchange(NodeId, Box<Report>, Allowances),
}

/// Whether the other nodes keep their allowances. If they give them up, their reports are also current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Allowances {
    Keep,
    Revoke,
}

/// A tenant's resources on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Running machines and builds.
    pub(crate) held: Amounts,
    /// The most that the node may hold without another survey.
    possible: Amounts,
    /// The part of `held` that runs tasks.
    #[serde(default)]
    tasks: Amounts,
    /// Machines that wait for tasks to end.
    #[serde(default)]
    waiting: Amounts,
    /// Capacity that is used by anything else.
    others: Resources,
    pub(crate) stored_bytes: u64,
    free_bytes: u64,
    /// Number of requests that the node has admitted since it started.
    requests: u64,
    /// The node's incarnation, and a number that increases with each report.
    #[serde(default)]
    version: (u64, u64),
}

#[derive(Default)]
struct Account {
    totals: totals::Totals,
    ledger: Mutex<Ledger>,
    /// Held during a survey for a new allowance.
    survey_turn: tokio::sync::Mutex<()>,
    /// Held by the first of the tasks that wait for room.
    task_turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Ledger {
    /// Machines that are being admitted or started.
    pending: Amounts,
    /// Machines that wait for tasks to end.
    waiting: Amounts,
    builds: Amounts,
    /// The total that this node may hold, the quota that it was checked against, and its expiry.
    allowance: Option<(Amounts, Quota, Instant)>,
    /// The last report of each other node, which stands in while the node does not respond.
    reports: HashMap<NodeId, Report>,
    /// The leader's last sum of what the other nodes hold.
    held_by_others: Amounts,
    requests: u64,
    /// Number of reports that this node has made.
    sequence: u64,
    bucket: Option<Bucket>,
}

/// Token bucket of a tenant's requests. It is charged with the requests of all nodes.
struct Bucket {
    tokens: f64,
    /// Tokens that did not fit since the last survey. They pay for the requests of other nodes in that time.
    overflow: f64,
    filled: Instant,
    surveyed: Option<Instant>,
    /// The request counts of other nodes at the last survey.
    seen: HashMap<NodeId, u64>,
    /// The leader, if `seen` has its sum instead.
    leader: Option<NodeId>,
}

/// The order in which the tenant's machines get what its quota has left.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rank {
    Request,
    Task,
}

/// The reason why an attempt at admission has failed.
struct Refusal {
    exceeded: Exceeded,
    fits_without_tasks: bool,
}

/// Resources that have been admitted. Drop it once the machines count as running, or the build has ended.
#[derive(Default)]
pub struct Permit(Option<(Arc<Account>, Amounts)>);

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some((account, amounts)) = &self.0 {
            let mut ledger = account.ledger.lock();
            let part = if amounts.builds > 0 { &mut ledger.builds } else { &mut ledger.pending };
            *part = part.less(*amounts);
        }
    }
}

impl Permit {
    fn take(account: &Arc<Account>, ledger: &mut Ledger, amounts: Amounts) -> Self {
        let part = if amounts.builds > 0 { &mut ledger.builds } else { &mut ledger.pending };
        *part = *part + amounts;
        Self(Some((Arc::clone(account), amounts)))
    }
}

impl Accounts {
    pub(crate) fn new(host: &Arc<Host>, member: &Arc<Membership>, file_bytes: FileBytes) -> Arc<Self> {
        Arc::new(Self { host: Arc::clone(host), member: Arc::clone(member), file_bytes, accounts: Mutex::default() })
    }

    /// Returns a tenant's limits, according to the local replica.
    pub fn of(&self, tenant: &Tenant) -> Quota {
        self.member.consensus.stale().quota_of(tenant)
    }

    /// Returns whether a tenant has unfinished jobs, according to the local replica.
    pub(crate) fn has_running_jobs(&self, tenant: &Tenant) -> bool {
        self.member.consensus.stale().jobs.running().any(|(_, job)| job.spec.image.tenant == *tenant)
    }

    /// Admits `count` machines of the same size, or a build. If tasks hold the quota, waits for up to [`ROOM_TIMEOUT`].
    pub(crate) async fn admit(self: &Arc<Self>, tenant: &Tenant, each: Amounts, count: u64) -> Result<Permit, Exceeded> {
        let account = self.account(tenant);
        let deadline = Instant::now() + ROOM_TIMEOUT;
        let mut waiting = None;

        loop {
            let refusal = match self.try_admit(tenant, self.of(tenant), each, count, Rank::Request).await {
                Ok(permit) => return Ok(permit),
                Err(refusal) => refusal,
            };

            // The last job may have ended since the attempt that began the wait.
            let has_tasks = waiting.is_some() || self.has_running_jobs(tenant);
            if !refusal.fits_without_tasks || !has_tasks || Instant::now() >= deadline {
                return Err(refusal.exceeded);
            }

            waiting.get_or_insert_with(|| publish_waiting(&account, each.times(count)));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_admit(
        self: &Arc<Self>,
        tenant: &Tenant,
        quota: Quota,
        each: Amounts,
        count: u64,
        rank: Rank,
    ) -> Result<Permit, Refusal> {
        let (account, wanted, began) = (self.account(tenant), each.times(count), Instant::now());
        if let Some(permit) = self.within_allowance(tenant, &account, quota, wanted) {
            return Ok(permit);
        }
        let _turn = account.survey_turn.lock().await;
        let mut spare = each.times(self.spare_count(quota, each));
        let mut is_first = true;
        loop {
            if let Some(permit) = self.within_allowance(tenant, &account, quota, wanted) {
                return Ok(permit);
            }
            let pending = publish_pending(&account, wanted + spare);
            let sum = self.exchange(tenant, if is_first { Allowances::Keep } else { Allowances::Revoke }).await;
            let is_current = sum.is_none() || !is_first;
            let revokes = !is_first || sum.is_none() && spare == Amounts::default();
            let others = match sum {
                Some(sum) => vec![sum],
                None => self.survey_or_estimate(tenant, if revokes { Purpose::Revoke } else { Purpose::Read }).await,
            };
            let refusal = {
                let mut ledger = account.ledger.lock();
                let own = self.report_of(tenant, &ledger);
                let sum = |part: fn(&Report) -> Amounts| others.iter().fold(part(&own), |sum, (_, of)| sum + part(of));
                let (held, possible) = (sum(|of| of.held), sum(|of| of.possible));
                let left = others.iter().fold(self.capacity().less(own.others), |left, (_, of)| left.less(of.others));
                let tasks = sum(|of| of.tasks);
                let ahead = if rank == Rank::Task { sum(|of| of.waiting) } else { Amounts::default() };

                let fits_without_tasks = quota.check(held.less(tasks), wanted, left.less(tasks.reserved)).is_ok();
                let check = |used: Amounts| {
                    let checked = quota.check_beside_tasks(used + ahead, tasks, wanted, left);
                    checked.map_err(|exceeded| Refusal { exceeded, fits_without_tasks })
                };

                // The leader may not have heard yet of machines that have just ended.
                if is_current {
                    check(held)?;
                }
                let Err(refusal) = check(possible.less(wanted)) else {
                    // The check of a build says nothing about machines. Within an allowance, any machine may replace a task.
                    let is_allowed = wanted.builds == 0 && quota.check(possible.less(wanted), wanted, left).is_ok();
                    ledger.allowance = is_allowed.then(|| (own.possible, quota, Instant::now() + ALLOWANCE_TERM));
                    return Ok(Permit::take(&account, &mut ledger, wanted));
                };
                refusal
            };
            drop(pending);
            if revokes {
                if began.elapsed() > CONTENTION_TIMEOUT {
                    return Err(refusal);
                }
                let random = Uuid::now_v7().as_bytes()[15];
                tokio::time::sleep(Duration::from_millis((random % BACKOFF_MS_MAX).into())).await;
            }
            (spare, is_first) = (Amounts::default(), false);
        }
    }

    /// Counts a build that no quota limits.
    pub(crate) fn count(&self, tenant: &Tenant, amounts: Amounts) -> Permit {
        let account = self.account(tenant);
        Permit::take(&account, &mut account.ledger.lock(), amounts)
    }

    /// Like [`Self::admit`] for the machine of a task, which waits for room unless it can never fit. The leader has applied the
    /// tenant's share.
    pub async fn admit_task(self: &Arc<Self>, tenant: &Tenant, each: Amounts) -> Result<Permit, Exceeded> {
        let account = self.account(tenant);
        let _turn = account.task_turn.lock().await;
        loop {
            let quota = Quota { share_percent: None, ..self.of(tenant) };
            quota.check(Amounts::default(), each, Resources::default())?;
            match self.try_admit(tenant, quota, each, 1, Rank::Task).await {
                Ok(permit) => return Ok(permit),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Checks that a tenant may have this many more machines once its tasks have ended, without reserving them.
    pub(crate) async fn check_count(self: &Arc<Self>, tenant: &Tenant, machines: u64) -> Result<(), Exceeded> {
        let quota = Quota { machines: self.of(tenant).machines, ..Quota::default() };
        if quota.machines.is_none() {
            return Ok(());
        }
        let wanted = Amounts { reserved: Resources { machines, ..Resources::default() }, ..Amounts::default() };
        let check = |held: Amounts| quota.check(held, wanted, Resources::default());
        for allowances in [Allowances::Keep, Allowances::Revoke] {
            let Some((_, others)) = self.exchange(tenant, allowances).await else { break };
            let here = self.host.service().machines().held_by(tenant);
            let checked = check((others.held + here.own).less(others.tasks + here.tasks));
            if checked.is_ok() || allowances == Allowances::Revoke {
                return checked;
            }
        }

        let total = self.total(tenant).await;
        check(total.held.less(total.tasks))
    }

    /// Checks that a tenant may store more data.
    pub(crate) async fn check_storage(self: &Arc<Self>, tenant: &Tenant) -> Result<(), Exceeded> {
        let quota = self.of(tenant);
        if quota.stored_bytes.is_none() && quota.share_percent.is_none() {
            return Ok(());
        }
        let here = self.host.service().stored_by(tenant);
        // The leader's sum may be a second old, so it admits only a tenant that is far from its limits.
        if let Some((_, others)) = self.exchange(tenant, Allowances::Keep).await {
            let stored_bytes = others.stored_bytes.saturating_add(self.storage_of(tenant).0);
            let at_most = stored_bytes.saturating_add(stored_bytes / 8).saturating_add(STORED_MARGIN_BYTES);
            if quota.check_storage(here, (at_most, others.free_bytes.saturating_add(here.1))).is_ok() {
                return Ok(());
            }
        }
        let total = self.total(tenant).await;
        quota.check_storage(here, (total.stored_bytes, total.free_bytes))
    }

    /// Counts a request against a tenant's rate.
    pub(crate) fn admit_request(self: &Arc<Self>, tenant: &Tenant) -> Result<(), Exceeded> {
        let Some(limit) = self.of(tenant).requests_per_second else { return Ok(()) };
        let (account, rate, now) = (self.account(tenant), limit as f64, Instant::now());
        let mut ledger = account.ledger.lock();
        let bucket = ledger.bucket.get_or_insert_with(|| Bucket {
            tokens: rate,
            overflow: 0.0,
            filled: now,
            surveyed: None,
            seen: HashMap::new(),
            leader: None,
        });
        let tokens = bucket.tokens + (now - bucket.filled).as_secs_f64() * rate;
        (bucket.tokens, bucket.filled) = (tokens.min(rate), now);
        bucket.overflow += tokens - bucket.tokens;
        if bucket.surveyed.is_none_or(|at| now - at >= RATE_INTERVAL) {
            bucket.surveyed = Some(now);
            tokio::spawn(Arc::clone(self).charge_other_nodes(tenant.clone()));
        }
        if bucket.tokens < 1.0 {
            return Err(Exceeded::Rate(limit));
        }
        bucket.tokens -= 1.0;
        ledger.requests += 1;
        Ok(())
    }

    async fn charge_other_nodes(self: Arc<Self>, tenant: Tenant) {
        let sum = self.exchange(&tenant, Allowances::Keep).await;
        let reports = match sum {
            Some(sum) => vec![sum],
            None => self.survey(&tenant, Purpose::Read).await,
        };
        let account = self.account(&tenant);
        let Some(bucket) = &mut account.ledger.lock().bucket else { return };
        let leader = sum.map(|(leader, _)| leader);
        if std::mem::replace(&mut bucket.leader, leader) != leader {
            bucket.seen.clear();
        }
        let new =
            |(node, Report { requests, .. })| requests.saturating_sub(bucket.seen.insert(node, requests).unwrap_or(requests));
        let count: u64 = reports.into_iter().map(new).sum();
        bucket.tokens -= (count as f64 - std::mem::take(&mut bucket.overflow)).max(0.0);
    }

    /// Returns the sum of what a tenant holds and stores on all nodes.
    pub(crate) async fn total(self: &Arc<Self>, tenant: &Tenant) -> Report {
        let others = self.survey(tenant, Purpose::Read).await;
        let own = self.report(&Survey { tenant: tenant.clone(), purpose: Purpose::Read }).await;
        others.iter().fold(own, |sum, (_, of)| Report {
            held: sum.held + of.held,
            tasks: sum.tasks + of.tasks,
            stored_bytes: sum.stored_bytes.saturating_add(of.stored_bytes),
            free_bytes: sum.free_bytes.saturating_add(of.free_bytes),
            ..sum
        })
    }

    /// Responds to another node's survey.
    pub(crate) async fn report(self: &Arc<Self>, Survey { tenant, purpose }: &Survey) -> Report {
        match purpose {
            Purpose::Read | Purpose::Revoke => {}
            Purpose::Sync => {
                // Machines have started without a check while there was no quota.
                self.account(tenant).totals.clear();
                self.member.read().await.map_or_else(|error| tracing::debug!(%error, "cannot catch up with the log"), drop);
            }
            Purpose::Subscribe(leader, allowances) => return self.subscribe(tenant, *leader, *allowances),
            Purpose::Publish(node, report) => return self.account(tenant).totals.record(*node, **report),
            Purpose::Exchange(node, report, allowances) => return self.sum_for(tenant, *node, **report, *allowances).await,
        }
        let (stored_bytes, free_bytes) = self.storage_of(tenant);
        let account = self.account(tenant);
        let mut ledger = account.ledger.lock();
        ledger.allowance.take_if(|_| *purpose == Purpose::Revoke);
        Report { stored_bytes, free_bytes, ..self.report_of(tenant, &ledger) }
    }

    /// Returns the bytes that a tenant stores on this node, and those that are free.
    fn storage_of(&self, tenant: &Tenant) -> (u64, u64) {
        let (image_bytes, free_bytes) = self.host.service().stored_by(tenant);
        (image_bytes + (self.file_bytes)(tenant), free_bytes)
    }

    /// Returns the reports of the other nodes. One that does not respond counts with what it last held, until it is lost.
    pub(crate) async fn survey(&self, tenant: &Tenant, purpose: Purpose) -> Vec<(NodeId, Report)> {
        let state = &self.member.consensus.stale();
        if purpose == Purpose::Sync {
            self.account(tenant).totals.clear();
        }
        let call = &Call::of(&Survey { tenant: tenant.clone(), purpose });
        let timeout = self.member.timing.stretch(SURVEY_TIMEOUT);
        let ask = |node: NodeId| async move {
            let is_up = state.nodes.get(&node).is_some_and(|of| of.life == Life::Up);
            (node, if is_up { self.member.call(node, call, timeout).await.ok() } else { None })
        };
        let responses = futures_util::future::join_all(self.member.others().into_iter().map(ask)).await;
        let account = self.account(tenant);
        let reports = &mut account.ledger.lock().reports;
        let last =
            |node: &NodeId| reports.get(node).map(|last| Report { possible: last.held, waiting: Amounts::default(), ..*last });
        let all: Vec<_> =
            responses.into_iter().filter_map(|(node, report)| Some((node, report.or_else(|| last(&node))?))).collect();
        *reports = all.iter().copied().collect();
        all
    }

    /// Like [`Self::survey`]. Silent nodes that have never reported here count with the rest of the leader's last sum.
    async fn survey_or_estimate(&self, tenant: &Tenant, purpose: Purpose) -> Vec<(NodeId, Report)> {
        let mut reports = self.survey(tenant, purpose).await;
        let unknown = self.member.others().into_iter().find(|node| reports.iter().all(|(other, _)| other != node));
        let last_sum = self.account(tenant).ledger.lock().held_by_others;
        let held = reports.iter().fold(last_sum, |rest, (_, report)| rest.less(report.held));
        reports.extend(unknown.map(|node| (node, Report { held, possible: held, ..Report::default() })));
        reports
    }

    fn report_of(&self, tenant: &Tenant, ledger: &Ledger) -> Report {
        let Holdings { own, tasks, others } = self.host.service().machines().held_by(tenant);
        let held = own + ledger.builds;
        let allowed = ledger.allowance.filter(|(.., until)| *until > Instant::now()).map(|(amounts, ..)| amounts);
        let possible = (held + ledger.pending).max(allowed.unwrap_or_default());
        Report { held, possible, tasks, waiting: ledger.waiting, others, requests: ledger.requests, ..Report::default() }
    }

    fn within_allowance(&self, tenant: &Tenant, account: &Arc<Account>, quota: Quota, wanted: Amounts) -> Option<Permit> {
        let mut ledger = account.ledger.lock();
        let (allowed, ..) = ledger.allowance.filter(|(_, of, until)| *of == quota && *until > Instant::now())?;
        let all = self.report_of(tenant, &ledger).held + ledger.pending + wanted;
        (wanted.builds == 0 && all.max(allowed) == allowed).then(|| Permit::take(account, &mut ledger, wanted))
    }

    /// Returns the number of further machines to ask for: a small part of what the quota has for each node.
    fn spare_count(&self, quota: Quota, each: Amounts) -> u64 {
        let limits = [(quota.machines, 1), (quota.memory_bytes, each.memory_bytes), (quota.vcpus, each.vcpus)];
        let by_limits = limits.into_iter().filter_map(|(limit, one)| limit?.checked_div(one));
        let most = by_limits.fold(self.capacity().holds(each.reserved), u64::min);
        if each.builds > 0 { 0 } else { (most / 4 / (self.member.others().len() as u64 + 1)).min(SPARE_MAX) }
    }

    /// Returns the capacity of the cluster, less the memory that is reserved for images.
    fn capacity(&self) -> Resources {
        let (state, mut capacity) = (self.member.consensus.stale(), Resources::default());
        state.nodes.values().filter(|node| node.life != Life::Lost).for_each(|node| capacity += node.facts.capacity);
        capacity.less(Resources { memory_bytes: state.images.reserved_bytes(), ..Resources::default() })
    }

    fn account(&self, tenant: &Tenant) -> Arc<Account> {
        Arc::clone(self.accounts.lock().entry(tenant.clone()).or_default())
    }
}

/// Shows other nodes a request as pending until the result is dropped. Also gives up the allowance, which the decision replaces.
fn publish_pending(account: &Account, amounts: Amounts) -> impl Drop {
    let mut ledger = account.ledger.lock();
    ledger.pending = ledger.pending + amounts;
    ledger.allowance = None;
    DropGuard::new(account, move |account| {
        let mut ledger = account.ledger.lock();
        ledger.pending = ledger.pending.less(amounts);
    })
}

/// Makes tasks on all nodes leave room for a request, until the result is dropped.
fn publish_waiting(account: &Account, amounts: Amounts) -> impl Drop {
    let mut ledger = account.ledger.lock();
    ledger.waiting = ledger.waiting + amounts;
    DropGuard::new(account, move |account| {
        let mut ledger = account.ledger.lock();
        ledger.waiting = ledger.waiting.less(amounts);
    })
}
