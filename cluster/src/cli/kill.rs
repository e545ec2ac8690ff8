//! `farfork kill` and `rm`.

use std::process::ExitCode;

use clap::Args;
use control::state::Level;
use futures_util::StreamExt;

use super::Context;
use super::error::CliError;
use super::fork::finish_partial;
use super::names::machine;
use super::output::{one_line, short};
use super::progress::Progress;
use api::ErrorCode;
use api::client::ClientError;
use api::wire::{KillAnswer, KillRequest};

/// Maximum number of concurrent requests of `rm`.
const CONCURRENCY: usize = 16;

/// Kill machines, or all that are running
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork kill a3d9e37c 0b1f22d0
  farfork kill --all")]
#[command(group(clap::ArgGroup::new("which").required(true).args(["ids", "all"])))]
pub struct Arguments {
    /// Names or IDs of the machines
    #[arg(value_name = "MACHINE", value_parser = machine)]
    ids: Vec<String>,
    /// Kill all running machines
    #[arg(long)]
    all: bool,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { ids, all } = arguments;
    let progress = Progress::start("killing".to_owned());
    let answer = context.client.kill(&KillRequest { ids, all }).await?;
    drop(progress);
    let KillAnswer { killed, failures } = &answer.value;
    context.output.answer(&answer.raw, || killed.iter().map(|id| format!("{}\n", short(id.as_uuid()))).collect())?;
    Ok(finish_partial(killed.is_empty(), failures))
}

/// Remove machines: kill those that run, and delete those that are paused
///
/// Unlike `farfork kill`, it accepts a machine that has already exited.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  farfork rm a b\n  farfork rm $(farfork ls -q)")]
pub struct RemoveArguments {
    /// Names or IDs of the machines
    #[arg(value_name = "MACHINE", value_parser = machine, required = true)]
    ids: Vec<String>,
    /// Ignore machines that do not exist
    #[arg(short, long)]
    force: bool,
}

pub(crate) async fn remove(RemoveArguments { ids, force }: RemoveArguments, context: &Context) -> Result<ExitCode, CliError> {
    let harmless: &[ErrorCode] = if force { &[ErrorCode::Ended, ErrorCode::UnknownMachine] } else { &[ErrorCode::Ended] };
    // One request each, because a batch that kills nothing reports only its first failure.
    let kill = async |given: String| (context.client.kill(&KillRequest { ids: vec![given.clone()], all: false }).await, given);
    let outcomes: Vec<_> = futures_util::stream::iter(ids).map(kill).buffered(CONCURRENCY).collect().await;
    let (mut answer, mut removed) = (KillAnswer { killed: Vec::new(), failures: Vec::new() }, String::new());
    let is_unknown = |error: &ClientError| error.body().is_one_of(&[ErrorCode::UnknownMachine]);
    if outcomes.iter().any(|(outcome, _)| outcome.as_ref().is_err_and(is_unknown)) {
        warn_of_lost_nodes(context).await;
    }

    for (outcome, given) in outcomes {
        match outcome {
            Ok(killed) => answer.killed.extend(killed.value.killed),
            Err(error) if error.body().is_one_of(harmless) => {}
            Err(error @ ClientError::Refused { .. }) => {
                answer.failures.push(error.body().of(given));
                continue;
            }
            Err(error) => return Err(error.into()),
        }
        removed.push_str(&format!("{given}\n"));
    }
    let none_done = removed.is_empty();
    context.output.answer(&serde_json::to_vec(&answer).expect("the value serializes to JSON"), || removed)?;
    Ok(finish_partial(none_done, &answer.failures))
}

/// Warns that a machine which no node knows may be on the disk of one that is down.
async fn warn_of_lost_nodes(context: &Context) {
    // Only admins of all tenants may list the nodes, and a denied request would be written to the audit log.
    let Ok(caller) = context.client.whoami().await else { return };
    if caller.value.level != Level::Admin || caller.value.tenant.is_some() {
        return;
    }

    let Ok(cluster) = context.client.cluster(true).await else { return };
    for node in cluster.value.nodes.iter().filter(|node| node.life == "lost") {
        stderr_line!(
            "warning: node {} is down; a machine that it has saved in a stop resumes when it is back",
            one_line(&node.name)
        );
    }
}
