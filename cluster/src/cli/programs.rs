//! Named programs, which outlive the command that started them: `farfork exec --name`, `farfork ps` and `farfork attach`.

use std::process::ExitCode;
use std::time::Duration;

use agent::client::FARFORK_FAILURE_STATUS;
use agent::protocol::{Exec, Exit, Failed, FromAgent, PIECE, ToAgent};
use agent::sandbox::{ProgramAction, ProgramSelector, Running, Spawn};
use clap::Args;
use serde::Serialize;

use super::error::CliError;
use super::exec::{read_input, report_exit, write};
use super::guest::{self, AgentReceiver, Guest, GuestError};
use super::names::machine;
use super::output::{one_line, table};
use super::{Context, ls};

/// Guest errnos: the program's input buffer is full (`EAGAIN`), and the program does not exist (`ESRCH`).
const EAGAIN: i32 = 11;
const ESRCH: i32 = 3;
/// Delay before input is sent again after `EAGAIN`.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Exit code after an interrupt.
const INTERRUPTED: u8 = 130;

/// List the named programs of a machine; without a machine, list machines as `ls` does
///
/// Named programs run until they exit, independently of the command that started them. They also run in branches of the
/// machine.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork ps a3d9
  farfork ps a3d9 --output json | jq -r '.programs[].pid'")]
pub struct PsArguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: Option<String>,
    /// Include machines that have exited
    #[arg(short, long, conflicts_with = "id")]
    all: bool,
    /// Print only the IDs of the machines
    #[arg(short, long, conflicts_with = "id")]
    quiet: bool,
}

/// Show a named program's output so far, and then until it exits
///
/// The last 1 MiB of output is kept. Exit codes are those of `farfork exec`, with 125 in place of 0 if earlier output is missing.
/// Ctrl-C leaves the program running.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork attach a3d9 build
  echo quit | farfork attach a3d9 repl -i")]
pub struct AttachArguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: String,
    /// Name or PID of the program (see `farfork ps`)
    #[arg(value_name = "NAME|PID")]
    program: String,
    /// Forward standard input, and close the program's input when it ends
    #[arg(short, long)]
    interactive: bool,
}

/// Output of `farfork ps --output json`.
#[derive(Serialize)]
struct Programs {
    programs: Vec<Program>,
}

#[derive(Serialize)]
struct Program {
    pid: i32,
    name: Option<String>,
    program: Vec<String>,
}

pub(crate) async fn list(arguments: &PsArguments, context: &Context) -> Result<ExitCode, CliError> {
    let Some(id) = &arguments.id else {
        return ls::run(&ls::Arguments { all: arguments.all, quiet: arguments.quiet, ..ls::Arguments::default() }, context)
            .await;
    };
    let mut guest = connect(id, context).await?;
    guest.sender.send(&ToAgent::Programs).await?;
    let mut programs = Vec::new();
    loop {
        match guest.receiver.receive().await? {
            FromAgent::Runs(Running { pid, tag, arguments, .. }) => {
                programs.push(Program { pid, name: tag, program: arguments });
            }
            FromAgent::Done => break,
            _ => return Err(GuestError::Unexpected.into()),
        }
    }
    let answer = Programs { programs };
    let raw = serde_json::to_vec(&answer).expect("programs serialize to JSON");
    context.output.answer(&raw, || {
        let rows = answer.programs.iter().map(|program| {
            let name = program.name.clone().unwrap_or_else(|| "-".to_owned());
            [program.pid.to_string(), name, program.program.join(" ")]
        });
        table(["PID", "NAME", "PROGRAM"], &[0], rows.collect())
    })?;
    Ok(types::ExitCode::Ok.into())
}

pub(crate) async fn attach(arguments: AttachArguments, context: &Context) -> Result<ExitCode, CliError> {
    let AttachArguments { id, program, interactive } = arguments;
    let which = program.parse().map_or_else(|_| ProgramSelector::Tag(program.clone()), ProgramSelector::Pid);
    let mut guest = connect(&id, context).await?;
    let request = if guest.capabilities().await?.program_inputs {
        ToAgent::Replay(which)
    } else {
        stderr_line!(
            "warning: earlier output is missing, because the template's agent is too old to keep it; rebuild the template"
        );
        ToAgent::Show(which)
    };

    guest.sender.send(&request).await?;
    let shown = super::guest::explained(&id, context, show(guest, &id, &program, interactive, context)).await;
    shown.map_err(|error| match error {
        CliError::Guest(GuestError::Failed(Failed { errno: ESRCH, .. })) => {
            GuestError::Refused(format!("no program named {program} is running in the machine (see `farfork ps {id}`)")).into()
        }
        error => error,
    })
}

/// Starts a named program in machine `id`, and prints its output unless `detach` is set. The program outlives this command.
pub(super) async fn run(id: &str, name: String, program: Exec, detach: bool, context: &Context) -> Result<ExitCode, CliError> {
    let (mut guest, interactive) = (connect(id, context).await?, program.has_input);
    guest.spawn(Spawn { program, tag: Some(name.clone()), deadline_ms: None }).await?;
    if !detach {
        return show(guest, id, &name, interactive, context).await;
    }
    let FromAgent::Started { .. } = guest.receiver.receive().await? else { return Err(GuestError::Unexpected.into()) };
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn connect(id: &str, context: &Context) -> Result<Guest, CliError> {
    let mut guest = guest::connect(id, context).await?;
    guest.check_revision("does not support named programs").await?;
    Ok(guest)
}

/// Prints a program's output until it exits or this command is interrupted.
async fn show(guest: Guest, id: &str, name: &str, interactive: bool, context: &Context) -> Result<ExitCode, CliError> {
    let Guest { mut receiver, sender: _kept } = guest;
    let FromAgent::Started { pid } = receiver.receive().await? else { return Err(GuestError::Unexpected.into()) };
    let feeding = async {
        if interactive {
            feed(connect(id, context).await?, pid).await?;
        }
        // No input is left to forward. Never finish, so that `select!` keeps printing the output.
        std::future::pending::<Result<Exit, CliError>>().await
    };
    let exit = tokio::select! {
        exit = print_all(&mut receiver) => exit?,
        fed = feeding => fed?,
        _ = tokio::signal::ctrl_c() => {
            stderr_line!("the program keeps running; reattach with: farfork attach {id} {name}");
            return Ok(ExitCode::from(INTERRUPTED));
        }
    };
    Ok(report_exit(id, exit, context).await)
}

async fn print_all(receiver: &mut AgentReceiver) -> Result<Exit, CliError> {
    let (mut stdout, mut stderr) = (tokio::io::stdout(), tokio::io::stderr());
    let mut is_complete = true;
    loop {
        match receiver.receive().await? {
            FromAgent::Stdout(bytes) | FromAgent::Terminal(bytes) => write(&mut stdout, &bytes).await?,
            FromAgent::Stderr(bytes) => write(&mut stderr, &bytes).await?,
            FromAgent::Warning(loss) => {
                stderr_line!("warning: {}", one_line(&loss));
                is_complete = false;
            }
            FromAgent::Exited(Exit::Status(0)) if !is_complete => return Ok(Exit::Status(FARFORK_FAILURE_STATUS.into())),
            FromAgent::Exited(exit) => return Ok(exit),
            _ => return Err(GuestError::Unexpected.into()),
        }
    }
}

/// Forwards standard input until it ends.
async fn feed(mut guest: Guest, pid: i32) -> Result<(), CliError> {
    let mut stdin = tokio::io::stdin();
    let mut typed = vec![0; PIECE];
    loop {
        let what = match read_input(&mut stdin, &mut typed).await? {
            0 => ProgramAction::InputEnd,
            count => ProgramAction::Input(typed[..count].to_vec()),
        };
        let is_over = what == ProgramAction::InputEnd;
        let message = ToAgent::Tell { which: ProgramSelector::Pid(pid), what };
        loop {
            match guest.round_trip(&message).await {
                Ok(_) => break,
                Err(GuestError::Failed(Failed { errno: EAGAIN, .. })) => tokio::time::sleep(RETRY_DELAY).await,
                // The program has exited; its output and exit status are reported instead.
                Err(GuestError::Failed(Failed { errno: ESRCH, .. })) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        if is_over {
            return Ok(());
        }
    }
}
