//! The metrics of the pager and the image server. The node installs the recorder, and describes them with its own.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{counter, gauge, histogram};
use strum::{EnumIter, IntoEnumIterator, IntoStaticStr};

/// Name of the histogram of page faults.
pub const FAULT: &str = "farfork_fault_seconds";
/// Name of the histogram of opening remote images.
pub const OPEN: &str = "farfork_open_seconds";
/// Name of the counter of image bytes.
pub const PAGE_BYTES: &str = "farfork_page_bytes_total";
/// Name of the gauge of read leases.
pub const READ_LEASES: &str = "farfork_read_leases";
/// Name of the counter of quarantined sources.
pub const QUARANTINES: &str = "farfork_quarantines_total";
/// Name of the counter of poisoned images.
pub const POISONED: &str = "farfork_poisoned_images_total";
/// Name of the counter of hedged requests.
pub const HEDGES: &str = "farfork_hedges_total";

/// Copies of counters, because the recorder's cannot be read back.
static FETCHED_BYTES: AtomicU64 = AtomicU64::new(0);
static SERVED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Returns the bytes of image memory that this process has fetched from other nodes.
#[must_use]
pub fn fetched_bytes() -> u64 {
    FETCHED_BYTES.load(Ordering::Relaxed)
}

/// Returns the bytes of image memory that this process has served to other nodes.
#[must_use]
pub fn served_bytes() -> u64 {
    SERVED_BYTES.load(Ordering::Relaxed)
}

/// Initializes the counters and gauges to 0.
pub fn start_at_zero() {
    [QUARANTINES, POISONED, HEDGES].into_iter().for_each(|name| counter!(name).increment(0));
    PageBytes::iter().for_each(|kind| page_bytes(kind, 0));
    read_leases_granted(0);
    read_leases_held(0, 0);
}

/// Durations of the consecutive stages of a remote page fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct FaultStages {
    /// Time from the guest's memory access, as far as it is known, until the pager read the fault from the userfaultfd.
    pub uffd_read: Duration,
    /// Time from reading the fault until the extent was requested.
    pub queue: Duration,
    /// Time from the request until the extent arrived.
    pub wire: Duration,
    /// Time taken to verify the extent.
    pub verify: Duration,
    /// Time taken to copy the extent's pages into the image's memory.
    pub publish: Duration,
    /// Time taken to wake the child.
    pub wake: Duration,
}

/// Records the stages of a resolved page fault.
pub fn fault(stages: &FaultStages) {
    let FaultStages { uffd_read, queue, wire, verify, publish, wake } = *stages;
    let total = uffd_read + queue + wire + verify + publish + wake;
    let named = [
        ("uffd_read", uffd_read),
        ("queue", queue),
        ("wire", wire),
        ("verify", verify),
        ("publish", publish),
        ("wake", wake),
        ("total", total),
    ];
    for (stage, spent) in named {
        histogram!(FAULT, "stage" => stage).record(spent);
    }
}

/// Durations of the consecutive stages of opening a remote image.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenStages {
    /// Time until a holder responded.
    pub ask: Duration,
    /// Time taken to set up the image's memory for fault handling.
    pub place: Duration,
    /// Time taken to set up the fetch and its sources.
    pub plan: Duration,
}

/// Records the stages of opening a remote image.
pub fn opened(stages: &OpenStages) {
    let OpenStages { ask, place, plan } = *stages;
    for (stage, spent) in [("ask", ask), ("place", place), ("plan", plan), ("total", ask + place + plan)] {
        histogram!(OPEN, "stage" => stage).record(spent);
    }
}

/// Category under which bytes of image memory are counted: how they were obtained, or that they were served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, EnumIter)]
#[strum(serialize_all = "lowercase")]
pub enum PageBytes {
    /// Fetched on demand for a waiting child.
    Demand,
    /// Prefetched, because earlier children of the image accessed this memory.
    Replay,
    /// Fetched in the background.
    Stream,
    /// Served to another node.
    Served,
    /// All zeros, so never transferred.
    Zero,
    /// Copied from another image on this node instead of being fetched.
    Local,
}

/// Counts bytes of image memory. Fetched bytes are counted after compression.
pub fn page_bytes(kind: PageBytes, bytes: u64) {
    counter!(PAGE_BYTES, "kind" => <&'static str>::from(kind)).increment(bytes);
    let total = match kind {
        PageBytes::Demand | PageBytes::Replay | PageBytes::Stream => &FETCHED_BYTES,
        PageBytes::Served => &SERVED_BYTES,
        PageBytes::Zero | PageBytes::Local => return,
    };
    total.fetch_add(bytes, Ordering::Relaxed);
}

/// Records the number of read leases that this node has granted.
pub fn read_leases_granted(count: usize) {
    gauge!(READ_LEASES, "state" => "granted").set(as_f64(count));
}

/// Records a change in the number of read leases that one of this node's threads holds.
pub fn read_leases_held(before: usize, now: usize) {
    gauge!(READ_LEASES, "state" => "held").increment(as_f64(now) - as_f64(before));
}

/// Counts a source that was quarantined for sending corrupt data.
pub fn quarantined() {
    counter!(QUARANTINES).increment(1);
}

/// Counts a poisoned host image: a partially fetched image whose memory contains pages that the pager did not write.
pub fn poisoned() {
    counter!(POISONED).increment(1);
}

/// Counts an extent that was requested from a second source because the first was too slow.
pub fn hedged() {
    counter!(HEDGES).increment(1);
}

#[expect(clippy::cast_precision_loss, reason = "counts of things in memory, far below 2^52")]
fn as_f64(count: usize) -> f64 {
    count as f64
}
