//! `farfork branch`.

use std::process::ExitCode;

use clap::Args;

use super::error::CliError;
use super::first_command::FirstCommand;
use super::fork::finish;
use super::lifetime::TermsArguments;
use super::names::{id, node_or_address};
use super::progress::Progress;
use super::{Context, size};
use ::node::service::COUNT_MAX;
use api::wire::BranchRequest;

/// Fork a running machine from its current state; the machine keeps running
///
/// Children inherit the machine's limits and its allow and deny lists; a flag changes only what it names. They have a network
/// only with --network.
#[derive(Debug, Args)]
#[command(
    override_usage = "farfork branch [OPTIONS] <ID> [-- <PROGRAM>...]",
    after_help = "\
Examples:
  farfork branch a3d9e37c                # one child
  farfork branch a3d9e37c -n 10 --limit 16MiB
  farfork branch a3d9e37c --on node-2 -- make test"
)]
pub struct Arguments {
    /// ID of the machine, or its last 4 or more digits
    #[arg(value_name = "ID", value_parser = id, required_unless_present = "program")]
    machine: Option<String>,
    /// Number of children
    #[arg(short = 'n', long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=COUNT_MAX))]
    count: u64,
    /// Maximum private memory of each child; writes to its disk do not count [default: the machine's limit]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    limit: Option<u64>,
    /// Connect each child to the node's guest network
    #[arg(long)]
    network: bool,
    /// Node to run the children on [default: the machine's node]
    #[arg(long, value_name = "NODE|HOST:PORT", value_parser = node_or_address)]
    on: Option<String>,
    /// Also show the time until each child's first VM exit, split into the stages of the fork
    #[arg(long)]
    timings: bool,
    /// Wait this long for room, if a quota is reached or the cluster is full; at most 1h
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    wait: Option<std::time::Duration>,
    #[command(flatten)]
    terms: TermsArguments,
    #[command(flatten)]
    command: FirstCommand,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { machine, count, limit, network, on, timings, wait, terms, mut command } = arguments;
    let machine = match machine {
        Some(machine) => machine,
        None => command.take_source(|text| id(text).map_err(|error| error.to_string()))?.expect("clap requires one of them"),
    };
    let progress = Progress::start(format!("branching {machine}"));
    let request = BranchRequest {
        count,
        limit_bytes: limit,
        network,
        on,
        terms: terms.into_terms(),
        wait_ms: wait.map(super::lifetime::milliseconds),
        exec: command.into_request(context.output),
    };
    let answer = context.client.branch(&machine, &request).await?;
    drop(progress);
    finish(&answer, timings, context).await
}
