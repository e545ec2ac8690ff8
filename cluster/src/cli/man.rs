//! `farfork man`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory};

use super::error::CliError;

/// Write manual pages into a directory, one per subcommand
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork man /usr/local/share/man/man1")]
pub struct Arguments {
    /// An existing directory
    directory: PathBuf,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode, CliError> {
    let written = clap_mangen::generate_to(super::Arguments::command(), &arguments.directory);
    written.map_err(|error| CliError::Usage {
        message: format!("cannot write to {}: {error}", arguments.directory.display()),
        remedy: "give an existing directory that this user may write to".to_owned(),
    })?;
    Ok(types::ExitCode::Ok.into())
}
