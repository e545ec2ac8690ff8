//! `farfork fork`.

use std::process::ExitCode;

use clap::Args;
use types::{Digest, Tenant};

use super::error::CliError;
use super::lifetime::StayArguments;
use super::names::{full_name, id_digest_or_name, id_or_digest, node_or_address};
use super::node_names::NodeNames;
use super::output::{printable, short, table_of, time};
use super::progress::{Progress, first_cell, stage_cell, stages};
use super::{Context, size};
use ::node::service::COUNT_MAX;
use ::node::{AddressError, NodeAddress};
use api::client::{Answer, ClientError, Found};
use api::wire::Guest;
use api::wire::{Failure, ForkAnswer, ForkRequest, ForkSource, OtherNode, RemoteSource};

/// Fork children of a guest, an image or a running machine, here or on another node
///
/// Children share their parent's memory copy-on-write. A running machine is frozen first, and then runs on. Interrupting the
/// command does not undo what the node has begun.
///
/// In a cluster children run wherever there is room, or on the node that --on names. On another node they start before their memory
/// has arrived: pages are fetched on first access, and the rest in the background (`farfork watch`). Nodes outside a cluster must
/// listen (`farfork node --listen`) and trust one another (`farfork trust`).
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork fork --guest probe -n 100 --memory 64MiB --verify   # start a guest, freeze it, fork it
  farfork fork a3d9e37c -n 10                                 # of an image, or a running machine
  farfork fork python -n 10                                   # of a template (farfork template)
  farfork fork a3d9e37c --limit 16MiB --output json
  farfork fork python --label owner=ci --lifetime 30m         # found by its label, and gone by itself
  farfork fork web -n 10 --network                            # each has an address (farfork node --guest-network)
  farfork fork web --publish 8080:80                          # http://127.0.0.1:8080 on its node
  farfork fork python -n 8 --on node-2                        # on that node of the cluster
  farfork fork a3d9e37c -n 8 --on node-b.example:7117         # on a node beside it, of what is here
  farfork fork $(farfork --socket /run/b.sock image digest 77f0) -n 8 --from 192.0.2.7:7117   # here, of what is there")]
#[command(group(clap::ArgGroup::new("source").required(true).multiple(true).args(["guest", "image", "from"])))]
pub struct Arguments {
    /// What to fork: the name of a template, the id of a machine or an image (or its last 4 or more digits), or the digest of an image
    #[arg(value_name = "NAME|ID|DIGEST", value_parser = id_digest_or_name, conflicts_with = "guest")]
    image: Option<String>,
    /// Fork a guest that is built into farfork: it is started, warmed up and frozen first
    #[arg(long, value_enum)]
    guest: Option<Guest>,
    /// A node that holds the image with this digest; may be given several times
    #[arg(long, value_name = "HOST:PORT", value_parser = FromWhere::parse, conflicts_with = "guest")]
    from: Vec<FromWhere>,
    /// The node to run the children on: the name of one in the cluster, or the address of another [default: wherever there is room]
    #[arg(long, value_name = "NODE|HOST:PORT", value_parser = node_or_address)]
    on: Option<String>,
    /// The tenant that owns the image [default: `default`; for an image on this node, its own tenant]
    #[arg(long, value_name = "NAME")]
    tenant: Option<Tenant>,
    /// Number of children
    #[arg(short = 'n', long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=COUNT_MAX))]
    count: u64,
    /// RAM of a built-in guest, a multiple of 2MiB [default: 64MiB]
    #[arg(long, value_name = "SIZE", conflicts_with_all = ["image", "from"], value_parser = size::parse)]
    memory: Option<u64>,
    /// Virtual CPUs of a built-in guest [default: 1]
    #[arg(long, value_name = "N", conflicts_with_all = ["image", "from"], value_parser = clap::value_parser!(u64).range(1..=8))]
    vcpus: Option<u64>,
    /// The most memory of its own that each child may use [default: all of its RAM]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    limit: Option<u64>,
    /// Have each child prove that its memory matches the image, and that it has an identity of its own; for the probe guest
    #[arg(long)]
    verify: bool,
    /// Connect each child to the node's guest network; its template has to be built with --network
    #[arg(long, conflicts_with = "guest")]
    network: bool,
    /// Also show the time until each child's first VM exit, split into the stages of the fork
    #[arg(long)]
    timings: bool,
    #[command(flatten)]
    stay: StayArguments,
}

/// What follows `--from`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FromWhere {
    Holder(NodeAddress),
    Id(String),
}

impl FromWhere {
    fn parse(text: &str) -> Result<Self, String> {
        // No id has a colon.
        if text.contains(':') {
            return text.parse().map(Self::Holder).map_err(|error: AddressError| format!("{error}: {}", error.remedy()));
        }
        id_or_digest(text).map(Self::Id).map_err(|error| error.to_string())
    }
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { image, guest, from, on, tenant, count, memory, vcpus, limit, verify, network, timings, stay } = arguments;
    let what = what(image, from, on.is_some())?;
    let progress = Progress::start(format!("forking {count}"));
    let from = match (guest, what) {
        (Some(guest), _) => ForkSource::Guest(guest),
        (None, What::Here(id)) => source(&id, context).await?,
        (None, What::Elsewhere(remote)) => ForkSource::Remote(remote),
    };
    let tenant = tenant.map(String::from);
    let request = ForkRequest {
        from,
        count,
        memory_bytes: memory,
        vcpus,
        limit_bytes: limit,
        verify,
        network,
        tenant,
        on,
        terms: stay.terms(),
    };
    let answer = context.client.fork(&request).await?;
    drop(progress);
    finish(&answer, timings, context).await
}

/// Prints what a fork or branch has done.
pub(super) async fn finish(answer: &Answer<ForkAnswer>, timings: bool, context: &Context) -> Result<ExitCode, CliError> {
    let report = &answer.value;
    let nodes = NodeNames::resolve(context, report.children.iter().map(|child| child.node)).await;
    context.output.answer(&answer.raw, || for_people(report, &nodes, timings))?;
    if timings {
        stages(&report.children);
    }
    Ok(finish_partial(report.children.is_empty(), &report.failures))
}

/// Says on stderr what was not done, and returns the exit code.
pub(super) fn finish_partial(none_done: bool, failures: &[Failure]) -> ExitCode {
    /// How many failures are shown: more say nothing new.
    const SHOWN_MAX: usize = 10;
    for failure in failures.iter().take(SHOWN_MAX) {
        eprintln!("{}", printable(&format!("error: {}: {}\n  try: {}", failure.id, failure.message, failure.remedy)));
    }
    if failures.len() > SHOWN_MAX {
        eprintln!("error: and {} more", failures.len() - SHOWN_MAX);
    }
    match (failures.is_empty(), none_done) {
        (true, _) => types::ExitCode::Ok.into(),
        (false, false) => types::ExitCode::Partial.into(),
        (false, true) => types::ExitCode::Refused.into(),
    }
}

enum What {
    /// By its id or digest.
    Here(String),
    Elsewhere(RemoteSource),
}

/// What `ID`, `--from` and `--on` say together.
fn what(image: Option<String>, from: Vec<FromWhere>, is_on: bool) -> Result<What, CliError> {
    let usage = |message: &str, remedy: &str| Err(CliError::Usage { message: message.to_owned(), remedy: remedy.to_owned() });
    let (mut holders, mut ids) = (Vec::new(), Vec::from_iter(image));
    for from in from {
        match from {
            FromWhere::Holder(address) => holders.push(address.to_string()),
            FromWhere::Id(id) => ids.push(id),
        }
    }
    let id = match ids.len() {
        0 if holders.is_empty() => String::new(),
        0 => return usage("--from says where the image is, but not which it is", "name it by its digest, before the options"),
        1 => ids.remove(0),
        _ => return usage("more than one image or machine is named", "name one"),
    };
    if holders.is_empty() {
        return Ok(What::Here(id));
    }
    if id.parse::<Digest>().is_err() {
        let remedy = "name it by what `farfork image digest ID` prints on a node that has it";
        return usage(&format!("{id} is no digest, and ids mean nothing on other nodes"), remedy);
    }
    if is_on {
        return usage("an image of other nodes is to be forked on yet another node", "run the command on that node");
    }
    Ok(What::Elsewhere(RemoteSource { image: id, holders }))
}

async fn source(id: &str, context: &Context) -> Result<ForkSource, CliError> {
    if id_or_digest(id).is_err() {
        return Ok(ForkSource::Template(id.to_owned()));
    }
    if id.parse::<Digest>().is_ok() {
        // Several tenants may have an image with this digest: the node knows which one is meant.
        return Ok(ForkSource::Image(id.to_owned()));
    }
    let found = match context.client.find(id).await {
        // A name may consist of hex digits.
        Err(error @ ClientError::UnknownId { .. }) if full_name(id).is_ok() => {
            return match context.client.template(id).await {
                Ok(_) => Ok(ForkSource::Template(id.to_owned())),
                Err(ClientError::Refused { status: hyper::StatusCode::NOT_FOUND, .. }) => Err(error.into()),
                Err(other) => Err(other.into()),
            };
        }
        found => found?,
    };
    Ok(match found {
        Found::Machine(answer) => ForkSource::Machine(answer.value.machine.id.to_string()),
        Found::Image(answer) => ForkSource::Image(answer.value.id.to_string()),
    })
}

/// Formats one row per child. The VERIFIED column appears only if verification was requested.
fn children_table(report: &ForkAnswer, nodes: &NodeNames, timings: bool) -> String {
    let is_verified = report.children.iter().any(|child| child.verified_pages.is_some());
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    let mut head = vec!["MACHINE", "NODE", "READY", "ADDRESS"];
    if timings {
        head.extend(["FIRST us", "= SHELL+SEND+MAP+RESTORE+RUN", "SHELL"]);
    }
    if is_verified {
        head.push("VERIFIED");
    }
    let rows = report.children.iter().map(|child| {
        let node = match (child.node, &report.on) {
            // A trusted node outside the cluster has an address but no name.
            (None, Some(other)) => other.address.clone(),
            (node, _) => nodes.get(node),
        };
        // A guest without an agent is ready as soon as it runs.
        let ready_us = child.ready_us.or(child.stages_us.first_exit_seen.then_some(child.first_us));
        let mut row = vec![short(child.id.as_uuid()), node, or_dash(ready_us.map(time)), or_dash(child.address.clone())];
        if timings {
            let shell = if child.had_shell { "ready" } else { "built" };
            row.extend([first_cell(child.first_us, &child.stages_us), stage_cell(&child.stages_us), shell.to_owned()]);
        }
        if is_verified {
            row.push(or_dash(child.verified_pages.map(|pages| format!("{pages} pages"))));
        }
        row
    });
    let numbers: &[usize] = if timings { &[2, 4] } else { &[2] };
    table_of(&head, numbers, rows)
}

fn for_people(report: &ForkAnswer, nodes: &NodeNames, timings: bool) -> String {
    let mut text = children_table(report, nodes, timings);
    for child in &report.children {
        for published in &child.published {
            text.push_str(&format!("{} is port {} of {}\n", published.address, published.port, short(child.id.as_uuid())));
        }
    }
    if let Some(freeze) = &report.freeze {
        text.push_str(&format!(
            "froze the machine: stalled {}, copied {}, {} dirty pages\n",
            time(freeze.stall_us),
            time(freeze.copy_us),
            freeze.dirty_pages
        ));
    }
    let (children, wall_us) = (report.children.len(), report.wall_us);
    text.push_str(&format!("{children} of image {} in {}\n", short(report.image.id.as_uuid()), time(wall_us)));
    if let Some(OtherNode { node, address }) = &report.on {
        let is_of_cluster = report.children.iter().any(|child| child.node.is_some());
        let there = if is_of_cluster { "show them" } else { "there show them" };
        text.push_str(&format!("they run on node {node} ({address}); `farfork ls` and `farfork show ID` {there}\n"));
    } else if report.image.residency.as_ref().is_some_and(|residency| !residency.is_settled) {
        text.push_str(&format!("its memory is still coming: farfork watch {}\n", short(report.image.id.as_uuid())));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use uuid::Uuid;

    use super::*;

    /// Returns the header and the row of a fork with one child, with single spaces between columns.
    fn printed(changes: &Value, timings: bool) -> Vec<String> {
        let id = Uuid::from_u128(0xbeef);
        let stages = json!({"shell": 1, "send": 2, "map": 3, "restore": 4, "run": 767});
        let mut child = json!({"id": id, "first_us": 777, "had_shell": true, "stages_us": stages});
        child.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let image = json!({
            "id": id, "tenant": "default", "memory_bytes": 0, "vcpus": 1, "depth": 0, "own_bytes": 0, "stored_bytes": 0,
            "verifiable": true, "origin": "guest", "created_unix_ms": 0,
        });
        let report = json!({"image": image, "children": [child], "failures": [], "wall_us": 0});
        let table = children_table(&serde_json::from_value(report).unwrap(), &NodeNames::default(), timings);
        table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn stages_are_shown_only_with_timings() {
        let linux = json!({"ready_us": 52_000, "address": "10.90.0.2"});
        assert_eq!(printed(&linux, false), ["MACHINE NODE READY ADDRESS", "0000beef local 52.0 ms 10.90.0.2"]);
        assert_eq!(printed(&linux, true)[1], "0000beef local 52.0 ms 10.90.0.2 777 1+2+3+4+767 ready");
        assert_eq!(printed(&json!({"verified_pages": 9}), false)[1], "0000beef local 777 us - 9 pages");
    }

    #[test]
    fn restore_time_is_never_shown_as_first_exit() {
        let stages = json!({"shell": 1, "send": 2, "map": 3, "restore": 771, "run": 0, "first_exit_seen": false});
        assert_eq!(printed(&json!({"stages_us": stages}), true)[1], "0000beef local - - unseen 1+2+3+771+? ready");
    }
}
