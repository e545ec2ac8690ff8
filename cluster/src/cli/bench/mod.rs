//! `farfork bench`: measures a running cluster from a client's point of view.
//!
//! ```text
//!   setup: discovery ──▶ plan: printed first ──▶ measure ──▶ figure: with its control ──▶ table, JSON, page
//!                                                   │
//!                        forks, crowd, guests ──▶ session: sends requests, and removes what they created
//! ```

mod crowd;
mod error;
mod figure;
mod forks;
mod guests;
mod measure;
mod page;
mod picture;
mod plan;
mod samples;
mod session;
mod setup;
mod targets;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::Args;
use identity::clock::unix_ms;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use types::time::milliseconds;

use super::error::CliError;
use super::names::full_name;
use super::output::{Output, printable};
use super::progress::Progress;
use super::{Context, INTERRUPTED};
use error::BenchError;
use figure::Report;
use page::ReportFile;
use plan::Scale;
use session::Session;
use setup::Setup;

/// Measure how fast this cluster forks, on this node and on others
///
/// Uses the same API as any client, and builds nothing. Each figure has a control from the same run: a fork is compared with a
/// trivial request to the same node, and a fork on another node with a local one. Hosts differ, so ratios say more than times.
///
/// Without --template it forks a small guest that is built into farfork. With a Linux template it also measures programs
/// (`exec`) and a job. It first prints what it will do, and how much time and memory that may take. It removes everything that
/// it creates, also after Ctrl-C, and touches nothing else. Other work on the cluster continues and affects the figures.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork bench --quick                          # about a minute, on any cluster
  farfork bench --template python --report latency.html
  farfork bench --targets --report targets.html  # the manual's table, on this host
  farfork bench --on node-2 --on node-3
  farfork bench --output json | jq '.figures[] | {what, ratio, p50_us, p99_us}'

The exit code is 5 if a measurement failed or a resource could not be removed.")]
pub struct Arguments {
    /// The template to fork [default: the built-in probe guest]
    #[arg(long, value_name = "NAME", value_parser = full_name)]
    template: Option<String>,
    /// Another node to fork on: its name, its ID or the end of its ID; may be repeated [default: up to 4 nodes that are up]
    #[arg(long, value_name = "NODE")]
    on: Vec<String>,
    /// Measure rows X1 to X9 of the manual on this host instead of a cluster, with temporary nodes. Needs the package
    /// farfork-bench, an idle host with 24 GiB of memory, and about 15 minutes
    #[arg(long, conflicts_with_all = ["template", "on"])]
    targets: bool,
    /// Take fewer samples, on at most two other nodes
    #[arg(long)]
    quick: bool,
    /// Also write an HTML page with histograms to this file
    #[arg(long, value_name = "FILE.html")]
    report: Option<PathBuf>,
}

impl Arguments {
    /// With `--targets`, replaces this process. That needs no running node.
    pub(crate) fn hand_over(&self, output: Output) -> Result<(), CliError> {
        if self.targets { Err(targets::exec(self.quick, self.report.as_deref(), output)) } else { Ok(()) }
    }
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let page = arguments.report.as_deref().map(ReportFile::create).transpose()?;
    let mut session = Session::new(&context.client, interrupts()?);
    let measured = measured(&arguments, context.output, &mut session).await;
    let removed = session.remove_all().await;
    let report = match (measured, removed) {
        (Ok(report), removed) => {
            finish(&report, page, context)?;
            removed.map(|()| report)?
        }
        (Err(stopped), removed) if matches!(stopped.downcast_ref::<BenchError>(), Some(BenchError::Interrupted)) => {
            if let Err(error) = removed {
                // The interruption decides the exit code.
                let _ = error.report(context.output);
            }
            return Ok(ExitCode::from(INTERRUPTED));
        }
        (Err(error), removed) => {
            if let Err(left) = removed {
                // The first error decides the exit code.
                let _ = left.report(context.output);
            }
            return Err(error);
        }
    };
    Ok(if report.has_failures() { types::ExitCode::Partial } else { types::ExitCode::Ok }.into())
}

async fn measured(arguments: &Arguments, output: Output, session: &mut Session<'_>) -> Result<Report, CliError> {
    let Arguments { template, on, quick, .. } = arguments;
    let scale = if *quick { Scale::QUICK } else { Scale::FULL };
    let (began, began_at) = (Instant::now(), identity::clock::wall());
    let setup = Setup::inspect(session, template.as_deref(), on, scale.others).await?;
    if output == Output::Table {
        // With JSON output, stderr carries only errors.
        stderr_text!("{}", printable(&plan::describe(&setup, &scale)));
    }
    let progress = Progress::start("inspecting the cluster".to_owned());
    let (figures, left_out) = measure::all(session, &setup, &scale, &progress).await?;
    let Setup { here, others, template, .. } = setup;
    Ok(Report {
        node: here,
        others,
        template,
        is_quick: *quick,
        began_unix_ms: unix_ms(began_at),
        took_ms: milliseconds(began.elapsed()),
        figures,
        left_out,
    })
}

/// Prints the results, and writes the HTML page if one was requested.
fn finish(report: &Report, page: Option<ReportFile>, context: &Context) -> Result<(), CliError> {
    let raw = serde_json::to_vec(report).expect("the report serializes to JSON");
    context.output.answer(&raw, || report.to_table())?;
    if context.output == Output::Table {
        for left_out in &report.left_out {
            let remedy = left_out.error.as_ref().map_or_else(String::new, |error| format!("\n  try: {}", error.remedy));
            stderr_line!("{}", printable(&format!("not measured: {}: {}{remedy}", left_out.what, left_out.why)));
        }
    }
    page.map_or(Ok(()), |page| page.write(report))
}

/// Returns a flag that becomes true at the first SIGINT, SIGTERM or SIGHUP. A second signal exits the program at once.
fn interrupts() -> Result<watch::Receiver<bool>, CliError> {
    let stream = |kind| signal(kind).map_err(CliError::Runtime);
    let (mut interrupts, mut terminations) = (stream(SignalKind::interrupt())?, stream(SignalKind::terminate())?);
    let mut hangups = stream(SignalKind::hangup())?;
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        for is_second in [false, true] {
            tokio::select! {
                _ = interrupts.recv() => {}
                _ = terminations.recv() => {}
                _ = hangups.recv() => {}
            }
            if is_second {
                stderr_line!("interrupted again: machines and images may remain; check `farfork ls` and `farfork image ls`");
                std::process::exit(i32::from(INTERRUPTED));
            }
            stderr_line!("interrupted: cleaning up");
            sender.send_replace(true);
        }
    });
    Ok(receiver)
}
