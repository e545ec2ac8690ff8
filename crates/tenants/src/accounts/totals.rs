//! The leader's sum of a tenant's reports, with which a check needs no other node.
//!
//! The leader subscribes to the reports of the nodes while it is asked about the tenant. They send each change within
//! [`PUBLISH_INTERVAL`], and a pending request before they decide on it. They send it to every subscriber, so that an old and a new
//! leader both see it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use control::quota::Amounts;
use control::state::Life;
use futures_util::future::{BoxFuture, join_all};
use membership::peers::Call;
use parking_lot::Mutex;
use tokio::time::Instant;
use types::{NodeId, Tenant};

use super::{Accounts, Allowances, Purpose, Report, SURVEY_TIMEOUT, Survey};

const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the stored bytes in the reports are measured.
const STORAGE_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which the leader relies on a subscription. The node keeps it for twice as long.
const SUBSCRIPTION_TERM: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct Totals {
    /// On the leader: each node's latest report.
    reports: Mutex<HashMap<NodeId, Report>>,
    /// On the leader: the incarnation of each node that it has subscribed to, and when it has done so.
    subscriptions: Mutex<HashMap<NodeId, (u64, Instant)>>,
    /// On the leader: the requests that each node has admitted while it was reporting. A node that returns adds none at once.
    requests: Mutex<HashMap<NodeId, u64>>,
    /// Held while the leader subscribes.
    turn: tokio::sync::Mutex<()>,
    /// This node's stored and free bytes, and when they were measured.
    storage: Mutex<Option<(u64, u64, Instant)>>,
    /// The nodes that have subscribed to this one. `None` while no task publishes to them.
    subscribers: Mutex<Option<HashMap<NodeId, Subscriber>>>,
}

struct Subscriber {
    until: Instant,
    /// The last report that it has confirmed, without its version. `None` if it may have a later one.
    confirmed: Option<Report>,
}

impl Totals {
    /// Records a node's report, unless a later one has arrived first.
    pub(super) fn record(&self, node: NodeId, report: Report) -> Report {
        let mut reports = self.reports.lock();
        let last = reports.entry(node).or_insert(report);
        if report.version > last.version {
            *self.requests.lock().entry(node).or_default() += report.requests.saturating_sub(last.requests);
            *last = report;
        }
        *last
    }

    fn requests_besides(&self, asking: NodeId) -> u64 {
        self.requests.lock().iter().filter(|(node, _)| **node != asking).fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// Makes this sum ask the nodes again that may hold something of the tenant, or with `has_share` of any tenant. Those that
    /// have been asked since the request has `arrived` are left out.
    fn unsubscribe_holders(&self, asking: NodeId, has_share: bool, arrived: Instant) {
        let holds = |report: &Report| report.possible != Amounts::default() || has_share && report.others.machines > 0;
        let reports = self.reports.lock();
        let is_current =
            |node: &NodeId, since: Instant| *node == asking || since > arrived || !reports.get(node).is_some_and(holds);
        self.subscriptions.lock().retain(|node, (_, since)| is_current(node, *since));
    }

    /// Makes the next sum ask all nodes again.
    pub(super) fn clear(&self) {
        self.subscriptions.lock().clear();
    }
}

impl Accounts {
    /// Publishes this node's report, and returns the leader with its sum of all others. `None` if there is no leader that can tell.
    pub(super) async fn exchange(self: &Arc<Self>, tenant: &Tenant, allowances: Allowances) -> Option<(NodeId, Report)> {
        let leader = self.member.consensus.leader();
        let report = self.next_report(tenant);
        self.publish(tenant, report, leader).await;
        let sum = self.send(leader?, tenant, Purpose::Exchange(self.member.node(), Box::new(report), allowances)).await;
        // A report that the task has published meanwhile may be the older one.
        self.account(tenant).totals.subscribers.lock().iter_mut().flatten().for_each(|(_, of)| of.confirmed = None);
        self.account(tenant).ledger.lock().held_by_others = sum?.held;
        Some((leader?, sum?))
    }

    /// Records a node's report, and returns the sum of those of the others. One that does not respond counts with what it last held.
    pub(super) async fn sum_for(
        self: &Arc<Self>,
        tenant: &Tenant,
        asking: NodeId,
        report: Report,
        allowances: Allowances,
    ) -> Report {
        let totals = &self.account(tenant).totals;
        totals.record(asking, report);
        let arrived = Instant::now();
        let _turn = totals.turn.lock().await;
        if allowances == Allowances::Revoke {
            totals.unsubscribe_holders(asking, self.of(tenant).share_percent.is_some(), arrived);
        }
        let (state, began) = (self.member.consensus.stale(), Instant::now());
        let is_subscribed = |id: &NodeId| {
            let (node, subscription) = (&state.nodes[id], totals.subscriptions.lock().get(id).copied());
            let is_valid =
                |(incarnation, since): (u64, Instant)| incarnation == node.incarnation && since + SUBSCRIPTION_TERM > began;
            node.life == Life::Up && subscription.is_some_and(is_valid)
        };
        let subscribe = async |node: NodeId| {
            if let Some(report) = self.send(node, tenant, Purpose::Subscribe(self.member.node(), allowances)).await {
                totals.record(node, report);
                totals.subscriptions.lock().insert(node, (report.version.0, began));
            }
        };
        join_all(state.nodes.keys().copied().filter(|node| !is_subscribed(node)).map(subscribe)).await;
        totals.subscriptions.lock().retain(|node, _| state.nodes.contains_key(node));
        let mut reports = totals.reports.lock();
        reports.retain(|node, _| state.nodes.get(node).is_some_and(|of| of.life != Life::Lost));
        let mut sum = Report { requests: totals.requests_besides(asking), ..Report::default() };
        for (node, report) in reports.iter().filter(|(node, _)| **node != asking) {
            sum.held = sum.held + report.held;
            sum.possible = sum.possible + if is_subscribed(node) { report.possible } else { report.held };
            sum.tasks = sum.tasks + report.tasks;
            if is_subscribed(node) {
                sum.waiting = sum.waiting + report.waiting;
            }
            sum.others += report.others;
            sum.stored_bytes = sum.stored_bytes.saturating_add(report.stored_bytes);
            sum.free_bytes = sum.free_bytes.saturating_add(report.free_bytes);
        }
        sum
    }

    /// Sends this node's reports to `leader` from now on, and returns the current one.
    pub(super) fn subscribe(self: &Arc<Self>, tenant: &Tenant, leader: NodeId, allowances: Allowances) -> Report {
        let account = self.account(tenant);
        account.ledger.lock().allowance.take_if(|_| allowances == Allowances::Revoke);
        let mut subscribers = account.totals.subscribers.lock();
        if subscribers.is_none() {
            tokio::spawn(Arc::clone(self).publish_changes(tenant.clone()));
        }
        let subscriber = Subscriber { until: Instant::now() + SUBSCRIPTION_TERM * 2, confirmed: None };
        subscribers.get_or_insert_default().insert(leader, subscriber);
        drop(subscribers);
        self.next_report(tenant)
    }

    /// Runs until the last subscription has expired.
    async fn publish_changes(self: Arc<Self>, tenant: Tenant) {
        let account = self.account(&tenant);
        let has_expired = |subscribers: &mut HashMap<NodeId, Subscriber>| {
            subscribers.retain(|_, subscriber| subscriber.until > Instant::now());
            subscribers.is_empty()
        };
        while account.totals.subscribers.lock().take_if(has_expired).is_none() {
            tokio::time::sleep(PUBLISH_INTERVAL).await;
            self.publish(&tenant, self.next_report(&tenant), None).await;
        }
    }

    /// Sends a report to the subscribers that lack it, apart from `skipped`.
    async fn publish(self: &Arc<Self>, tenant: &Tenant, report: Report, skipped: Option<NodeId>) {
        let (account, content) = (self.account(tenant), Some(Report { version: (0, 0), ..report }));
        let subscribers = &account.totals.subscribers;
        let lacks_it = |(node, of): &(&NodeId, &Subscriber)| of.confirmed != content && Some(**node) != skipped;
        let behind: Vec<NodeId> = subscribers.lock().iter().flatten().filter(lacks_it).map(|(node, _)| *node).collect();
        let send = async |node: NodeId| {
            let recorded = self.send(node, tenant, Purpose::Publish(self.member.node(), Box::new(report))).await;
            if let Some(subscriber) = subscribers.lock().as_mut().and_then(|all| all.get_mut(&node)) {
                subscriber.confirmed = content.filter(|_| recorded == Some(report));
            }
        };
        join_all(behind.into_iter().map(send)).await;
    }

    fn next_report(&self, tenant: &Tenant) -> Report {
        let account = self.account(tenant);
        let (stored_bytes, free_bytes, _) = {
            let mut storage = account.totals.storage.lock();
            storage.take_if(|(.., measured)| measured.elapsed() >= STORAGE_INTERVAL);
            *storage.get_or_insert_with(|| {
                let (stored_bytes, free_bytes) = self.storage_of(tenant);
                // Free space changes all the time, so only its first four bits are reported.
                let shift = free_bytes.checked_ilog2().unwrap_or(0).saturating_sub(3);
                (stored_bytes, free_bytes >> shift << shift, Instant::now())
            })
        };
        let mut ledger = account.ledger.lock();
        ledger.sequence += 1;
        Report {
            version: (self.member.capacity.incarnation(), ledger.sequence),
            stored_bytes,
            free_bytes,
            ..self.report_of(tenant, &ledger)
        }
    }

    /// Sends a request to a node that is up, which may be this one.
    fn send<'a>(self: &'a Arc<Self>, node: NodeId, tenant: &Tenant, purpose: Purpose) -> BoxFuture<'a, Option<Report>> {
        // The leader may first have to wait for a survey of its own.
        let timeout = SURVEY_TIMEOUT * if matches!(purpose, Purpose::Exchange(..)) { 2 } else { 1 };
        let survey = Survey { tenant: tenant.clone(), purpose };
        Box::pin(async move {
            if node == self.member.node() {
                return Some(self.report(&survey).await);
            }
            self.member.consensus.stale().nodes.get(&node).filter(|of| of.life == Life::Up)?;
            self.member.call(node, &Call::of(&survey), self.member.timing.stretch(timeout)).await.ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_requests_of_a_returning_node_are_not_charged_again() {
        let [asking, other] = [1, 2].map(|number| NodeId::from_uuid(uuid::Uuid::from_u128(number)));
        let totals = Totals::default();
        let report =
            |sequence, requests| totals.record(other, Report { version: (1, sequence), requests, ..Report::default() });
        report(1, 1000);
        report(3, 1005);
        assert_eq!(report(2, 1002).requests, 1005, "a late report is ignored");
        totals.reports.lock().clear();
        report(4, 1005);
        assert_eq!((totals.requests_besides(asking), totals.requests_besides(other)), (5, 0));
    }
}
