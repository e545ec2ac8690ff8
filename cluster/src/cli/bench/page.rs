//! The figures as one page of HTML, which needs nothing from elsewhere.

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use maud::{DOCTYPE, Markup, PreEscaped, html};
use tempfile::NamedTempFile;

use super::error::BenchError;
use super::figure::{Figure, Report};
use super::ground::Host;
use super::picture::histogram;
use crate::cli::destination::Destination;
use crate::cli::error::CliError;
use crate::cli::output::time;

const STYLE: &str = "\
:root{color-scheme:light dark;--text:#1f2937;--soft:#4b5563;--line:#d1d5db;--back:#fff;--card:#f9fafb;--bar:#93b4f0;\
--p50:#1d4ed8;--p99:#b45309}@media(prefers-color-scheme:dark){:root{--text:#e5e7eb;--soft:#9ca3af;--line:#374151;\
--back:#111827;--card:#1f2937;--bar:#3b5998;--p50:#93c5fd;--p99:#f59e0b}}*{box-sizing:border-box}\
body{font:16px/1.5 system-ui,sans-serif;max-width:76rem;margin:0 auto;padding:1.5rem 1rem;color:var(--text);\
background:var(--back)}h1{font-size:1.6rem;line-height:1.25;margin:0 0 .5rem}h2{font-size:1.15rem;margin:2rem 0 .5rem}\
p{margin:.5rem 0}.soft{color:var(--soft)}.cards{display:grid;\
grid-template-columns:repeat(auto-fill,minmax(min(100%,21rem),1fr));gap:1rem;margin:1.5rem 0}.card{background:var(--card);\
border:1px solid var(--line);border-radius:.5rem;padding:1rem;min-width:0}.card h2{margin:0;font-size:1rem}\
.card h2:first-letter{text-transform:uppercase}.ratio{font-size:2rem;line-height:1.2;font-weight:650;\
font-variant-numeric:tabular-nums}.card p{font-size:.875rem}svg{display:block;width:100%;height:auto;margin:.75rem 0}\
svg text{font-size:12px;fill:var(--soft)}.bar{fill:var(--bar)}.p50{fill:var(--p50)}.p99{fill:var(--p99)}\
.axis{stroke:var(--line)}b.p50{color:var(--p50)}b.p99{color:var(--p99)}.wide{overflow-x:auto}\
table{border-collapse:collapse;font-size:.875rem}th,td{padding:.3rem .75rem .3rem 0;border-bottom:1px solid var(--line);\
text-align:left;white-space:nowrap}td.n,th.n{text-align:right;font-variant-numeric:tabular-nums}";

/// A page that is to be written: its place is taken before anything is measured for it.
pub(super) struct Page {
    file: PathBuf,
    sink: Sink,
}

enum Sink {
    Stream(File),
    /// A draft that is gone if nothing is written, and the file beside it that it replaces.
    Draft(NamedTempFile, PathBuf),
}

impl Page {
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
        // As other new files, within what the user's umask allows.
        let draft = tempfile::Builder::new().permissions(Permissions::from_mode(0o666)).tempfile_in(directory);
        Ok(Self { file: file.to_owned(), sink: Sink::Draft(draft.map_err(failed)?, target) })
    }

    pub(super) fn write(self, report: &Report) -> Result<(), CliError> {
        let html = page(report).into_string();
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

fn page(report: &Report) -> Markup {
    let Report { node, others, template, is_quick, took_ms, figures, left_out, .. } = report;
    let forked = template.as_ref().map_or_else(|| "the built-in probe guest".to_owned(), |name| format!("template {name}"));
    let names: Vec<&str> = [node].into_iter().chain(others).map(|host| host.name.as_str()).collect();
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { "farfork bench: " (node.name) }
                style { (PreEscaped(STYLE)) }
            }
            body {
                h1 { "Latency of forks on " (names.join(", ")) }
                p {
                    "Forks of " (forked) ", measured by " code { "farfork bench" } " in " (time(took_ms * 1_000))
                    @if *is_quick { ", with few samples (" code { "--quick" } ")" }
                    " on " (httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(report.began_unix_ms))) "."
                }
                p.soft {
                    "Ratios compare medians of the same run. Histograms have a logarithmic scale; in them are the bar of the "
                    b.p50 { "median" } " and that of the " b.p99 { "99th percentile" } "."
                }
                div.cards { @for figure in figures { (card(figure)) } }
                @if figures.iter().any(|figure| !figure.stages.is_empty()) { (stages(figures)) }
                h2 { "Nodes" }
                (hosts(node, others))
                @if !left_out.is_empty() {
                    h2 { "Not measured" }
                    ul { @for left_out in left_out { li { (left_out.what) ": " (left_out.why) } } }
                }
            }
        }
    }
}

fn card(figure: &Figure) -> Markup {
    html! {
        section.card {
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

/// What each stage is, in the order of the figures.
const MEANING: [(&str, &str); 8] = [
    ("image", "the image is found, or opened from other nodes"),
    ("shell", "a worker process is taken from those kept ready, or built"),
    ("send", "it is sent the image"),
    ("map", "it maps the image's memory"),
    ("restore", "registers and devices are restored"),
    ("run", "the guest runs its first instruction"),
    ("ready", "a Linux guest takes on its own identity"),
    ("answer", "all else: the way of the request and of its answer"),
];

fn stages(figures: &[Figure]) -> Markup {
    let of =
        |figure: &Figure, name: &str| figure.stages.iter().find(|stage| stage.name == name).map(|stage| time(stage.p50_us));
    html! {
        h2 { "Forks by stage" }
        div.wide {
            table {
                tr { th { "medians" } @for (name, _) in MEANING { th.n { (name) } } }
                @for figure in figures.iter().filter(|figure| !figure.stages.is_empty()) {
                    tr {
                        td { (figure.what) }
                        @for (name, _) in MEANING { td.n { (of(figure, name).unwrap_or_else(|| "-".to_owned())) } }
                    }
                }
            }
        }
        p.soft { @for (name, meaning) in MEANING { b { (name) } ": " (meaning) ". " } }
    }
}

fn hosts(node: &Host, others: &[Host]) -> Markup {
    html! {
        ul {
            li { (node.in_words()) ", which was asked" }
            @for other in others { li { (other.in_words()) } }
        }
    }
}
