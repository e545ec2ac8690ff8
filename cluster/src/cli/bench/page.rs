//! Writes the figures as a self-contained HTML page.

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use ::report::{Page, Table};
use maud::{Html, html};
use tempfile::NamedTempFile;

use super::error::BenchError;
use super::figure::{Figure, Report};
use super::picture::histogram;
use crate::cli::destination::Destination;
use crate::cli::error::CliError;
use crate::cli::output::time;

/// The destination of the page. It is opened before measuring, so that a bad path fails early.
pub(super) struct ReportFile {
    file: PathBuf,
    sink: Sink,
}

enum Sink {
    Stream(File),
    /// A temporary file, deleted if nothing is written, and the file that it will replace.
    Draft(NamedTempFile, PathBuf),
}

impl ReportFile {
    pub(super) fn create(file: &Path) -> Result<Self, CliError> {
        let failed = |source| BenchError::Report { file: file.to_owned(), source };
        if file.is_dir() {
            return Err(failed(std::io::ErrorKind::IsADirectory.into()).into());
        }
        let target = match Destination::of(file).map_err(failed)? {
            Destination::Stream(stream) => return Ok(Self { file: file.to_owned(), sink: Sink::Stream(stream) }),
            Destination::Path(target) => target,
        };
        let directory = target.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        // Request the usual mode for new files instead of the temporary file's 0600. The umask still applies.
        let draft = tempfile::Builder::new().permissions(Permissions::from_mode(0o666)).tempfile_in(directory);
        Ok(Self { file: file.to_owned(), sink: Sink::Draft(draft.map_err(failed)?, target) })
    }

    pub(super) fn write(self, report: &Report) -> Result<(), CliError> {
        let html = page(report).html();
        let written = match self.sink {
            Sink::Stream(mut stream) => stream.write_all(html.as_bytes()),
            Sink::Draft(mut draft, target) => {
                let written = draft.write_all(html.as_bytes());
                written.and_then(|()| draft.persist(target).map(drop).map_err(|error| error.error))
            }
        };
        written.map_err(|source| BenchError::Report { file: self.file, source })?;
        Ok(())
    }
}

fn page(report: &Report) -> Page {
    let Report { node, others, template, is_quick, took_ms, figures, left_out, .. } = report;
    let forked = template.as_ref().map_or_else(|| "the built-in probe guest".to_owned(), |name| format!("template {name}"));
    let names: Vec<&str> = [node].into_iter().chain(others).map(|host| host.name.as_str()).collect();
    let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(report.began_unix_ms));
    let quick = if *is_quick { " --quick" } else { "" };
    let mut page = Page::new(&format!("Fork latency on {}", names.join(", ")));
    page.text(&format!("Forks of {forked}, measured by farfork bench{quick} in {} on {date}.", time(took_ms * 1_000)));
    page.text(
        "Ratios compare medians of the same run. Histograms have a logarithmic scale; the bar with the median is highlighted in blue, \
         the bar with the 99th percentile in orange.",
    );
    page.block(html! { div.cards { @for figure in figures { (card(figure)) } } }, "");
    let staged: Vec<[String; 9]> = figures.iter().filter(|figure| !figure.stages.is_empty()).map(Figure::stage_cells).collect();
    if !staged.is_empty() {
        let header: Vec<&str> = ["medians"].into_iter().chain(MEANING.map(|(name, _)| name)).collect();
        page.heading("Forks by stage").table(&Table::new(&header, 1..header.len(), staged));
        page.text(&MEANING.map(|(name, meaning)| format!("{name}: {meaning}.")).join(" "));
    }
    page.heading("Nodes").text(&format!("{}, which received the requests", node.describe()));
    for other in others {
        page.text(&other.describe());
    }
    if !left_out.is_empty() {
        let rows = left_out.iter().map(|left_out| [left_out.what.clone(), left_out.why.clone()]);
        page.heading("Not measured").table(&Table::new(&["measurement", "reason"], 0..0, rows));
    }
    page
}

fn card(figure: &Figure) -> Html {
    html! {
        section {
            h2 { (figure.what) }
            @match (&figure.control, figure.ratio) {
                (Some(control), Some(_)) => {
                    div.ratio { (figure.times()) }
                    p.soft { "as long as " (control.what) " (" (time(control.p50_us)) ")" }
                }
                _ => div.ratio { (time(figure.p50_us)) }
            }
            (histogram(figure))
            p { "median " b { (time(figure.p50_us)) } ", p99 " b { (time(figure.p99_us)) } ", n " (figure.n) }
            p.soft { (figure.method) }
        }
    }
}

/// The meaning of each stage, in the order of [`Figure::stage_cells`].
const MEANING: [(&str, &str); 8] = [
    ("image", "the image is found, or opened from other nodes"),
    ("shell", "a worker process is taken from those kept ready, or built"),
    ("send", "the image is sent to the worker"),
    ("map", "the worker maps the image's memory"),
    ("restore", "registers and devices are restored"),
    ("run", "the guest runs its first instruction"),
    ("ready", "a Linux guest takes on its own identity"),
    ("answer", "the remainder, mostly request and response in transit"),
];
