//! `farfork kill`.

use std::process::ExitCode;

use clap::Args;

use super::Context;
use super::error::CliError;
use super::fork::finish_partial;
use super::names::id;
use super::output::short;
use super::progress::Progress;
use api::wire::{KillAnswer, KillRequest};

/// Kill machines
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork kill a3d9e37c 0b1f22d0
  farfork kill --all")]
#[command(group(clap::ArgGroup::new("which").required(true).args(["ids", "all"])))]
pub struct Arguments {
    /// IDs of the machines, or the last 4 or more digits of each
    #[arg(value_name = "ID", value_parser = id)]
    ids: Vec<String>,
    /// Kill all running machines
    #[arg(long)]
    all: bool,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { ids, all } = arguments;
    let progress = Progress::start("killing".to_owned());
    let answer = context.client.kill(&KillRequest { ids, all }).await?;
    drop(progress);
    let KillAnswer { killed, failures } = &answer.value;
    context.output.answer(&answer.raw, || killed.iter().map(|id| format!("{}\n", short(id.as_uuid()))).collect())?;
    Ok(finish_partial(killed.is_empty(), failures))
}
