//! The recent events of this node, in memory (decision 63).
//!
//! Each event gets a time from a hybrid logical clock. A reader that has asked for the events until some time moves the clock past
//! that time, so no event can be added to a range that has been read, whatever the clocks of the nodes say.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, UNIX_EPOCH};

use api::wire::ClusterEvent;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Approximate memory for each tenant's events. A busy tenant evicts only its own.
const TENANT_BYTES_MAX: usize = 16 << 20;
/// Average number of bytes that malloc adds to a small allocation.
const ALLOCATION_OVERHEAD: usize = 24;
/// A node of a `BTreeMap` has room for 11 entries, and is usually more than half full.
const LABEL_NODE_BYTES: usize = 11 * size_of::<(String, String)>() + ALLOCATION_OVERHEAD;
const LABELS_PER_NODE: usize = 6;
/// Approximate size of a page.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The longest time for which a response waits for an event.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The events that have happened on this node.
#[derive(Debug)]
pub struct EventLog {
    started_us: u64,
    inner: Mutex<Inner>,
    /// Time of the latest event.
    last_us: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Inner {
    clock_us: u64,
    /// Events of nodes have no tenant.
    by_tenant: HashMap<Option<String>, Ring>,
}

#[derive(Debug, Default)]
struct Ring {
    /// Boxed, because a full ring in time touches all of its capacity, which can be twice its length.
    events: VecDeque<(u64, Box<ClusterEvent>)>,
    bytes: usize,
    /// Time of the last event that was evicted.
    evicted_us: u64,
}

/// A request for the events in a range of times, in microseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Range {
    /// The range begins after this time.
    pub after_us: u64,
    /// The range ends with this time.
    pub until_us: u64,
    /// Only events of this tenant and of nodes.
    pub tenant: Option<String>,
    /// Whether to delay the response until the node has an event after `after_us`, and to extend the range to that moment.
    pub waits: bool,
}

/// The first events of a range.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Page {
    /// The events with their times, oldest first.
    pub events: Vec<(u64, ClusterEvent)>,
    /// The time until which the page is complete.
    pub until_us: u64,
    /// Time of the last event that was evicted.
    pub evicted_us: u64,
    /// Time at which the node has started. It knows no earlier events.
    pub started_us: u64,
    /// The node's clock.
    pub clock_us: u64,
    /// Time of the node's latest event, of any tenant.
    pub last_us: u64,
}

impl Range {
    /// Returns the range without any events that advances a node's clock to this time.
    #[must_use]
    pub fn empty_at(time_us: u64) -> Self {
        Self { after_us: time_us, until_us: time_us, tenant: None, waits: false }
    }
}

impl Default for EventLog {
    fn default() -> Self {
        Self { started_us: wall_us(), inner: Mutex::default(), last_us: watch::Sender::new(0) }
    }
}

impl EventLog {
    /// Adds an event.
    pub fn record(&self, event: ClusterEvent) {
        let mut inner = self.inner.lock();
        let now = wall_us();
        let time = now.max(inner.clock_us + 1);
        inner.clock_us = time;
        let ring = inner.by_tenant.entry(event.tenant.clone()).or_default();
        ring.bytes += size_of_event(&event);
        ring.events.push_back((time, Box::new(ClusterEvent { unix_ms: now / 1000, ..event })));
        while ring.bytes > TENANT_BYTES_MAX
            && let Some((time, evicted)) = ring.events.pop_front()
        {
            (ring.bytes, ring.evicted_us) = (ring.bytes - size_of_event(&evicted), time);
        }
        self.last_us.send_replace(time);
    }

    /// Responds to a request for events.
    pub async fn serve(&self, range: &Range) -> Page {
        if !range.waits {
            return self.read(range);
        }
        // Whatever is recorded from now on must count as later, even if this clock is behind.
        self.advance(range.until_us);
        let mut last_us = self.last_us.subscribe();
        drop(tokio::time::timeout(WAIT_TIMEOUT, last_us.wait_for(|last_us| *last_us > range.after_us)).await);
        self.read(&Range { until_us: self.advance(0), ..range.clone() })
    }

    /// Advances the clock to at least `seen_us`, and returns it. All later events get later times.
    pub fn advance(&self, seen_us: u64) -> u64 {
        let mut inner = self.inner.lock();
        inner.clock_us = inner.clock_us.max(seen_us).max(wall_us());
        inner.clock_us
    }

    /// Returns the first events of a range, to which no more can be added.
    fn read(&self, range: &Range) -> Page {
        let clock_us = self.advance(range.until_us);
        let inner = self.inner.lock();
        let started_us = self.started_us;
        let last_us = *self.last_us.borrow();
        let clock_us = clock_us.max(inner.clock_us);
        let mut page = Page { events: Vec::new(), until_us: range.until_us, evicted_us: 0, started_us, clock_us, last_us };
        let is_visible = |tenant: &Option<String>| tenant.is_none() || range.tenant.is_none() || *tenant == range.tenant;
        for (_, ring) in inner.by_tenant.iter().filter(|(tenant, _)| is_visible(tenant)) {
            page.evicted_us = page.evicted_us.max(ring.evicted_us);
            let (first, mut bytes) = (ring.events.partition_point(|(time, _)| *time <= range.after_us), 0);
            for (time, event) in ring.events.range(first..) {
                if bytes > PAGE_BYTES_MAX {
                    page.until_us = page.until_us.min(time - 1);
                }
                if *time > page.until_us {
                    break;
                }
                bytes += size_of_event(event);
                page.events.push((*time, ClusterEvent::clone(event)));
            }
        }
        page.events.retain(|(time, _)| *time <= page.until_us);
        page.events.sort_by_key(|(time, _)| *time);
        page
    }
}

/// Estimates the memory that an event takes in its ring, with all of its allocations.
fn size_of_event(event: &ClusterEvent) -> usize {
    let fields = [&event.tenant, &event.name, &event.reason, &event.message].into_iter().flatten().chain([&event.kind]);
    let labels = event.labels.iter().flat_map(|(key, value)| [key, value]);
    let text_bytes: usize = fields.chain(labels).map(|text| text.len() + ALLOCATION_OVERHEAD).sum();

    let label_bytes = event.labels.len().div_ceil(LABELS_PER_NODE) * LABEL_NODE_BYTES;
    let entry_bytes = size_of::<(u64, Box<ClusterEvent>)>() + size_of::<ClusterEvent>() + ALLOCATION_OVERHEAD;

    entry_bytes + label_bytes + text_bytes
}

fn wall_us() -> u64 {
    identity::clock::wall().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros().try_into().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(log: &EventLog, tenant: &str, message: String) {
        log.record(ClusterEvent { tenant: Some(tenant.to_owned()), message: Some(message), ..ClusterEvent::default() });
    }

    #[test]
    fn a_range_that_was_read_gets_no_more_events() {
        let log = EventLog::default();
        let range = Range { after_us: 0, until_us: wall_us() + 3_600_000_000, tenant: None, waits: false };
        assert!(log.read(&range).events.is_empty());
        record(&log, "a", String::new());
        assert!(log.read(&range).events.is_empty());
        assert_eq!(log.read(&Range { until_us: log.advance(0), ..range }).events.len(), 1);
    }

    #[test]
    fn small_allocations_count_towards_the_limit() {
        // The least that glibc takes for a string, and that a map takes for its first entry.
        const STRING_BYTES: usize = 32;
        const MAP_BYTES: usize = 11 * size_of::<(String, String)>();

        let plain = ClusterEvent { reason: Some("KILLED".to_owned()), ..ClusterEvent::new("machine.ended", None) };
        let labelled = ClusterEvent { labels: [("team".to_owned(), "search".to_owned())].into(), ..plain.clone() };

        for (event, heap_bytes) in [(plain, 2 * STRING_BYTES), (labelled, 4 * STRING_BYTES + MAP_BYTES)] {
            let log = EventLog::default();
            (0..100_000).for_each(|_| log.record(event.clone()));

            let count = log.inner.lock().by_tenant[&None].events.len();
            let least_bytes = count * (size_of::<ClusterEvent>() + heap_bytes);
            assert!(
                (TENANT_BYTES_MAX / 2..=TENANT_BYTES_MAX).contains(&least_bytes),
                "{count} events take {least_bytes} bytes"
            );
        }
    }

    #[test]
    fn a_busy_tenant_evicts_only_its_own_events_and_pages_have_no_gaps() {
        let log = EventLog::default();
        record(&log, "quiet", String::new());
        (0..2000).for_each(|number| record(&log, "busy", format!("{number:10000}")));
        let range = |after_us, tenant: &str| Range {
            after_us,
            until_us: log.advance(0),
            tenant: Some(tenant.to_owned()),
            waits: false,
        };
        let quiet = log.read(&range(0, "quiet"));
        assert_eq!((quiet.events.len(), quiet.evicted_us), (1, 0));
        let (mut page, mut numbers) = (log.read(&range(0, "busy")), Vec::new());
        assert!(page.evicted_us > 0 && page.events.len() < 200);
        while !page.events.is_empty() {
            numbers.extend(page.events.iter().map(|(_, event)| event.message.as_ref().unwrap().trim().parse::<u32>().unwrap()));
            page = log.read(&range(page.until_us, "busy"));
        }
        assert!(numbers[0] > 0 && numbers.iter().copied().eq(numbers[0]..2000));
    }
}
