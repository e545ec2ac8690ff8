//! `farfork bench`: how fast a running cluster is, as its users see it.
//!
//! ```text
//!  ground: what there is ──▶ plan: said before it begins ──▶ measure ──▶ figure: beside its control ──▶ table, JSON, page
//!                                                              │
//!                            forks, crowd, guests ──▶ made: asks, and removes in the end all that was made
//! ```

mod crowd;
mod error;
mod figure;
mod forks;
mod ground;
mod guests;
mod made;
mod measure;
mod page;
mod picture;
mod plan;
mod samples;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::error::CliError;
use super::names::full_name;
use super::output::{Output, printable};
use super::progress::Progress;
use super::{Context, INTERRUPTED};
use error::BenchError;
use figure::Report;
use ground::Ground;
use made::Made;
use page::ReportFile;
use plan::Scale;

/// Measure how fast this cluster forks, here and on other nodes
///
/// Asks as any client does, and builds nothing. Each figure stands beside its control of the same run: a fork beside a trivial
/// request to the same node, a fork on another node beside one here. Ratios say more than times, since hosts differ.
///
/// Without --template it forks a small guest that is built into farfork. With a Linux template it also measures programs
/// (`exec`) and a job. It says first what it will do, and how long and how much memory that may take. All that it makes is
/// removed in the end, also after Ctrl-C; nothing else is touched. Other work on the cluster goes on, and is felt in the
/// figures.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork bench --quick                          # a minute or so, on any cluster
  farfork bench --template python --report latency.html
  farfork bench --on node-2 --on node-3
  farfork bench --output json | jq '.figures[] | {what, ratio, p50_us, p99_us}'

The exit code is 5 if some of it could not be measured, or not be removed.")]
pub struct Arguments {
    /// The template to fork [default: the built-in probe guest]
    #[arg(long, value_name = "NAME", value_parser = full_name)]
    template: Option<String>,
    /// Another node to fork on: its name, its id or the end of its id; may be given several times [default: up to 4 that are
    /// up]
    #[arg(long, value_name = "NODE")]
    on: Vec<String>,
    /// Take fewer samples, of two other nodes at most
    #[arg(long)]
    quick: bool,
    /// Write a page with histograms there, too
    #[arg(long, value_name = "FILE.html")]
    report: Option<PathBuf>,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let page = arguments.report.as_deref().map(ReportFile::create).transpose()?;
    let mut made = Made::new(&context.client, interrupts()?);
    let measured = measured(&arguments, context.output, &mut made).await;
    let removed = made.remove_all().await;
    let report = match (measured, removed) {
        (Ok(report), removed) => {
            finish(&report, page, context)?;
            removed.map(|()| report)?
        }
        (Err(stopped), removed) if matches!(stopped.downcast_ref::<BenchError>(), Some(BenchError::Interrupted)) => {
            if let Err(error) = removed {
                error.report(context.output);
            }
            return Ok(ExitCode::from(INTERRUPTED));
        }
        (Err(error), removed) => {
            if let Err(left) = removed {
                left.report(context.output);
            }
            return Err(error);
        }
    };
    Ok(if report.has_failures() { types::ExitCode::Partial } else { types::ExitCode::Ok }.into())
}

async fn measured(arguments: &Arguments, output: Output, made: &mut Made<'_>) -> Result<Report, CliError> {
    let Arguments { template, on, quick, .. } = arguments;
    let scale = if *quick { Scale::QUICK } else { Scale::FULL };
    let (began, began_at) = (Instant::now(), identity::clock::wall());
    let ground = Ground::look(made, template.as_deref(), on, scale.others).await?;
    if output == Output::Table {
        // Programs find nothing but an error on stderr.
        eprint!("{}", printable(&plan::in_words(&ground, &scale)));
    }
    let progress = Progress::start("looking".to_owned());
    let (figures, left_out) = measure::all(made, &ground, &scale, &progress).await?;
    let Ground { here, others, template, .. } = ground;
    Ok(Report {
        node: here,
        others,
        template,
        is_quick: *quick,
        began_unix_ms: samples::ms(began_at.duration_since(std::time::UNIX_EPOCH).unwrap_or_default()),
        took_ms: samples::ms(began.elapsed()),
        figures,
        left_out,
    })
}

/// Prints what was measured, and writes the page.
fn finish(report: &Report, page: Option<ReportFile>, context: &Context) -> Result<(), CliError> {
    let raw = serde_json::to_vec(report).expect("plain data");
    context.output.answer(&raw, || report.for_people())?;
    if context.output == Output::Table {
        for left_out in &report.left_out {
            let remedy = left_out.error.as_ref().map_or_else(String::new, |error| format!("\n  try: {}", error.remedy));
            eprintln!("{}", printable(&format!("not measured: {}: {}{remedy}", left_out.what, left_out.why)));
        }
    }
    page.map_or(Ok(()), |page| page.write(report))
}

/// Becomes true at the first signal to end. The second one ends the program at once.
fn interrupts() -> Result<watch::Receiver<bool>, CliError> {
    let stream = |kind| signal(kind).map_err(CliError::Runtime);
    let (mut interrupts, mut ends) = (stream(SignalKind::interrupt())?, stream(SignalKind::terminate())?);
    let mut hangups = stream(SignalKind::hangup())?;
    let (say, hear) = watch::channel(false);
    tokio::spawn(async move {
        for is_second in [false, true] {
            tokio::select! {
                _ = interrupts.recv() => {}
                _ = ends.recv() => {}
                _ = hangups.recv() => {}
            }
            if is_second {
                eprintln!("interrupted again: what was made may be left, see `farfork ls` and `farfork image ls`");
                std::process::exit(i32::from(INTERRUPTED));
            }
            eprintln!("interrupted: removes what was made");
            say.send_replace(true);
        }
    });
    Ok(hear)
}
