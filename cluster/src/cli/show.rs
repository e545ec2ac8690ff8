//! `farfork show`.

use std::process::ExitCode;

use clap::Args;

use super::error::CliError;
use super::lifetime::expiry;
use super::names::id_or_digest;
use super::output::{one_line, time};
use super::progress::stage_cell;
use super::{Context, size};
use api::client::Found;
use api::wire::SourceState;
use api::wire::{Image, Lifecycle, MachineAnswer, Residency, Source};

/// Show a machine with its resource usage and console output, or an image
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork show a3d9e37c
  farfork show a3d9e37c --output json | jq .usage
  farfork show a3d9e37c --output json | jq .residency.sources")]
pub struct Arguments {
    /// ID of a machine or an image, or its last 4 or more digits, or the digest of an image
    #[arg(value_name = "ID", value_parser = id_or_digest)]
    id: String,
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match context.client.find(&arguments.id).await? {
        Found::Machine(answer) => context.output.answer(&answer.raw, || machine(&answer.value))?,
        Found::Image(answer) => context.output.answer(&answer.raw, || image(&answer.value))?,
    }
    Ok(types::ExitCode::Ok.into())
}

fn machine(answer: &MachineAnswer) -> String {
    let machine = &answer.machine;
    let mut lines = Lines::default();
    lines.add("machine", machine.id);
    lines.add("image", machine.image);
    lines.add_some("parent", machine.parent);
    match (&machine.ended, machine.lifecycle_or_state()) {
        (Some(ended), Lifecycle::Ended) => lines.add("ended", format!("{}: {}", ended.reason, ended.detail)),
        (_, lifecycle) => lines.add("state", lifecycle),
    }
    lines.add_some("processor", answer.cpu.as_ref());
    lines.add("age", size::age(machine.created_unix_ms, identity::clock::wall()));
    if machine.ends_unix_ms.is_some() {
        lines.add("expires", expiry(machine));
    }
    for published in &machine.published {
        lines.add("port", format!("{} at {}", published.port, published.address));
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
            let state = name(*state);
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

fn name(state: SourceState) -> &'static str {
    match state {
        SourceState::Good => "good",
        SourceState::Suspect => "suspect",
        SourceState::Quarantined => "quarantined",
        SourceState::Gone => "gone",
    }
}
