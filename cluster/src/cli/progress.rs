//! Progress spinners and fork timings. Both go to stderr, and only if it is a terminal.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use super::output::one_line;
use api::wire::{Child, Stages};

/// A spinner, which disappears when it is dropped.
pub(crate) struct Progress(ProgressBar);

impl Progress {
    /// Starts a spinner with a message.
    pub(crate) fn start(what: String) -> Self {
        let style = ProgressStyle::with_template("{spinner} {msg} {elapsed}").expect("the template is valid");
        let bar = ProgressBar::new_spinner().with_style(style).with_message(one_line(&what));
        if !bar.is_hidden() {
            bar.enable_steady_tick(Duration::from_millis(100));
        }
        Self(bar)
    }

    /// Shows a spinner until `work` is done.
    pub(crate) async fn during<T>(what: impl Into<String>, work: impl Future<Output = T>) -> T {
        let _progress = Self::start(what.into());
        work.await
    }

    /// Replaces the spinner's message.
    pub(crate) fn say(&self, what: String) {
        self.0.set_message(one_line(&what));
    }
}

/// Prints the median and 99th percentile of each fork stage.
pub(crate) fn stages(children: &[Child]) {
    if !children.is_empty() && std::io::stderr().is_terminal() {
        stderr_text!("{}", stage_lines(children));
    }
}

fn stage_lines(children: &[Child]) -> String {
    type Stage = (&'static str, fn(&Child) -> Option<u64>);
    let stages: [Stage; 6] = [
        ("shell", |child| Some(child.stages_us.shell)),
        ("send", |child| Some(child.stages_us.send)),
        ("map", |child| Some(child.stages_us.map)),
        ("restore", |child| Some(child.stages_us.restore)),
        ("run", |child| child.stages_us.first_exit_seen.then_some(child.stages_us.run)),
        ("first", |child| child.stages_us.first_exit_seen.then_some(child.first_us)),
    ];
    let mut lines = format!("{:<8} {:>8} {:>8}  of {}\n", "stage", "p50 us", "p99 us", children.len());
    for (name, of) in stages {
        let mut samples: Vec<u64> = children.iter().filter_map(of).collect();
        samples.sort_unstable();
        let [p50, p99] =
            [50, 99].map(|percent| if samples.is_empty() { "-".to_owned() } else { percentile(&samples, percent).to_string() });
        lines.push_str(&format!("{name:<8} {p50:>8} {p99:>8}\n"));
    }
    let unseen = children.iter().filter(|child| !child.stages_us.first_exit_seen).count();
    if unseen > 0 {
        lines.push_str(&format!("run and first exclude {unseen} children whose first VM exit was not seen\n"));
    }
    lines
}

/// Returns a percentile of sorted samples (nearest rank), or 0 if there are none.
pub(crate) fn percentile(sorted: &[u64], percent: usize) -> u64 {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or_default()
}

/// Formats the durations of a fork's stages as one table cell: `shell+send+map+restore+run`.
pub(crate) fn stage_cell(stages: &Stages) -> String {
    let Stages { shell, send, map, restore, run, first_exit_seen } = stages;
    let run = if *first_exit_seen { run.to_string() } else { "?".to_owned() };
    format!("{shell}+{send}+{map}+{restore}+{run}")
}

/// Formats the time until the first VM exit. If no exit was seen, `first_us` is only the restore time and is not shown.
pub(crate) fn first_cell(first_us: u64, stages: &Stages) -> String {
    if stages.first_exit_seen { first_us.to_string() } else { "unseen".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_samples() {
        let samples: Vec<u64> = (1..=100).collect();
        assert_eq!((percentile(&samples, 50), percentile(&samples, 99)), (50, 99));
        assert_eq!((percentile(&[7], 50), percentile(&[7], 99)), (7, 7));
        assert_eq!(percentile(&[], 50), 0);
    }
}
