//! Runs a task through the agent in its child: sends the files and the input, starts the work, and captures the output. The
//! agent's responses are untrusted, and affect only its own task.

use std::os::unix::net::UnixStream;

use agent::client::{self, Evaluated, FARFORK_FAILURE_STATUS, GuestError};
use agent::protocol::{Exec, Exit, Failed, FromAgent, ToAgent};
use parking_lot::{Mutex, MutexGuard};

use crate::outputs::record::Capture;
use crate::payload::{INPUT_VARIABLE, Payload, TaskContext, Work};
use crate::uploads;

/// A connection to the agent in a task's child.
pub type Guest = client::Guest<tokio::net::UnixStream>;

/// Directory and name of the file with a program's input, and the environment variable that has its path.
const INPUT_DIRECTORY: &str = "/run";
const INPUT_FILE: &str = "farfork-input";
const INPUT_FILE_VARIABLE: &str = "FARFORK_INPUT_FILE";
const SIGKILL: i32 = 9;
/// Beginnings of the notes on a value that exceeds the output limit, and on the last bytes of truncated standard error.
pub(crate) const VALUE_NOTE: &str = "the value is not kept";
pub(crate) const STDERR_END_NOTE: &str = "stderr is cut off, and ended with";

/// A task's output so far. It is kept apart from the connection to the agent, so the output survives if the connection is
/// interrupted.
#[derive(Debug, Default)]
pub struct Log(Mutex<Produced>);

/// The contents of a [`Log`].
#[derive(Debug, Default)]
pub struct Produced {
    /// Standard output and standard error.
    pub output: Capture,
    /// Tar archive of the collected files; empty if there are none.
    pub files: Vec<u8>,
    /// Notes for the user, which go into the `detail` field of the task's result.
    pub notes: Vec<String>,
}

impl Log {
    /// Locks the contents.
    pub fn lock(&self) -> MutexGuard<'_, Produced> {
        self.0.lock()
    }

    /// Adds a note for the `detail` field of the task's result, unless the same note is already there.
    pub fn note(&self, note: String) {
        let mut produced = self.lock();
        if !produced.notes.contains(&note) {
            produced.notes.push(note);
        }
    }
}

/// The result of a task's work.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// The exit status; 0 is success.
    pub status: i32,
    /// The value of the evaluated code.
    pub value: Option<String>,
    /// Details of a failure.
    pub detail: Option<String>,
}

/// Begins the handshake with the agent at the other end of a stream. The first request does not wait for its response.
///
/// # Errors
/// Fails if the child has disconnected.
pub async fn greet(stream: UnixStream) -> Result<Guest, GuestError> {
    let stream = stream.set_nonblocking(true).and_then(|()| tokio::net::UnixStream::from_std(stream));
    Guest::pipelined(stream.map_err(|_| GuestError::Gone)?).await
}

/// Runs a task's command or code in its child.
///
/// # Errors
/// Fails if the child disconnects or violates the protocol.
pub async fn perform(guest: &mut Guest, payload: &Payload, context: TaskContext<'_>, log: &Log) -> Result<Done, GuestError> {
    if !payload.files.is_empty()
        && let Some(failed) = put(guest, "/", &payload.files).await?
    {
        return Ok(agent_failure(&failed, "unpacking the job's files"));
    }
    let done = match &payload.work {
        Work::Exec(_) => exec(guest, payload, context, log).await,
        Work::Eval(_) => eval(guest, payload, context, log).await,
    };
    match done {
        Err(GuestError::Failed(failed)) => Ok(agent_failure(&failed, "")),
        Err(error @ (GuestError::Refused(_) | GuestError::Older(_) | GuestError::TooLong)) => Ok(not_started(&error)),
        other => other,
    }
}

/// Kills the work that a cancelled [`perform`] left running, so that files do not change while they are collected.
///
/// # Errors
/// Fails if the child has disconnected.
pub async fn interrupt(guest: &mut Guest) -> Result<(), GuestError> {
    guest.sender.send(&ToAgent::Signal(SIGKILL)).await
}

/// Unpacks an archive in the guest. Returns the agent's error if that fails.
async fn put(guest: &mut Guest, directory: &str, archive: &[u8]) -> Result<Option<Failed>, GuestError> {
    guest.sender.send(&ToAgent::Put { path: directory.to_owned() }).await?;
    guest.sender.send_data(archive).await?;
    match guest.round_trip(&ToAgent::DataEnd).await {
        Ok(FromAgent::Done) => Ok(None),
        // A part of a file is missing.
        Ok(FromAgent::Warning(message)) => {
            while let FromAgent::Warning(_) = guest.receiver.receive().await? {}
            Ok(Some(Failed { message, errno: 0 }))
        }
        Err(GuestError::Failed(failed)) => Ok(Some(failed)),
        Ok(_) => Err(GuestError::Unexpected),
        Err(error) => Err(error),
    }
}

/// Gives the task's user those of the job's files that only their owner may read. Only the guest can resolve the user's name.
async fn give_private_files(guest: &mut Guest, payload: &Payload) -> Result<(), GuestError> {
    let Some(user) = payload.user.as_deref().filter(|user| !matches!(*user, "" | "root" | "0")) else { return Ok(()) };
    let paths = uploads::private_paths(&payload.files);
    if paths.is_empty() {
        return Ok(());
    }

    let arguments = ["chown", "-h", user].map(str::to_owned).into_iter().chain(paths).collect();
    guest.run(Exec { arguments, ..Exec::default() }, false).await?;

    let mut cause = String::new();
    loop {
        match guest.receiver.receive().await {
            Ok(FromAgent::Exited(Exit::Status(0))) => return Ok(()),
            Ok(FromAgent::Exited(_)) => break,
            Ok(FromAgent::Stdout(piece) | FromAgent::Stderr(piece)) => cause = String::from_utf8_lossy(&piece).into_owned(),
            Ok(_) => return Err(GuestError::Unexpected),
            Err(GuestError::Failed(failed)) => {
                cause = failed.message;
                break;
            }
            Err(error) => return Err(error),
        }
    }
    Err(GuestError::Refused(format!("cannot give the job's private files to the user {user}: {:.256}", cause.trim())))
}

async fn exec(guest: &mut Guest, payload: &Payload, context: TaskContext<'_>, log: &Log) -> Result<Done, GuestError> {
    give_private_files(guest, payload).await?;

    let mut program = match payload.exec(context) {
        Ok(program) => program,
        Err(error) => return Ok(not_started(&error)),
    };
    match payload.inputs.of(context.task) {
        None => guest.run(program, false).await?,
        Some(input) => {
            if let Some(failed) = put(guest, INPUT_DIRECTORY, &input_archive(input)).await? {
                return Ok(agent_failure(&failed, "writing the task's input"));
            }
            // Put the input variables at the front, so that the job's own variables override them: the last value of a name
            // wins.
            program.environment.insert(0, (INPUT_FILE_VARIABLE.to_owned(), format!("{INPUT_DIRECTORY}/{INPUT_FILE}")));
            let mut with_input = program.clone();
            with_input.environment.insert(0, (INPUT_VARIABLE.to_owned(), input.to_owned()));
            match guest.run(with_input, false).await {
                // This older agent needs the whole command in one frame, and the input's environment variable does not fit. Run
                // the command without that variable.
                Err(GuestError::Older(_)) => {
                    log.note(format!("{INPUT_VARIABLE} is not set: it is too long for the template's agent"));
                    guest.run(program, false).await?;
                }
                other => other?,
            }
        }
    }
    loop {
        let (is_stderr, piece) = match guest.receiver.receive().await? {
            FromAgent::Stdout(piece) => (false, piece),
            FromAgent::Stderr(piece) => (true, piece),
            FromAgent::Exited(exit) => return Ok(Done { status: exit.code(), ..Done::default() }),
            _ => return Err(GuestError::Unexpected),
        };
        log.lock().output.add(is_stderr, &piece, payload.output_limit);
    }
}

/// Builds an archive with the input file, readable by every user.
fn input_archive(input: &str) -> Vec<u8> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(input.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    let mut archive = tar::Builder::new(Vec::new());
    archive
        .append_data(&mut header, INPUT_FILE, input.as_bytes())
        .expect("the name is valid, and writing to memory cannot fail");
    archive.into_inner().expect("writing to memory cannot fail")
}

async fn eval(guest: &mut Guest, payload: &Payload, context: TaskContext<'_>, log: &Log) -> Result<Done, GuestError> {
    let code = match payload.eval(context) {
        Ok(code) => code,
        Err(error) => return Ok(not_started(&error)),
    };
    let (globals, limit) = (payload.globals(context.task), payload.output_limit);
    let variables: Vec<(&str, &str)> = globals.iter().map(|(name, json)| (*name, json.as_str())).collect();
    let output = |is_stderr: bool, piece: &[u8]| log.lock().output.add(is_stderr, piece, limit);
    let Evaluated { ok, mut value, error, traceback, .. } = guest.evaluate(&code, &variables, output).await?;
    log.lock().output.add(true, traceback.as_bytes(), limit);
    // The evaluated value counts against the output limit, as printed output does.
    let bytes = value.as_ref().map_or(0, String::len);
    if !log.lock().output.make_room(bytes, limit) {
        log.note(format!("{VALUE_NOTE}: its {bytes} bytes exceed the output limit"));
        value = None;
    }
    let detail = (!ok).then(|| error.chars().take(1024).collect());
    Ok(Done { status: i32::from(!ok), value, detail })
}

fn not_started(error: &dyn std::error::Error) -> Done {
    Done { status: i32::from(FARFORK_FAILURE_STATUS), detail: Some(error.to_string()), value: None }
}

/// Converts an agent failure to an exit status: 127 or 126 for a missing or non-executable program, as in shells, and otherwise
/// 125, as in container tools.
fn agent_failure(failed: &Failed, what: &str) -> Done {
    let failure = GuestError::Failed(failed.clone());
    let message: String = failed.message.chars().take(1024).collect();
    let detail = if what.is_empty() { message } else { format!("{what}: {message}") };
    Done { status: i32::from(failure.exit_status()), detail: Some(detail), value: None }
}

#[cfg(test)]
mod tests;
