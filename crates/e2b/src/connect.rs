//! The subset of the Connect RPC protocol that SDKs use: uncompressed JSON. In a stream each message is preceded by a flag byte
//! and its length, and the last message has the call's outcome.

use std::io;
use std::time::Duration;

use agent::sandbox::DEFAULT_USER;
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

use crate::error::{MESSAGE_BYTES_MAX, parse_json, read_body};
use crate::{Refusal, header_text};

/// Flag of the last message of a stream.
const END: u8 = 2;
/// Default interval between keepalive messages on an idle stream, in seconds.
const KEEPALIVE_S: u64 = 50;

/// An incoming Connect RPC call from an SDK.
pub(crate) struct Call {
    /// The guest user account under which the call runs.
    pub(crate) user: String,
    pub(crate) deadline_ms: Option<u64>,
    keepalive: Duration,
    body: Body,
    unread: Vec<u8>,
}

/// Sender for the messages of a response stream.
pub(crate) struct MessageSender(mpsc::Sender<io::Result<Bytes>>);

pub(crate) fn is_call(uri: &Uri) -> bool {
    uri.path().starts_with("/process.") || uri.path().starts_with("/filesystem.")
}

impl Call {
    pub(crate) fn of(request: Request) -> Result<Self, Refusal> {
        let headers = request.headers();
        if !header_text(headers, header::CONTENT_TYPE).contains("json") {
            return Err(Refusal::unsupported("RPC encodings other than JSON"));
        }
        let user = match header_text(headers, header::AUTHORIZATION).strip_prefix("Basic ") {
            Some(text) => String::from_utf8_lossy(&decode_base64(text)?).split(':').next().unwrap_or_default().to_owned(),
            None => DEFAULT_USER.to_owned(),
        };
        let number = |name| header_text(headers, name).parse::<u64>().ok().filter(|number| *number > 0);
        let keepalive = Duration::from_secs(number("keepalive-ping-interval").unwrap_or(KEEPALIVE_S));
        Ok(Self { user, deadline_ms: number("connect-timeout-ms"), keepalive, body: request.into_body(), unread: Vec::new() })
    }

    /// Reads the message of a unary call.
    pub(crate) async fn message<T: DeserializeOwned>(&mut self) -> Result<T, Refusal> {
        parse_json(&read_body(std::mem::take(&mut self.body)).await?)
    }

    /// Reads the single request message of a server-streaming call.
    pub(crate) async fn only<T: DeserializeOwned>(&mut self) -> Result<T, Refusal> {
        let mut bytes = read_body(std::mem::take(&mut self.body)).await?.to_vec();
        parse_json(&take_message(&mut bytes)?.ok_or_else(|| Refusal::bad("the request has no complete message"))?)
    }

    /// Reads the next message of a client stream.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Refusal> {
        loop {
            if let Some(message) = take_message(&mut self.unread)? {
                return parse_json(&message).map(Some);
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.unread.extend(frame.data_ref().into_iter().flatten()),
                None if self.unread.is_empty() => return Ok(None),
                _ => return Err(Refusal::bad("the request stream ended unexpectedly")),
            }
        }
    }

    /// Streams the messages that `work` sends, at the client's pace, until it finishes, the client disconnects, or the deadline
    /// passes.
    pub(crate) fn stream<F>(&self, keepalive: &Value, work: impl FnOnce(MessageSender) -> F) -> Response
    where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(2);
        let deadline = self.deadline_ms.map_or(Duration::MAX, Duration::from_millis);
        let work = tokio::time::timeout(deadline, work(MessageSender(sender.clone())));
        tokio::spawn(async move {
            let outcome = tokio::select! {
                outcome = work => outcome.unwrap_or_else(|_| Err(deadline_exceeded())),
                () = sender.closed() => return,
            };
            let last = match outcome {
                Ok(()) => Ok(framed(END, &json!({}))),
                // If the sandbox is gone, abort the stream instead of sending an error: SDKs react by checking whether the
                // sandbox still exists.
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

impl MessageSender {
    /// Sends a message. A disconnected client is ignored here: [`Call::stream`] notices it and cancels the work.
    pub(crate) async fn send(&self, message: &Value) {
        self.0.send(Ok(framed(0, message))).await.unwrap_or_default();
    }
}

/// Removes the first message from the buffer and returns it, or returns `None` if the buffer has no complete message yet.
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
    [
        &[flags][..],
        &u32::try_from(text.len()).expect("a message holds at most one frame from the agent").to_be_bytes(),
        text.as_bytes(),
    ]
    .concat()
    .into()
}

pub(crate) fn decode_base64(base64: &str) -> Result<Vec<u8>, Refusal> {
    STANDARD.decode(base64).map_err(|_| Refusal::bad("the request contains invalid base64 data"))
}

pub(crate) fn deadline_exceeded() -> Refusal {
    Refusal::new(StatusCode::REQUEST_TIMEOUT, "deadline exceeded")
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
