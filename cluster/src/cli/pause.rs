//! `farfork pause`, `resume`, `start` and `snapshot`, and the list of paused machines.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use api::wire::{ResumeRequest, Resumed, SnapshotRequest, Template};
use clap::Args;
use types::Name;
use types::time::milliseconds;

use super::error::CliError;
use super::ls::labels;
use super::names::machine;
use super::node_names::NodeNames;
use super::output::{Output, ids, or_dash, short, shown_as, table};
use super::progress::Progress;
use super::{Context, size};

/// Pause a machine: stop it, save it on two nodes, and free its memory
///
/// The machine is kept until it is resumed or removed, even if a node is lost or all nodes restart. `farfork ls
/// --paused` lists paused machines.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork pause a3d9e37c")]
pub struct PauseArguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: String,
}

/// Resume a paused machine where it left off, with the same ID
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork resume a3d9e37c
  farfork resume a3d9e37c --on node-3 --lifetime 10m")]
pub struct ResumeArguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: String,
    /// Node to run the machine on [default: a node that has a copy, or else any with capacity]
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    /// Lifetime from now on [default: the machine's previous lifetime]
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    lifetime: Option<Duration>,
}

/// Boot a machine that has ended from its disk, with the same ID
///
/// A protected machine that ends unasked, such as by a panic or for lack of memory, keeps its disk for a day. `farfork cp` reads
/// that disk too, and `farfork kill` frees it.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork start a3d9e37c")]
pub struct StartArguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: String,
}

/// Create a template from the current state of a running machine, which keeps running
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork snapshot a3d9e37c checkpoint && farfork fork checkpoint")]
pub struct SnapshotArguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: String,
    /// The name of the template
    #[arg(value_parser = Name::parse)]
    name: Name,
    /// Also save programs that hold the machine's variables, so that every fork can read the values
    #[arg(long)]
    allow_variables: bool,
}

pub(crate) async fn pause(PauseArguments { id }: PauseArguments, context: &Context) -> Result<ExitCode, CliError> {
    let progress = Progress::start(format!("pausing {id}"));
    let answer = context.client.pause(&id).await?;
    drop(progress);
    let disks = if answer.value.copies.len() == 1 { "the disk of one node" } else { "the disks of two nodes" };
    context.output.answer(&answer.raw, || format!("{} is paused, on {disks}\n", shown_as(&id, answer.value.id)))?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn resume(arguments: ResumeArguments, context: &Context) -> Result<ExitCode, CliError> {
    let ResumeArguments { id, on, lifetime } = arguments;
    let progress = Progress::start(format!("resuming {id}"));
    let request = ResumeRequest { on, lifetime_ms: lifetime.map(milliseconds) };
    let answer = context.client.resume(&id, &request).await?;
    drop(progress);
    print_node(&id, &answer.raw, answer.value, context).await
}

pub(crate) async fn start(StartArguments { id }: StartArguments, context: &Context) -> Result<ExitCode, CliError> {
    let progress = Progress::start(format!("booting {id}"));
    let answer = context.client.start(&id).await?;
    drop(progress);
    print_node(&id, &answer.raw, answer.value, context).await
}

async fn print_node(given: &str, raw: &[u8], running: Resumed, context: &Context) -> Result<ExitCode, CliError> {
    let node = NodeNames::resolve(context, [Some(running.node)].into_iter()).await.get(Some(running.node));
    context.output.answer(raw, || format!("{} runs on {node}\n", shown_as(given, running.id)))?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn snapshot(arguments: SnapshotArguments, context: &Context) -> Result<ExitCode, CliError> {
    let progress = Progress::start(format!("saving {}", arguments.id));
    let request = SnapshotRequest { name: arguments.name.to_string(), allow_variables: arguments.allow_variables };
    let answer = context.client.snapshot(&arguments.id, &request).await?;
    drop(progress);
    let Template { name, file_bytes, node, .. } = &answer.value;
    context.output.answer(&answer.raw, || format!("{name} {}\n", size::bytes(file_bytes.unwrap_or(0))))?;
    if let Some(node) = node.as_ref().filter(|_| context.output == Output::Table && std::io::stderr().is_terminal()) {
        stderr_line!("the template is stored only on {node}; back it up with: farfork template export {name} FILE");
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn list(quiet: bool, context: &Context) -> Result<ExitCode, CliError> {
    let answer = context.client.list_paused().await?;
    let machines = &answer.value.machines;
    if quiet {
        context.output.answer(&answer.raw, || ids(machines.iter().map(|machine| machine.id)))?;
        return Ok(ExitCode::SUCCESS);
    }

    let nodes = NodeNames::resolve(context, machines.iter().flat_map(|machine| &machine.copies).copied().map(Some)).await;
    let rows = machines.iter().map(|machine| {
        [
            short(machine.id.as_uuid()),
            nodes.machine_name(&machine.tenant, machine.name.as_deref()),
            or_dash(machine.template.clone()),
            machine.state().to_owned(),
            nodes.list(&machine.copies),
            size::age(machine.created_unix_ms, identity::clock::wall()),
            labels(&machine.labels),
        ]
    });
    let head = ["MACHINE", "NAME", "TEMPLATE", "STATE", "ON NODES", "AGE", "LABELS"];
    context.output.answer(&answer.raw, || table(head, &[5], rows.collect()))?;
    Ok(ExitCode::SUCCESS)
}
