//! The subscription of this node to the events of all nodes. All of its readers share it, and it ends with the last one.
//!
//! It keeps one request open on each node, which responds with its next events and its clock. Readers get an event once every
//! node's clock has passed it, so the nodes that have sent nothing since are asked for theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use control::state::Life;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use membership::LocalNode;
use membership::peers::Call;
use node::events::{Page, Range, WAIT_TIMEOUT};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use types::NodeId;

use super::inbox::{Batch, Inbox};

/// Minimum interval between batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between the pages that one node pushes. It is shorter, so that a busy node need not be asked for its clock.
/// Released versions respond at once, and so are polled.
const PUSH_INTERVAL: Duration = Duration::from_millis(150);
/// Each node that is asked for its clock delays the next batch by this much, which limits these requests to 200 a second.
const CLOCK_INTERVAL: Duration = Duration::from_millis(5);
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// While this many events wait for readers, further ones stay on their nodes.
const WAITING_MAX: usize = 20_000;

pub(super) struct Feed {
    shared: Arc<Shared>,
    last: tokio::sync::Mutex<Option<Round>>,
    task: AbortHandle,
}

struct Shared {
    local: Arc<LocalNode>,
    inbox: Mutex<Inbox>,
    /// Counts the reasons for a new batch.
    news: watch::Sender<u64>,
}

/// The last batch.
struct Round {
    batch: Arc<Batch>,
    /// The count of news that it includes.
    news: u64,
    next_at: Instant,
}

impl Feed {
    /// Subscribes to the events after this time.
    pub(super) fn start(local: &Arc<LocalNode>, after_us: u64) -> Arc<Self> {
        let inbox = Mutex::new(Inbox::after(after_us));
        let shared = Arc::new(Shared { local: Arc::clone(local), inbox, news: watch::Sender::new(0) });
        let task = tokio::spawn(Arc::clone(&shared).run()).abort_handle();
        Arc::new(Self { shared, last: tokio::sync::Mutex::default(), task })
    }

    /// Returns the count of news.
    pub(super) fn news(&self) -> u64 {
        *self.shared.news.borrow()
    }

    /// Waits for more news than `seen`. Returns a batch of all tenants, and the count of news that it includes.
    pub(super) async fn next_batch(&self, seen: u64) -> (Arc<Batch>, u64) {
        self.shared.news.subscribe().wait_for(|news| *news > seen).await.expect("this feed has the sender");
        let mut last = self.last.lock().await;
        let Shared { local, inbox, .. } = &*self.shared;
        if let Some(round) = last.as_ref().filter(|round| round.news > seen) {
            return (Arc::clone(&round.batch), round.news);
        }
        let needed_us = inbox.lock().time_of_first(WAITING_MAX);
        sleep_until(last.as_ref().map_or_else(Instant::now, |round| round.next_at)).await;
        let (news, began, nodes) = (self.news(), Instant::now(), members(local));
        let quiet: Vec<_> = nodes.iter().filter(|(node, _)| !inbox.lock().has_all(**node, needed_us)).collect();
        let asked = quiet.iter().filter(|(_, life)| **life == Life::Up).count();
        join_all(quiet.into_iter().map(|(node, life)| self.shared.receive(*node, *life, false))).await;
        let mut inbox = inbox.lock();
        inbox.retain(|node| nodes.contains_key(node));
        let batch = Arc::new(inbox.take());
        if inbox.len() > 0 {
            self.shared.notify();
        }
        let next_at = began + BATCH_INTERVAL.max(CLOCK_INTERVAL * u32::try_from(asked).unwrap_or(u32::MAX));
        *last = Some(Round { batch: Arc::clone(&batch), news, next_at });
        (batch, news)
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    async fn run(self: Arc<Self>) {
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
            if self.inbox.lock().len() < WAITING_MAX {
                let is_news;
                (waits, is_news) = self.receive(node, life, waits).await;
                if is_news {
                    self.notify();
                }
            }
            sleep_until(began + PUSH_INTERVAL).await;
        }
        node
    }

    /// Adds a node's next page to the inbox. Returns whether it has responded, and whether there is something new.
    async fn receive(&self, node: NodeId, life: Life, waits: bool) -> (bool, bool) {
        let after_us = self.inbox.lock().next_after(node);
        let range = Range { after_us, until_us: self.local.event_log().advance(after_us), tenant: None, waits };
        let page = request(&self.local, (node, life), &range).await;
        (page.is_some(), self.inbox.lock().add(node, page))
    }

    fn notify(&self) {
        self.news.send_modify(|news| *news += 1);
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
