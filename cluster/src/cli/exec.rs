//! `farfork exec`.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use agent::protocol::{Exec, Exit, FromAgent, PIECE, ToAgent};
use clap::Args;
use rustix::process::Signal;
use rustix::termios::{OptionalActions, Termios};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::Context;
use super::error::CliError;
use super::guest::{self, Guest, GuestError, Hears};
use super::names::id;
use super::programs;

/// Run a program in a machine
///
/// Its output comes as it is written, and its exit code is this command's: 128 and the number of the signal if one ended it,
/// 126 and 127 if it cannot be run or is not there, 125 if something of farfork failed. Interrupting the command interrupts
/// the program; a command that is killed, or interrupted three times in a row, leaves the program running. Once nobody reads
/// the output (`| head`), the program is told by a closed pipe. Neither is sure to reach a program that leaves more than 64 KiB
/// of its input unread: three interrupts in a row, or the closed output, then end the command alone.
///
/// It runs as root in `/`, with the variables of the template's image. `--user NAME` has the user's groups, HOME, USER, LOGNAME
/// and SHELL.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork exec a3d9 -- uname -a
  farfork exec a3d9 -it -- sh
  echo 6*7 | farfork exec a3d9 -i --env LANG=C -- bc
  farfork exec a3d9 --as-image -- ls -l
  farfork exec a3d9 --name build -- make               # goes on if this command ends; see farfork ps and attach
  farfork exec a3d9 --detach -- sh -c 'sleep 60; echo done > /tmp/done'")]
pub struct Arguments {
    /// The machine: its id, or the last 4 and more digits of it
    #[arg(value_name = "ID", value_parser = id)]
    id: String,
    /// Pass standard input on
    #[arg(short, long)]
    interactive: bool,
    /// Give it a terminal. If standard input is none, its end is typed as Ctrl-D
    #[arg(short, long)]
    tty: bool,
    /// Leave it running by itself; what it prints goes to the machine's console
    #[arg(short, long, conflicts_with_all = ["interactive", "tty"])]
    detach: bool,
    /// Give it a name, and let it outlive this command: `farfork ps` lists it, `farfork attach` shows it again, also in a branch of
    /// the machine. Interrupting this command leaves it running
    #[arg(long, value_name = "NAME", conflicts_with_all = ["tty", "detach", "as_image"])]
    name: Option<String>,
    /// Add to its environment; may be given several times
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = variable)]
    env: Vec<(String, String)>,
    /// Run it as the user and in the directory that the template's container image names (USER, WORKDIR), as `docker exec`
    /// does; --user and --workdir count for more
    #[arg(long)]
    as_image: bool,
    /// The directory that it starts in
    #[arg(short = 'w', long, value_name = "PATH")]
    workdir: Option<String>,
    /// Whom it runs as, with all groups of that user, or with the one that is named
    #[arg(short, long, value_name = "NAME|UID[:GROUP]")]
    user: Option<String>,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

/// How many messages to the guest may wait to be sent.
const WORDS_AHEAD: usize = 16;
/// How long a program may take to end after its output was closed, before it is left to itself.
const CLOSED_PATIENCE: Duration = Duration::from_secs(2);
/// After so many signals, each within this time of the one before it, the command ends whatever the program does.
const SIGNALS_MAX: u32 = 3;
const IN_A_ROW: Duration = Duration::from_secs(1);
/// Ctrl-D, the character that ends a terminal's input, and how long to wait until it is typed again.
const END_OF_INPUT: u8 = 4;
const TYPED_AGAIN: Duration = Duration::from_millis(200);
const TYPED_AGAIN_MAX: Duration = Duration::from_secs(2);

fn variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("it is no NAME=VALUE")?;
    if name.is_empty() { Err("a variable without a name".to_owned()) } else { Ok((name.to_owned(), value.to_owned())) }
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { id, interactive, tty, detach, name, env, as_image, workdir, user, program } = arguments;
    if let Some(name) = name {
        let (arguments, environment, directory) = (program, env, Some(workdir.unwrap_or_else(|| "/".to_owned())));
        let exec = Exec { arguments, environment, directory, user, has_input: interactive, ..Exec::default() };
        return programs::run(&id, name, exec, interactive, context).await;
    }
    let mut guest = guest::connect(&id, context).await?;
    // Raw until this is dropped, however that comes about.
    let raw = (tty && interactive).then(Raw::enter).flatten();
    let terminal = tty.then(size);
    let exec = Exec {
        arguments: program,
        environment: env,
        directory: workdir,
        user,
        terminal,
        has_input: interactive,
        is_detached: detach,
    };
    guest.run(exec, as_image).await?;
    let exit = converse(guest, interactive, tty).await;
    drop(raw);
    Ok(exit?.map_or(ExitCode::SUCCESS, exit_code))
}

/// What a shell would exit with.
pub(super) fn exit_code(exit: Exit) -> ExitCode {
    match exit {
        Exit::Status(status) => ExitCode::from(u8::try_from(status & 0xFF).unwrap_or(u8::MAX)),
        Exit::Signal(signal) => ExitCode::from(u8::try_from(128 + (signal & 0x7F)).unwrap_or(u8::MAX)),
    }
}

/// Talks with the guest until the program has ended; `None` if it was detached.
async fn converse(guest: Guest, interactive: bool, tty: bool) -> Result<Option<Exit>, CliError> {
    let Guest { hears, mut says } = guest;
    // Sending is a task of its own: output must be read even while the guest does not take its input.
    let (speaker, mut words) = mpsc::channel::<ToAgent>(WORDS_AHEAD);
    let (urgent, mut urgent_words) = mpsc::channel::<ToAgent>(WORDS_AHEAD);
    let speaking = tokio::spawn(async move {
        // Signals go before input that waits.
        while let Some(word) = tokio::select! {
            biased;
            Some(word) = urgent_words.recv() => Some(word),
            Some(word) = words.recv() => Some(word),
            else => None,
        } {
            // The receiving side notices the end of the connection.
            if says.say(&word).await.is_err() {
                return;
            }
        }
    });
    if interactive {
        tokio::spawn(pass_input(speaker, tty));
    }
    let outcome = hear_out(hears, &urgent, tty).await;
    speaking.abort();
    outcome
}

/// Passes standard input on, to its end.
async fn pass_input(speaker: mpsc::Sender<ToAgent>, tty: bool) {
    let mut stdin = tokio::io::stdin();
    let mut typed = vec![0; PIECE];
    let mut is_line_whole = true;
    while let Ok(count @ 1..) = stdin.read(&mut typed).await {
        is_line_whole = typed[count - 1] == b'\n';
        if speaker.send(ToAgent::Stdin(typed[..count].to_vec())).await.is_err() {
            return;
        }
    }
    if !tty {
        // Whoever is not there any more needs no end either.
        return speaker.send(ToAgent::StdinEnd).await.unwrap_or_default();
    }
    // A terminal has no end of input for good: each program that reads from it takes one, at the beginning of a line.
    let mut keys = if is_line_whole { vec![END_OF_INPUT] } else { vec![b'\n', END_OF_INPUT] };
    let mut wait = TYPED_AGAIN;
    while speaker.send(ToAgent::Stdin(std::mem::replace(&mut keys, vec![END_OF_INPUT]))).await.is_ok() {
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(TYPED_AGAIN_MAX);
    }
}

async fn hear_out(hears: Hears, speaker: &mpsc::Sender<ToAgent>, tty: bool) -> Result<Option<Exit>, CliError> {
    let stream = |kind: SignalKind| signal(kind).map_err(CliError::Runtime);
    let (mut interrupts, mut ends) = (stream(SignalKind::interrupt())?, stream(SignalKind::terminate())?);
    let (mut hangups, mut resizes) = (stream(SignalKind::hangup())?, stream(SignalKind::window_change())?);
    // One future for all of it: signals are passed on also while nobody takes the output.
    let printed = print_all(hears, speaker);
    tokio::pin!(printed);
    let (mut in_a_row, mut last) = (0, Instant::now());
    loop {
        let kind = tokio::select! {
            outcome = &mut printed => return outcome,
            _ = interrupts.recv() => SignalKind::interrupt(),
            _ = ends.recv() => SignalKind::terminate(),
            _ = hangups.recv() => SignalKind::hangup(),
            _ = resizes.recv(), if tty => {
                let (rows, columns) = size();
                speaker.try_send(ToAgent::Resize { rows, columns }).unwrap_or_default();
                continue;
            }
        };
        let signal = kind.as_raw_value();
        // If there is no room for it, those that wait will do.
        speaker.try_send(ToAgent::Signal(signal)).unwrap_or_default();
        in_a_row = if last.elapsed() < IN_A_ROW { in_a_row + 1 } else { 1 };
        last = Instant::now();
        if in_a_row == SIGNALS_MAX {
            return Ok(Some(Exit::Signal(signal)));
        }
    }
}

/// Prints what the program does, until it has ended.
async fn print_all(mut hears: Hears, speaker: &mpsc::Sender<ToAgent>) -> Result<Option<Exit>, CliError> {
    let (mut stdout, mut stderr) = (tokio::io::stdout(), tokio::io::stderr());
    loop {
        let written = match hears.hear().await? {
            FromAgent::Stdout(bytes) => write(&mut stdout, &bytes).await,
            FromAgent::Stderr(bytes) => write(&mut stderr, &bytes).await,
            FromAgent::Exited(exit) => return Ok(Some(exit)),
            FromAgent::Started { .. } => return Ok(None),
            _ => return Err(GuestError::Nonsense.into()),
        };
        match written {
            Err(CliError::Closed) => return Ok(Some(close(hears, speaker).await)),
            written => written?,
        }
    }
}

/// Has the program's output closed, since nobody reads it any more. Returns how that ended the program; if it did not, what
/// ends those that write to a closed pipe.
async fn close(mut hears: Hears, speaker: &mpsc::Sender<ToAgent>) -> Exit {
    let ended = tokio::time::timeout(CLOSED_PATIENCE, async {
        speaker.send(ToAgent::DataEnd).await.ok()?;
        loop {
            match hears.hear().await {
                Ok(FromAgent::Exited(exit)) => return Some(exit),
                // Was on its way.
                Ok(FromAgent::Stdout(_) | FromAgent::Stderr(_)) => {}
                _ => return None,
            }
        }
    });
    ended.await.ok().flatten().unwrap_or(Exit::Signal(Signal::PIPE.as_raw()))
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

/// Rows and columns of this terminal.
fn size() -> (u16, u16) {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok().filter(|size| size.ws_row > 0 && size.ws_col > 0);
    size.map_or((24, 80), |size| (size.ws_row, size.ws_col))
}

/// This terminal, every key of which goes to the guest.
struct Raw(Termios);

impl Raw {
    /// `None` if standard input is no terminal.
    fn enter() -> Option<Self> {
        let stdin = std::io::stdin();
        if !stdin.is_terminal() {
            return None;
        }
        let before = rustix::termios::tcgetattr(&stdin).ok()?;
        let mut raw = before.clone();
        raw.make_raw();
        rustix::termios::tcsetattr(&stdin, OptionalActions::Now, &raw).ok()?;
        Some(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // Nothing can be done for a terminal that is gone.
        rustix::termios::tcsetattr(std::io::stdin(), OptionalActions::Now, &self.0).unwrap_or_default();
    }
}
