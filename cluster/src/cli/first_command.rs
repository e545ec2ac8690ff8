//! The program that `farfork fork` and `farfork branch` run in each child.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use agent::client::FARFORK_FAILURE_STATUS;
use api::wire::{Child, Cpu, Encoding, ExecRequest, ForkAnswer};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use types::profile::{AVX_HINT, SIGILL_STATUS};
use types::time::milliseconds;

use super::error::CliError;
use super::output::{BROKEN_PIPE, Output, print, printable, short};
use super::size;

/// Arguments of a fork's or branch's program.
#[derive(Debug, Args)]
pub(super) struct FirstCommand {
    /// Kill the program after this time; at most 1h [default: 1m]
    #[arg(long, value_name = "TIME", requires = "program", value_parser = size::long_duration)]
    timeout: Option<Duration>,
    /// Program to run in each child, as root. Its output is printed when all have exited, and the table goes to standard error.
    /// The exit code is the first that is not 0, or 125 if a child or its program did not start, or if output was cut off at
    /// its limit. The children keep running
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

impl FirstCommand {
    /// Returns whether a program follows `--`. If no source precedes it, the first word is the source.
    pub(super) fn is_given(&self, has_source: bool) -> bool {
        self.program.len() > usize::from(!has_source)
    }

    /// Takes the first word after `--` as the source, for command lines such as `farfork branch -- "$id"`.
    pub(super) fn take_source(&mut self, parse: impl Fn(&str) -> Result<String, String>) -> Result<Option<String>, CliError> {
        let Some(source) = (!self.program.is_empty()).then(|| self.program.remove(0)) else { return Ok(None) };
        let remedy = "name the source, and then the program: SOURCE -- PROGRAM".to_owned();
        parse(&source).map(Some).map_err(|message| CliError::Usage { message, remedy })
    }

    /// Returns the request's `exec`.
    pub(super) fn into_request(self, output: Output) -> Option<Box<ExecRequest>> {
        let encoding = if output == Output::Json { Encoding::Text } else { Encoding::Base64 };
        let timeout_ms = self.timeout.map(milliseconds);
        let request = ExecRequest { command: self.program, timeout_ms, encoding, ..ExecRequest::default() };
        (!request.command.is_empty()).then(|| Box::new(request))
    }
}

/// Prints the output of each child's program, below the child's ID if there are several.
pub(super) fn print_outputs(children: &[Child], cpu: Option<&Cpu>) -> Result<(), CliError> {
    let decode = |text: &String| STANDARD.decode(text).unwrap_or_else(|_| text.clone().into_bytes());
    for child in children {
        let id = short(child.id.as_uuid());
        if let Some(error) = &child.exec_error {
            stderr_line!("{}", printable(&format!("error: {id}: {}\n  try: {}", error.message, error.remedy)));
        }
        let Some(result) = &child.exec else { continue };
        let mut stdout = decode(&result.stdout);
        if children.len() > 1 {
            print(format!("==> {id} <==\n").as_bytes())?;
            stdout.extend(stdout.last().is_some_and(|last| *last != b'\n').then_some(b'\n'));
        }
        print(&stdout)?;
        // There is nowhere to report that standard error is closed.
        std::io::stderr().write_all(&decode(&result.stderr)).unwrap_or_default();
        if result.truncated {
            stderr_line!("error: {id}: the output was cut off\n  try: use `farfork exec`, which has no limit");
        }
        if result.timed_out {
            stderr_line!("error: {id}: the program timed out\n  try: raise --timeout, or use `farfork exec`");
        }
    }

    let has_sigill = children.iter().filter_map(|child| child.exec.as_ref()).any(|result| result.status == Some(SIGILL_STATUS));
    if has_sigill && cpu.is_some_and(Cpu::lacks_avx) {
        stderr_line!("hint: {AVX_HINT}");
    }
    Ok(())
}

/// Returns the first exit code of a program that is not 0. Success also requires that all output was delivered.
pub(super) fn exit_code(ForkAnswer { children, failures, .. }: &ForkAnswer, is_stdout_closed: bool) -> ExitCode {
    if !failures.is_empty() {
        return ExitCode::from(FARFORK_FAILURE_STATUS);
    }

    for child in children {
        let status = child.exec.as_ref().and_then(|result| u8::try_from(result.status?).ok());
        if status != Some(0) {
            return ExitCode::from(status.unwrap_or(FARFORK_FAILURE_STATUS));
        }
    }

    if children.iter().filter_map(|child| child.exec.as_ref()).any(|result| result.truncated) {
        return ExitCode::from(FARFORK_FAILURE_STATUS);
    }
    if is_stdout_closed { ExitCode::from(BROKEN_PIPE) } else { ExitCode::SUCCESS }
}
