//! `farfork ls`.

use std::process::ExitCode;

use clap::Args;

use super::error::CliError;
use super::node_names::NodeNames;
use super::output::{Output, short, table};
use super::progress::first_cell;
use super::{Context, size};
use api::wire::{Lifecycle, Listed, MachinesAnswer, MachinesQuery, format_settled};

/// List machines, oldest first
///
/// NODE is `local` on a node that is not in a cluster. STATE is `running`, `pausing`, `paused`, `resuming`, `moving`, `replacing`
/// (in a rollback or an adoption), or the reason of an exit. SETTLED shows whether the machine's image is fully resident on its
/// node, or what percentage is. FIRST is the time from the start of the fork until the first VM exit, or `unseen` if none was
/// observed.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork ls
  farfork ls --all                       # also exited machines, with the reason
  farfork ls --label owner=ci
  farfork ls --output json | jq -r '.machines[].id'")]
pub struct Arguments {
    /// Include machines that have exited
    #[arg(short, long)]
    all: bool,
    /// List paused machines instead
    #[arg(long, conflicts_with_all = ["all", "label"])]
    paused: bool,
    /// Only machines with this label (`farfork fork --label`); NAME alone for any value
    #[arg(long, value_name = "NAME[=VALUE]")]
    label: Option<String>,
    /// List at most this many machines
    #[arg(long, value_name = "N", conflicts_with = "paused")]
    limit: Option<std::num::NonZeroU32>,
    /// Continue a list after the machine with this full ID
    #[arg(long, value_name = "ID", conflicts_with = "paused", value_parser = parse_full_id)]
    after: Option<uuid::Uuid>,
}

fn parse_full_id(text: &str) -> Result<uuid::Uuid, &'static str> {
    text.parse().map_err(|_| "expected the full ID of a machine, as `ls --limit` prints it at the end of a list")
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    if arguments.paused {
        return super::pause::list(context).await;
    }
    let state = if arguments.all { Listed::All } else { Listed::Running };
    let (label, limit, after) = (arguments.label.clone(), arguments.limit, arguments.after.map(types::MachineId::from_uuid));
    let answer = context.client.list_machines(&MachinesQuery { state, label, limit, after }).await?;
    let nodes = NodeNames::resolve(context, answer.value.machines.iter().map(|machine| machine.node)).await;
    context.output.answer(&answer.raw, || to_text(&answer.value, &nodes))?;
    if context.output == Output::Table {
        for node in &answer.value.unheard {
            eprintln!("warning: node {node} did not respond; its machines are not listed");
        }
        if let Some(next) = answer.value.next {
            eprintln!("there are more machines: repeat the command with --after {next}");
        }
    }
    Ok(types::ExitCode::Ok.into())
}

fn to_text(answer: &MachinesAnswer, nodes: &NodeNames) -> String {
    let now = identity::clock::wall();
    let rows = answer.machines.iter().map(|machine| {
        let state = match (&machine.ended, machine.lifecycle_or_state()) {
            (Some(ended), Lifecycle::Ended) => ended.reason.clone(),
            (_, lifecycle) => lifecycle.to_string(),
        };
        [
            short(machine.id.as_uuid()),
            nodes.get(machine.node),
            short(machine.image.as_uuid()),
            machine.parent.map_or_else(|| "-".to_owned(), |parent| short(parent.as_uuid())),
            state,
            format_settled(machine.settled_percent),
            size::age(machine.created_unix_ms, now),
            first_cell(machine.first_us, &machine.stages_us),
        ]
    });
    table(["MACHINE", "NODE", "IMAGE", "PARENT", "STATE", "SETTLED", "AGE", "FIRST us"], &[5, 6, 7], rows.collect())
}
