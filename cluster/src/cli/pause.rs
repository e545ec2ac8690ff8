//! `farfork pause`, `resume` and `snapshot`, and the list of paused machines.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use api::wire::{NameRequest, ResumeRequest, Resumed, Template};
use clap::Args;
use types::Name;

use super::error::CliError;
use super::lifetime::milliseconds;
use super::names::id;
use super::output::{Output, short, table};
use super::progress::Progress;
use super::{Context, size};

/// Pause a machine: stop it, save it on two nodes, and free its memory
///
/// It stays until it is resumed, or killed by its id, also if a node is lost or all of them start again. `farfork ls --paused` lists
/// such machines. This needs a cluster, which may be of one node.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork pause a3d9e37c")]
pub struct PauseArguments {
    /// Id of the machine, or its last 4 or more digits
    #[arg(value_name = "ID", value_parser = id)]
    id: String,
}

/// Resume a paused machine: it goes on where it was, under the id that it had
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork resume a3d9e37c
  farfork resume a3d9e37c --on node-3 --lifetime 10m")]
pub struct ResumeArguments {
    /// Id of the machine, or its last 4 or more digits
    #[arg(value_name = "ID", value_parser = id)]
    id: String,
    /// The node to run it on [default: one that has a copy, or else any that has room]
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    /// Its lifetime from now on [default: the one that it was given last]
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    lifetime: Option<Duration>,
}

/// Make a template of a running machine as it is at this moment; it runs on
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork snapshot a3d9e37c checkpoint && farfork fork checkpoint")]
pub struct SnapshotArguments {
    /// Id of the machine, or its last 4 or more digits
    #[arg(value_name = "ID", value_parser = id)]
    id: String,
    /// The name of the template
    #[arg(value_parser = Name::parse)]
    name: Name,
}

pub(crate) async fn pause(PauseArguments { id }: PauseArguments, context: &Context) -> Result<ExitCode, CliError> {
    let progress = Progress::start(format!("pausing {id}"));
    let answer = context.client.pause(&id).await?;
    drop(progress);
    let disks = if answer.value.copies.len() == 1 { "the disk of one node" } else { "the disks of two nodes" };
    context.output.answer(&answer.raw, || format!("{} is paused, on {disks}\n", short(answer.value.id.as_uuid())))?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn resume(arguments: ResumeArguments, context: &Context) -> Result<ExitCode, CliError> {
    let ResumeArguments { id, on, lifetime } = arguments;
    let progress = Progress::start(format!("resuming {id}"));
    let request = ResumeRequest { on, lifetime_ms: lifetime.map(milliseconds) };
    let answer = context.client.resume(&id, &request).await?;
    drop(progress);
    let Resumed { id, node } = answer.value;
    context.output.answer(&answer.raw, || format!("{} runs on node {}\n", short(id.as_uuid()), short(node.as_uuid())))?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn snapshot(arguments: SnapshotArguments, context: &Context) -> Result<ExitCode, CliError> {
    let progress = Progress::start(format!("saving {}", arguments.id));
    let answer = context.client.snapshot(&arguments.id, &NameRequest { name: arguments.name.to_string() }).await?;
    drop(progress);
    let Template { name, file_bytes, node, .. } = &answer.value;
    context.output.answer(&answer.raw, || format!("{name} {}\n", size::bytes(file_bytes.unwrap_or(0))))?;
    if let Some(node) = node.as_ref().filter(|_| context.output == Output::Table && std::io::stderr().is_terminal()) {
        eprintln!("it is on the disk of {node} only; back it up with: farfork template export {name} FILE");
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn list(context: &Context) -> Result<ExitCode, CliError> {
    let answer = context.client.list_paused().await?;
    let rows = answer.value.machines.iter().map(|machine| {
        let copies: Vec<String> = machine.copies.iter().map(|node| short(node.as_uuid())).collect();
        let labels: Vec<String> = machine.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let age = size::age(machine.created_unix_ms, identity::clock::wall());
        [short(machine.id.as_uuid()), age, copies.join(" "), labels.join(" ")]
    });
    context.output.answer(&answer.raw, || table(["MACHINE", "AGE", "ON NODES", "LABELS"], &[1], rows.collect()))?;
    Ok(ExitCode::SUCCESS)
}
