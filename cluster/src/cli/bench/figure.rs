//! The results of `farfork bench`: measurements and their baselines, formatted for the terminal and as JSON.

use std::time::Duration;

use serde::Serialize;
use types::time::microseconds;

use super::samples::{Bar, Samples, ratio};
use super::setup::Host;
use crate::cli::output::{table, time};
use api::wire::{ErrorBody, ForkAnswer};

/// All figures of one run.
#[derive(Serialize)]
pub(super) struct Report {
    /// The node that received the requests.
    pub(super) node: Host,
    /// Other nodes that were measured.
    pub(super) others: Vec<Host>,
    /// The template that was forked; `null` for the built-in guest.
    pub(super) template: Option<String>,
    pub(super) is_quick: bool,
    pub(super) began_unix_ms: u64,
    pub(super) took_ms: u64,
    pub(super) figures: Vec<Figure>,
    /// Measurements that were skipped or failed.
    pub(super) left_out: Vec<LeftOut>,
}

/// One measured result, with its baseline for comparison.
#[derive(Serialize)]
pub(super) struct Figure {
    /// Stable identifier of the measurement, for scripts that read the JSON output.
    pub(super) name: &'static str,
    /// Human-readable description of the measurement.
    pub(super) what: String,
    /// Text that says how the time is measured: the events at which the clock starts and stops.
    pub(super) method: String,
    pub(super) n: usize,
    pub(super) p50_us: u64,
    pub(super) p99_us: u64,
    /// This measurement's median divided by the median of its baseline (the control).
    pub(super) ratio: Option<f64>,
    pub(super) control: Option<Control>,
    /// Breakdown of the time by stage.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) stages: Vec<StageFigure>,
    pub(super) histogram: Vec<Bar>,
}

/// The baseline of a figure, measured in the same run.
#[derive(Clone, Serialize)]
pub(super) struct Control {
    pub(super) what: String,
    pub(super) p50_us: u64,
}

/// A stage of a fork.
#[derive(Serialize)]
pub(super) struct StageFigure {
    pub(super) name: &'static str,
    pub(super) p50_us: u64,
    pub(super) p99_us: u64,
}

/// A measurement that was skipped or failed.
#[derive(Serialize)]
pub(super) struct LeftOut {
    pub(super) what: String,
    /// Human-readable reason why the measurement was skipped or failed.
    pub(super) why: String,
    /// The error, if the measurement failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<ErrorBody>,
}

impl Figure {
    pub(super) fn new(name: &'static str, what: String, method: impl Into<String>, samples: &Samples) -> Self {
        Self {
            name,
            what,
            method: method.into(),
            n: samples.n(),
            p50_us: samples.p50(),
            p99_us: samples.p99(),
            ratio: None,
            control: None,
            stages: Vec::new(),
            histogram: samples.histogram(),
        }
    }

    pub(super) fn with_control(mut self, control: &Control) -> Self {
        self.ratio = ratio(self.p50_us, control.p50_us);
        self.control = Some(control.clone());
        self
    }

    /// Converts this measurement into a baseline that other measurements are compared with.
    pub(super) fn as_control(&self) -> Control {
        Control { what: self.what.clone(), p50_us: self.p50_us }
    }

    /// Returns a table row: the description, then the median of each of [`STAGES`].
    pub(super) fn stage_cells(&self) -> [String; 9] {
        let median = |name: &str| self.stages.iter().find(|stage| stage.name == name).map(|stage| time(stage.p50_us));
        let [a, b, c, d, e, f, g, h] = STAGES.map(|name| median(name).unwrap_or_else(|| "-".to_owned()));
        [self.what.clone(), a, b, c, d, e, f, g, h]
    }

    /// Formats the ratio of this measurement to its baseline for display.
    pub(super) fn times(&self) -> String {
        self.ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.1}x"))
    }
}

impl LeftOut {
    pub(super) fn because(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { what: what.into(), why: why.into(), error: None }
    }

    pub(super) fn failed(what: impl Into<String>, error: ErrorBody) -> Self {
        Self { what: what.into(), why: error.message.clone(), error: Some(error) }
    }
}

/// The stages of a fork, in order. `answer` is the remainder: the transit of request and response.
const STAGES: [&str; 8] = ["image", "shell", "send", "map", "restore", "run", "ready", "answer"];

/// Round-trip times of single-child forks, in total and by stage.
#[derive(Default)]
pub(super) struct Trips {
    wholes: Vec<Duration>,
    stages: [Vec<u64>; STAGES.len()],
}

impl Trips {
    /// Adds a fork whose response arrived after `took`.
    pub(super) fn add(&mut self, response: &ForkAnswer, took: Duration) {
        let Some(child) = response.children.first() else { return };
        let ready_us = child.ready_us.map_or(0, |ready_us| ready_us.saturating_sub(child.first_us));
        let known_us = response.image_us.unwrap_or(0).saturating_add(child.first_us).saturating_add(ready_us);
        let of = &child.stages_us;
        let stages = [
            response.image_us.unwrap_or(0),
            of.shell,
            of.send,
            of.map,
            of.restore,
            of.run,
            ready_us,
            microseconds(took).saturating_sub(known_us),
        ];
        self.stages.iter_mut().zip(stages).for_each(|(all, one)| all.push(one));
        self.wholes.push(took);
    }

    pub(super) fn n(&self) -> usize {
        self.wholes.len()
    }

    pub(super) fn figure(self, name: &'static str, what: String, method: impl Into<String>) -> Figure {
        let stages = STAGES.into_iter().zip(self.stages).map(|(name, all)| {
            let samples = Samples::from_us(all);
            StageFigure { name, p50_us: samples.p50(), p99_us: samples.p99() }
        });
        let stages = stages.filter(|stage| stage.p99_us > 0).collect();
        Figure { stages, ..Figure::new(name, what, method, &Samples::of(&self.wholes)) }
    }
}

impl Report {
    /// Returns whether any measurement failed.
    pub(super) fn has_failures(&self) -> bool {
        self.left_out.iter().any(|left_out| left_out.error.is_some())
    }

    pub(super) fn to_table(&self) -> String {
        let rows = self.figures.iter().map(|figure| {
            let control = figure
                .control
                .as_ref()
                .map_or_else(String::new, |control| format!("{}, {}", control.what, time(control.p50_us)));
            let [p50, p99] = [figure.p50_us, figure.p99_us].map(time);
            [figure.times(), figure.what.clone(), p50, p99, figure.n.to_string(), control]
        });
        let mut text = table(["RATIO", "WHAT", "P50", "P99", "N", "CONTROL"], &[0, 2, 3, 4], rows.collect());
        let with_stages = || self.figures.iter().filter(|figure| !figure.stages.is_empty());
        if with_stages().next().is_some() {
            let rows = with_stages().map(Figure::stage_cells);
            let head = ["BY STAGE", "IMAGE", "SHELL", "SEND", "MAP", "RESTORE", "RUN", "READY", "ANSWER"];
            text.push('\n');
            text.push_str(&table(head, &[1, 2, 3, 4, 5, 6, 7, 8], rows.collect()));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response() -> ForkAnswer {
        serde_json::from_value(serde_json::json!({
            "image": {
                "id": uuid::Uuid::nil(), "tenant": "default", "memory_bytes": 1, "vcpus": 1, "depth": 0, "own_bytes": 1,
                "stored_bytes": 1, "verifiable": true, "origin": "guest", "created_unix_ms": 0
            },
            "children": [{
                "id": uuid::Uuid::nil(), "first_us": 150, "had_shell": true, "ready_us": 400,
                "stages_us": {"shell": 10, "send": 20, "map": 30, "restore": 40, "run": 50}
            }],
            "failures": [], "wall_us": 900, "image_us": 100
        }))
        .unwrap()
    }

    #[test]
    fn stages_add_up_to_the_whole() {
        let mut trips = Trips::default();
        trips.add(&response(), Duration::from_micros(1_000));
        let figure = trips.figure("fork", "a fork".to_owned(), "from request to answer");
        assert_eq!(figure.stages.iter().map(|stage| stage.p50_us).sum::<u64>(), 1_000);
        assert_eq!(figure.stages.last().unwrap().p50_us, 500);
        assert_eq!((figure.n, figure.p50_us), (1, 1_000));
    }

    #[test]
    fn ratio_is_formatted_or_dashed() {
        let control = Control { what: "a request".to_owned(), p50_us: 200 };
        let figure =
            Figure::new("x", "a fork".to_owned(), "", &Samples::from_us(vec![900, 1_000, 1_100])).with_control(&control);
        assert_eq!(figure.times(), "5.0x");
        assert_eq!(Figure::new("x", String::new(), "", &Samples::default()).times(), "-");
    }
}
