//! `farfork kill` and `rm`.

use std::num::NonZeroU32;
use std::process::ExitCode;

use api::wire::ErrorBody;
use clap::Args;
use futures_util::StreamExt;

use super::Context;
use super::error::CliError;
use super::fork::finish_partial;
use super::names::machine;
use super::node_names::NodeNames;
use super::output::short;
use super::progress::Progress;
use api::ErrorCode;
use api::client::ClientError;
use api::wire::{KillAnswer, KillRequest, MachinesQuery};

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
/// Unlike `farfork kill`, it accepts a machine that has already exited. While a node is lost, a machine that no other node has is an
/// error even with --force, because that node may bring it back.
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
    let has_unknown = outcomes.iter().any(|(outcome, _)| outcome.as_ref().is_err_and(is_unknown));
    let lost_node = if has_unknown { lost_node(context).await } else { None };
    for (outcome, given) in outcomes {
        match outcome {
            Ok(killed) => answer.killed.extend(killed.value.killed),
            Err(error)
                if is_unknown(&error)
                    && let Some(node) = &lost_node =>
            {
                let message =
                    format!("machine {given} is on no node that is up, but node {node} is down and may bring it back");
                let remedy = "repeat the command once that node is back, or has been removed with `farfork node rm`";
                answer.failures.push(ErrorBody::new(ErrorCode::Unreachable.as_str(), message, remedy).of(given));
                continue;
            }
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
    let exit_code = finish_partial(none_done, &answer.failures);

    let is_unreachable = answer.failures.iter().any(|failure| failure.code == ErrorCode::Unreachable.as_str());
    Ok(if none_done && is_unreachable { types::ExitCode::Unreachable.into() } else { exit_code })
}

/// Returns the name of a node that is lost. A machine that no other node knows may be on its disk, or run there behind a partition.
async fn lost_node(context: &Context) -> Option<String> {
    let query = MachinesQuery { limit: Some(NonZeroU32::MIN), ..MachinesQuery::default() };
    let node = *context.client.list_machines(&query).await.ok()?.value.lost.first()?;
    Some(NodeNames::resolve(context, std::iter::once(Some(node))).await.get(Some(node)))
}
