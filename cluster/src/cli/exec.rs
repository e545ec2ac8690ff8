//! `farfork exec`.

use std::io::IsTerminal;
use std::mem::DropGuard;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use agent::protocol::{Control, Exec, Exit, FromAgent, PIECE, SessionName, ToAgent};
use clap::Args;
use rustix::process::Signal;
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use types::Backoff;
use types::profile::{AVX_HINT, SIGILL, SIGILL_STATUS};
use uuid::Uuid;

use super::Context;
use super::error::CliError;
use super::guest::{self, AgentReceiver, Guest, GuestError};
use super::names::machine;
use super::output::one_line;
use super::programs;

/// Run a program in a machine
///
/// Output is streamed, and the command exits with the program's exit code: 128 plus the signal number if a signal killed it,
/// 126 if it cannot be run, 127 if it is not found, and 125 if farfork itself failed. Ctrl-C is forwarded to the program. If
/// the command is killed, or interrupted three times in a row, the program keeps running. If the output is closed (`| head`),
/// the program sees a broken pipe.
///
/// The program runs as root in `/`, with the environment of the template's image. `--user NAME` sets that user's groups, HOME,
/// USER, LOGNAME and SHELL.
#[derive(Debug, Args)]
#[command(
    override_usage = "farfork exec [OPTIONS] <MACHINE> [--] <PROGRAM>...",
    after_help = "\
Examples:
  farfork exec a uname -a
  farfork exec -it a sh
  echo 6*7 | farfork exec -i -e LANG=C a bc
  farfork exec --as-image a ls -l
  farfork exec -d --name web a httpd -f        # in the background; see farfork ps and attach"
)]
pub struct Arguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: String,
    /// Forward standard input
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a terminal. If standard input is not a terminal, its end is sent as Ctrl-D
    #[arg(short, long)]
    tty: bool,
    /// Run the program in the background; without --name, its output goes to the machine's console
    #[arg(short, long, conflicts_with_all = ["interactive", "tty"])]
    detach: bool,
    /// Name the program and let it outlive this command, even after Ctrl-C. `farfork ps` lists it and `farfork attach`
    /// reconnects to it, also in a branch of the machine
    #[arg(long, value_name = "NAME", conflicts_with_all = ["tty", "as_image"])]
    name: Option<String>,
    /// Set an environment variable; may be repeated
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = variable)]
    env: Vec<(String, String)>,
    /// Use the USER and WORKDIR of the template's container image, as `docker exec` does; --user and --workdir take precedence
    #[arg(long)]
    as_image: bool,
    /// Working directory of the program
    #[arg(short = 'w', long, value_name = "PATH")]
    workdir: Option<String>,
    /// User to run as, with all of that user's groups or only the named group
    #[arg(short, long, value_name = "NAME|UID[:GROUP]")]
    user: Option<String>,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

/// Maximum number of queued messages to the guest.
const QUEUE_LENGTH: usize = 16;
/// Time to wait for the program to exit after its output was closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The exit code of a program that SIGKILL has ended.
const KILLED_STATUS: i32 = 128 + 9;
/// Timeout for delivering a signal or a hang-up on a connection of its own.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);
/// After this many signals in a row, the command exits without waiting for the program. Signals count as in a row if each comes
/// within [`SIGNAL_WINDOW`] of the previous one.
const SIGNALS_MAX: u32 = 3;
const SIGNAL_WINDOW: Duration = Duration::from_secs(1);
/// Ctrl-D, which ends a terminal's input. It is resent after a delay that grows from `EOF_DELAY` to `EOF_DELAY_MAX`.
const END_OF_INPUT: u8 = 4;
const EOF_DELAY: Duration = Duration::from_millis(200);
const EOF_DELAY_MAX: Duration = Duration::from_secs(2);

pub(super) fn variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    if name.is_empty() { Err("the variable name is empty".to_owned()) } else { Ok((name.to_owned(), value.to_owned())) }
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { id, interactive, tty, detach, name, env, as_image, workdir, user, program } = arguments;
    if let Some(name) = name {
        let (arguments, environment, directory) = (program, env, Some(workdir.unwrap_or_else(|| "/".to_owned())));
        let exec = Exec { arguments, environment, directory, user, has_input: interactive, ..Exec::default() };
        return guest::explained(&id, context, programs::run(&id, name, exec, detach, context)).await;
    }
    let exec = Exec {
        arguments: program,
        environment: env,
        directory: workdir,
        user,
        terminal: tty.then(size),
        has_input: interactive,
        is_detached: detach,
    };
    guest::explained(&id, context, execute(&id, exec, as_image, context)).await
}

/// Runs a program that is connected to this process's streams and signals, and returns its exit code.
pub(super) async fn execute(id: &str, exec: Exec, as_image: bool, context: &Context) -> Result<ExitCode, CliError> {
    let (interactive, tty) = (exec.has_input, exec.terminal.is_some());
    let mut guest = guest::connect(id, context).await?;
    let session = if interactive { guest.name_session(SessionName(Uuid::now_v7().into_bytes())).await? } else { None };
    let (urgent, urgent_messages) = mpsc::channel(QUEUE_LENGTH);
    let controller = Controller { context, id, session, urgent };

    // The terminal stays in raw mode until this guard is dropped.
    let raw = (tty && interactive).then(enter_raw_mode).flatten();
    guest.run(exec, as_image).await?;
    let exit = relay(guest, &controller, urgent_messages, interactive, tty).await;
    drop(raw);

    let Some(exit) = exit? else { return Ok(ExitCode::SUCCESS) };
    Ok(report_exit(id, exit, context).await)
}

/// Returns the exit code for a program's exit, and prints a hint if the program may need AVX or more memory.
pub(super) async fn report_exit(id: &str, exit: Exit, context: &Context) -> ExitCode {
    if needs_avx(id, exit, context).await {
        stderr_line!("hint: {AVX_HINT}");
    }
    if exit.code() == KILLED_STATUS
        && let Ok(Some(name)) = tokio::time::timeout(CONTROL_TIMEOUT, last_oom_kill(id, context)).await
    {
        stderr_line!("hint: the machine has run out of memory, and its kernel has killed {}", one_line(&name));
    }
    ExitCode::from(u8::try_from(exit.code() & 0xFF).unwrap_or(u8::MAX))
}

/// Returns the name of the last process that the guest's kernel has killed for lack of memory.
async fn last_oom_kill(id: &str, context: &Context) -> Option<String> {
    guest::connect(id, context).await.ok()?.oom_kills().await.ok()?.pop()
}

/// Returns whether SIGILL has killed a program in a machine without AVX. `false` if the machine's CPU cannot be found out.
pub(super) async fn needs_avx(id: &str, exit: Exit, context: &Context) -> bool {
    matches!(exit, Exit::Signal(SIGILL) | Exit::Status(SIGILL_STATUS)) && context.client.lacks_avx(id).await
}

/// Delivers signals and hang-ups to a program.
struct Controller<'a> {
    context: &'a Context,
    id: &'a str,
    /// `None` if the program has no input, or its agent is too old.
    session: Option<SessionName>,
    /// Messages for the program's own connection, which unread input may block.
    urgent: mpsc::Sender<ToAgent>,
}

impl Controller<'_> {
    async fn send(&self, control: Control) {
        let overtaking = async {
            let session = self.session?;
            guest::connect(self.id, self.context).await.ok()?.control(session, control).await.ok()
        };
        if tokio::time::timeout(CONTROL_TIMEOUT, overtaking).await.ok().flatten().is_none() {
            // If the queue is full, earlier signals are still waiting to be delivered.
            let _ = self.urgent.try_send(control.into());
        }
    }
}

/// Forwards input, output and signals until the program exits. Returns `None` if it was detached.
async fn relay(
    guest: Guest,
    controller: &Controller<'_>,
    mut urgent_messages: mpsc::Receiver<ToAgent>,
    interactive: bool,
    tty: bool,
) -> Result<Option<Exit>, CliError> {
    let Guest { receiver, sender: mut to_agent } = guest;
    // Send from a separate task: output must be read even while the guest is not reading its input.
    let (sender, mut messages) = mpsc::channel::<ToAgent>(QUEUE_LENGTH);
    let sending = tokio::spawn(async move {
        // Send pending signals before any queued input.
        while let Some(message) = tokio::select! {
            biased;
            Some(message) = urgent_messages.recv() => Some(message),
            Some(message) = messages.recv() => Some(message),
            else => None,
        } {
            // If sending fails, just stop: the code that reads the guest's output will report the closed connection.
            if to_agent.send(&message).await.is_err() {
                return;
            }
        }
    });

    let outcome = tokio::select! {
        outcome = forward_signals(receiver, controller, tty) => outcome,
        Err(error) = forward_input(sender, tty), if interactive => Err(error),
    };
    sending.abort();
    outcome
}

/// Forwards standard input until it ends.
async fn forward_input(sender: mpsc::Sender<ToAgent>, tty: bool) -> Result<(), CliError> {
    let mut stdin = tokio::io::stdin();
    let mut typed = vec![0; PIECE];
    let mut is_line_whole = true;
    while let count @ 1.. = read_input(&mut stdin, &mut typed).await? {
        is_line_whole = typed[count - 1] == b'\n';
        if sender.send(ToAgent::Stdin(typed[..count].to_vec())).await.is_err() {
            return Ok(());
        }
    }
    if !tty {
        // If the connection is gone, the end of input does not matter.
        let _ = sender.send(ToAgent::StdinEnd).await;
        return Ok(());
    }
    // End of input is not permanent on a terminal: each reader consumes one Ctrl-D at the start of a line, so repeat it.
    let mut keys = if is_line_whole { vec![END_OF_INPUT] } else { vec![b'\n', END_OF_INPUT] };
    let mut backoff = Backoff::new(EOF_DELAY, EOF_DELAY_MAX);
    while sender.send(ToAgent::Stdin(std::mem::replace(&mut keys, vec![END_OF_INPUT]))).await.is_ok() {
        tokio::time::sleep(backoff.next_delay()).await;
    }
    Ok(())
}

/// Reads standard input. A failure is not the end of the input, or a program would succeed with only a part of it.
pub(super) async fn read_input(stdin: &mut tokio::io::Stdin, buffer: &mut [u8]) -> Result<usize, CliError> {
    let is_terminal = std::io::stdin().is_terminal();
    match stdin.read(buffer).await {
        // A terminal reports a hang-up as an error.
        Err(_) if is_terminal => Ok(0),
        read => read.map_err(|source| CliError::Input { file: super::text::STDIN.into(), source }),
    }
}

async fn forward_signals(receiver: AgentReceiver, controller: &Controller<'_>, tty: bool) -> Result<Option<Exit>, CliError> {
    let stream = |kind: SignalKind| signal(kind).map_err(CliError::Runtime);
    let (mut interrupts, mut terminations) = (stream(SignalKind::interrupt())?, stream(SignalKind::terminate())?);
    let (mut hangups, mut resizes) = (stream(SignalKind::hangup())?, stream(SignalKind::window_change())?);
    // Create the printing future once and poll it alongside the signals, so that signals are forwarded even while stdout is
    // blocked.
    let printed = print_all(receiver, controller);
    tokio::pin!(printed);

    // A delivery may be slow, and must not keep further signals from being counted.
    let (signals, mut pending) = mpsc::channel(QUEUE_LENGTH);
    let delivering = async {
        while let Some(signal) = pending.recv().await {
            controller.send(Control::Signal(signal)).await;
        }
    };
    tokio::pin!(delivering);

    let (mut in_a_row, mut last) = (0, Instant::now());
    loop {
        let kind = tokio::select! {
            outcome = &mut printed => return outcome,
            () = &mut delivering => unreachable!("`signals` is still open"),
            _ = interrupts.recv() => SignalKind::interrupt(),
            _ = terminations.recv() => SignalKind::terminate(),
            _ = hangups.recv() => SignalKind::hangup(),
            _ = resizes.recv(), if tty => {
                let (rows, columns) = size();
                controller.urgent.try_send(ToAgent::Resize { rows, columns }).unwrap_or_default();
                continue;
            }
        };
        let signal = kind.as_raw_value();
        // Drop this signal if the queue is full, because earlier signals are still waiting to be delivered to the program.
        signals.try_send(signal).unwrap_or_default();
        in_a_row = if last.elapsed() < SIGNAL_WINDOW { in_a_row + 1 } else { 1 };
        last = Instant::now();
        if in_a_row == SIGNALS_MAX {
            return Ok(Some(Exit::Signal(signal)));
        }
    }
}

/// Prints the program's output until it exits.
async fn print_all(mut receiver: AgentReceiver, controller: &Controller<'_>) -> Result<Option<Exit>, CliError> {
    let (mut stdout, mut stderr) = (tokio::io::stdout(), tokio::io::stderr());
    loop {
        let written = match receiver.receive().await? {
            FromAgent::Stdout(bytes) => write(&mut stdout, &bytes).await,
            FromAgent::Stderr(bytes) => write(&mut stderr, &bytes).await,
            FromAgent::Exited(exit) => return Ok(Some(exit)),
            FromAgent::Started { .. } => return Ok(None),
            _ => return Err(GuestError::Unexpected.into()),
        };
        match written {
            Err(CliError::Closed) => return Ok(Some(close(receiver, controller).await)),
            // Writes to a terminal that was hung up fail too.
            Err(error) => {
                close(receiver, controller).await;
                return Err(error);
            }
            Ok(()) => {}
        }
    }
}

/// Closes the program's output after stdout was closed. Returns the program's failure, or else SIGPIPE: some of its output was
/// not delivered.
async fn close(mut receiver: AgentReceiver, controller: &Controller<'_>) -> Exit {
    controller.send(Control::CloseOutput).await;
    let ended = tokio::time::timeout(CLOSE_TIMEOUT, async {
        loop {
            match receiver.receive().await {
                Ok(FromAgent::Exited(exit)) => return Some(exit),
                // Discard output that was already in flight.
                Ok(FromAgent::Stdout(_) | FromAgent::Stderr(_)) => {}
                _ => return None,
            }
        }
    });
    ended.await.ok().flatten().filter(|exit| !matches!(exit, Exit::Status(0))).unwrap_or(Exit::Signal(Signal::PIPE.as_raw()))
}

pub(super) async fn write(to: &mut (impl AsyncWriteExt + Unpin), bytes: &[u8]) -> Result<(), CliError> {
    let written = match to.write_all(bytes).await {
        Ok(()) => to.flush().await,
        error => error,
    };
    written.map_err(|error| match error.kind() {
        std::io::ErrorKind::BrokenPipe => CliError::Closed,
        _ => CliError::Print(error),
    })
}

/// Returns the rows and columns of this terminal.
pub(super) fn size() -> (u16, u16) {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok().filter(|size| size.ws_row > 0 && size.ws_col > 0);
    size.map_or((24, 80), |size| (size.ws_row, size.ws_col))
}

/// Keeps the terminal in raw mode until the result is dropped, so that every key goes to the guest. Returns `None` if standard
/// input is not a terminal.
fn enter_raw_mode() -> Option<impl Drop> {
    let before = tcgetattr(std::io::stdin()).ok()?;
    let mut raw = before.clone();
    raw.make_raw();
    tcsetattr(std::io::stdin(), OptionalActions::Now, &raw).ok()?;

    // Ignore the error: if the terminal has been closed, there are no settings to restore.
    Some(DropGuard::new(before, |before| tcsetattr(std::io::stdin(), OptionalActions::Now, &before).unwrap_or_default()))
}
