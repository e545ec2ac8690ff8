//! `farfork logs`.

use std::process::ExitCode;

use clap::Args;

use super::Context;
use super::error::CliError;
use super::names::id;

/// Print the console output of a machine: the last 64 KiB, or 4 KiB of a machine that has exited
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork logs a3d9
  farfork logs a3d9 --output json | jq -r .console.tail")]
pub struct Arguments {
    /// ID of the machine, or its last 4 or more digits
    #[arg(value_name = "ID", value_parser = id)]
    id: String,
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let answer = context.client.machine(&arguments.id).await?;
    let console = &answer.value.console;
    if console.dropped_bytes > 0 {
        eprintln!("{} bytes were dropped before this", console.dropped_bytes);
    }
    // A serial port ends its lines with CRLF.
    context.output.answer(&answer.raw, || console.tail.replace("\r\n", "\n"))?;
    Ok(types::ExitCode::Ok.into())
}
