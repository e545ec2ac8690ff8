//! `farfork top`.
//!
//! ```text
//!  poll: requests ──▶ snapshot: values and rates ──▶ draw: one frame ──▶ screen, or stdout with --once
//! ```

mod draw;
mod poll;
mod screen;
mod snapshot;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::Context;
use super::error::CliError;
use super::gaps::Gaps;
use super::output::Output;
use snapshot::Snapshot;

/// Interval between rounds of requests.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Watch nodes, templates and jobs on a full screen
///
/// For each host: machines and memory in use, out of its capacity; forks per second; image bytes received per second; and
/// remote images that are settled + still arriving. HOLDERS of a template are the nodes with its complete image + those with
/// part of it. A star marks the leader. `q` quits; tab and the arrow keys select.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork top
  farfork top --once                     # plain tables after one second, since rates need two samples
  farfork top --once --output json | jq '.hosts[] | {name, forks_per_s}'")]
pub struct Arguments {
    /// Print the tables once and exit
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    if arguments.once {
        return once(context).await;
    }

    let usage = |message: &str| CliError::Usage { message: message.to_owned(), remedy: "add --once".to_owned() };
    if context.output == Output::Json {
        return Err(usage("the full-screen view has no JSON output"));
    }
    if !screen::is_available() {
        return Err(usage("stdin and stdout must be a terminal"));
    }
    screen::run(&context.client).await?;
    Ok(types::ExitCode::Ok.into())
}

async fn once(context: &Context) -> Result<ExitCode, CliError> {
    let before = poll::poll(&context.client).await?;
    tokio::time::sleep(POLL_INTERVAL).await;
    let snapshot = Snapshot::of(&poll::poll(&context.client).await?, Some(&before));
    let raw = serde_json::to_vec(&snapshot).expect("the value serializes to JSON");
    context.output.answer(&raw, || draw::tables(&snapshot))?;

    let mut gaps = Gaps::default();
    for trouble in snapshot.troubles {
        gaps.add(trouble);
    }
    Ok(gaps.report())
}
