//! `farfork branch`.

use std::process::ExitCode;

use clap::Args;
use types::time::milliseconds;

use super::error::CliError;
use super::first_command::FirstCommand;
use super::fork::{Shown, finish};
use super::lifetime::{CONNECTED, TermsArguments};
use super::names::{self, node_or_address};
use super::progress::Progress;
use super::{Context, size};
use api::rules::COUNT_MAX;
use api::wire::BranchRequest;

/// Copy a running machine with its memory, processes and files; it keeps running
///
/// Children inherit the machine's limits and its allow and deny lists; a flag changes only what it names. They have a network
/// only with --network, and join no private network.
#[derive(Debug, Args)]
#[command(
    override_usage = "farfork branch [OPTIONS] <MACHINE> [-- <PROGRAM>...]",
    after_help = "\
Examples:
  farfork branch a --name b              # one child, with a name
  farfork branch a -n 10 --memory-limit 16MiB
  farfork branch a --on node-2 -- make test"
)]
#[command(group(clap::ArgGroup::new(CONNECTED).arg("network")))]
pub struct Arguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = names::machine, required_unless_present = "program")]
    machine: Option<String>,
    /// Number of children
    #[arg(short = 'n', long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=COUNT_MAX))]
    count: u64,
    /// Maximum private memory of each child; writes to its disk do not count [default: the machine's limit]
    #[arg(long = "memory-limit", value_name = "SIZE", value_parser = size::parse)]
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
    /// Print only the IDs of the children
    #[arg(short, long, conflicts_with = "timings")]
    quiet: bool,
    #[command(flatten)]
    terms: TermsArguments,
    #[command(flatten)]
    command: FirstCommand,
}

impl Arguments {
    /// Returns whether the children run a program, whose exit code the subcommand then has.
    pub(super) fn has_program(&self) -> bool {
        self.command.is_given(self.machine.is_some())
    }
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let has_program = arguments.has_program();
    let Arguments { machine, count, limit, network, on, timings, wait, quiet, terms, mut command } = arguments;
    let machine = match machine {
        Some(machine) => machine,
        None => command.take_source(names::machine)?.expect("clap requires one of them"),
    };
    let progress = Progress::start(format!("branching {machine}"));
    let request = BranchRequest {
        count,
        limit_bytes: limit,
        network,
        on,
        name: terms.name.clone(),
        env: terms.variables(),
        terms: terms.into_terms(),
        wait_ms: wait.map(milliseconds),
        exec: command.into_request(context.output),
    };
    let answer = context.client.branch(&machine, &request).await?;
    drop(progress);

    let source = Some(machine).filter(|given| api::rules::is_machine_name(given));
    finish(&answer, Shown { source, timings, quiet, has_program }, context).await
}
