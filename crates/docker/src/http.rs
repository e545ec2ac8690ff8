//! Requests, and responses that are whole, streamed, or on an upgraded connection.

use std::fs::File;
use std::io::{self, Seek};
use std::time::Duration;

use futures_util::stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue, UPGRADE};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::error::{Error, Result, blocking};
use crate::{archives, times};

pub(crate) type Response = hyper::Response<UnsyncBoxBody<Bytes, io::Error>>;

pub(crate) const JSON: &str = "application/json";
pub(crate) const TAR: &str = "application/x-tar";
const JSON_BYTES_MAX: usize = 1 << 20;
/// Timeout for a JSON body, and for each chunk of an upload.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
const CHUNKS_BUFFERED: usize = 8;
const FILE_CHUNK_BYTES: usize = 256 << 10;
/// Docker's SDK for Python loses the output that arrives together with the response's headers.
const PYTHON_DELAY: Duration = Duration::from_millis(50);
/// Time for which input is discarded after the output has ended. Closing a socket with unread input would reset it.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The stream of a frame with an error of the engine.
const ERROR_STREAM: u8 = 3;
/// Time in which a client reads the end of a body. An abort discards what has not been written.
const FLUSH_DELAY: Duration = Duration::from_secs(1);

/// A request, with its parsed query.
pub(crate) struct Call {
    request: Request<Incoming>,
    query: Vec<(String, String)>,
}

impl Call {
    pub(crate) fn new(request: Request<Incoming>) -> Self {
        let query = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes()).into_owned().collect();
        Self { request, query }
    }

    /// Returns the values of a parameter that are not empty.
    pub(crate) fn values(&self, name: &str) -> Vec<&str> {
        self.query.iter().filter(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| value.as_str()).collect()
    }

    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.values(name).first().copied()
    }

    pub(crate) fn flag(&self, name: &str) -> bool {
        self.value(name).is_some_and(|value| !["0", "no", "false", "none"].contains(&value.to_ascii_lowercase().as_str()))
    }

    /// Parses a parameter that is a number, or other JSON.
    pub(crate) fn parsed<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let parsed = self.value(name).map_or(Ok(None), serde_json::from_str);
        parsed.map_err(|_| Error::invalid(format!("invalid value of the parameter {name}")))
    }

    pub(crate) fn time(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.value(name).map(times::parse).transpose()?.filter(|time| *time > 0))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.request.headers().get(name)?.to_str().ok()
    }

    /// Reads a JSON body. An empty one, or `null`, gives the default.
    pub(crate) async fn json<T: DeserializeOwned + Default>(&mut self) -> Result<T> {
        let reading = tokio::time::timeout(READ_TIMEOUT, Limited::new(self.request.body_mut(), JSON_BYTES_MAX).collect());
        let invalid = || Error::invalid(format!("the body is incomplete, or larger than {JSON_BYTES_MAX} bytes"));
        let bytes = reading.await.map_err(|_| invalid())?.map_err(|_| invalid())?.to_bytes();
        let malformed = |error: serde_json::Error| Error::invalid(format!("invalid JSON: {:.200}", error.to_string()));
        let fields: Option<Map<String, Value>> =
            if bytes.is_empty() { None } else { serde_json::from_slice(&bytes).map_err(malformed)? };
        let Some(fields) = fields else { return Ok(T::default()) };

        // Docker ignores the case of keys, and its SDK for Python sends `detachKeys`.
        let capitalized = |(mut key, value): (String, Value)| {
            if let Some(first) = key.get_mut(..1) {
                first.make_ascii_uppercase();
            }
            (key, value)
        };
        serde_json::from_value(fields.into_iter().map(capitalized).collect::<Map<_, _>>().into()).map_err(malformed)
    }

    /// Saves a body that is a tar archive to a temporary file, and decompresses it.
    pub(crate) async fn archive(&mut self) -> Result<File> {
        if self.header("content-length").and_then(|length| length.parse().ok()) > Some(archives::BYTES_MAX) {
            return Err(archives::too_large());
        }
        let (mut file, mut bytes) = (tokio::fs::File::from_std(tempfile::tempfile()?), 0);
        let incomplete = || Error::invalid("the upload is incomplete");
        while let Some(frame) =
            tokio::time::timeout(READ_TIMEOUT, self.request.body_mut().frame()).await.map_err(|_| incomplete())?
        {
            let Ok(chunk) = frame.map_err(|_| incomplete())?.into_data() else { continue };
            bytes += chunk.len() as u64;
            if bytes > archives::BYTES_MAX {
                return Err(archives::too_large());
            }
            file.write_all(&chunk).await?;
        }
        file.flush().await?;
        let mut file = file.into_std().await;
        blocking(move || {
            file.rewind()?;
            archives::decompressed(file)
        })
        .await
    }

    /// Returns the response for a program's streams, the sink of its output, and its input. Only an upgraded connection has input.
    pub(crate) fn streams(&mut self, is_terminal: bool) -> (Response, Sink, mpsc::Receiver<Vec<u8>>) {
        let kind = if is_terminal { "application/vnd.docker.raw-stream" } else { "application/vnd.docker.multiplexed-stream" };
        let (input, typed) = mpsc::channel(CHUNKS_BUFFERED);
        if self.header("upgrade").is_none() {
            let (response, sink) = streamed(kind);
            return (response, sink, typed);
        }
        let (sender, output) = mpsc::channel(CHUNKS_BUFFERED);
        let is_python = self.header("user-agent").is_some_and(|agent| agent.contains("python"));
        tokio::spawn(pump(hyper::upgrade::on(&mut self.request), output, input, is_python));
        let mut response = whole(StatusCode::SWITCHING_PROTOCOLS, kind, Bytes::new());
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        response.headers_mut().insert(UPGRADE, HeaderValue::from_static("tcp"));
        (response, Sink(sender), typed)
    }
}

async fn pump(
    upgrade: OnUpgrade,
    mut output: mpsc::Receiver<io::Result<Bytes>>,
    input: mpsc::Sender<Vec<u8>>,
    is_python: bool,
) {
    let Ok(connection) = upgrade.await else { return };
    let (mut reader, mut writer) = tokio::io::split(TokioIo::new(connection));
    let reading = tokio::spawn(async move {
        let mut buffer = vec![0; agent::protocol::PIECE];
        while let Ok(count @ 1..) = reader.read(&mut buffer).await {
            input.send(buffer[..count].to_vec()).await.unwrap_or_default();
        }
    });
    if is_python {
        tokio::time::sleep(PYTHON_DELAY).await;
    }
    while let Some(Ok(chunk)) = output.recv().await {
        if writer.write_all(&chunk).await.is_err() {
            break;
        }
    }
    drop(output);
    writer.shutdown().await.unwrap_or_default();
    let abort = reading.abort_handle();
    drop(tokio::time::timeout(LINGER_TIMEOUT, reading).await);
    abort.abort();
}

/// The body of a streamed response, which ends when this is dropped.
pub(crate) struct Sink(mpsc::Sender<io::Result<Bytes>>);

impl Sink {
    pub(crate) async fn send(&self, bytes: Vec<u8>) -> Result<()> {
        self.0.send(Ok(bytes.into())).await.map_err(|_| Error::failed("the client has disconnected"))
    }

    pub(crate) async fn line(&self, value: &Value) -> Result<()> {
        self.send(format!("{value}\n").into_bytes()).await
    }

    /// Sends a program's output. Without a terminal, each piece has a header with its stream and its length.
    pub(crate) async fn output(&self, is_terminal: bool, is_stderr: bool, bytes: &[u8]) -> Result<()> {
        let length = u32::try_from(bytes.len()).expect("a piece of output is small").to_be_bytes();
        let header = [[1 + u8::from(is_stderr), 0, 0, 0], length];
        self.send([if is_terminal { &[] } else { header.as_flattened() }, bytes].concat()).await
    }

    /// Ends a program's output with an error. Docker's command line shows an error frame; other clients notice the broken body.
    pub(crate) async fn fail_output(self, is_terminal: bool, error: &Error) {
        let message = format!("{error}\n");
        let length = u32::try_from(message.len()).expect("a message is small").to_be_bytes();
        let header = [[ERROR_STREAM, 0, 0, 0], length];
        let frame = [if is_terminal { &[] } else { header.as_flattened() }, message.as_bytes()].concat();

        if self.send(frame).await.is_ok() && self.while_open(tokio::time::sleep(FLUSH_DELAY)).await.is_some() {
            self.abort(error).await;
        }
    }

    /// Sends a whole file.
    pub(crate) async fn file(&self, mut file: File) -> Result<()> {
        file.rewind()?;
        let mut file = tokio::fs::File::from_std(file);
        let mut piece = vec![0; FILE_CHUNK_BYTES];
        while let count @ 1.. = file.read(&mut piece).await? {
            self.send(piece[..count].to_vec()).await?;
        }
        Ok(())
    }

    /// Ends the body so that the client sees that it is incomplete.
    pub(crate) async fn abort(self, error: &Error) {
        self.0.send(Err(io::Error::other(error.to_string()))).await.unwrap_or_default();
    }

    /// Runs `work` until it ends, or the client disconnects.
    pub(crate) async fn while_open<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.0.closed() => None,
        }
    }
}

pub(crate) fn streamed(kind: &'static str) -> (Response, Sink) {
    let (sender, mut receiver) = mpsc::channel::<io::Result<Bytes>>(CHUNKS_BUFFERED);
    let frames = stream::poll_fn(move |context| receiver.poll_recv(context).map_ok(Frame::data));
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    (response, Sink(sender))
}

pub(crate) fn whole(status: StatusCode, kind: &'static str, bytes: Bytes) -> Response {
    let mut response = Response::new(Full::new(bytes).map_err(|never| match never {}).boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    *response.status_mut() = status;
    response
}

pub(crate) fn empty(status: StatusCode) -> Response {
    whole(status, "text/plain", Bytes::new())
}

pub(crate) fn json(status: StatusCode, value: &Value) -> Response {
    whole(status, JSON, format!("{value}\n").into())
}

pub(crate) fn ok(value: &Value) -> Response {
    json(StatusCode::OK, value)
}

pub(crate) fn done() -> Response {
    empty(StatusCode::NO_CONTENT)
}

/// Returns whether a value is one with which clients omit an option.
pub(crate) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_true) => !is_true,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
    }
}
