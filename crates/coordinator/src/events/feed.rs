//! The subscription of this node to the events of all nodes. All of its readers share it, and it ends with the last one.
//!
//! It keeps one request open on each node, which responds with its next events and its clock. Readers get an event once every
//! node's clock has passed it, so the nodes that have sent nothing since are asked for theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use control::state::Life;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use membership::LocalNode;
use membership::peers::Call;
use node::events::{Page, Range, WAIT_TIMEOUT};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use types::NodeId;

use super::inbox::{Batch, Inbox};

/// Minimum interval between batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between the pages that one node pushes. It is shorter, so that a busy node need not be asked for its clock.
const PUSH_INTERVAL: Duration = Duration::from_millis(150);
/// Each node that is asked for its clock delays the next batch by this much, which limits these requests to 200 a second.
const CLOCK_INTERVAL: Duration = Duration::from_millis(5);
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Feed {
    batches: watch::Receiver<Arc<Batch>>,
    _task: AbortOnDropHandle<()>,
}

/// The task of a feed.
struct Collector {
    local: Arc<LocalNode>,
    inbox: Mutex<Inbox>,
    /// Notified when the inbox has new events, or a node's reachability has changed.
    news: Notify,
}

impl Feed {
    /// Subscribes to the events after this time.
    pub(super) fn start(local: &Arc<LocalNode>, after_us: u64) -> Arc<Self> {
        let mut inbox = Inbox::after(after_us);
        let (sender, batches) = watch::channel(Arc::new(inbox.take()));
        let collector = Collector { local: Arc::clone(local), inbox: Mutex::new(inbox), news: Notify::new() };
        let task = tokio::spawn(async move {
            tokio::join!(collector.watch_all(), collector.publish(sender));
        });
        Arc::new(Self { batches, _task: AbortOnDropHandle::new(task) })
    }

    /// Returns the batches from now on, with the events of all tenants. Only the latest is kept.
    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<Batch>> {
        let mut batches = self.batches.clone();
        batches.mark_unchanged();
        batches
    }
}

impl Collector {
    async fn publish(&self, batches: watch::Sender<Arc<Batch>>) {
        let mut next_at = Instant::now();
        loop {
            if self.inbox.lock().last_us().is_none() {
                self.news.notified().await;
            }
            let needed_us = self.inbox.lock().last_us().unwrap_or(0);
            sleep_until(next_at).await;
            let (began, nodes) = (Instant::now(), members(&self.local));
            let quiet: Vec<_> = nodes.iter().filter(|(node, _)| !self.inbox.lock().has_all(**node, needed_us)).collect();
            let asked = quiet.iter().filter(|(_, life)| **life == Life::Up).count();
            next_at = began + BATCH_INTERVAL.max(CLOCK_INTERVAL * u32::try_from(asked).unwrap_or(u32::MAX));
            join_all(quiet.into_iter().map(|(node, life)| self.receive(*node, *life, false))).await;
            // Clear a pending notification: this batch includes what caused it.
            self.news.notified().now_or_never();
            let mut inbox = self.inbox.lock();
            inbox.retain(|node| nodes.contains_key(node));
            batches.send_replace(Arc::new(inbox.take()));
        }
    }

    async fn watch_all(&self) {
        let (mut watched, mut watches) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            watches.extend(members(&self.local).into_keys().filter(|node| watched.insert(*node)).map(|node| self.watch(node)));
            tokio::select! {
                Some(node) = watches.next() => watched.retain(|other| *other != node),
                () = sleep(BATCH_INTERVAL) => {}
            }
        }
    }

    /// Receives the events of a node. Returns the node once it has left the cluster.
    async fn watch(&self, node: NodeId) -> NodeId {
        // After a failure the request does not wait, so that the node's return is noticed.
        let mut waits = true;
        while let Some(life) = life_of(&self.local, node) {
            let began = Instant::now();
            waits = self.receive(node, life, waits).await;
            sleep_until(began + PUSH_INTERVAL).await;
        }
        node
    }

    /// Adds a node's next page to the inbox. Returns whether the node counts as reachable.
    async fn receive(&self, node: NodeId, life: Life, waits: bool) -> bool {
        let after_us = self.inbox.lock().next_after(node);
        let range = Range { after_us, until_us: self.local.event_log().advance(after_us), tenant: None, waits };
        let page = request(&self.local, (node, life), &range).await;
        let mut inbox = self.inbox.lock();
        if inbox.add(node, page) {
            self.news.notify_one();
        }
        inbox.has_all(node, 0)
    }
}

/// Asks all nodes for their events in a range.
pub(super) async fn fetch(local: &LocalNode, range: &Range) -> Vec<(NodeId, Option<Page>)> {
    join_all(members(local).into_iter().map(|of| async move { (of.0, request(local, of, range).await) })).await
}

/// Returns a node's page, or `None` if it does not respond.
async fn request(local: &LocalNode, (node, life): (NodeId, Life), range: &Range) -> Option<Page> {
    if node == local.id() {
        return Some(local.event_log().serve(range).await);
    }
    let member = local.member().ok().filter(|_| life == Life::Up)?;
    let timeout = member.timing.stretch(PAGE_TIMEOUT) + if range.waits { WAIT_TIMEOUT } else { Duration::ZERO };
    let call = Call::of(range);
    let page: Page = tokio::select! {
        page = member.call(node, &call, timeout) => page.ok()?,
        _ = member.until_down(node) => return None,
    };
    local.event_log().advance(page.clock_us);
    Some(page)
}

/// Returns the nodes of the cluster, this one included.
fn members(local: &LocalNode) -> BTreeMap<NodeId, Life> {
    let state = local.member().ok().map(|member| member.consensus.stale());
    let nodes = state.iter().flat_map(|state| state.nodes.iter().map(|(id, node)| (*id, node.life)));
    nodes.chain([(local.id(), Life::Up)]).collect()
}

fn life_of(local: &LocalNode, node: NodeId) -> Option<Life> {
    if node == local.id() { Some(Life::Up) } else { local.member().ok()?.consensus.stale().nodes.get(&node).map(|of| of.life) }
}
