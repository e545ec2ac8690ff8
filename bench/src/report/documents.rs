//! `bench documents`: generates the tables of figures in the documents from `docs/figures.json`. A test fails if a table is stale.
//!
//! Each table stands between two HTML comments:
//!
//! ```text
//! <!-- table clusters -->              the summary table of that name in bench/tables.toml
//! <!-- /table -->
//! <!-- figures cluster C1 C2 -->       the rows of a benchmark that have these IDs and a target
//! <!-- /figures -->
//! <!-- figures cluster all C1 -->      also the rows without a target
//! <!-- /figures -->
//! ```

use std::fmt::Write as _;
use std::path::Path;

use ::report::Table;
use anyhow::{Context, Result, ensure};

use super::{Figures, HEADER, Report, Row, page, report_of, tables};

/// Path of the checked-in file that holds the results of all benchmarks.
const FIGURES: &str = "docs/figures.json";
/// Path of the checked-in chart of fork times.
const PICTURE: &str = "docs/forks.svg";
const DOCUMENTS: [&str; 3] = ["README.md", "docs/performance.md", "docs/performance/results.md"];

fn read(path: &Path) -> Result<Figures> {
    let bytes = std::fs::read(path).with_context(|| format!("reading {}", path.display()))?;
    serde_json::from_slice(&bytes).with_context(|| format!("{} is not a valid figures file of `bench report`", path.display()))
}

/// Regenerates the tables in the documents. `from` first replaces the whole record with the output of `bench report` in that
/// directory. `with` first replaces only the benchmark that wrote that file.
pub(crate) fn run(root: &Path, from: Option<&Path>, with: Option<&Path>) -> Result<()> {
    let read_text = |path: &Path| std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()));
    let mut all = Vec::new();
    let figures = match from {
        None => {
            let mut figures = read(&root.join(FIGURES))?;
            if let Some(with) = with {
                let picture = read_text(&root.join(PICTURE))?;
                let before = page::description(&page::commits(&figures));
                let bench =
                    with.file_stem().and_then(|name| name.to_str()).context("the file must be named after its benchmark")?;
                ensure!(page::is_bench(bench), "{} is not named after a benchmark, such as first-output.json", with.display());
                let mut report = Report::read(with)?;
                report.samples.clear();
                figures.insert(bench.to_owned(), report);
                let picture = picture.replace(&before, &page::description(&page::commits(&figures)));
                all.extend([(FIGURES, page::figures_json(&figures)?), (PICTURE, picture)]);
            }
            figures
        }
        Some(from) => {
            let figures = read(&from.join("figures.json"))?;
            let (picture, described) = (read_text(&from.join("forks.svg"))?, page::description(&page::commits(&figures)));
            ensure!(picture.contains(&described), "forks.svg and figures.json are from different runs; expected {described:?}");
            all.extend([(FIGURES, read_text(&from.join("figures.json"))?), (PICTURE, picture)]);
            figures
        }
    };
    for document in DOCUMENTS {
        let text = read_text(&root.join(document))?;
        all.push((document, rewritten(&text, &figures).with_context(|| document.to_owned())?));
    }
    // Write only after everything has rendered, so that an error cannot leave figures of two runs mixed.
    for (name, text) in all {
        let path = root.join(name);
        std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
        println!("{name}");
    }
    Ok(())
}

/// Returns the text with all its tables regenerated.
fn rewritten(text: &str, figures: &Figures) -> Result<String> {
    let text = between(text, "<!-- figures ", "<!-- /figures -->", |mark| Ok(format!("\n{}", table(mark, figures)?)))?;
    between(&text, "<!-- table ", "<!-- /table -->", |name| Ok(format!("\n{}", tables::render(name, figures)?)))
}

/// Replaces the text between each pair of markers with the result of `by`, which receives the opening marker's argument.
fn between(text: &str, opens: &str, closes: &str, by: impl Fn(&str) -> Result<String>) -> Result<String> {
    let (mut written, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once(opens) {
        let (mark, after) = after.split_once(" -->").with_context(|| format!("the marker {opens:?} is not closed"))?;
        let (old, after) = after.split_once(closes).with_context(|| format!("\"{opens}{mark} -->\" has no {closes:?}"))?;
        ensure!(!old.contains(opens), "\"{opens}{mark} -->\" has no {closes:?} before the next one");
        write!(written, "{before}{opens}{mark} -->{}{closes}", by(mark)?)?;
        rest = after;
    }
    Ok(written + rest)
}

fn table(mark: &str, figures: &Figures) -> Result<String> {
    let (bench, ids) = mark.split_once(' ').with_context(|| format!("\"figures {mark}\" names no rows"))?;
    let (all, ids) = ids.strip_prefix("all ").map_or((false, ids), |ids| (true, ids));
    let ids: Vec<&str> = ids.split(' ').collect();
    if page::is_bench(bench) && !figures.contains_key(bench) {
        return Ok(format!("\nNo run of `bench {bench}` is recorded.\n\n"));
    }
    let report = report_of(figures, bench)?;
    let wanted = |row: &&Row| ids.contains(&row.id.as_str()) && (all || row.met.is_some() || !row.reach.is_empty());
    let rows: Vec<&Row> = report.results.iter().filter(wanted).collect();
    for id in &ids {
        let is_left_out = report.left_out.contains(*id);
        ensure!(is_left_out || rows.iter().any(|row| row.id == *id), "bench {bench} has no row {id} with a target");
    }
    let table = Table::new(&HEADER, 2..7, rows.into_iter().map(Row::cells));
    let mut text = format!("\n`bench {bench}` {}:\n\n{}", report.machine.provenance()?, table.markdown());
    for note in report.notes.iter().filter(|note| ids.iter().any(|id| note.split([' ', ',', ':']).any(|word| word == *id))) {
        write!(text, "\n{note}\n")?;
    }
    text.push('\n');
    Ok(text)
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
            let text = std::fs::read_to_string(root().join(document)).unwrap();
            let written = rewritten(&text, &figures).unwrap();
            assert!(written == text, "tables in {document} differ from {FIGURES}: run `bench documents`");
        }
        let picture = std::fs::read_to_string(root().join(PICTURE)).unwrap();
        let described = page::description(&page::commits(&figures));
        assert!(picture.contains(&described), "{PICTURE} and {FIGURES} are from different runs; expected {described:?}");
    }

    #[test]
    fn tables_are_regenerated_and_invalid_markers_are_rejected() {
        let figures = read(&root().join(FIGURES)).unwrap();
        let written = rewritten("Before.\n<!-- table clusters -->\nSTALE\n<!-- /table -->\nAfter.\n", &figures).unwrap();
        assert!(written.contains("| C1 |") && !written.contains("STALE"), "{written}");
        assert!(written.starts_with("Before.\n") && written.ends_with("<!-- /table -->\nAfter.\n"), "{written}");
        assert_eq!(rewritten(&written, &figures).unwrap(), written);
        assert!(rewritten(&written, &Figures::new()).is_err(), "the benchmark is not recorded");
        let mut without_row = read(&root().join(FIGURES)).unwrap();
        without_row.get_mut("cluster").unwrap().results.retain(|row| row.id != "C1");
        assert!(rewritten(&written, &without_row).is_err(), "the row is not recorded");
        let table = rewritten("<!-- figures cluster C1 -->\nold\n<!-- /figures -->\n", &figures).unwrap();
        assert!(table.contains("| C1 |") && !table.contains("old") && !table.contains("| C2 |"), "{table}");
        let unrecorded = rewritten(&table, &Figures::new()).unwrap();
        assert!(unrecorded.contains("No run of `bench cluster`") && !unrecorded.contains("| C1 |"), "{unrecorded}");
        for bad in [
            "<!-- table unknown -->x<!-- /table -->",
            "<!-- table clusters -->x",
            "<!-- figures nowhere C1 -->x<!-- /figures -->",
            "<!-- figures cluster C99 -->x<!-- /figures -->",
            "<!-- figures cluster -->x<!-- /figures -->",
        ] {
            assert!(rewritten(bad, &figures).is_err(), "{bad}");
        }
    }
}
