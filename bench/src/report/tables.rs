//! The summary tables of docs/performance/results.md, which `bench/tables.toml` defines.

use std::collections::BTreeMap;

use ::report::Table;
use anyhow::{Context, Result, bail};
use serde::Deserialize;

use super::{Figures, Report, Row, format_value, report_of};

const DEFINITIONS: &str = include_str!("../../tables.toml");

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Definition {
    columns: Vec<String>,
    rows: Vec<Line>,
}

/// One table row. `bench/tables.toml` describes the fields.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Line {
    key: [String; 3],
    what: String,
    guest: String,
    control: String,
    target: String,
}

/// Renders the named table as Markdown, followed by where and when its figures were measured.
pub(super) fn render(name: &str, figures: &Figures) -> Result<String> {
    let definitions: BTreeMap<String, Definition> = toml::from_str(DEFINITIONS).context("parsing bench/tables.toml")?;
    let Definition { columns, rows } =
        definitions.get(name).with_context(|| format!("bench/tables.toml has no table {name:?}"))?;
    let mut cells = Vec::new();
    // Row IDs by the run that measured them, in order of appearance.
    let mut runs: Vec<(String, Vec<&str>)> = Vec::new();
    for line in rows {
        let report = report_of(figures, &line.key[0])?;
        let row = line.find(report)?;
        cells.push(columns.iter().map(|column| line.cell(column, report, row)).collect::<Result<Vec<String>>>()?);
        let (run, id) = (report.machine.provenance()?, row.id.as_str());
        match runs.iter().position(|(known, _)| *known == run) {
            Some(at) if runs[at].1.contains(&id) => {}
            Some(at) => runs[at].1.push(id),
            None => runs.push((run, vec![id])),
        }
    }
    let header: Vec<&str> = columns.iter().map(String::as_str).collect();
    let runs: Vec<String> = runs.iter().map(|(run, ids)| format!("{}: measured {run}.", ids.join(", "))).collect();
    Ok(format!("\n{}\n{}\n\n", Table::new(&header, 0..0, cells).markdown(), runs.join("\n")))
}

impl Line {
    /// Finds the recorded row with the ID and label in `self.key`. Without an exact match, the label may be a prefix of exactly
    /// one row's label.
    fn find<'a>(&self, report: &'a Report) -> Result<&'a Row> {
        let [bench, id, label] = &self.key;
        let is_match = |row: &&Row| row.id == *id && row.what.trim_start().starts_with(label.as_str());
        let matches: Vec<&Row> = report.results.iter().filter(is_match).collect();
        let exact = matches.iter().copied().find(|row| row.what.trim_start() == label.as_str());
        match (exact, matches.as_slice()) {
            (Some(row), _) | (None, &[row]) => Ok(row),
            _ => bail!("{} rows {id} of bench {bench} have a label that begins with {label:?}; expected 1", matches.len()),
        }
    }

    fn cell(&self, column: &str, report: &Report, row: &Row) -> Result<String> {
        Ok(match column {
            "row" => row.id.clone(),
            "measurement" => self.what.clone(),
            "guest" => match &row.guest {
                Some(guest) => guest.to_string(),
                None if self.guest.is_empty() => "none".to_owned(),
                None => format!("{}, {}", self.guest, report.machine.backend),
            },
            "n" => row.n.to_string(),
            "p50" => format_value(row.p50, &row.unit),
            "p99" => format_value(row.p99, &row.unit),
            "control" | "ratio" if self.control.is_empty() => String::new(),
            "control" | "ratio" => {
                let control = row.floor_p50.with_context(|| format!("row {} {:?} has no control", row.id, row.what))?;
                if column == "ratio" {
                    format!("{:.2}", row.p50 / control)
                } else {
                    format!("{}: {}", self.control, format_value(control, &row.unit))
                }
            }
            "target" => self.target.clone(),
            "met" => row.verdict().to_owned(),
            _ => bail!("unknown column {column:?} in bench/tables.toml"),
        })
    }
}
