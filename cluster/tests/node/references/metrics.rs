//! Generates `docs/reference/metrics.md` from the node's metric descriptions.

use std::cell::RefCell;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use super::cli::sentence;
use super::title;

pub(super) fn page() -> String {
    let described = Described::default();
    metrics::with_local_recorder(&described, node::metrics::describe);
    let mut rows = described.0.into_inner();
    rows.sort();
    let mut text = title("Metrics", "the descriptions in crates/node/src/metrics.rs");
    text.push_str(INTRODUCTION);
    text.push_str("| metric, type | meaning |\n|---|---|\n");
    for (name, kind, meaning) in rows {
        text.push_str(&format!("| `{name}`, {kind} | {} |\n", sentence(&meaning).replace('|', "\\|")));
    }
    text
}

const INTRODUCTION: &str = "Each node serves its metrics in the Prometheus text format at `GET /metrics`, over its socket and over HTTPS. \
[Operations](../operations.md) describes how to scrape them, the alerts, and how to respond to each alert.

Counters start at 0 when the node starts. Times are in seconds. A histogram has the series `_bucket`, `_sum` and `_count`. Buckets are the same on every \
node, so they can be summed across nodes. No metric has a per-machine label.

";

/// A recorder that collects only descriptions.
#[derive(Default)]
struct Described(RefCell<Vec<(String, &'static str, String)>>);

impl Described {
    fn add(&self, name: &KeyName, kind: &'static str, meaning: &SharedString) {
        self.0.borrow_mut().push((name.as_str().to_owned(), kind, meaning.to_string()));
    }
}

impl Recorder for Described {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, meaning: SharedString) {
        self.add(&name, "counter", &meaning);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, meaning: SharedString) {
        self.add(&name, "gauge", &meaning);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, meaning: SharedString) {
        self.add(&name, "histogram", &meaning);
    }

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
