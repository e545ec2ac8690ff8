//! `farfork show` and `inspect`.

use std::process::ExitCode;

use clap::Args;
use types::NodeId;

use super::error::CliError;
use super::lifetime::expiry;
use super::names::{id_digest_or_name, machine_or_image};
use super::node_names::NodeNames;
use super::output::{Output, one_line, print, time};
use super::progress::stage_cell;
use super::{Context, size};
use api::ErrorCode;
use api::client::{ClientError, Found};
use api::wire::{Image, Lifecycle, MachineAnswer, NetworkJoin, PausedMachine, Protection, Residency, Source};

/// Show a machine with its resource usage and console output, or an image
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork show a
  farfork show a3d9e37c --output json | jq .usage
  farfork show a3d9e37c --output json | jq .residency.sources")]
pub struct Arguments {
    /// Name or ID of a machine, or ID or digest of an image
    #[arg(value_name = "MACHINE|IMAGE", value_parser = machine_or_image)]
    id: String,
}

/// Print a machine, a template or an image as JSON
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  farfork inspect a\n  farfork inspect python")]
pub struct InspectArguments {
    /// A machine, a template, or the ID or digest of an image. If a machine and a template have the same name, it is the machine
    #[arg(value_name = "MACHINE|TEMPLATE|IMAGE", value_parser = id_digest_or_name)]
    id: String,
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match context.client.find(&arguments.id).await {
        Ok(Found::Machine(answer)) => {
            let node = answer.value.machine.node;
            let standby = answer.value.protection.as_ref().and_then(|protection| protection.standby);
            let nodes = NodeNames::resolve(context, node.into_iter().chain(node.and(standby)).map(Some)).await;
            context.output.answer(&answer.raw, || machine(&answer.value, &nodes))?;
        }
        Ok(Found::Image(answer)) => context.output.answer(&answer.raw, || image(&answer.value))?,
        // With `--output json`, programs rely on the error for a paused machine.
        Err(error) if context.output == Output::Json => return Err(error.into()),
        Err(error) => {
            let machine = find_paused(&arguments.id, error, context).await?;
            let nodes = NodeNames::resolve(context, machine.copies.iter().copied().map(Some)).await;
            context.output.answer(&[], || paused(&machine, &nodes))?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

pub(crate) async fn inspect(InspectArguments { id }: &InspectArguments, context: &Context) -> Result<ExitCode, CliError> {
    let raw = match context.client.find(id).await {
        Ok(Found::Machine(answer)) => answer.raw.to_vec(),
        Ok(Found::Image(answer)) => answer.raw.to_vec(),
        Err(error) => match find_paused(id, error, context).await {
            Ok(machine) => {
                serde_json::to_vec(&serde_json::json!({ "machine": machine })).expect("a machine serializes to JSON")
            }
            Err(error) => context.client.template(id).await.map_err(|_| error)?.raw.to_vec(),
        },
    };
    let value: serde_json::Value = serde_json::from_slice(&raw).map_err(|error| CliError::Runtime(error.into()))?;
    print(format!("{value:#}\n").as_bytes())?;
    Ok(types::ExitCode::Ok.into())
}

/// Returns the paused machine for which a request has failed with `error`, or else that error.
async fn find_paused(given: &str, error: ClientError, context: &Context) -> Result<PausedMachine, ClientError> {
    if !error.body().is_one_of(&[ErrorCode::NotReady]) {
        return Err(error);
    }
    let (Ok(history), Ok(all)) = tokio::join!(context.client.history(given), context.client.list_paused()) else {
        return Err(error);
    };
    all.value.machines.into_iter().find(|machine| machine.id == history.value.id).ok_or(error)
}

fn paused(machine: &PausedMachine, nodes: &NodeNames) -> String {
    let mut lines = Lines::default();
    lines.add("machine", machine.id);
    lines.add_some("name", machine.name.as_ref());
    lines.add_some("template", machine.template.as_ref());
    lines.add("tenant", &machine.tenant);
    lines.add("state", machine.state());
    lines.add("stored on", nodes.list(&machine.copies));
    lines.add("age", size::age(machine.created_unix_ms, identity::clock::wall()));
    machine.labels.iter().for_each(|(name, value)| lines.add("label", format!("{name}={value}")));
    lines.text
}

/// Describes the protection of a machine that runs on `node`.
fn protection(protection: &Protection, node: Option<NodeId>, nodes: &NodeNames) -> String {
    let place = match protection.standby {
        Some(standby) if node.is_some_and(|node| node != standby) => nodes.get(Some(standby)).to_string(),
        _ => "its own node's disk".to_owned(),
    };
    let age = protection.saved_unix_ms.map(|saved| format!(" {} ago", size::age(saved, identity::clock::wall())));

    let state = match &protection.reason {
        Some(reason) => format!("no: {reason}"),
        None => format!("yes, saved to {place}{}", age.unwrap_or_default()),
    };
    if protection.is_suspended { format!("{state}; suspended until its node reaches that standby or a quorum") } else { state }
}

fn machine(answer: &MachineAnswer, nodes: &NodeNames) -> String {
    let machine = &answer.machine;
    let mut lines = Lines::default();
    lines.add("machine", machine.id);
    lines.add_some("name", machine.name.as_ref());
    lines.add_some("template", machine.template.as_ref());
    lines.add("tenant", &machine.tenant);
    lines.add_some("node", machine.node.map(|node| nodes.get(Some(node))));
    lines.add_some("ram", machine.memory_bytes.map(size::bytes));
    lines.add_some("vcpus", machine.vcpus);
    lines.add("image", machine.image);
    lines.add_some("parent", machine.parent);
    match (&machine.ended, machine.lifecycle_or_state()) {
        (Some(ended), Lifecycle::Ended) => lines.add("ended", format!("{}: {}", ended.reason, ended.detail)),
        (_, lifecycle) => lines.add("state", lifecycle),
    }
    lines.add_some("protected", answer.protection.as_ref().map(|of| protection(of, machine.node, nodes)));
    lines.add_some("processor", answer.cpu.as_ref());
    lines.add("age", size::age(machine.created_unix_ms, identity::clock::wall()));
    if machine.ends_unix_ms.is_some() {
        lines.add("expires", expiry(machine));
    }
    for published in &machine.published {
        lines.add("port", format!("{} at {}", published.port, published.address));
    }
    for network in &machine.networks {
        lines.add("network", membership(network, machine.private_address.as_deref()));
    }
    for (name, value) in &machine.labels {
        lines.add("label", format!("{name}={value}"));
    }
    let first = if machine.stages_us.first_exit_seen {
        format!("{} us =", machine.first_us)
    } else {
        "no VM exit was seen:".to_owned()
    };
    lines.add("first", format!("{first} {}", stage_cell(&machine.stages_us)));
    if let Some(ready) = &machine.ready {
        let gate = if ready.was_gated { "" } else { ", ungated: branched from a running machine" };
        lines.add("ready", format!("{} after the fork, as {}{gate}", time(ready.after_us), ready.hostname));
        lines.add_some("address", ready.address.as_ref());
        for step in &ready.steps {
            let skipped = step.skipped.as_ref().map_or_else(String::new, |why| format!(" (skipped: {why})"));
            lines.add("", format!("{}: {}{skipped}", step.name, time(step.took_us)));
        }
    }
    lines.add_some("verified", machine.verified_pages.map(|pages| format!("{pages} pages")));
    lines.add_some("limit", machine.limit_bytes.map(size::bytes));
    lines.add_some("rates", super::rates::describe(machine.rate_limits));
    lines.add_some("allow", (!machine.allow.is_empty()).then(|| machine.allow.join(", ")));
    lines.add_some("deny", (!machine.deny.is_empty()).then(|| machine.deny.join(", ")));
    machine.volumes.iter().for_each(|mount| lines.add("volume", mount.to_string()));
    if let Some(usage) = &answer.usage {
        lines.add_some("parked", usage.is_parked.then_some("yes: it has no process until it is needed"));
        lines.add("share", size::bytes(usage.pss_bytes));
        lines.add("private", size::bytes(usage.private_bytes));
        lines.add("tables", size::bytes(usage.page_table_bytes));
        lines.add_some("paged out", (usage.paged_out_bytes > 0).then(|| size::bytes(usage.paged_out_bytes)));
        lines.add("cpu", format!("{} us", usage.cpu_us));
        lines.add("faults", usage.faults);
    }
    if let Some(residency) = &answer.residency {
        lines.add_residency(residency);
    }
    if !answer.console.tail.is_empty() {
        lines.add("console", format!("{} bytes dropped before this", answer.console.dropped_bytes));
        // A serial port ends its lines with CRLF.
        lines.text.push_str(&answer.console.tail.trim_end().replace("\r\n", "\n"));
        lines.text.push('\n');
    }
    lines.text
}

fn membership(network: &NetworkJoin, address: Option<&str>) -> String {
    let mut text = network.name.clone();
    if let Some(address) = address {
        text.push_str(&format!(" at {address}"));
    }
    if !network.aliases.is_empty() {
        text.push_str(&format!(", also as {}", network.aliases.join(", ")));
    }
    text
}

fn image(image: &Image) -> String {
    let mut lines = Lines::default();
    lines.add("image", image.id);
    lines.add_some("digest", image.digest.as_ref());
    lines.add_some("name", image.name.as_ref());
    lines.add("tenant", &image.tenant);
    lines.add("origin", &image.origin);
    lines.add_some("parent", image.parent);
    lines.add("age", size::age(image.created_unix_ms, identity::clock::wall()));
    lines.add("memory", size::bytes(image.memory_bytes));
    lines.add("vcpus", image.vcpus);
    lines.add_some("disk", image.disk_bytes.map(size::bytes));
    lines.add_some("processor", image.cpu.as_ref());
    lines.add("depth", image.depth);
    lines.add("own", size::bytes(image.own_bytes));
    lines.add("resident", size::bytes(image.stored_bytes));
    lines.add("proof", if image.verifiable { "children can prove their memory" } else { "none" });
    if let Some(residency) = &image.residency {
        lines.add_residency(residency);
    }
    lines.text
}

#[derive(Default)]
struct Lines {
    text: String,
}

impl Lines {
    fn add(&mut self, name: &str, value: impl std::fmt::Display) {
        self.text.push_str(&format!("{name:<9} {}\n", one_line(&value.to_string())));
    }

    /// Adds lines that show how much of the image is on this node, and which other nodes it came from, if any.
    fn add_residency(&mut self, residency: &Residency) {
        let Residency { resident_bytes, remote_bytes, wire_bytes, faults, children, .. } = residency;
        self.add("resident", size::bytes(*resident_bytes));
        self.add("remote", size::bytes(*remote_bytes));
        self.add(
            "settled",
            match (&residency.failed, residency.is_settled, residency.settled_after_us) {
                (Some(failed), ..) => format!("no: {}: {}", failed.reason, failed.detail),
                (None, true, Some(us)) => format!("yes, {} after it was opened", time(us)),
                (None, true, None) => "yes".to_owned(),
                (None, false, _) => format!("{} %", residency.settled_percent),
            },
        );
        self.add("children", children);
        if !residency.sources.is_empty() {
            self.add("fetched", format!("{} on the wire, {faults} faults waited", size::bytes(*wire_bytes)));
        }
        for Source { address, node, state, extents, bytes, failures } in &residency.sources {
            let node = node.map_or_else(String::new, |node| format!(" (node {node})"));
            let bytes = size::bytes(*bytes);
            self.add("source", format!("{address}{node}: {state}, {extents} extents, {bytes}, {failures} failures"));
        }
    }

    fn add_some(&mut self, name: &str, value: Option<impl std::fmt::Display>) {
        if let Some(value) = value {
            self.add(name, value);
        }
    }
}
