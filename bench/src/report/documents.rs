//! `bench documents`: generates the manual's tables and plots from `docs/figures.json`. A test fails if they are stale.
//!
//! Generated text stands between two HTML comments:
//!
//! ```text
//! <!-- figures jobs -->      the rows of `make figures` that belong to this table
//! <!-- /figures -->
//! <!-- run current -->       the commit, date and host of this benchmark's recorded run
//! <!-- /run -->
//! <!-- table peers -->       the rows of other benchmarks that bench/tables.toml selects for this table
//! <!-- /table -->
//! ```

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{Figures, Report, current, page, report_of, tables};

/// Path of the checked-in file that holds the results.
const FIGURES: &str = "docs/figures.json";
const DOCUMENTS: [&str; 3] = ["README.md", "docs/performance/results.md", "docs/performance/kvm.md"];

/// Regenerates the documents. Before that, `from` replaces the recorded benchmarks with those that `bench report` has
/// processed in that directory, and `with` records the benchmark that wrote that file.
pub(crate) fn run(root: &Path, from: Option<&Path>, with: Option<&Path>) -> Result<()> {
    let mut figures = read(&root.join(FIGURES))?;
    if let Some(directory) = from {
        let mut reports = read(&directory.join("figures.json"))?;
        reports.retain(|bench, _| figures.contains_key(bench));
        figures.extend(reports);
    }
    if let Some(file) = with {
        record(&mut figures, file)?;
    }

    let mut files = vec![(FIGURES.to_owned(), page::figures_json(&figures)?)];
    for document in DOCUMENTS {
        let text = rewritten(&read_text(&root.join(document))?, &figures).with_context(|| document.to_owned())?;
        files.push((document.to_owned(), text));
    }
    for table in current::PLOTS {
        files.push((plot_path(table), current::plot(table, &figures)?));
    }

    // Write only after everything has rendered, so that an error cannot leave figures of two runs mixed.
    for (name, text) in files {
        let path = root.join(&name);
        std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
        println!("{name}");
    }
    Ok(())
}

fn record(figures: &mut Figures, file: &Path) -> Result<()> {
    let bench = file.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
    let is_known = bench == current::NAME || page::is_bench(bench);
    ensure!(is_known, "{} is not named after a benchmark, such as workers.json", file.display());

    let mut report = Report::read(file)?;
    report.samples.clear();
    figures.insert(bench.to_owned(), report);
    Ok(())
}

fn read(path: &Path) -> Result<Figures> {
    let text = read_text(path)?;
    serde_json::from_str(&text).with_context(|| format!("{} is not a valid figures file of `bench report`", path.display()))
}

fn read_text(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
}

fn plot_path(table: &str) -> String {
    format!("docs/performance/{table}.svg")
}

/// Returns the text with all its generated parts up to date.
fn rewritten(text: &str, figures: &Figures) -> Result<String> {
    let text = between(text, "figures", |name| current::table(name, figures))?;
    let text = between(&text, "table", |name| tables::render(name, figures))?;
    between(&text, "run", |bench| Ok(format!("Measured {}.\n", report_of(figures, bench)?.machine.provenance()?)))
}

/// Replaces the text between each pair of markers of one kind with the result of `by`, which receives the marker's argument.
fn between(text: &str, kind: &str, by: impl Fn(&str) -> Result<String>) -> Result<String> {
    let opens = format!("<!-- {kind} ");
    let closes = format!("<!-- /{kind} -->");

    let mut written = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once(&opens) {
        let (mark, after) = after.split_once(" -->").with_context(|| format!("the marker {opens:?} is not closed"))?;
        let (old, after) = after.split_once(&closes).with_context(|| format!("\"{opens}{mark} -->\" has no {closes:?}"))?;
        ensure!(!old.contains(&opens), "\"{opens}{mark} -->\" has no {closes:?} before the next one");

        write!(written, "{before}{opens}{mark} -->\n\n{}\n{closes}", by(mark)?)?;
        rest = after;
    }
    Ok(written + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root() -> &'static Path {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
    }

    #[test]
    fn documents_match_the_recorded_figures() {
        let figures = read(&root().join(FIGURES)).unwrap();
        for document in DOCUMENTS {
            let text = read_text(&root().join(document)).unwrap();
            let written = rewritten(&text, &figures).unwrap();
            assert!(written == text, "tables in {document} differ from {FIGURES}: run `bench documents`");
        }

        // The position of a dot may differ by a pixel between hosts, so plots are compared by the run that they name.
        let provenance = figures[current::NAME].machine.provenance().unwrap();
        for path in current::PLOTS.map(plot_path) {
            let is_current = read_text(&root().join(&path)).unwrap().contains(&page::description(&provenance));
            assert!(is_current, "{path} and {FIGURES} are from different runs: run `bench documents`");
        }
    }

    #[test]
    fn marked_parts_are_regenerated() {
        let figures = read(&root().join(FIGURES)).unwrap();
        for (kind, name, expected) in
            [("figures", "jobs", "HumanEval"), ("table", "peers", "Firecracker"), ("run", "kvm", "commit")]
        {
            let stale = format!("Before.\n<!-- {kind} {name} -->\nSTALE\n<!-- /{kind} -->\nAfter.\n");
            let written = rewritten(&stale, &figures).unwrap();
            assert!(written.contains(expected) && !written.contains("STALE"), "{written}");
            assert!(written.starts_with("Before.\n") && written.ends_with(" -->\nAfter.\n"), "{written}");
            assert_eq!(rewritten(&written, &figures).unwrap(), written);

            let mut without_rows = read(&root().join(FIGURES)).unwrap();
            without_rows.values_mut().for_each(|report| report.results.clear());
            assert_eq!(rewritten(&written, &without_rows).is_err(), kind != "run", "{kind}");
            assert!(rewritten(&written, &Figures::new()).is_err(), "{kind}");
        }
    }

    #[test]
    fn invalid_markers_are_rejected() {
        let figures = read(&root().join(FIGURES)).unwrap();
        for bad in [
            "<!-- table unknown -->x<!-- /table -->",
            "<!-- table peers -->x",
            "<!-- figures unknown -->x<!-- /figures -->",
            "<!-- figures jobs -->x<!-- figures forks -->x<!-- /figures -->",
            "<!-- run unknown -->x<!-- /run -->",
        ] {
            assert!(rewritten(bad, &figures).is_err(), "{bad}");
        }
    }
}
