//! Handlers that run programs and code in a machine.

use std::time::Duration;

use api::Caller;
use api::wire::{Encoding, ErrorAnswer, EvalAnswer, EvalRequest, ExecAnswer, ExecRequest, OutputEvent};
use axum::body::Body;
use axum::extract::State as Shared;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use machines::output::{self, Output, Outputs, encode};

use super::app::{App, StreamSlot};
use super::audit_log::ClientGone;
use super::error::ApiError;
use super::extract::{JsonBody, LargeJsonBody, PathText};

/// Interval of the empty lines that keep a quiet stream alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);

/// Runs a program in a machine
///
/// A program that exits with any status is a success of the request. If the client disconnects, the program is killed, unless it
/// runs in the background. A stream may contain empty lines.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/exec",
    tag = "programs",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = ExecRequest,
    responses(
        (
            status = 200,
            description = "The result; with `stream`, one OutputEvent per line",
            content((ExecAnswer = "application/json"), (OutputEvent = "application/x-ndjson"))
        ),
        (status = "4XX", description = "Refused; 422 PROGRAM_NOT_STARTED if the program is not found", body = ErrorAnswer)
    )
)]
pub(crate) async fn exec(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(gone): Extension<ClientGone>,
    PathText(id): PathText,
    LargeJsonBody(request, turn): LargeJsonBody<ExecRequest>,
) -> Result<Response, ApiError> {
    // Release the slot for large bodies now, because a guest may be slow. `exec` limits what stays in memory.
    drop(turn);

    let (encoding, stream, max_bytes) = (request.encoding, request.stream, request.max_output_bytes);
    let slot = app.stream_slot(&caller)?;
    let outputs = app.services().programs.exec(&caller, &id, request).await?;
    if stream { Ok(streamed(outputs, encoding, slot)) } else { gone.cancels(collected(outputs, encoding, max_bytes)).await }
}

/// Evaluates code in a machine's main process
///
/// An exception is a success of the request. If the client disconnects, the code is interrupted. A stream may contain empty lines.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/eval",
    tag = "programs",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID")),
    request_body = EvalRequest,
    responses((
        status = 200,
        description = "The result; with `stream`, one OutputEvent per line",
        content((EvalAnswer = "application/json"), (OutputEvent = "application/x-ndjson"))
    ))
)]
pub(crate) async fn eval(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(gone): Extension<ClientGone>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<EvalRequest>,
) -> Result<Response, ApiError> {
    let (stream, slot) = (request.stream, app.stream_slot(&caller)?);
    let outputs = app.services().programs.eval(&caller, &id, request).await?;
    if stream {
        Ok(streamed(outputs, Encoding::Text, slot))
    } else {
        gone.cancels(collected(outputs, Encoding::Text, None)).await
    }
}

async fn collected(outputs: Outputs, encoding: Encoding, max_bytes: Option<u64>) -> Result<Response, ApiError> {
    Ok(Json(output::collect(outputs, encoding, max_bytes).await?).into_response())
}

fn streamed(outputs: Outputs, encoding: Encoding, slot: StreamSlot) -> Response {
    let state = (outputs, Lines { encoding, incomplete: Default::default() }, slot);
    let lines = futures_util::stream::unfold(state, |(mut outputs, mut lines, slot)| async move {
        let text = match tokio::time::timeout(HEARTBEAT_INTERVAL, outputs.recv()).await {
            Err(_) => "\n".to_owned(),
            Ok(output) => match output? {
                Ok(Output::Bytes(stream, bytes)) => lines.output(stream, &bytes, false),
                Ok(Output::Exit(exit)) => lines.last(&OutputEvent::Exit(exit)),
                Ok(Output::Result(result)) => lines.last(&OutputEvent::Result(result)),
                Err(error) => lines.last(&OutputEvent::Error(error.body())),
            },
        };
        Some((Ok::<String, !>(text), (outputs, lines, slot)))
    });
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response()
}

/// Formats the lines of a stream.
struct Lines {
    encoding: Encoding,
    /// For each output, the beginning of a character whose end has not arrived.
    incomplete: [Vec<u8>; 2],
}

impl Lines {
    fn output(&mut self, stream: usize, bytes: &[u8], is_last: bool) -> String {
        let mut bytes = [&std::mem::take(&mut self.incomplete[stream]), bytes].concat();
        if self.encoding == Encoding::Text && !is_last {
            let invalid = bytes.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
            if str::from_utf8(invalid).is_err_and(|error| error.error_len().is_none()) {
                self.incomplete[stream] = bytes.split_off(bytes.len() - invalid.len());
            }
        }
        match (encode(&bytes, self.encoding), stream) {
            (text, _) if text.is_empty() => text,
            (text, 0) => line(&OutputEvent::Stdout(text)),
            (text, _) => line(&OutputEvent::Stderr(text)),
        }
    }

    fn last(&mut self, event: &OutputEvent) -> String {
        self.output(0, &[], true) + &self.output(1, &[], true) + &line(event)
    }
}

fn line(event: &OutputEvent) -> String {
    serde_json::to_string(event).expect("events are plain data") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streamed_text_equals_the_whole_text_however_it_is_split() {
        let bytes = ["aü€😀".as_bytes(), b"\xff\xe2\x82z\xf0\x9f"].concat();
        for size in 1..=bytes.len() {
            let mut lines = Lines { encoding: Encoding::Text, incomplete: Default::default() };
            let text: String = bytes.chunks(size).map(|piece| lines.output(0, piece, false)).collect();
            let text = text + &lines.last(&OutputEvent::Stdout(String::new()));
            let part = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["stdout"].as_str().unwrap().to_owned();
            assert_eq!(text.lines().map(part).collect::<String>(), String::from_utf8_lossy(&bytes), "{size}");
        }
    }
}
