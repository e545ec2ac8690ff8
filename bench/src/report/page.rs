//! `bench report`: one report of all benchmarks, as self-contained HTML and as Markdown with SVG files.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use ::report::{Page, Table};
use anyhow::{Context, Result};
use maud::{Html, html};
use serde::Serialize;

use super::figures::{self, Ablation, Drawn, Figure, Measured};
use super::{HEADER, Machine, Report, Row, format_value};

/// The benchmarks of `make bench` and their headings, in the order of the report.
const BENCHES: [(&str, &str); 14] = [
    ("first-output", "Linux guests until their first output (X1, X2, X9, K6)"),
    ("density", "Many Linux guests (X3 to X6)"),
    ("qemu", "Linux guests beside QEMU or Firecracker (X7, X8)"),
    ("kvm", "Counts on KVM, beside Firecracker (K1 to K5)"),
    ("store", "Images and disks (D1 to D10, X2)"),
    ("builds", "Dockerfile builds (B1 to B3)"),
    ("floor", "The floor: bare system calls"),
    ("workers", "Local forks, jailed (L1 to L5, L7), and other VMMs (P1 to P5)"),
    ("local", "Local forks in one process (L6 to L8)"),
    ("node", "The API (C2)"),
    ("cluster", "The cluster (C1 to C5)"),
    ("linux", "Linux guests (G1 to G4)"),
    ("soft", "The software CPU (S1 to S7)"),
    ("remote", "Forks on another host (R1 to R9)"),
];

/// Reads the results of `make bench` in a directory, and writes the report and `figures.json` next to them.
pub(crate) fn run(directory: &Path) -> Result<()> {
    let mut reports = BTreeMap::new();
    for (bench, _) in BENCHES {
        let file = directory.join(format!("{bench}.json"));
        let report = Report::read(&file)
            .with_context(|| format!("the report needs all benchmarks; run `bench {bench} --json {}`", file.display()))?;
        reports.insert(bench, report);
    }
    let measured = Measured::of(&reports);
    let (figures, ablations) = (figures::all(&measured)?, figures::ablations(&measured)?);
    // Remove the charts of an earlier run, because this run may not overwrite all of them.
    for (name, _) in figures::ALL {
        let old = directory.join(picture(name));
        match std::fs::remove_file(&old) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("removing {}", old.display()));
            }
            _ => {}
        }
    }
    for (name, figure) in &figures.whole {
        write(&directory.join(picture(name)), &described(&figure.svg, &format!("at {}", commits(&reports))))?;
    }
    let page = page(&reports, &figures, &ablations);
    write(&directory.join("report.html"), &page.html())?;
    write(&directory.join("report.md"), page.markdown())?;
    println!("{}", directory.join("report.html").display());
    // Drop the raw samples: only the summary rows are checked into git, and the tables in the documents are generated from
    // those rows.
    reports.values_mut().for_each(|report| report.samples.clear());
    write(&directory.join("figures.json"), &figures_json(&reports)?)
}

/// Serializes reports, whose samples the caller has removed, as `figures.json`.
pub(super) fn figures_json<B: Ord + Serialize>(reports: &BTreeMap<B, Report>) -> Result<String> {
    Ok(serde_json::to_string_pretty(reports)? + "\n")
}

pub(super) fn is_bench(name: &str) -> bool {
    BENCHES.iter().any(|(bench, _)| *bench == name)
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("writing {}", path.display()))
}

fn picture(name: &str) -> String {
    format!("{name}.svg")
}

/// Lists the commits that were measured.
fn commits<'a, B: Ord>(reports: &'a BTreeMap<B, Report>) -> String {
    let commits: BTreeSet<&'a str> = reports.values().map(|report| report.machine.commit.as_str()).collect();
    commits.into_iter().collect::<Vec<_>>().join("; ")
}

/// Embeds the commits or the run that were measured in an SVG, so that the chart still names them when it is copied elsewhere.
pub(super) fn described(svg: &str, origin: &str) -> String {
    svg.replacen('>', &format!("><desc>{}</desc>", description(origin)), 1)
}

pub(super) fn description(origin: &str) -> String {
    html! { "farfork, measured " (origin) }.into_string()
}

/// Describes host, commit and met targets, and warns if the results come from different runs.
fn circumstances(reports: &BTreeMap<&str, Report>) -> Vec<String> {
    let machines = || reports.values().map(|report| &report.machine);
    let hosts: BTreeSet<String> = machines().map(Machine::describe).collect();
    let commits = commits(reports);
    let hosts: Vec<String> = hosts.into_iter().collect();
    let mut lines = vec![format!("{}.", hosts.join("; ")), format!("Commit {commits}.")];
    if hosts.len() > 1 || commits.contains(';') {
        lines.push("These results come from several runs: do not compare figures across benchmarks.".to_owned());
    }
    if machines().any(|machine| machine.quick) {
        lines.push("Some benchmarks ran with --quick, which takes fewer samples.".to_owned());
    }
    let rows = || reports.values().flat_map(|report| &report.results).filter_map(|row| row.met);
    lines.push(format!("{} of {} targets are met.", rows().filter(|met| *met).count(), rows().count()));
    lines
}

fn page(reports: &BTreeMap<&str, Report>, figures: &Drawn<(&str, Figure)>, ablations: &Drawn<Ablation>) -> Page {
    let mut page = Page::new("farfork: figures");
    page.text(&circumstances(reports).join(" "));
    page.text("Each figure has a control from the same run. Raw samples are in the JSON files next to this page.");
    for (name, Figure { title, caption, svg }) in &figures.whole {
        page.heading(title)
            .block(Html::from_already_escaped(svg.clone()), &format!("![{title}]({})", picture(name)))
            .text(caption);
    }
    for reason in &figures.left_out {
        page.text(reason);
    }
    let header = ["mechanism", "what is timed", "with it", "without", "without / with", ""];
    page.heading("Ablations");
    page.text("The same measurement with and without each mechanism. A mechanism that costs time needs another justification.");
    page.table(&Table::new(&header, 2..5, ablations.whole.iter().map(ablation_cells)).with_failure("faster without"));
    for reason in &ablations.left_out {
        page.text(reason);
    }
    add_tables(&mut page, reports);
    page
}

/// Writes a page with only the tables of some benchmarks. `failures` explain what is missing.
pub(crate) fn write_tables(reports: &BTreeMap<&str, Report>, failures: &[String], file: &Path) -> Result<()> {
    let mut page = Page::new("farfork: Linux guests");
    page.text(&circumstances(reports).join(" "));
    for failure in failures {
        page.text(failure);
    }
    add_tables(&mut page, reports);
    write(file, &page.html())
}

fn add_tables(page: &mut Page, reports: &BTreeMap<&str, Report>) {
    for (report, title) in BENCHES.iter().filter_map(|(bench, title)| Some((reports.get(bench)?, title))) {
        page.heading(title).table(&Table::new(&HEADER, 2..7, report.results.iter().map(Row::cells)).with_failure("NO"));
        for note in &report.notes {
            page.text(note);
        }
    }
}

fn ablation_cells(ablation: &Ablation) -> [String; 6] {
    let us = |value| format_value(value, "us");
    let verdict = if ablation.wins() { "faster without" } else { "" };
    [
        ablation.what.to_owned(),
        ablation.of.to_owned(),
        us(ablation.with),
        us(ablation.without),
        format!("{:.2}", ablation.without / ablation.with),
        verdict.to_owned(),
    ]
}
