//! `farfork node` subcommands that list and change cluster nodes, and `farfork explain`.

use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::error::CliError;
use super::names::full_name;
use super::output::{one_line, printable, short, table, time};
use super::{Context, size};
use api::client::NodeChange;
use api::wire::Role;
use api::wire::{ClusterAnswer, ExplainQuery, NodeFactsAnswer, TaskAnswer};

/// List and manage the nodes of a cluster
#[cfg(not(feature = "node"))]
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork node ls")]
pub struct Arguments {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    Ls(List),
    Show(Show),
    /// Stop placing new machines on a node
    #[command(after_help = "Examples:\n  farfork node cordon node-2")]
    Cordon(NodeArgument),
    /// Allow new machines to be placed on a cordoned node
    #[command(after_help = "Examples:\n  farfork node uncordon node-2")]
    Uncordon(NodeArgument),
    /// Drain a node: place nothing new on it, and move its machines and images to other nodes. A machine that cannot move keeps running
    #[command(after_help = "Examples:\n  farfork node drain node-2 && farfork node ls    # until it is drained")]
    Drain(NodeArgument),
    /// Stop draining a node, and allow new machines on it
    #[command(after_help = "Examples:\n  farfork node undrain node-2")]
    Undrain(NodeArgument),
    /// Revoke a node's certificate, which permanently excludes it from the cluster
    #[command(after_help = "Examples:\n  farfork node revoke node-2")]
    Revoke(NodeArgument),
    /// Remove a node that is lost, or that was drained and has no machines left
    #[command(after_help = "Examples:\n  farfork node rm node-2")]
    Rm(NodeArgument),
}

/// List the nodes of the cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork node ls
  farfork node ls --stale                # works without a quorum")]
pub(super) struct List {
    /// Show this node's local view, which may be out of date but needs no quorum
    #[arg(long)]
    stale: bool,
}

/// Show a node: its version, CPU, machines, images and memory
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork node show                      # the connected node
  farfork node show node-2")]
pub(super) struct Show {
    /// Name of the node, its ID, or the last 4 or more digits of its ID [default: the connected node]
    node: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct NodeArgument {
    /// Name of the node, its ID, or the last 4 or more digits of its ID
    node: String,
}

/// Explain where machines of a template or image would run now, or where a task of a job is
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork explain python -n 300
  farfork explain python --memory-limit 1GiB --output json
  farfork explain a3d9e37c                 # where this machine runs, and where more like it would run
  farfork explain beef 17                  # where task 17 of that job is, or why it waits")]
pub struct ExplainArguments {
    /// A template of the cluster, the digest of an image, or a machine; with TASK, the ID of a job
    #[arg(value_name = "TEMPLATE|MACHINE|DIGEST", value_parser = full_name)]
    template: String,
    /// Number of a task of that job, counted from 0
    #[arg(conflicts_with_all = ["count", "limit"])]
    task: Option<u32>,
    /// Number of machines to place
    #[arg(short = 'n', long, default_value_t = 1)]
    count: u64,
    /// Maximum private memory of each machine
    #[arg(long = "memory-limit", value_name = "SIZE", value_parser = size::parse)]
    limit: Option<u64>,
}

pub(super) async fn run(command: Command, context: &Context) -> Result<ExitCode, CliError> {
    let client = &context.client;
    let answer = match command {
        Command::Show(Show { node }) => return show(node, context).await,
        Command::Ls(List { stale }) => client.cluster(stale).await?,
        Command::Cordon(target) => client.change_node(&target.node, NodeChange::Cordon).await?,
        Command::Uncordon(target) => client.change_node(&target.node, NodeChange::Uncordon).await?,
        Command::Drain(target) => client.change_node(&target.node, NodeChange::Drain).await?,
        Command::Undrain(target) => client.change_node(&target.node, NodeChange::Undrain).await?,
        Command::Revoke(target) => client.change_node(&target.node, NodeChange::Revoke).await?,
        Command::Rm(target) => client.remove_node(&target.node).await?,
    };
    answer.value.warnings.iter().for_each(|warning| stderr_line!("warning: {}", one_line(warning)));
    context.output.answer(&answer.raw, || to_text(&answer.value))?;
    Ok(types::ExitCode::Ok.into())
}

async fn show(node: Option<String>, context: &Context) -> Result<ExitCode, CliError> {
    let node = match node {
        Some(node) => node,
        None => context.client.node().await?.value.node.to_string(),
    };
    let answer = context.client.node_facts(&node).await?;
    context.output.answer(&answer.raw, || {
        let NodeFactsAnswer { node, name, version, uptime_ms, running, forks, memory, images, cpu, .. } = &answer.value;
        let mut text = format!("node      {node}\n");
        let mut line = |name: &str, value: String| text.push_str(&format!("{name:<9} {value}\n"));
        name.iter().for_each(|name| line("name", name.clone()));
        line("version", version.clone());
        line("up for", time(uptime_ms * 1000));
        cpu.iter().for_each(|cpu| line("processor", cpu.to_string()));
        let free = memory.available_bytes.map_or_else(String::new, |free| format!(", {} free", size::bytes(free)));
        line("memory", format!("{}{free}", size::bytes(memory.total_bytes)));
        if let Some(used) = memory.used_bytes {
            let limit = memory.limit_bytes.map_or_else(String::new, |limit| format!(" of {}", size::bytes(limit)));
            line("in use", format!("{}{limit}, by machines and images", size::bytes(used)));
        }
        line("machines", format!("{running} running, {forks} forked"));
        line("images", images.len().to_string());
        answer.value.drain_waits_for.iter().for_each(|cause| line("draining", one_line(cause)));
        printable(&text)
    })?;
    Ok(types::ExitCode::Ok.into())
}

fn to_text(answer: &ClusterAnswer) -> String {
    let rows = answer.nodes.iter().map(|node| {
        let state = match (node.is_draining, node.is_cordoned) {
            (true, _) if node.images + node.moves + node.taken.machines == 0 && node.drain_waits_for.is_empty() => {
                format!("{}, drained", node.life)
            }
            (true, _) => format!("{}, draining", node.life),
            (_, true) => format!("{}, cordoned", node.life),
            _ => node.life.clone(),
        };
        let in_use = &node.in_use;
        let role = match (answer.leader == Some(node.id), node.role, node.votes) {
            (true, ..) => "leader",
            (_, Role::Voter, true) => "voter",
            (_, Role::Voter, false) => "voter soon",
            (_, Role::Learner, _) => "learner",
        };
        [
            node.name.clone(),
            short(node.id.as_uuid()),
            state,
            role.to_owned(),
            node.address.clone(),
            node.cpu.as_ref().map_or_else(|| "-".to_owned(), |cpu| cpu.kind.clone()),
            node.version.clone().unwrap_or_else(|| "-".to_owned()),
            node.images.to_string(),
            in_use.machines.to_string(),
            format!("{} of {}", size::bytes(in_use.memory_bytes), size::bytes(node.capacity.memory_bytes)),
        ]
    });
    let mut text = table(
        ["NODE", "ID", "STATE", "ROLE", "ADDRESS", "CPU", "VERSION", "IMAGES", "MACHINES", "MEMORY"],
        &[7, 8],
        rows.collect(),
    );
    for node in &answer.nodes {
        for cause in &node.drain_waits_for {
            text.push_str(&format!("{}: {}\n", node.name, one_line(cause)));
        }
    }
    if answer.leader.is_none() {
        text.push_str("no leader is known: the cluster cannot be changed until a majority of voters can reach each other\n");
    }
    text
}

pub(super) async fn explain(arguments: &ExplainArguments, context: &Context) -> Result<ExitCode, CliError> {
    if let Some(task) = arguments.task {
        let answer = context.client.task(&arguments.template, task).await?;
        context.output.answer(&answer.raw, || describe_task(&answer.value))?;
        return Ok(types::ExitCode::Ok.into());
    }
    let query = ExplainQuery { count: arguments.count, limit_bytes: arguments.limit };
    let answer = context.client.explain(&arguments.template, &query).await?;
    context.output.answer(&answer.raw, || {
        let rows = answer.value.nodes.iter().map(|node| {
            let image = node.settled_percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent} %"));
            let sources = if node.sources.is_empty() { "-".to_owned() } else { node.sources.join(", ") };
            [node.name.clone(), node.count.to_string(), image, sources, node.why.clone()]
        });
        let mut text = table(["NODE", "GETS", "IMAGE", "FROM", "WHY"], &[1], rows.collect());
        if let Some(node) = &answer.value.runs_on {
            text.push_str(&format!("{} runs on {node}\n", arguments.template));
        }
        if answer.value.left > 0 {
            text.push_str(&format!("{} cannot be placed\n", answer.value.left));
        }
        text
    })?;
    Ok(types::ExitCode::Ok.into())
}

fn describe_task(task: &TaskAnswer) -> String {
    let mut text = format!("task {} ", task.task);
    let node = task.node.as_deref().unwrap_or("no node");
    match (task.state.as_str(), task.status, &task.reason) {
        ("waiting", ..) => text.push_str("waits"),
        ("placed", ..) => text.push_str(&format!("is on {node}")),
        (_, Some(status), _) => text.push_str(&format!("ended with status {status} on {node}")),
        (_, None, reason) => text.push_str(&format!("ended: {}", reason.as_deref().unwrap_or("for no known reason"))),
    }
    match task.attempt {
        Some(1) => text.push_str(", after one try"),
        Some(tries @ 2..) => text.push_str(&format!(", after {tries} tries")),
        _ => {}
    }
    if task.state == "waiting" && task.node.is_some() {
        text.push_str(&format!(", the last of them on {node}"));
    }
    if let Some(copy) = &task.copy {
        text.push_str(&format!("; its output is there and on {copy}"));
    }
    text.push('\n');
    task.why_waiting.iter().for_each(|why| text.push_str(&format!("  {why}\n")));
    printable(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_state_is_described() {
        let task = |json: serde_json::Value| describe_task(&serde_json::from_value(json).unwrap());
        let said =
            task(serde_json::json!({"task": 7, "state": "waiting", "attempt": 2, "node": "a", "why_waiting": ["b is full"]}));
        assert_eq!(said, "task 7 waits, after 2 tries, the last of them on a\n  b is full\n");
        let said =
            task(serde_json::json!({"task": 7, "state": "ended", "status": 3, "node": "a", "copy": "b", "why_waiting": []}));
        assert_eq!(said, "task 7 ended with status 3 on a; its output is there and on b\n");
        let said = task(serde_json::json!({"task": 7, "state": "ended", "reason": "KILLED", "why_waiting": []}));
        assert_eq!(said, "task 7 ended: KILLED\n");
    }
}
