//! `farfork eval`.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use agent::client::{AgentSender, Evaluated};
use agent::protocol::ToAgent;
use clap::Args;
use serde_json::{Map, Value};
use tokio::io::AsyncWrite;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;

use super::error::CliError;
use super::guest::{self, GuestError};
use super::names::machine;
use super::output::{Output, print, printable, unless_closed};
use super::{Context, INTERRUPTED};

/// Maximum size of each output stream in a JSON result, in bytes.
const COLLECTED_MAX: usize = 16 << 20;
/// Number of Ctrl-C presses after which `farfork eval` exits even if the code is still running in the guest.
const INTERRUPTS_MAX: u32 = 3;
/// Time that the code gets to stop after standard output was closed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Evaluate code in a machine's main process, which its template has warmed up
///
/// The process has been running since the template was built, and keeps everything that it imported and computed. Statements
/// work too, and their definitions persist between calls. The exit code is 1 if the code raises an exception.
///
/// Standard output and standard error are streamed, including those of subprocesses. Ctrl-C interrupts the code; the third
/// Ctrl-C exits and leaves the code running.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork eval a3d9 'sum(range(10))'
  farfork eval a3d9 'import math; x = math.pi' && farfork eval a3d9 x
  farfork eval a3d9 'json.dumps({1: 2})' --output json")]
pub struct Arguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: String,
    /// The code, in the language of the main process
    code: String,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    guest::explained(&arguments.id, context, evaluate(&arguments, context)).await
}

async fn evaluate(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let mut interrupts = signal(SignalKind::interrupt()).map_err(CliError::Runtime)?;
    let start = async {
        let mut guest = guest::connect(&arguments.id, context).await?;
        let is_interruptible = guest.start_evaluation(&arguments.code, &[]).await?;
        Ok::<_, CliError>((guest, is_interruptible))
    };
    let (mut guest, is_interruptible) = tokio::select! {
        started = start => started?,
        _ = interrupts.recv() => return Ok(ExitCode::from(INTERRUPTED)),
    };
    let mut sink = Sink { is_json: context.output == Output::Json, ..Sink::default() };
    let stopped = Notify::new();
    let print_or_stop = |is_stderr: bool, bytes: &[u8]| {
        sink.write(is_stderr, bytes);
        if sink.error.is_some() {
            stopped.notify_one();
        }
    };
    let mut pending = Box::pin(guest.receiver.main_response(print_or_stop));
    let response = tokio::select! {
        response = &mut pending => Some(response),
        ended = forward_interrupts(&mut interrupts, is_interruptible.then_some(&mut guest.sender)) => return ended,
        () = stopped.notified() => None,
    };
    let Some(response) = response else {
        // Stdout was closed, for example by `| head`.
        guest.sender.send(&ToAgent::Signal(SignalKind::interrupt().as_raw_value())).await?;
        // An agent that finds the connection closed when it sends output does not read the signal any more.
        drop(tokio::time::timeout(STOP_TIMEOUT, pending).await);
        return Err(sink.error.unwrap_or(CliError::Closed));
    };
    drop(pending);
    let response = match response {
        // Keep the output that the main process wrote before it died.
        Err(error) if sink.is_json => {
            sink.collected.iter().try_for_each(|bytes| std::io::stderr().write_all(bytes)).map_err(CliError::Print)?;
            return Err(error.into());
        }
        response => response?,
    };
    let evaluated = Evaluated::parse(&response, |is_stderr, bytes| sink.write(is_stderr, bytes))?;
    if let Some(error) = sink.error {
        return Err(error);
    }
    if sink.is_json {
        let mut fields: Map<String, Value> = serde_json::from_slice(&response).map_err(|_| GuestError::Unexpected)?;
        for (name, bytes) in ["stdout", "stderr"].into_iter().zip(&sink.collected) {
            fields.insert(name.to_owned(), String::from_utf8_lossy(bytes).into());
        }
        if sink.cut_bytes > 0 {
            fields.insert("cut_bytes".to_owned(), sink.cut_bytes.into());
        }

        // An exception decides the exit code even if nobody reads it.
        let printed = print(format!("{}\n", Value::Object(fields)).as_bytes());
        if evaluated.ok {
            printed?;
        } else {
            unless_closed(printed)?;
        }
    } else {
        if let Some(value) = evaluated.value {
            print(format!("{value}\n").as_bytes())?;
        }
        if !evaluated.ok {
            let text = if evaluated.traceback.is_empty() { evaluated.error } else { evaluated.traceback };
            stderr_line!("{}", printable(text.trim_end()));
        }
    }

    if evaluated.ok && sink.cut_bytes > 0 {
        let message = format!("the last {} bytes of the output were cut off", sink.cut_bytes);
        return Err(CliError::refused("OUTPUT", message, "omit --output json: text is streamed without a limit"));
    }
    Ok(if evaluated.ok { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Forwards Ctrl-C to the code running in the guest, if the agent supports that. Returns only when `farfork eval` should exit
/// without a result.
async fn forward_interrupts(
    interrupts: &mut Signal,
    sender: Option<&mut AgentSender<impl AsyncWrite>>,
) -> Result<ExitCode, CliError> {
    interrupts.recv().await;
    if let Some(sender) = sender {
        for _ in 1..INTERRUPTS_MAX {
            sender.send(&ToAgent::Signal(SignalKind::interrupt().as_raw_value())).await?;
            interrupts.recv().await;
        }
    }
    Ok(ExitCode::from(INTERRUPTED))
}

/// Prints the output of the code, or collects it for a JSON result.
#[derive(Default)]
struct Sink {
    is_json: bool,
    /// Standard output and standard error.
    collected: [Vec<u8>; 2],
    cut_bytes: usize,
    /// First error from printing.
    error: Option<CliError>,
}

impl Sink {
    fn write(&mut self, is_stderr: bool, bytes: &[u8]) {
        if self.is_json {
            let collected = &mut self.collected[usize::from(is_stderr)];
            let kept = bytes.len().min(COLLECTED_MAX - collected.len());
            collected.extend(&bytes[..kept]);
            self.cut_bytes += bytes.len() - kept;
        } else if self.error.is_none() {
            self.error =
                if is_stderr { std::io::stderr().write_all(bytes).map_err(CliError::Print) } else { print(bytes) }.err();
        }
    }
}
