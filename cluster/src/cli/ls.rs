//! `farfork ls`.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::error::CliError;
use super::node_names::NodeNames;
use super::output::{Output, ids, or_dash, short, table_of};
use super::progress::first_cell;
use super::{Context, size};
use api::wire::{Lifecycle, Listed, Machine, MachinesAnswer, MachinesQuery, format_settled};

/// Timeout for the number of paused machines.
const PAUSED_TIMEOUT: Duration = Duration::from_millis(500);

/// List machines, oldest first
///
/// STATE is `running`, `pausing`, `resuming`, `moving`, `replacing` (in a rollback or an adoption), or the reason of an exit. NODE is
/// `local` on a node that is not in a cluster. With --wide, SETTLED shows how much of the machine's image is on its node, and FIRST
/// is the time from the start of the fork until the first VM exit.
#[derive(Debug, Default, Args)]
#[command(after_help = "\
Examples:
  farfork ls
  farfork ls --all                       # also exited machines, with the reason
  farfork ls --paused
  farfork rm $(farfork ls -q --label owner=ci)")]
pub struct Arguments {
    /// Include machines that have exited
    #[arg(short, long)]
    pub(super) all: bool,
    /// Print only the IDs
    #[arg(short, long)]
    pub(super) quiet: bool,
    /// Also show the tenant, the labels, the parent and details of the image
    #[arg(short, long, conflicts_with_all = ["quiet", "paused"])]
    pub(super) wide: bool,
    /// List paused machines instead
    #[arg(long, conflicts_with_all = ["all", "label"])]
    pub(super) paused: bool,
    /// Only machines with this label (`farfork fork --label`); NAME alone for any value
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(super) label: Option<String>,
    /// List at most this many machines
    #[arg(long, value_name = "N", conflicts_with = "paused")]
    pub(super) limit: Option<std::num::NonZeroU32>,
    /// Continue a list after the machine with this full ID
    #[arg(long, value_name = "ID", conflicts_with = "paused", value_parser = parse_full_id)]
    pub(super) after: Option<uuid::Uuid>,
}

fn parse_full_id(text: &str) -> Result<uuid::Uuid, &'static str> {
    text.parse().map_err(|_| "expected the full ID of a machine, as `ls --limit` prints it at the end of a list")
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    if arguments.paused {
        return super::pause::list(arguments.quiet, context).await;
    }
    let state = if arguments.all { Listed::All } else { Listed::Running };
    let (label, limit, after) = (arguments.label.clone(), arguments.limit, arguments.after.map(types::MachineId::from_uuid));
    let answer = context.client.list_machines(&MachinesQuery { state, label, limit, after }).await?;
    let MachinesAnswer { machines, unheard, saved, .. } = &answer.value;
    let listed = machines.iter().filter(|_| !arguments.quiet).map(|machine| machine.node);
    let nodes = NodeNames::resolve(context, listed.chain(unheard.iter().copied().map(Some))).await;
    context.output.answer(&answer.raw, || match arguments.quiet {
        true => ids(machines.iter().map(|machine| machine.id)),
        false => to_text(machines, &nodes, arguments.wide),
    })?;
    if context.output == Output::Table {
        for node in unheard {
            stderr_line!("warning: node {} did not respond; its machines are not listed", nodes.get(Some(*node)));
        }
        for id in saved {
            stderr_line!(
                "warning: machine {} was saved in a stop; it resumes once its node reaches a quorum",
                short(id.as_uuid())
            );
        }
        if let Some(next) = answer.value.next {
            stderr_line!("there are more machines: repeat the command with --after {next}");
        }
    }
    if context.output == Output::Table && !arguments.quiet && std::io::stdout().is_terminal() {
        mention_paused(context).await;
    }
    Ok(types::ExitCode::Ok.into())
}

/// Paused machines are not in the list, because scripts that kill what it has would delete them.
async fn mention_paused(context: &Context) {
    // A node without a cluster, or without a quorum, has no such list.
    let listed = tokio::time::timeout(PAUSED_TIMEOUT, context.client.list_paused()).await;
    if let Some(count @ 1..) = listed.ok().and_then(Result::ok).map(|answer| answer.value.machines.len()) {
        stderr_line!("paused machines: {count}; `farfork ls --paused` lists them");
    }
}

fn to_text(machines: &[Machine], nodes: &NodeNames, is_wide: bool) -> String {
    let now = identity::clock::wall();
    let mut head = vec!["MACHINE", "NAME", "TEMPLATE", "STATE", "NODE", "AGE", "PORTS"];
    if is_wide {
        head.extend(["TENANT", "PARENT", "IMAGE", "SETTLED", "FIRST us", "LABELS"]);
    }
    let rows = machines.iter().map(|machine| {
        let state = match (&machine.ended, machine.lifecycle_or_state()) {
            (Some(ended), Lifecycle::Ended) => ended.reason.clone(),
            (_, lifecycle) => lifecycle.to_string(),
        };
        let ports: Vec<String> = machine.published.iter().map(|of| format!("{}->{}", of.address, of.port)).collect();
        let mut row = vec![
            short(machine.id.as_uuid()),
            nodes.machine_name(&machine.tenant, machine.name.as_deref()),
            or_dash(machine.template.clone()),
            state,
            nodes.get(machine.node),
            size::age(machine.created_unix_ms, now),
            or_dash(Some(ports.join(","))),
        ];
        if is_wide {
            row.extend([
                machine.tenant.clone(),
                or_dash(machine.parent.map(|parent| short(parent.as_uuid()))),
                short(machine.image.as_uuid()),
                format_settled(machine.settled_percent),
                first_cell(machine.first_us, &machine.stages_us),
                or_dash(Some(labels(&machine.labels))),
            ]);
        }
        row
    });
    table_of(&head, &[5, 10, 11], rows)
}

pub(super) fn labels(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}
