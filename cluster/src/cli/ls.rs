//! `farfork ls`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use types::MachineId;

use super::error::CliError;
use super::gaps::Gaps;
use super::node_names::NodeNames;
use super::output::{Output, ids, or_dash, short, table_of};
use super::progress::first_cell;
use super::{Context, size};
use api::ErrorCode;
use api::wire::{ErrorBody, Lifecycle, Listed, Machine, MachinesAnswer, MachinesQuery, PausedMachine, format_settled};

/// Timeout for the number of paused machines.
const PAUSED_TIMEOUT: Duration = Duration::from_millis(500);

/// List machines, oldest first
///
/// STATE is `running`, `pausing`, `paused`, `asleep`, `resuming`, `moving`, `replacing` (in a rollback or an adoption), or the reason of an exit.
/// NODE is `local` on a node that is not in a cluster. With --wide, SETTLED shows how much of the machine's image is on its node,
/// and FIRST is the time from the start of the fork until the first VM exit.
#[derive(Debug, Default, Args)]
#[command(after_help = "\
Examples:
  farfork ls
  farfork ls --all                       # also paused machines, and exited ones with the reason
  farfork ls --paused
  farfork rm $(farfork ls -q --label owner=ci)")]
pub struct Arguments {
    /// Include machines that are paused or have exited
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

/// The API's list of machines, and with `--all` the paused ones.
#[derive(Serialize)]
struct Listing {
    #[serde(flatten)]
    answer: MachinesAnswer,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    paused: Vec<PausedMachine>,
    /// The reason why the paused machines are missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    paused_error: Option<ErrorBody>,
}

impl Listing {
    /// Adds the paused machines that belong on this page. They count towards its limit.
    fn add_paused(&mut self, mut paused: Vec<PausedMachine>, query: &MachinesQuery) {
        let machines = &mut self.answer.machines;
        let live: BTreeSet<MachineId> = machines.iter().filter(|of| of.ended.is_none()).map(|of| of.id).collect();
        paused.retain(|of| !live.contains(&of.id) && Some(of.id) > query.after && query.wants_labels(&of.labels));

        // A node on which a paused machine has run may list it as ended.
        let mut all: BTreeSet<MachineId> = paused.iter().map(|of| of.id).collect();
        machines.retain(|of| !all.contains(&of.id));
        all.extend(machines.iter().map(|of| of.id));

        let limit = query.limit.map_or(usize::MAX, |limit| limit.get() as usize);
        if all.len() > limit {
            self.answer.next = all.iter().nth(limit - 1).copied();
        }
        if let Some(last) = self.answer.next {
            machines.retain(|of| of.id <= last);
            paused.retain(|of| of.id <= last);
        }
        self.paused = paused;
    }

    fn ids(&self) -> BTreeSet<MachineId> {
        self.answer.machines.iter().map(|of| of.id).chain(self.paused.iter().map(|of| of.id)).collect()
    }
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    if arguments.paused {
        return super::pause::list(arguments.quiet, context).await;
    }

    let query = MachinesQuery {
        state: if arguments.all { Listed::All } else { Listed::Running },
        label: arguments.label.clone(),
        limit: arguments.limit,
        after: arguments.after.map(MachineId::from_uuid),
    };
    let response = context.client.list_machines(&query).await?;
    let mut gaps = Gaps::of_machines(&response.value, context).await;
    let mut listing = Listing { answer: response.value, paused: Vec::new(), paused_error: None };

    if arguments.all {
        match context.client.list_paused().await {
            Ok(paused) => listing.add_paused(paused.value.machines, &query),
            Err(error) if error.body().is_one_of(&[ErrorCode::NoCluster]) => {}
            Err(error) => {
                gaps.add(format!("paused machines are not listed: {error}"));
                listing.paused_error = Some(error.body());
            }
        }
    }

    let listed = listing.answer.machines.iter().filter(|_| !arguments.quiet).map(|machine| machine.node);
    // The lookup also finds the caller's tenant, which the names of paused machines depend on.
    let own_node = listing.paused.first().filter(|_| !arguments.quiet).map(|_| None);
    let nodes = NodeNames::resolve(context, listed.chain(own_node)).await;
    let raw = match arguments.all {
        true => serde_json::to_vec(&listing).expect("the value serializes to JSON"),
        false => response.raw.to_vec(),
    };
    context.output.answer(&raw, || match arguments.quiet {
        true => ids(listing.ids().into_iter()),
        false => to_text(&listing, &nodes, arguments.wide),
    })?;

    let code = gaps.report();
    if context.output == Output::Table {
        if let Some(next) = listing.answer.next {
            stderr_line!("there are more machines: repeat the command with --after {next}");
        }
        if !arguments.all && !arguments.quiet && std::io::stdout().is_terminal() {
            mention_paused(context).await;
        }
    }
    Ok(code)
}

/// Paused machines are not in the default list, because scripts that kill what it has would delete them.
async fn mention_paused(context: &Context) {
    // A node without a quorum has no such list.
    let listed = tokio::time::timeout(PAUSED_TIMEOUT, context.client.list_paused()).await;
    if let Some(count @ 1..) = listed.ok().and_then(Result::ok).map(|answer| answer.value.machines.len()) {
        stderr_line!("paused machines: {count}; `farfork ls --paused` lists them");
    }
}

fn to_text(listing: &Listing, nodes: &NodeNames, is_wide: bool) -> String {
    let now = identity::clock::wall();
    let mut head = vec!["MACHINE", "NAME", "TEMPLATE", "STATE", "NODE", "AGE", "PORTS"];
    if is_wide {
        head.extend(["TENANT", "PARENT", "IMAGE", "SETTLED", "FIRST us", "LABELS"]);
    }

    let row_of = |machine: &Machine| {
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
    };
    let row_of_paused = |machine: &PausedMachine| {
        let mut row = vec![
            short(machine.id.as_uuid()),
            nodes.machine_name(&machine.tenant, machine.name.as_deref()),
            or_dash(machine.template.clone()),
            machine.state().to_owned(),
            or_dash(None),
            size::age(machine.created_unix_ms, now),
            or_dash(None),
        ];
        if is_wide {
            let parent = machine.parent.map(|parent| short(parent.as_uuid()));
            row.extend([Some(machine.tenant.clone()), parent, None, None, None, Some(labels(&machine.labels))].map(or_dash));
        }
        row
    };

    let mut rows = BTreeMap::new();
    rows.extend(listing.answer.machines.iter().map(|machine| (machine.id, row_of(machine))));
    rows.extend(listing.paused.iter().map(|machine| (machine.id, row_of_paused(machine))));
    table_of(&head, &[5, 10, 11], rows.into_values())
}

pub(super) fn labels(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}
