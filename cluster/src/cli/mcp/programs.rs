//! The tools `run` and `eval`.

use std::time::Duration;

use agent::protocol::{Exec, Exit, FromAgent, ToAgent};
use agent::sandbox::{DEFAULT_USER, ProgramAction, ProgramSelector, Spawn};
use rustix::io::Errno;
use rustix::process::Signal;
use serde_json::{Value, json};
use types::time::milliseconds;

use super::call::{Call, Printed, text};
use crate::cli::Context;
use crate::cli::error::CliError;
use crate::cli::guest::{self, GuestError};
use crate::cli::programs::connect;

/// Timeout for a guest to confirm a kill or an interrupt.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a shell command. The guest kills it after the timeout; it is also killed if the call is cancelled.
pub(super) async fn run(
    context: &Context,
    call: &Call,
    machine: &str,
    command: &str,
    timeout: Duration,
) -> Result<Value, CliError> {
    let arguments = ["/bin/sh", "-c", command].map(str::to_owned).to_vec();
    let program = Exec { arguments, user: Some(DEFAULT_USER.to_owned()), ..Exec::default() };
    let Some(connected) = call.cancellation.run_until_cancelled(connect(machine, context)).await else {
        return Ok(Value::Null);
    };
    let mut guest = connected?;
    guest.spawn(Spawn { program, tag: None, deadline_ms: Some(milliseconds(timeout)) }).await?;
    let FromAgent::Started { pid } = guest.receiver.receive().await? else { return Err(GuestError::Unexpected.into()) };
    let mut printed = Printed::default();
    let mut needs_avx = false;
    let (field, outcome) = loop {
        let Some(heard) = call.cancellation.run_until_cancelled(guest.receiver.receive()).await else {
            return kill(context, machine, pid).await.map(|()| Value::Null);
        };
        match heard {
            Ok(FromAgent::Stdout(bytes)) => printed.add(false, &bytes),
            Ok(FromAgent::Stderr(bytes)) => printed.add(true, &bytes),
            Ok(FromAgent::Exited(exit)) => {
                needs_avx = crate::cli::exec::needs_avx(machine, exit, context).await;
                match exit {
                    Exit::Status(status) => break ("status", json!(status)),
                    Exit::Signal(signal) => break ("status", json!(format!("ended by signal {signal}"))),
                }
            }
            Ok(FromAgent::Overdue) => break ("status", json!(format!("killed after {} s", timeout.as_secs_f64()))),
            Ok(_) => {}
            Err(error) => break ("error", json!(CliError::from(error).body())),
        }
    };
    let mut result = json!({ "machine": machine, "stdout": text(&printed.stdout), "stderr": text(&printed.stderr) });
    result[field] = outcome;
    if needs_avx {
        result["hint"] = json!(types::profile::AVX_HINT);
    }
    Ok(result)
}

/// Evaluates code, and interrupts it after the timeout or if the call is cancelled. Returns the output in every case.
pub(super) async fn eval(
    context: &Context,
    call: &Call,
    machine: &str,
    code: &str,
    timeout: Duration,
) -> Result<Value, CliError> {
    let (mut guest, mut printed) = (guest::connect(machine, context).await?, Printed::default());
    let evaluated =
        call.with_timeout(timeout, guest.evaluate(code, &[], |is_stderr, bytes| printed.add(is_stderr, bytes))).await;
    let cut = |whole: &str| text(whole.as_bytes());
    let mut result = match evaluated {
        Some(Ok(evaluated)) if evaluated.ok => json!({ "ok": true, "value": evaluated.value.as_deref().map(cut) }),
        Some(Ok(evaluated)) => json!({ "ok": false, "error": cut(&evaluated.error), "traceback": cut(&evaluated.traceback) }),
        Some(Err(error)) if printed.stdout.is_empty() && printed.stderr.is_empty() => return Err(error.into()),
        Some(Err(error)) => json!({ "ok": false, "error": format!("{error}; {}", error.remedy()) }),
        None => {
            let stopping = async {
                guest.sender.send(&ToAgent::Signal(Signal::INT.as_raw())).await?;
                guest.receiver.main_response(|is_stderr, bytes| printed.add(is_stderr, bytes)).await
            };
            let has_stopped = matches!(tokio::time::timeout(STOP_TIMEOUT, stopping).await, Ok(Ok(_)));
            let outcome = if has_stopped { "was interrupted" } else { "may still be running" };
            json!({ "ok": false, "error": format!("the code did not finish within {} s, and {outcome}", timeout.as_secs_f64()) })
        }
    };
    result["stdout"] = text(&printed.stdout).into();
    result["stderr"] = text(&printed.stderr).into();
    Ok(result)
}

/// Kills a program with its process group.
async fn kill(context: &Context, machine: &str, pid: i32) -> Result<(), CliError> {
    let mut guest = connect(machine, context).await?;
    guest
        .sender
        .send(&ToAgent::Tell { which: ProgramSelector::Pid(pid), what: ProgramAction::Signal(Signal::KILL.as_raw()) })
        .await?;
    match guest.receiver.receive().await {
        Err(GuestError::Failed(failed)) if failed.errno == Errno::SRCH.raw_os_error() => Ok(()),
        response => Ok(response.map(drop)?),
    }
}
