//! Requests to the agent of a machine. A guest is not trusted, so what it sends is streamed or bounded.

use std::fs::File;
use std::io::Seek;
use std::time::Duration;

use agent::build::{BuildRequest, Unpack};
use agent::client::GuestError;
use agent::protocol::workload::WorkloadRequest;
use agent::protocol::{Failed, FromAgent, PIECE, ToAgent};
use agent::sandbox::{ProgramAction, ProgramSelector};
use api::client::Client;
use hyper::StatusCode;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::archives;
use crate::error::{Error, Result};

pub(crate) type Guest = agent::client::Guest<TokioIo<Upgraded>>;

/// Errnos of Linux.
pub(crate) const ENOENT: i32 = 2;
pub(crate) const ESRCH: i32 = 3;
const EAGAIN: i32 = 11;
pub(crate) const ENOTDIR: i32 = 20;
pub(crate) const SIGKILL: i32 = 9;
/// Exit code of a program that was killed, or whose machine has ended.
pub(crate) const KILLED: i32 = 128 + SIGKILL;
/// Delay before input is sent again to a program that has not read the earlier input.
const INPUT_DELAY: Duration = Duration::from_millis(10);
/// Timeout for a response that the agent gives at once.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn connect(client: &Client, machine: &str) -> Result<Guest> {
    Ok(Guest::pipelined(client.agent(machine).await?).await?)
}

/// Sends a request, and returns the first response.
pub(crate) async fn ask(guest: &mut Guest, request: ToAgent) -> Result<FromAgent> {
    guest.request(&request).await?;
    in_time(guest.receiver.receive()).await
}

pub(crate) async fn ask_workload(guest: &mut Guest, request: WorkloadRequest) -> Result<FromAgent> {
    ask(guest, ToAgent::Workload(request)).await
}

/// Returns whether the agent has namespaces, restarts and health checks, and can detach volumes.
pub(crate) async fn is_current(guest: &mut Guest) -> Result<bool> {
    Ok(in_time(guest.capabilities()).await?.containers)
}

/// Returns whether the agent applies the options that confine a container.
pub(crate) async fn can_confine(guest: &mut Guest) -> Result<bool> {
    Ok(in_time(guest.capabilities()).await?.confinement)
}

/// Returns the error for a feature that an earlier agent lacks.
pub(crate) fn too_old(feature: &str) -> Error {
    Error::unsupported(format!("{feature} in a container from an earlier release; update the nodes, and create it again"))
}

/// Limits the time of a step that the agent takes at once.
pub(crate) async fn in_time<T>(step: impl Future<Output = std::result::Result<T, GuestError>>) -> Result<T> {
    let outcome = tokio::time::timeout(TIMEOUT, step).await;
    Ok(outcome.map_err(|_| Error::failed("the container's machine does not respond"))??)
}

pub(crate) async fn tell(guest: &mut Guest, which: ProgramSelector, what: ProgramAction) -> Result<()> {
    ask(guest, ToAgent::Tell { which, what }).await.map(drop)
}

pub(crate) fn unexpected() -> Error {
    GuestError::Unexpected.into()
}

/// Forwards the next piece of input to a program. `None` closes the program's input.
pub(crate) async fn feed(guest: &mut Guest, which: &ProgramSelector, input: Option<Vec<u8>>) -> Result<()> {
    let what = input.map_or(ProgramAction::InputEnd, ProgramAction::Input);
    let message = ToAgent::Tell { which: which.clone(), what };
    loop {
        match guest.round_trip(&message).await {
            Err(GuestError::Failed(Failed { errno: EAGAIN, .. })) => tokio::time::sleep(INPUT_DELAY).await,
            response => return Ok(response.map(drop)?),
        }
    }
}

/// Unpacks a tar archive into a directory, which is created if necessary. By default, files get the archive's owners.
pub(crate) async fn unpack(guest: &mut Guest, directory: &str, owner: Option<String>, mut archive: File) -> Result<()> {
    archive.rewind()?;
    let options = Unpack { destination: format!("{}/", directory.trim_end_matches('/')), owner, mode: None, is_plain: true };
    guest.sender.send(&ToAgent::Build(BuildRequest::Unpack(options))).await?;
    let (mut archive, mut piece) =
        (tokio::io::BufReader::with_capacity(1 << 20, tokio::fs::File::from_std(archive)), vec![0; PIECE]);
    let Guest { sender, receiver } = guest;
    let sending = async {
        while let count @ 1.. = archive.read(&mut piece).await? {
            in_time(sender.send(&ToAgent::Data(piece[..count].to_vec()))).await?;
        }
        in_time(sender.send(&ToAgent::DataEnd)).await?;
        in_time(std::future::pending()).await
    };
    // The agent may report a failure before it has read everything.
    tokio::select! {
        biased;
        response = receiver.receive() => Ok(response.map(drop)?),
        failure = sending => failure,
    }
}

/// Receives the next piece of an archive, or `None` at its end.
pub(crate) async fn next_piece(guest: &mut Guest) -> Result<Option<Vec<u8>>> {
    in_time(guest.receiver.next_piece()).await
}

/// Returns the request for an archive. That of an older agent has no hard links, attributes, pipes or devices.
pub(crate) async fn archive_request(guest: &mut Guest, path: String) -> Result<ToAgent> {
    Ok(if in_time(guest.capabilities()).await?.complete_copies { ToAgent::GetLinked { path } } else { ToAgent::Get { path } })
}

/// Saves the tar archive of a path to a temporary file.
pub(crate) async fn download(guest: &mut Guest, path: String) -> Result<File> {
    let request = archive_request(guest, path).await?;
    save_response(guest, &request, archives::BYTES_MAX).await
}

/// Saves the response to a request in a temporary file.
pub(crate) async fn save_response(guest: &mut Guest, request: &ToAgent, bytes_max: u64) -> Result<File> {
    guest.sender.send(request).await?;

    let mut file = tokio::io::BufWriter::with_capacity(1 << 20, tokio::fs::File::from_std(tempfile::tempfile()?));
    let mut bytes = 0;
    while let Some(piece) = next_piece(guest).await? {
        bytes += piece.len() as u64;
        if bytes > bytes_max {
            let message = format!("the archive or file list is larger than {} MiB", bytes_max >> 20);
            return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        file.write_all(&piece).await?;
    }

    file.flush().await?;
    Ok(file.into_inner().into_std().await)
}

/// Returns the exit code for a program that could not be started, and the cause in the words that clients look for.
pub(crate) fn start_failure(program: &str, error: &Error) -> (i32, String) {
    let (code, cause) = match () {
        () if !error.message.starts_with("starting ") => (126, error.message.clone()),
        () if error.message.ends_with("(os error 13)") => (126, format!("exec: {program:?}: permission denied")),
        () if !error.message.ends_with("(os error 2)") => (126, error.message.clone()),
        () if program.contains('/') => (127, format!("exec: {program:?}: stat {program}: no such file or directory")),
        () => (127, format!("exec: {program:?}: executable file not found in $PATH")),
    };
    (code, format!("unable to start container process: {cause}"))
}
