//! Benchmark results: the table on the terminal, the JSON file, and the outputs derived from it.
//!
//! | module | purpose |
//! |---|---|
//! | [`compare`] | changes between two runs |
//! | [`documents`] | updates the tables in the documents |
//! | [`current`] | renders the tables and plots of `make figures` |
//! | [`tables`] | renders the tables of the comparisons on KVM |
//! | [`figures`] | selects the samples for each chart |
//! | [`plots`] | draws charts |
//! | [`page`] | the report of all benchmarks |

pub(crate) mod compare;
mod current;
pub(crate) mod documents;
mod figures;
pub(crate) mod page;
mod plots;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use comfy_table::{CellAlignment, Table, presets};
use jiff::Timestamp;
use procfs::{CpuInfo, Current};
use serde::{Deserialize, Serialize};
use vm::{Backend, Host};

/// Column titles of a table of rows.
const HEADER: [&str; 9] = ["row", "what", "n", "p50", "p99", "control p50", "ratio", "target", "met"];

/// The contents of `docs/figures.json`: reports without their samples, by benchmark.
type Figures = BTreeMap<String, Report>;

/// The results of one benchmark run.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    machine: Machine,
    results: Vec<Row>,
    /// Remarks, such as what was not measured and why.
    notes: Vec<String>,
    /// IDs of rows that were skipped on purpose, so that their missing samples are no error.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    left_out: BTreeSet<String>,
    /// The raw samples behind the rows, in microseconds unless the row has another unit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    samples: BTreeMap<String, Vec<f64>>,
}

#[derive(Serialize, Deserialize)]
struct Machine {
    cpu: String,
    /// The CPU back end that ran the guests. Empty in files that do not record it.
    #[serde(default)]
    backend: String,
    cores: usize,
    memory_bytes: u64,
    kernel: String,
    commit: String,
    unix_time: u64,
    quick: bool,
}

/// One row of the results table: a measurement, its baseline and its target.
#[derive(Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) id: String,
    pub(crate) what: String,
    pub(crate) unit: String,
    pub(crate) n: usize,
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    /// Median of the control (the baseline measured in the same run), in the same unit as this row.
    pub(crate) floor_p50: Option<f64>,
    /// Name of the control, unless `what` has it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    control: String,
    pub(crate) ratio: Option<f64>,
    /// The performance target as text, such as `<= 10 B`.
    pub(crate) reach: String,
    /// Whether the target is met; `None` for a row without a target.
    pub(crate) met: Option<bool>,
    /// The guest that was measured, for benchmarks whose options can change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    guest: Option<Guest>,
}

/// Description of the guest that a row measured.
#[derive(Serialize, Deserialize, derive_more::Display)]
#[display("{name}, {memory_mib} MiB, {cpu}")]
pub(crate) struct Guest {
    pub(crate) name: String,
    pub(crate) memory_mib: u64,
    /// The CPU back end that ran the guest.
    pub(crate) cpu: String,
}

/// Samples in microseconds, sorted.
#[derive(Clone, Debug)]
pub(crate) struct Samples(Vec<f64>);

impl Samples {
    pub(crate) fn of(durations: &[Duration]) -> Self {
        Self::from_us(durations.iter().map(|duration| duration.as_secs_f64() * 1e6).collect())
    }

    pub(crate) fn from_us(mut us: Vec<f64>) -> Self {
        us.sort_by(f64::total_cmp);
        Self(us)
    }

    /// Returns a percentile, by nearest rank.
    pub(crate) fn percentile(&self, percent: usize) -> f64 {
        let rank = (self.0.len() * percent).div_ceil(100).max(1);
        self.0[rank - 1]
    }

    pub(crate) fn n(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn p50(&self) -> f64 {
        self.percentile(50)
    }
}

impl Row {
    /// Creates a table row from `samples` and the median of their baseline. The row has no performance target.
    pub(crate) fn new(id: &str, what: impl Into<String>, samples: &Samples, floor_p50: Option<f64>) -> Self {
        Self {
            id: id.to_owned(),
            what: what.into(),
            unit: "us".to_owned(),
            n: samples.n(),
            p50: samples.p50(),
            p99: samples.percentile(99),
            floor_p50,
            control: String::new(),
            ratio: floor_p50.map(|floor| samples.p50() / floor),
            reach: String::new(),
            met: None,
            guest: None,
        }
    }

    pub(crate) fn with_guest(mut self, guest: Guest) -> Self {
        self.guest = Some(guest);
        self
    }

    /// Sets the unit to MiB.
    pub(crate) fn in_mib(self) -> Self {
        self.in_unit("MiB")
    }

    /// Sets a unit other than microseconds.
    pub(crate) fn in_unit(mut self, unit: &str) -> Self {
        unit.clone_into(&mut self.unit);
        self
    }

    pub(crate) fn with_target(mut self, reach: impl Into<String>, met: bool) -> Self {
        self.reach = reach.into();
        self.met = Some(met);
        self
    }

    /// Returns one cell for each column of [`HEADER`].
    fn cells(&self) -> [String; 9] {
        [
            self.id.clone(),
            self.guest.as_ref().map_or_else(|| self.what.clone(), |guest| format!("{} ({guest})", self.what)),
            self.n.to_string(),
            format_value(self.p50, &self.unit),
            format_value(self.p99, &self.unit),
            self.floor_p50.map(|floor| format_value(floor, &self.unit)).unwrap_or_default(),
            self.ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default(),
            self.reach.clone(),
            self.verdict().to_owned(),
        ]
    }

    /// Returns the text of the `met` column, which is empty for a row without a target.
    pub(crate) fn verdict(&self) -> &'static str {
        match self.met {
            Some(true) => "yes",
            Some(false) => "NO",
            None => "",
        }
    }

    /// If `is_measurable` is false, marks the row's target as not measurable on this host, so that it is neither met nor
    /// missed. The row still shows the measured values.
    pub(crate) fn measurable(mut self, is_measurable: bool) -> Self {
        if !is_measurable {
            self.reach = format!("not measurable here: {}", self.reach);
            self.met = None;
        }
        self
    }
}

impl Machine {
    /// Describes the commit, date and host of the run.
    fn provenance(&self) -> Result<String> {
        let date = Timestamp::from_second(i64::try_from(self.unix_time)?)?.strftime("%F");
        let quick = if self.quick { "with --quick " } else { "" };
        Ok(format!("{quick}at commit {}, {date}, on {}", self.commit, self.describe()))
    }

    /// Describes the host's hardware and kernel.
    fn describe(&self) -> String {
        let Self { cpu, cores, memory_bytes, kernel, .. } = self;
        format!("{cores} cores of {cpu}, {} GiB of memory, Linux {kernel}", memory_bytes >> 30)
    }
}

impl Report {
    pub(crate) fn new(host: &Host, quick: bool) -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let git = std::process::Command::new("git").args(["describe", "--always", "--dirty"]).output();
        let machine = Machine {
            cpu: cpu_of(host),
            backend: backend_name(host).to_owned(),
            cores: std::thread::available_parallelism().map_or(0, std::num::NonZero::get),
            memory_bytes: host.memory_bytes(),
            kernel: read("/proc/sys/kernel/osrelease"),
            commit: git.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default(),
            unix_time: SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs(),
            quick,
        };
        Self { machine, results: Vec::new(), notes: Vec::new(), left_out: BTreeSet::new(), samples: BTreeMap::new() }
    }

    /// Records the version of another farfork binary in place of the working directory's commit.
    pub(crate) fn name_version_of(&mut self, program: &Path) -> Result<()> {
        let output = std::process::Command::new(program).arg("--version").output();
        let output = output.with_context(|| format!("running {}", program.display()))?;
        String::from_utf8_lossy(&output.stdout).trim().clone_into(&mut self.machine.commit);
        Ok(())
    }

    /// Reads a file written by [`Self::finish`].
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let bytes = std::fs::read(path).with_context(|| format!("reading {}", path.display()))?;
        let report: Self = serde_json::from_slice(&bytes)
            .with_context(|| format!("{} is not a benchmark result of this version", path.display()))?;
        ensure!(report.samples.values().all(|samples| !samples.is_empty()), "{}: a set of samples is empty", path.display());
        Ok(report)
    }

    /// Records raw samples under a unique name. `bench compare` matches runs by these names.
    pub(crate) fn keep(&mut self, name: &str, samples: &Samples) {
        let before = self.samples.insert(name.to_owned(), samples.0.clone());
        assert!(before.is_none(), "duplicate sample name: {name}");
    }

    pub(crate) fn note(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }

    /// Records that rows were skipped on purpose, for example because the host lacks what they need.
    pub(crate) fn leave_out(&mut self, ids: &[&str], why: &str) {
        self.note(format!("{}: left out: {why}", ids.join(", ")));
        self.left_out.extend(ids.iter().map(|id| (*id).to_owned()));
    }

    pub(crate) fn add(&mut self, row: Row) {
        self.results.push(row);
    }

    /// Returns the descriptions of the rows with this ID that miss their target.
    pub(crate) fn missed(&self, id: &str) -> Vec<String> {
        self.results.iter().filter(|row| row.id == id && row.met == Some(false)).map(|row| row.what.clone()).collect()
    }

    /// Writes the rows and samples that were recorded so far as JSON.
    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        std::fs::write(path, serde_json::to_vec_pretty(self)?).with_context(|| format!("writing {}", path.display()))
    }

    /// Prints the table, and writes the JSON file if a path is given.
    pub(crate) fn finish(&self, json: Option<&Path>) -> Result<()> {
        let has_rows = !self.results.is_empty() || !self.left_out.is_empty();
        ensure!(has_rows && self.results.iter().all(|row| row.n > 0), "a row has no samples");
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(HEADER);
        for row in &self.results {
            table.add_row(row.cells());
        }
        for column in 2..7 {
            if let Some(column) = table.column_mut(column) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        println!("{}; commit {}", self.machine.describe(), self.machine.commit);
        println!("{table}");
        self.notes.iter().for_each(|note| println!("{note}"));
        if let Some(path) = json {
            self.write(path)?;
            println!("table and raw samples: {}", path.display());
        }
        Ok(())
    }
}

fn report_of<'a>(figures: &'a Figures, bench: &str) -> Result<&'a Report> {
    let remedy = match bench {
        current::NAME => "run `make figures`".to_owned(),
        _ => format!("run `bench {bench} --json {bench}.json`, then `bench documents --with {bench}.json`"),
    };
    figures.get(bench).with_context(|| format!("docs/figures.json has no benchmark {bench:?}: {remedy}"))
}

/// Names the CPU back end. PVM is a KVM implementation that emulates guest kernels, so its figures say little about hardware.
pub(crate) fn backend_name(host: &Host) -> &'static str {
    match host.backend() {
        Backend::Soft => "software CPU",
        Backend::Kvm if Path::new("/sys/module/kvm_pvm").exists() => "KVM (PVM)",
        Backend::Kvm => "KVM",
    }
}

/// Names the host's CPU, not the model that the software CPU shows to guests.
fn cpu_of(host: &Host) -> String {
    match host.backend() {
        Backend::Soft => CpuInfo::current().ok().and_then(|info| info.model_name(0).map(str::to_owned)).unwrap_or_default(),
        Backend::Kvm => host.cpu().to_string(),
    }
}

/// Formats a value with about three significant digits, scaling microseconds to ms or s.
pub(crate) fn format_value(value: f64, unit: &str) -> String {
    let (value, unit) = match unit {
        "us" if value >= 1e6 => (value / 1e6, "s"),
        "us" if value >= 1e3 => (value / 1e3, "ms"),
        unit => (value, unit),
    };
    if unit.is_empty() {
        return format!("{value:.0}");
    }
    let number = match value {
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    };
    format!("{number} {unit}")
}

/// Prints progress to stderr.
pub(crate) fn announce(what: &str) {
    eprintln!("measuring {what}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_samples() {
        let samples = Samples::from_us((1..=100).rev().map(f64::from).collect());
        assert_eq!(samples.p50().to_bits(), 50f64.to_bits());
        assert_eq!(samples.percentile(99).to_bits(), 99f64.to_bits());
        assert_eq!(Samples::from_us(vec![7.0]).percentile(99).to_bits(), 7f64.to_bits());
    }

    #[test]
    fn values_have_three_digits_and_a_scaled_unit() {
        let said = [0.8, 12.345, 692.4, 1_400.0, 42_650.0, 3_010_000.0].map(|us| format_value(us, "us"));
        assert_eq!(said, ["0.80 us", "12.3 us", "692 us", "1.40 ms", "42.6 ms", "3.01 s"]);
        assert_eq!((format_value(3600.0, "MiB"), format_value(12.0, "")), ("3600 MiB".to_owned(), "12".to_owned()));
    }
}
