//! Requests that build templates in the cluster.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::{Method, header};

use super::path::path;
use super::{BodyStream, Client, ClientError, Parsed, parse_error};
use crate::wire::{BuildEvent, Built, ClusterBuildRequest, PruneAnswer};

const CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of an event, in bytes.
const EVENT_BYTES_MAX: usize = 4 << 20;

impl Client {
    /// Builds a template, and passes all events but the last to `on_event`. `context` is a tar archive with the files for a
    /// Dockerfile, or with an image. Dropping the future cancels the build.
    ///
    /// # Errors
    /// Fails if the request is refused, the build fails, or the connection is lost.
    pub async fn build(
        &self,
        request: &ClusterBuildRequest,
        context: Option<Arc<File>>,
        mut on_event: impl FnMut(BuildEvent),
    ) -> Result<Built, ClientError> {
        let head = Bytes::from(serde_json::to_string(request).expect("requests serialize to JSON") + "\n");
        let request = self.request(Method::POST, "/v1/builds").header(header::CONTENT_TYPE, "application/json");
        let response = match context {
            Some(file) => self.start_large(request, stream::iter([Ok(head)]).chain(stream::iter(chunks(file)))).await?,
            None => {
                let mut sender = self.connect().await?;
                sender.send_request(request.body(Full::new(head)).map_err(|_| ClientError::Request)?).await?
            }
        };
        let status = response.status();
        if !status.is_success() {
            return Err(parse_error(status, &response.into_body().collect().await?.to_bytes())?);
        }
        let (mut body, mut buffer) = (BodyStream(response.into_body()), Vec::new());
        while let Some(piece) = body.next().await? {
            buffer.extend_from_slice(&piece);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = buffer.drain(..=end).collect();
                match serde_json::from_slice(&line) {
                    Ok(BuildEvent::Done(built)) => return Ok(built),
                    Ok(BuildEvent::Error(body)) => {
                        let status =
                            crate::ErrorCode::of(&body.code).map_or(hyper::StatusCode::CONFLICT, crate::status::status);
                        return Err(ClientError::Refused { status, body: body.into() });
                    }
                    Ok(event) => on_event(event),
                    // An empty line keeps the connection alive, and a newer node may send other kinds of events.
                    Err(_) => {}
                }
            }
            if buffer.len() > EVENT_BYTES_MAX {
                break;
            }
        }
        Err(ClientError::Parsed { status, why: "the build's events end without a result".to_owned() })
    }

    /// Removes the entries of the build cache that no named template points at.
    ///
    /// # Errors
    /// Fails if the caller is not an admin, or there is no quorum.
    pub async fn prune_builds(&self) -> Result<Parsed<PruneAnswer>, ClientError> {
        self.call(Method::POST, "/v1/builds/prune", Bytes::new()).await
    }

    /// Like [`Self::prune_builds`], for one tenant.
    ///
    /// # Errors
    /// Fails if the caller is not an admin of the tenant, or there is no quorum.
    pub async fn prune_builds_of(&self, tenant: &str) -> Result<Parsed<PruneAnswer>, ClientError> {
        self.call(Method::POST, &path(&["builds", "prune"]).query("tenant", tenant), Bytes::new()).await
    }
}

/// Reads a file from its start, without moving its position.
fn chunks(file: Arc<File>) -> impl Iterator<Item = io::Result<Bytes>> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = file.read_at(&mut chunk, offset).map(|count| {
            offset += count as u64;
            chunk.truncate(count);
            Some(Bytes::from(chunk)).filter(|chunk| !chunk.is_empty())
        });
        read.transpose()
    })
}
