//! A node's Prometheus metrics, with one recorder per process. Histograms have fixed buckets so that they can be summed across
//! nodes. No metric has a per-machine label.

mod described;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use api::ErrorCode;
use metrics::{counter, gauge, histogram};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use paging::metrics::{FAULT, HEDGES, OPEN, PAGE_BYTES, POISONED, QUARANTINES, READ_LEASES, fetched_bytes, served_bytes};
use types::Reason;

use super::engine::{Forked, Freeze, PoolFacts};
use super::guest::identity::Readiness;
use super::registry::Counts;
use super::service::HostImages;
pub use described::describe;

const FORK_STAGE: &str = "farfork_fork_stage_seconds";
const FORK_READY: &str = "farfork_fork_ready_seconds";
const FORK_FIRST: &str = "farfork_fork_first_seconds";
const FREEZE_STALL: &str = "farfork_freeze_stall_seconds";
const FORKS: &str = "farfork_forks_total";
const FAILURES: &str = "farfork_failures_total";
const KILLS: &str = "farfork_kills_total";
const PAGED_OUT: &str = "farfork_paged_out_bytes_total";
const PARKS: &str = "farfork_parks_total";
const WAKES: &str = "farfork_wakes_total";
const SAVES: &str = "farfork_saves_total";
const RECOVERIES: &str = "farfork_recoveries_total";
const PROTECTION: &str = "farfork_protection_machines";
const COPIED: &str = "farfork_memory_copied_bytes_total";
const HASHED: &str = "farfork_memory_hashed_bytes_total";
const ENDS: &str = "farfork_ends_total";
const REQUESTS: &str = "farfork_api_requests_total";
const REFUSED_PEERS: &str = "farfork_api_refused_peers_total";
const CONNECTIONS: &str = "farfork_api_connections";
const USER_CONNECTIONS: &str = "farfork_api_user_connections";
const MACHINES: &str = "farfork_machines";
const CPU: &str = "farfork_cpu";
const IMAGES: &str = "farfork_images";
const SHELLS: &str = "farfork_shells";
const STORE_BYTES: &str = "farfork_store_bytes";
const STORE_DAMAGED: &str = "farfork_store_damaged_images";
const SCRUB_OVERDUE: &str = "farfork_store_scrub_overdue_seconds";
const STORE_CORRUPT: &str = "farfork_store_corrupt_records_total";
const HOST_IMAGES: &str = "farfork_host_images";
const NODES: &str = "farfork_cluster_nodes";
const NODES_NEEDED: &str = "farfork_cluster_nodes_needed";
const WORKERS_WANTED: &str = "farfork_cluster_workers_wanted";
const QUORUM: &str = "farfork_cluster_quorum";
const JOBS: &str = "farfork_cluster_jobs";
const TASKS: &str = "farfork_cluster_tasks";
const TASK_ENDS: &str = "farfork_task_ends_total";
const CERTIFICATE_EXPIRES: &str = "farfork_certificate_expires_seconds";

/// Histogram buckets for fork stages, in seconds. They range from a few microseconds to the time needed to build a shell (a
/// pre-built worker) on demand.
const STAGE_BUCKETS: &[f64] =
    &[5e-6, 1e-5, 2e-5, 5e-5, 1e-4, 2e-4, 3e-4, 5e-4, 7.5e-4, 1e-3, 1.5e-3, 2e-3, 3e-3, 5e-3, 1e-2, 2e-2, 5e-2, 0.1, 0.25, 1.0];

/// Histogram buckets for page faults, in seconds. They range from the time to wake a child whose page has already arrived, up
/// to the page deadline.
const FAULT_BUCKETS: &[f64] =
    &[5e-6, 1e-5, 2e-5, 5e-5, 1e-4, 2e-4, 3e-4, 5e-4, 7.5e-4, 1e-3, 2e-3, 5e-3, 1e-2, 2e-2, 5e-2, 0.1, 0.25, 1.0, 5.0, 30.0];

/// Copy of a counter for [`Totals`], because the recorder's counters cannot be read back.
static FORKED: AtomicU64 = AtomicU64::new(0);

/// Cumulative counters since the process started. Compute rates from the difference between two samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Number of children forked.
    pub forks: u64,
    /// Bytes of image memory fetched from other nodes.
    pub fetched_bytes: u64,
    /// Bytes of image memory served to other nodes.
    pub served_bytes: u64,
}

impl Totals {
    /// Returns the current totals.
    #[must_use]
    pub fn now() -> Self {
        Self { forks: FORKED.load(Ordering::Relaxed), fetched_bytes: fetched_bytes(), served_bytes: served_bytes() }
    }
}

/// Installs the recorder if necessary. Call this before recording any metric.
pub fn install() {
    handle();
}

/// Renders all metrics in the Prometheus text format.
#[must_use]
pub fn render(counts: Counts, host_images: HostImages, pool: &[PoolFacts]) -> String {
    gauge!(MACHINES, "state" => "running").set(as_f64(counts.running));
    gauge!(MACHINES, "state" => "ended").set(as_f64(counts.ended));
    gauge!(IMAGES).set(as_f64(counts.images));
    gauge!(HOST_IMAGES, "state" => "arriving").set(as_f64(host_images.arriving));
    gauge!(HOST_IMAGES, "state" => "settled").set(as_f64(host_images.settled));
    gauge!(HOST_IMAGES, "state" => "failed").set(as_f64(host_images.failed));
    let sum = |of: fn(&PoolFacts) -> u32| f64::from(pool.iter().map(of).sum::<u32>());
    gauge!(SHELLS, "state" => "ready").set(sum(|facts| facts.ready));
    gauge!(SHELLS, "state" => "building").set(sum(|facts| facts.building));
    gauge!(SHELLS, "state" => "wanted").set(sum(|facts| facts.wanted));
    counter!(COPIED).absolute(vm::counters::COPIED_BYTES.get());
    counter!(HASHED).absolute(vm::counters::HASHED_BYTES.get());
    handle().render()
}

/// Records the CPU backend: `kvm` or `soft`.
pub fn cpu(kind: &'static str) {
    gauge!(CPU, "kind" => kind).set(1.0);
}

/// Records the number of nodes that are up, suspect and lost, and whether this node reaches a quorum. Standalone nodes do not
/// have these metrics.
pub fn cluster(up_suspect_lost: [usize; 3], has_quorum: bool) {
    for (state, count) in ["up", "suspect", "lost"].into_iter().zip(up_suspect_lost) {
        gauge!(NODES, "state" => state).set(as_f64(count));
    }
    gauge!(QUORUM).set(if has_quorum { 1.0 } else { 0.0 });
}

/// Records the number of further nodes that the waiting tasks need, and of the learners that would then have work.
pub fn nodes_needed(count: u64, workers: u64) {
    gauge!(WORKERS_WANTED).set(workers as f64);
    gauge!(NODES_NEEDED).set(count as f64);
}

/// Records the number of running jobs, and of their waiting and placed tasks, as known to this node.
pub fn jobs(running: usize, waiting: usize, placed: usize) {
    gauge!(JOBS).set(as_f64(running));
    gauge!(TASKS, "state" => "waiting").set(as_f64(waiting));
    gauge!(TASKS, "state" => "placed").set(as_f64(placed));
}

/// Counts a finished task attempt. `how` is `SUCCESS`, `EXIT` for a non-zero exit status, or a reason code.
pub fn task_ended(how: &'static str) {
    counter!(TASK_ENDS, "how" => how).increment(1);
}

/// Records the expiry time of this node's certificate.
pub fn certificate_until(until: SystemTime) {
    gauge!(CERTIFICATE_EXPIRES).set(until.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64());
}

/// Moves buffered histogram samples into their buckets. Call this every few seconds, or the buffers grow without bound between
/// scrapes.
pub fn upkeep() {
    handle().run_upkeep();
}

/// Records the time until a child received its identity.
pub fn ready(readiness: &Readiness) {
    histogram!(FORK_READY).record(readiness.after);
}

/// Counts a forked child and records its timings.
pub fn forked(forked: &Forked) {
    counter!(FORKS).increment(1);
    FORKED.fetch_add(1, Ordering::Relaxed);
    let shell = if forked.times.had_shell { "ready" } else { "built" };
    histogram!(FORK_FIRST, "shell" => shell).record(forked.times.first);
    let stages = &forked.times;
    let named =
        [("shell", stages.shell), ("send", stages.send), ("map", stages.map), ("restore", stages.restore), ("run", stages.run)];
    for (stage, spent) in named {
        histogram!(FORK_STAGE, "stage" => stage).record(spent);
    }
}

/// Counts a failed operation, or a failed child of a fork.
pub fn failed(code: ErrorCode) {
    counter!(FAILURES, "code" => code.as_str()).increment(1);
}

/// Records how long a freeze paused its machine.
pub fn frozen(facts: &Freeze) {
    histogram!(FREEZE_STALL).record(Duration::from_micros(facts.stall_us));
}

/// Counts a machine that was killed on request.
pub fn killed() {
    counter!(KILLS).increment(1);
}

/// Counts memory of an idle machine that was moved to disk.
pub fn paged_out(bytes: u64) {
    counter!(PAGED_OUT).increment(bytes);
}

/// Counts a machine that has been parked.
pub fn parked() {
    counter!(PARKS).increment(1);
}

/// Counts a parked machine that has been woken.
pub fn woken() {
    counter!(WAKES).increment(1);
}

/// Counts a save of a machine or a group to its standby.
pub fn saved(has_succeeded: bool) {
    counter!(SAVES, "result" => if has_succeeded { "done" } else { "failed" }).increment(1);
}

/// Counts a machine that this node has taken over as its standby.
pub fn recovered() {
    counter!(RECOVERIES).increment(1);
}

/// Records the numbers of machines that are protected, that should be but are not, and that are suspended.
pub fn protection(protected: usize, unprotected: usize, suspended: usize) {
    for (state, count) in [("protected", protected), ("unprotected", unprotected), ("suspended", suspended)] {
        gauge!(PROTECTION, "state" => state).set(as_f64(count));
    }
}

/// Counts a machine exit, for any reason.
pub fn ended(reason: Reason) {
    counter!(ENDS, "reason" => reason.code()).increment(1);
}

/// Counts an HTTP request. `route` is the matched pattern, never the client's path.
pub fn request(route: String, status: u16) {
    counter!(REQUESTS, "route" => route, "status" => status.to_string()).increment(1);
}

/// Counts a connection from a user who is not allowed to use this node.
pub fn refused_peer() {
    counter!(REFUSED_PEERS).increment(1);
}

/// Records the number of open connections to the Unix socket.
pub fn connections(now: usize) {
    gauge!(CONNECTIONS).set(as_f64(now));
}

/// Records the number of open HTTPS connections.
pub fn user_connections(now: usize) {
    gauge!(USER_CONNECTIONS).set(as_f64(now));
}

/// Records the size of the image store, and the number of corrupt records found in it.
pub fn store(bytes: u64, corrupt_records: u64) {
    gauge!(STORE_BYTES).set(as_f64(usize::try_from(bytes).unwrap_or(usize::MAX)));
    counter!(STORE_CORRUPT).absolute(corrupt_records);
}

/// Records the number of damaged images, and the time by which the next whole scrub is late.
pub fn scrub(damaged_images: u64, overdue: std::time::Duration) {
    gauge!(STORE_DAMAGED).set(as_f64(usize::try_from(damaged_images).unwrap_or(usize::MAX)));
    gauge!(SCRUB_OVERDUE).set(overdue.as_secs_f64());
}

/// Interval at which [`upkeep`] should be called.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

fn handle() -> &'static PrometheusHandle {
    static HANDLE: OnceLock<PrometheusHandle> = OnceLock::new();
    HANDLE.get_or_init(|| {
        let buckets = [
            (FORK_STAGE, STAGE_BUCKETS),
            (FORK_FIRST, STAGE_BUCKETS),
            (FORK_READY, FAULT_BUCKETS),
            (FREEZE_STALL, STAGE_BUCKETS),
            (FAULT, FAULT_BUCKETS),
            (OPEN, FAULT_BUCKETS),
        ];
        let handle = buckets
            .into_iter()
            .try_fold(PrometheusBuilder::new(), |builder, (name, buckets)| {
                builder.set_buckets_for_metric(Matcher::Full(name.to_owned()), buckets)
            })
            .and_then(PrometheusBuilder::install_recorder)
            .expect("the buckets are not empty, and this is the only recorder of the process");
        describe();
        start_at_zero();
        handle
    })
}

/// Initializes counters to 0. Otherwise Prometheus would first see a counter at 1, and `rate()` would miss that first event.
fn start_at_zero() {
    paging::metrics::start_at_zero();
    Reason::ALL.iter().for_each(|reason| counter!(ENDS, "reason" => reason.code()).increment(0));
    // There are many failure codes, so only those for a full or broken disk are initialized.
    ["STORE", "STORE_FULL", "AUDIT_FAILED", "LOG_FAILED"]
        .into_iter()
        .for_each(|code| counter!(FAILURES, "code" => code).increment(0));
    ["SUCCESS", "EXIT"].into_iter().for_each(|how| counter!(TASK_ENDS, "how" => how).increment(0));
    ["done", "failed"].into_iter().for_each(|result| counter!(SAVES, "result" => result).increment(0));
    counter!(RECOVERIES).increment(0);
    store(0, 0);
}

#[expect(clippy::cast_precision_loss, reason = "counts of things in memory, far below 2^52")]
fn as_f64(count: usize) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use paging::metrics::{FaultStages, PageBytes, fault, page_bytes, read_leases_granted, read_leases_held};

    use super::*;

    /// The code that records metrics, followed by these tests.
    const SOURCE: &str = concat!(include_str!("../../paging/src/metrics.rs"), include_str!("metrics.rs"));

    #[test]
    fn the_stages_of_a_fault_add_up_to_its_total() {
        let ms = Duration::from_millis;
        install();
        let before = Totals::now();
        fault(&FaultStages { uffd_read: ms(1), queue: ms(2), wire: ms(4), verify: ms(8), publish: ms(16), wake: ms(32) });
        assert!((sum("total") - 0.063).abs() < 1e-9 && (sum("wake") - 0.032).abs() < 1e-9);
        page_bytes(PageBytes::Served, 7);
        read_leases_granted(3);
        read_leases_held(0, 2);
        page_bytes(PageBytes::Zero, 9);
        page_bytes(PageBytes::Stream, 5);
        let now = Totals::now();
        assert_eq!((now.served_bytes - before.served_bytes, now.fetched_bytes - before.fetched_bytes), (7, 5));
        let text = handle().render();
        for expected in [
            "farfork_page_bytes_total{kind=\"served\"} 7",
            "farfork_page_bytes_total{kind=\"zero\"} 9",
            "farfork_read_leases{state=\"granted\"} 3",
            "farfork_quarantines_total 0",
            "farfork_fault_seconds_bucket{stage=\"wire\",le=\"0.005\"} 1",
        ] {
            assert!(text.contains(expected), "{expected} is not in\n{text}");
        }
    }

    #[test]
    fn handbook_lists_exactly_the_metrics_and_reasons() {
        let handbook = include_str!("../../../docs/operations.md");
        let names = |text: &'static str| {
            let words = text.split(|c: char| !(c.is_ascii_lowercase() || c == '_')).filter(|word| word.starts_with("farfork_"));
            words.map(|word| word.trim_end_matches("_bucket")).collect::<std::collections::BTreeSet<_>>()
        };
        let (code, _) = SOURCE.split_once("mod tests").unwrap();
        assert_eq!(names(handbook), names(code));
        for reason in Reason::ALL {
            assert!(handbook.contains(&format!("| `{}` |", reason.code())), "{reason}");
        }
    }

    #[test]
    fn alerts_and_dashboard_use_existing_series_and_labels() {
        let (code, _) = SOURCE.split_once("mod tests").unwrap();
        let word = |text: &'static str| text.split(|c: char| !(c.is_ascii_lowercase() || c == '_')).next().unwrap();
        let mut series = std::collections::BTreeMap::<String, Vec<&str>>::new();
        for kind in ["counter", "gauge", "histogram"] {
            let suffixes: &[&str] = if kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
            for call in code.split(&format!("{kind}!(")).skip(1) {
                let call = call.split(')').next().unwrap().trim_start();
                let constant = format!("const {}: &str = \"", call.split(',').next().unwrap());
                let Some((_, name)) = code.split_once(&constant) else { continue };
                let labels = call.rsplit("\" =>").skip(1).filter_map(|before| before.rsplit('"').next());
                let labels = labels.chain(["instance", "job", "le"]).collect::<Vec<_>>();
                suffixes.iter().for_each(|suffix| series.entry(format!("{}{suffix}", word(name))).or_default().extend(&labels));
            }
        }
        let alerts = include_str!("../../../deploy/monitoring/alerts.yml");
        for line in alerts.lines().chain(include_str!("../../../deploy/monitoring/grafana.json").lines()) {
            for rest in line.split("farfork_").skip(1) {
                let name = word(rest);
                let Some(labels) = series.get(&format!("farfork_{name}")) else {
                    // A histogram's base name is not a series, so it may appear in descriptions but not in queries.
                    assert!(!line.contains("expr") && code.contains(&format!("\"farfork_{name}\"")), "{name}: {line}");
                    continue;
                };
                let matchers = rest.strip_prefix(name).and_then(|rest| rest.strip_prefix('{')?.split('}').next());
                for label in matchers.into_iter().flat_map(|matchers| matchers.split(',')).map(word) {
                    assert!(labels.contains(&label), "{label}: {line}");
                }
            }
            let lists = [" by (", " on (", "{{", "{{ $labels."].into_iter().flat_map(|before| line.split(before).skip(1));
            for label in lists.flat_map(|list| list.split([')', '}']).next().unwrap().split(", ")).map(word) {
                assert!(label.is_empty() || series.values().any(|labels| labels.contains(&label)), "{label}: {line}");
            }
        }
    }

    fn sum(stage: &str) -> f64 {
        let text = handle().render();
        let line = format!("{FAULT}_sum{{stage=\"{stage}\"}} ");
        text.lines().find_map(|text| text.strip_prefix(&line)).map_or(0.0, |sum| sum.parse().unwrap())
    }
}
