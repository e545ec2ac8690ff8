//! The subscription of this node to the events of all nodes. All of its readers share it, and it ends with the last one.
//!
//! It keeps one request open on each node, to which the node responds when it has an event. Only then are the events fetched, in a
//! round that asks all nodes, so that none can add an earlier event afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use control::state::Life;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use membership::peers::Call;
use membership::{LocalNode, Membership};
use node::events::{Page, Range};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use types::NodeId;

/// Minimum interval between rounds, and between requests to one node. Released versions respond at once, and so are polled.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time for which a node delays its response.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The page of each node; `None` if it does not respond.
pub(super) type Pages = Vec<(NodeId, Option<Page>)>;

pub(super) struct Feed {
    shared: Arc<Shared>,
    last: tokio::sync::Mutex<Option<Arc<Round>>>,
    task: AbortHandle,
}

struct Shared {
    local: Arc<LocalNode>,
    /// Counts the reasons for a new round.
    news: watch::Sender<u64>,
    /// The time until which the rounds have fetched all events.
    fetched_us: AtomicU64,
}

/// The events of all nodes and tenants in a range of times.
pub(super) struct Round {
    pub(super) range: Range,
    pub(super) pages: Pages,
    /// The count of news when the round began.
    pub(super) news: u64,
    began: Instant,
}

impl Feed {
    /// Subscribes to the events after this time.
    pub(super) fn start(local: &Arc<LocalNode>, after_us: u64) -> Arc<Self> {
        let shared = Arc::new(Shared { local: Arc::clone(local), news: watch::Sender::new(0), fetched_us: after_us.into() });
        let task = tokio::spawn(Arc::clone(&shared).run()).abort_handle();
        Arc::new(Self { shared, last: tokio::sync::Mutex::default(), task })
    }

    /// Returns the count of news.
    pub(super) fn news(&self) -> u64 {
        *self.shared.news.borrow()
    }

    /// Waits for more news than `seen`, and returns a round that began after it.
    pub(super) async fn next_round(&self, seen: u64) -> Arc<Round> {
        self.shared.news.subscribe().wait_for(|news| *news > seen).await.expect("this feed has the sender");
        let mut last = self.last.lock().await;
        match &*last {
            Some(round) if round.news > seen => return Arc::clone(round),
            Some(round) => sleep_until(round.began + INTERVAL_MIN).await,
            None => {}
        }
        let (local, news, began) = (&self.shared.local, self.news(), Instant::now());
        // Other nodes may have events with the same time as the last one.
        let after_us = self.shared.fetched_us.load(Ordering::Relaxed).saturating_sub(1);
        let range = Range { after_us, ..Range::empty_at(local.event_log().advance(0)) };
        let pages = fetch(local, &range).await;
        self.shared.fetched_us.store(range.until_us, Ordering::Relaxed);
        Arc::clone(last.insert(Arc::new(Round { range, pages, news, began })))
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    async fn run(self: Arc<Self>) {
        let own = async {
            let mut seen_us = self.fetched_us.load(Ordering::Relaxed);
            loop {
                self.local.event_log().wait_for_event(seen_us).await;
                seen_us = self.local.event_log().advance(0);
                self.notify();
            }
        };
        let others = async {
            let Ok(member) = self.local.member() else { return };
            let (mut watched, mut watches) = (BTreeSet::from([member.node()]), FuturesUnordered::new());
            loop {
                let nodes: Vec<NodeId> = member.consensus.stale().nodes.keys().copied().collect();
                watches.extend(nodes.into_iter().filter(|node| watched.insert(*node)).map(|node| self.watch(member, node)));
                tokio::select! {
                    Some(node) = watches.next() => watched.retain(|other| *other != node),
                    () = sleep(INTERVAL_MIN) => {}
                }
            }
        };
        tokio::join!(own, others);
    }

    /// Reports the events of a node, and changes to its reachability. Returns the node once it has left the cluster.
    async fn watch(&self, member: &Membership, node: NodeId) -> NodeId {
        let mut seen_us = self.fetched_us.load(Ordering::Relaxed);
        // The start time of the node at its last response, or `None` if it did not respond.
        let mut last: Option<Option<u64>> = None;
        while let Some(life) = member.consensus.stale().nodes.get(&node).map(|of| of.life) {
            let (began, call) = (Instant::now(), Call::of(&Range { waits: last != Some(None), ..Range::empty_at(seen_us) }));
            let page = tokio::select! {
                page = member.call(node, &call, WAIT_TIMEOUT + PAGE_TIMEOUT), if life == Life::Up => page.ok(),
                _ = member.until_down(node) => None,
            };
            let started = page.as_ref().map(|page| page.started_us);
            let mut is_news = last.replace(started).map_or(page.is_none(), |before| before != started);
            if let Some(page) = page {
                is_news |= page.last_us.is_none_or(|last_us| last_us > seen_us);
                seen_us = seen_us.max(page.last_us.unwrap_or(0));
                self.local.event_log().advance(page.clock_us);
            }
            if is_news {
                self.notify();
            }
            sleep_until(began + INTERVAL_MIN).await;
        }
        node
    }

    fn notify(&self) {
        self.news.send_modify(|news| *news += 1);
    }
}

/// Asks all nodes for their events in a range.
pub(super) async fn fetch(local: &LocalNode, range: &Range) -> Pages {
    let mut pages = vec![(local.id(), Some(local.event_log().read(range)))];
    let Ok(member) = local.member() else { return pages };
    let ask = |(node, life): (NodeId, Life)| async move {
        let timeout = member.timing.stretch(PAGE_TIMEOUT);
        let page = if life == Life::Up { member.call(node, &Call::of(range), timeout).await.ok() } else { None };
        (node, page.inspect(|page| _ = local.event_log().advance(page.clock_us)))
    };
    let mut others: Vec<_> = member.consensus.stale().nodes.iter().map(|(id, node)| (*id, node.life)).collect();
    others.retain(|(node, _)| *node != local.id());
    pages.extend(futures_util::future::join_all(others.into_iter().map(ask)).await);
    pages
}
