//! The Connect protocol, as far as SDKs speak it: JSON, uncompressed. In streams each message stands behind a byte of flags and its
//! length, and the last one says how the call has ended.

use std::io;
use std::time::Duration;

use agent::sandbox::USUAL_USER;
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::error::{MESSAGE_BYTES_MAX, parsed, whole};
use crate::{Refusal, text_of};

/// The flag of the last message.
const END: u8 = 2;
/// After how many seconds of silence a stream says that it is there, unless the client says.
const KEEPALIVE_S: u64 = 50;

/// A call of a method.
pub(crate) struct Call {
    /// As whom it is done.
    pub(crate) user: String,
    pub(crate) deadline_ms: Option<u64>,
    keepalive: Duration,
    body: Body,
    unread: Vec<u8>,
}

/// Where the messages of a stream go.
pub(crate) struct Out(mpsc::Sender<io::Result<Bytes>>);

pub(crate) fn is_call(uri: &Uri) -> bool {
    uri.path().starts_with("/process.") || uri.path().starts_with("/filesystem.")
}

impl Call {
    pub(crate) fn of(request: Request) -> Result<Self, Refusal> {
        let headers = request.headers();
        if !text_of(headers, header::CONTENT_TYPE).contains("json") {
            return Err(Refusal::unsupported("calls that are not in JSON"));
        }
        let user = match text_of(headers, header::AUTHORIZATION).strip_prefix("Basic ") {
            Some(text) => String::from_utf8_lossy(&bytes_of(text)?).split(':').next().unwrap_or_default().to_owned(),
            None => USUAL_USER.to_owned(),
        };
        let number = |name| text_of(headers, name).parse::<u64>().ok().filter(|number| *number > 0);
        let keepalive = Duration::from_secs(number("keepalive-ping-interval").unwrap_or(KEEPALIVE_S));
        Ok(Self { user, deadline_ms: number("connect-timeout-ms"), keepalive, body: request.into_body(), unread: Vec::new() })
    }

    /// The message of a call without streams.
    pub(crate) async fn message<T: DeserializeOwned>(&mut self) -> Result<T, Refusal> {
        parsed(&whole(std::mem::take(&mut self.body)).await?)
    }

    /// The one message of a call that is answered by a stream.
    pub(crate) async fn only<T: DeserializeOwned>(&mut self) -> Result<T, Refusal> {
        let mut bytes = whole(std::mem::take(&mut self.body)).await?.to_vec();
        parsed(&take_message(&mut bytes)?.ok_or_else(|| Refusal::bad("the call has no whole message"))?)
    }

    /// The next message of a client's stream.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Refusal> {
        loop {
            if let Some(message) = take_message(&mut self.unread)? {
                return parsed(&message).map(Some);
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.unread.extend(frame.data_ref().into_iter().flatten()),
                None if self.unread.is_empty() => return Ok(None),
                _ => return Err(Refusal::bad("the stream broke off")),
            }
        }
    }

    /// Answers with what `work` sends, at the client's pace, until it is done, the client leaves, or the deadline passes.
    pub(crate) fn stream<F>(&self, keepalive: &Value, work: impl FnOnce(Out) -> F) -> Response
    where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(2);
        let deadline = self.deadline_ms.map_or(Duration::MAX, Duration::from_millis);
        let work = tokio::time::timeout(deadline, work(Out(sender.clone())));
        tokio::spawn(async move {
            let outcome = tokio::select! {
                outcome = work => outcome.unwrap_or_else(|_| Err(overdue())),
                () = sender.closed() => return,
            };
            let last = match outcome {
                Ok(()) => Ok(framed(END, &json!({}))),
                // SDKs take a stream that breaks off for a sandbox that may be gone, and look.
                Err(refusal) if refusal.is_gone() => Err(io::ErrorKind::ConnectionAborted.into()),
                Err(refusal) => Ok(framed(END, &json!({ "error": error(&refusal) }))),
            };
            sender.send(last).await.unwrap_or_default();
        });
        let (silence, keepalive) = (self.keepalive, framed(0, keepalive));
        let frames = futures_util::stream::unfold(receiver, move |mut receiver| {
            let keepalive = Some(Ok(keepalive.clone()));
            async move { Some((tokio::time::timeout(silence, receiver.recv()).await.unwrap_or(keepalive)?, receiver)) }
        });
        ([(header::CONTENT_TYPE, "application/connect+json")], Body::from_stream(frames)).into_response()
    }
}

impl Out {
    /// That the client has left is noticed by whoever runs the stream.
    pub(crate) async fn send(&self, message: &Value) {
        self.0.send(Ok(framed(0, message))).await.unwrap_or_default();
    }
}

/// Takes the first message away, if all of it is there.
pub(crate) fn take_message(bytes: &mut Vec<u8>) -> Result<Option<Vec<u8>>, Refusal> {
    let Some([flags, len @ ..]) = bytes.first_chunk::<5>().copied() else { return Ok(None) };
    let len = u32::from_be_bytes(len) as usize;
    if flags != 0 || len > MESSAGE_BYTES_MAX {
        return Err(Refusal::unsupported(format!("messages that are compressed, or longer than {MESSAGE_BYTES_MAX} bytes")));
    }
    Ok((bytes.len() >= 5 + len).then(|| bytes.drain(..5 + len).skip(5).collect()))
}

fn framed(flags: u8, message: &Value) -> Bytes {
    let text = message.to_string();
    [&[flags][..], &u32::try_from(text.len()).expect("of one frame of an agent").to_be_bytes(), text.as_bytes()].concat().into()
}

pub(crate) fn bytes_of(base64: &str) -> Result<Vec<u8>, Refusal> {
    STANDARD.decode(base64).map_err(|_| Refusal::bad("bytes that are not in base64"))
}

pub(crate) fn overdue() -> Refusal {
    Refusal::new(StatusCode::REQUEST_TIMEOUT, "the deadline has passed")
}

pub(crate) fn refused(refusal: &Refusal) -> Response {
    (refusal.status, Json(error(refusal))).into_response()
}

fn error(refusal: &Refusal) -> Value {
    let code = match refusal.status {
        StatusCode::BAD_REQUEST => "invalid_argument",
        StatusCode::UNAUTHORIZED => "unauthenticated",
        StatusCode::NOT_FOUND => "not_found",
        StatusCode::REQUEST_TIMEOUT => "deadline_exceeded",
        StatusCode::CONFLICT => "already_exists",
        StatusCode::TOO_MANY_REQUESTS | StatusCode::INSUFFICIENT_STORAGE => "resource_exhausted",
        _ => "internal",
    };
    json!({ "code": code, "message": refusal.message })
}
