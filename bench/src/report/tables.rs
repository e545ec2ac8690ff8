//! The tables of docs/performance/kvm.md, which `bench/tables.toml` defines.

use std::collections::{BTreeMap, BTreeSet};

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
    control: String,
    target: String,
}

/// Renders the named table as Markdown, followed by where and when its figures were measured.
pub(super) fn render(name: &str, figures: &Figures) -> Result<String> {
    let definitions: BTreeMap<String, Definition> = toml::from_str(DEFINITIONS).context("parsing bench/tables.toml")?;
    let Definition { columns, rows } =
        definitions.get(name).with_context(|| format!("bench/tables.toml has no table {name:?}"))?;
    let mut cells = Vec::new();
    let mut runs = BTreeSet::new();
    for line in rows {
        let report = report_of(figures, &line.key[0])?;
        let row = line.find(report)?;
        cells.push(columns.iter().map(|column| line.cell(column, row)).collect::<Result<Vec<String>>>()?);
        runs.insert(report.machine.provenance()?);
    }

    let header: Vec<&str> = columns.iter().map(String::as_str).collect();
    let runs: Vec<String> = runs.into_iter().collect();
    Ok(format!("{}\nMeasured {}.\n", Table::new(&header, 0..0, cells).markdown(), runs.join(", and ")))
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

    fn cell(&self, column: &str, row: &Row) -> Result<String> {
        Ok(match column {
            "measurement" => self.what.clone(),
            "n" => row.n.to_string(),
            "p50" => format_value(row.p50, &row.unit),
            "p99" => format_value(row.p99, &row.unit),
            "control" | "ratio" if self.control.is_empty() => String::new(),
            "control" | "ratio" => {
                let control = row.floor_p50.with_context(|| format!("row {} {:?} has no control", row.id, row.what))?;
                if column == "ratio" {
                    format!("{:.2}x", row.p50 / control)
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
