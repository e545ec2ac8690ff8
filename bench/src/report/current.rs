//! The tables and plots of docs/performance/results.md. `make figures` measures their rows, and gives each the name of its table
//! as its ID.

use ::report::Table;
use anyhow::{Result, ensure};

use super::plots::{self, Pair};
use super::{Figures, Row, format_value, page, report_of};

/// Name of the run in `docs/figures.json`.
pub(super) const NAME: &str = "current";
/// The tables whose times are also drawn.
pub(super) const PLOTS: [&str; 5] = ["jobs", "branches", "forks", "stream", "programs"];

const HEADER: [&str; 8] = ["measurement", "n", "p50", "p99", "control", "ratio", "target", "met"];

/// Renders a table as Markdown, without the columns that are empty in all of its rows.
pub(super) fn table(name: &str, figures: &Figures) -> Result<String> {
    let rows: Vec<[String; 8]> = rows_of(name, figures)?.into_iter().map(cells).collect();
    let columns: Vec<usize> = (0..HEADER.len()).filter(|column| rows.iter().any(|row| !row[*column].is_empty())).collect();

    let header: Vec<&str> = columns.iter().map(|column| HEADER[*column]).collect();
    let rows = rows.iter().map(|row| columns.iter().map(|column| row[*column].clone()).collect::<Vec<_>>());
    Ok(Table::new(&header, 0..0, rows).markdown())
}

/// Draws the times of a table beside their controls.
pub(super) fn plot(name: &str, figures: &Figures) -> Result<String> {
    let times = rows_of(name, figures)?.into_iter().filter(|row| row.unit == "us");
    let pairs: Vec<Pair> = times
        .filter_map(|row| Some(Pair { label: row.what.replace('`', ""), p50_us: row.p50, control_us: row.floor_p50? }))
        .collect();

    let provenance = report_of(figures, NAME)?.machine.provenance()?;
    Ok(page::described(&plots::pairs(&pairs)?, &provenance))
}

fn rows_of<'a>(name: &str, figures: &'a Figures) -> Result<Vec<&'a Row>> {
    let rows: Vec<&Row> = report_of(figures, NAME)?.results.iter().filter(|row| row.id == name).collect();
    ensure!(!rows.is_empty(), "docs/figures.json has no rows of the table {name:?}: run `make figures`");
    Ok(rows)
}

fn cells(row: &Row) -> [String; 8] {
    let verdict = match row.met {
        Some(true) => "yes",
        Some(false) => "**no**",
        None => "",
    };
    [
        row.what.clone(),
        row.n.to_string(),
        format_value(row.p50, &row.unit),
        format_value(row.p99, &row.unit),
        row.floor_p50.map(|control| format!("{}: {}", row.control, format_value(control, &row.unit))).unwrap_or_default(),
        row.ratio.map(|ratio| format!("{ratio:.2}x")).unwrap_or_default(),
        row.reach.clone(),
        verdict.to_owned(),
    ]
}
