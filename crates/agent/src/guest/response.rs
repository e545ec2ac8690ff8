//! Success and failure responses to the host's requests.

use std::io;

use vsock::VsockStream;

use crate::protocol::{Failed, FrameError, FromAgent, send};

/// Sends [`FromAgent::Done`], or [`FromAgent::Failed`] for an error.
pub(super) fn respond(stream: &mut VsockStream, result: io::Result<()>) -> Result<(), FrameError> {
    send(stream, &result.map_or_else(|error| failed("", &error), |()| FromAgent::Done))
}

pub(super) fn refused(message: &str) -> FromAgent {
    FromAgent::Failed(Failed { message: message.to_owned(), errno: 0 })
}

pub(super) fn failed(what: &str, error: &io::Error) -> FromAgent {
    let of_source = || std::error::Error::source(error)?.downcast_ref::<io::Error>()?.raw_os_error();
    let message = if what.is_empty() { error.to_string() } else { format!("{what}: {error}") };
    FromAgent::Failed(Failed { message, errno: error.raw_os_error().or_else(of_source).unwrap_or(0) })
}
