//! The program that `farfork fork` and `farfork branch` run in each child.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use agent::client::FARFORK_FAILURE_STATUS;
use api::wire::{Child, Encoding, ExecRequest, ForkAnswer};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;

use super::error::CliError;
use super::output::{Output, print, printable, short};
use super::{lifetime, size};

/// Arguments of a fork's or branch's program.
#[derive(Debug, Args)]
pub(super) struct FirstCommand {
    /// Kill the program after this time; at most 1h [default: 1m]
    #[arg(long, value_name = "TIME", requires = "program", value_parser = size::long_duration)]
    timeout: Option<Duration>,
    /// Program to run in each child, as root. Its output is printed when all have exited, and the table goes to standard error.
    /// The exit code is the first that is not 0, or 125 if a child or its program did not start. The children keep running
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

impl FirstCommand {
    /// Takes the first word after `--` as the source, for command lines such as `farfork branch -- "$id"`.
    pub(super) fn take_source(&mut self, parse: impl Fn(&str) -> Result<String, String>) -> Result<Option<String>, CliError> {
        let Some(source) = (!self.program.is_empty()).then(|| self.program.remove(0)) else { return Ok(None) };
        let remedy = "name the source, and then the program: SOURCE -- PROGRAM".to_owned();
        parse(&source).map(Some).map_err(|message| CliError::Usage { message, remedy })
    }

    /// Returns the request's `exec`.
    pub(super) fn into_request(self, output: Output) -> Option<Box<ExecRequest>> {
        let encoding = if output == Output::Json { Encoding::Text } else { Encoding::Base64 };
        let timeout_ms = self.timeout.map(lifetime::milliseconds);
        let request = ExecRequest { command: self.program, timeout_ms, encoding, ..ExecRequest::default() };
        (!request.command.is_empty()).then(|| Box::new(request))
    }
}

/// Whether the fork has run a program.
pub(super) fn was_run(report: &ForkAnswer) -> bool {
    report.children.iter().any(|child| child.exec.is_some() || child.exec_error.is_some())
}

/// Prints the output of each child's program, below the child's ID if there are several.
pub(super) fn print_outputs(children: &[Child]) -> Result<(), CliError> {
    let decode = |text: &String| STANDARD.decode(text).unwrap_or_else(|_| text.clone().into_bytes());
    for child in children {
        let id = short(child.id.as_uuid());
        if let Some(error) = &child.exec_error {
            eprintln!("{}", printable(&format!("error: {id}: {}\n  try: {}", error.message, error.remedy)));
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
            eprintln!("warning: {id}: the output was cut off; `farfork exec` has no limit");
        }
        if result.timed_out {
            eprintln!("error: {id}: the program timed out\n  try: raise --timeout, or use `farfork exec`");
        }
    }
    Ok(())
}

/// Returns the first exit code of a program that is not 0.
pub(super) fn exit_code(ForkAnswer { children, failures, .. }: &ForkAnswer) -> ExitCode {
    if !failures.is_empty() {
        return ExitCode::from(FARFORK_FAILURE_STATUS);
    }
    let code = |child: &Child| child.exec.as_ref().and_then(|result| u8::try_from(result.status?).ok());
    let mut codes = children.iter().map(|child| code(child).unwrap_or(FARFORK_FAILURE_STATUS));
    codes.find(|code| *code != 0).map_or(ExitCode::SUCCESS, ExitCode::from)
}
