//! `farfork bench --targets`: hands over to `farfork-bench`, the program that takes the figures of the manual.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::error::BenchError;
use crate::cli::error::CliError;
use crate::cli::output::Output;
use crate::cli::paths;

const PROGRAM: &str = "farfork-bench";

/// Replaces this process with the benchmark. Returns only if that fails.
pub(super) fn exec(is_quick: bool, report: Option<&Path>, output: Output) -> CliError {
    let command = || -> Result<Command, CliError> {
        if output != Output::Table {
            return Err(BenchError::NoJson.into());
        }
        let own = std::env::current_exe().map_err(BenchError::Program)?;
        let beside = Some(own.with_file_name(PROGRAM)).filter(|program| program.exists());
        let mut command = Command::new(beside.unwrap_or_else(|| PathBuf::from(PROGRAM)));
        command.args(["targets", "--cpu", "auto", "--farfork"]).arg(own).arg("--guests").arg(paths::guests()?);
        command.args(is_quick.then_some("--quick")).args(report.into_iter().flat_map(|file| [Path::new("--report"), file]));
        Ok(command)
    };
    command().map_or_else(|error| error, |mut command| BenchError::Program(command.exec()).into())
}
