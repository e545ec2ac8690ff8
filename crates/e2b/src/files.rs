//! `/files`: streaming upload and download of files, and URLs that are signed for one file.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use agent::protocol::{FromAgent, PIECE};
use agent::sandbox::FileOperation;
use async_compression::tokio::bufread::GzipDecoder;
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use futures_util::{StreamExt, TryStreamExt};
use identity::clock::now_ms;
use machines::guest::file_request;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::json;
use tokio::io::AsyncRead;
use tokio_util::io::{ReaderStream, StreamReader};

use crate::error::query;
use crate::filesystem::entry;
use crate::local::{LocalSandbox, protocol_error, round_trip, write};
use crate::sandbox::{Sandbox, secrets_equal};
use crate::{Gateway, Refusal, header_text};

/// Maximum number of bytes of a multipart form that have been read but not written to a file. The parser may hold them in
/// memory.
const UNWRITTEN_MAX: usize = 32 << 20;
/// Maximum number of files in one multipart form.
const FILES_MAX: usize = 10_000;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct FileQuery {
    path: String,
    username: String,
    signature: String,
    /// Time at which the signature expires, in seconds since the Unix epoch.
    signature_expiration: Option<i64>,
}

impl FileQuery {
    pub(crate) fn check_time(&self) -> Result<(), Refusal> {
        match self.signature_expiration {
            _ if self.signature.is_empty() => Err(Refusal::new(StatusCode::UNAUTHORIZED, "missing signature query parameter")),
            Some(end) if i128::from(end) * 1000 < i128::from(now_ms()) => {
                Err(Refusal::new(StatusCode::UNAUTHORIZED, "signature is already expired"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the credential of the present user of the sandbox who has signed the URL, if any.
    pub(crate) fn signer(&self, gateway: &Gateway, sandbox: &Sandbox, method: &Method) -> Option<types::Digest> {
        let users = gateway.services.users.submitters_of(&sandbox.record.tenant);
        users.into_iter().find(|user| self.is_signed_with(&sandbox.access_token(*user), method))
    }

    fn is_signed_with(&self, token: &str, method: &Method) -> bool {
        let does = if method == Method::GET { "read" } else { "write" };
        let end = self.signature_expiration.map(|end| format!(":{end}")).unwrap_or_default();
        let signed = format!("{}:{does}:{}:{token}{end}", self.path, self.username);
        let digest = ring::digest::digest(&ring::digest::SHA256, signed.as_bytes());
        // With a colon in the user name, the signed text could also be parsed as naming another file.
        !self.username.contains(':') && secrets_equal(&self.signature, &format!("v1_{}", STANDARD_NO_PAD.encode(digest)))
    }
}

pub(crate) fn bad_signature() -> Refusal {
    Refusal::new(StatusCode::UNAUTHORIZED, "invalid signature")
}

pub(crate) async fn download(local: &LocalSandbox, head: Parts) -> Result<Response, Refusal> {
    let (FileQuery { path, username, .. }, mut connection) = (query(&head.uri)?, local.long_lived().await?);
    let opened = round_trip(&mut connection, &file_request(&username, &path, FileOperation::Read))
        .await
        .map_err(|error| error.about(&path))?;
    if !matches!(opened, FromAgent::File(_)) {
        return Err(protocol_error());
    }
    let content = futures_util::stream::try_unfold(connection, |mut connection| async move {
        connection.receiver.next_piece().await.map(|piece| Some((piece?, connection)))
    });
    let name = utf8_percent_encode(path.rsplit('/').next().unwrap_or_default(), NON_ALPHANUMERIC);
    // Forces a download: a browser must not run a sandbox's file as a page of the gateway's origin.
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename*=UTF-8''{name}")),
    ];
    Ok((headers, Body::from_stream(content)).into_response())
}

pub(crate) async fn upload(local: &LocalSandbox, request: Request) -> Result<Response, Refusal> {
    let (head, body) = request.into_parts();
    let FileQuery { path, username, .. } = query(&head.uri)?;
    let body = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let body: Box<dyn AsyncRead + Send + Unpin> = match header_text(&head.headers, header::CONTENT_ENCODING) {
        "" | "identity" => Box::new(body),
        "gzip" => Box::new(GzipDecoder::new(body)),
        other => return Err(Refusal::unsupported(format!("the content encoding {other}"))),
    };
    let attributes = head.headers.iter().filter_map(|(name, value)| {
        Some((name.as_str().strip_prefix("x-metadata-")?.to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned()))
    });
    let does = FileOperation::Write { attributes: attributes.collect() };
    let (mut connection, mut written) = (local.long_lived().await?, Vec::new());
    if let Ok(boundary) = multer::parse_boundary(header_text(&head.headers, header::CONTENT_TYPE)) {
        let unwritten = AtomicUsize::new(0);
        let pieces = ReaderStream::with_capacity(body, PIECE / 4).then(|piece| bounded(piece, &unwritten));
        // Delay the end of the stream to a separate read: the parser reports a form as incomplete if the stream ends in the
        // first read.
        let end = futures_util::stream::once(bounded(Ok(Bytes::new()), &unwritten));
        let mut form = multer::Multipart::new(pieces.chain(end), boundary);
        while let Some(part) =
            form.next_field().await.map_err(|error| Refusal::bad(format!("invalid multipart form: {error}")))?
        {
            // The path in the URL overrides the file name in the form, so that a URL signed for one file cannot write another.
            let to = if path.is_empty() { part.file_name().unwrap_or_default() } else { &path }.to_owned();
            if written.len() == FILES_MAX {
                return Err(Refusal::bad(format!("a multipart form may have at most {FILES_MAX} files")));
            }
            if part.name() == Some("file") {
                let content =
                    part.inspect_ok(|piece| _ = unwritten.fetch_sub(piece.len(), Ordering::Relaxed)).map_err(io::Error::other);
                let order = file_request(&username, &to, does.clone());
                written
                    .push(write(&mut connection, &order, StreamReader::new(content)).await.map_err(|error| error.about(&to))?);
            }
        }
    } else {
        written.push(
            write(&mut connection, &file_request(&username, &path, does), body).await.map_err(|error| error.about(&path))?,
        );
    }
    let written = written.iter().map(entry);
    let rows = written.map(|of| json!({ "path": of["path"], "name": of["name"], "type": "file", "metadata": of["metadata"] }));
    Ok(Json(rows.collect::<Vec<_>>()).into_response())
}

/// Passes a chunk to the form parser after yielding, and enforces `UNWRITTEN_MAX`. Without the yield, the parser would buffer
/// all available input in a single poll.
async fn bounded(piece: io::Result<Bytes>, unwritten: &AtomicUsize) -> io::Result<Bytes> {
    tokio::task::yield_now().await;
    let piece = piece?;
    let is_too_much = unwritten.fetch_add(piece.len(), Ordering::Relaxed) > UNWRITTEN_MAX;
    if is_too_much { Err(io::Error::other("too many parts: upload fewer files at once")) } else { Ok(piece) }
}
