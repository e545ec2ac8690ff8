//! Sends one request and reads its response to the end of the stream.

use std::collections::BTreeSet;

use bytes::Bytes;
use quinn::{Connection, ReadError, ReadExactError, ReadToEndError, RecvStream, WriteError};

use super::lane::lost;
use super::{LinkError, Misbehaviour, ReceivedExtent};
use crate::wire::{BadFrame, ExtentHeader, ExtentsRequest, HEADER_SIZE, Header, Kind, Request, Response, Urgency};

/// Sends a request whose response is a single frame.
pub(crate) async fn answer(connection: &Connection, request: &Request) -> Result<Response, LinkError> {
    let mut stream = Stream::start(connection, request.encode(), 1).await?;
    let (kind, body) = stream.frame().await?;
    let answer = match kind {
        Kind::Response => Response::decode(&body).map_err(Misbehaviour::Frame)?,
        other => return Err(Misbehaviour::Frame(BadFrame::OtherKind(other)).into()),
    };
    stream.end().await?;
    match answer {
        Response::Refused(refusal) => Err(refusal.into()),
        answer => Ok(answer),
    }
}

/// Requests extents, and passes each one to `each` as it arrives.
pub(crate) async fn extents(
    connection: &Connection,
    request: &ExtentsRequest,
    base: Option<types::Digest>,
    mut each: impl FnMut(ReceivedExtent),
) -> Result<(), LinkError> {
    let mut missing: BTreeSet<_> = request.extents.as_slice().iter().copied().collect();
    let priority = i32::from(request.urgency == Urgency::Demand);
    let request = match base {
        Some(base) => Request::Patches { request: request.clone(), base },
        None => Request::Extents(request.clone()),
    };
    let mut stream = Stream::start(connection, request.encode(), priority).await?;
    while let Some((kind, body)) = stream.next_frame().await? {
        let wire_bytes = HEADER_SIZE + body.len();
        let (id, content) = match kind {
            Kind::Extent => ExtentHeader::decode(&body).map_err(Misbehaviour::Frame)?,
            Kind::Response => return Err(refusal(&body)),
            other => return Err(Misbehaviour::Frame(BadFrame::OtherKind(other)).into()),
        };
        let is_allowed = base.is_some() || !matches!(content, crate::wire::Content::Patch(_));
        if !is_allowed || !missing.remove(&id) {
            return Err(Misbehaviour::Unsolicited(id).into());
        }
        each(ReceivedExtent { id, content, wire_bytes });
        if missing.is_empty() {
            return stream.end().await;
        }
    }
    Err(Misbehaviour::Incomplete { missing: missing.len() }.into())
}

/// Sends a message to a service and returns the response.
pub(crate) async fn message(connection: &Connection, request: Bytes, response_bytes_max: usize) -> Result<Bytes, LinkError> {
    let mut stream = Stream::start(connection, request, 0).await?;
    match stream.receive.read_to_end(response_bytes_max).await {
        Ok(answer) if answer.is_empty() => Err(Misbehaviour::Frame(BadFrame::Truncated).into()),
        Ok(answer) => Ok(answer.into()),
        Err(ReadToEndError::TooLong) => Err(Misbehaviour::Trailing.into()),
        Err(ReadToEndError::Read(error)) => Err(stream.read_error(ReadExactError::ReadError(error))),
    }
}

/// Converts a response frame that arrived instead of the expected data into an error. Only a refusal is valid here.
fn refusal(body: &[u8]) -> LinkError {
    match Response::decode(body) {
        Ok(Response::Refused(refusal)) => refusal.into(),
        Ok(other) => super::unexpected(&other),
        Err(problem) => Misbehaviour::Frame(problem).into(),
    }
}

/// The stream of one request. Dropping it cancels the request.
struct Stream<'a> {
    connection: &'a Connection,
    receive: RecvStream,
}

impl<'a> Stream<'a> {
    async fn start(connection: &'a Connection, frame: Bytes, priority: i32) -> Result<Self, LinkError> {
        let lost = |error| lost(connection.remote_address(), &error);
        let (mut send, receive) = connection.open_bi().await.map_err(lost)?;
        // Ignore the error: it only means that the stream is closed, which the write below also reports.
        let _ = send.set_priority(priority);
        let stream = Self { connection, receive };
        match send.write_chunk(frame).await {
            // `Stopped` is not an error: a holder may refuse a request before reading all of it. Its response gives the reason.
            Ok(()) | Err(WriteError::Stopped(_)) => {}
            Err(WriteError::ConnectionLost(error)) => return Err(lost(error)),
            Err(WriteError::ClosedStream | WriteError::ZeroRttRejected) => {
                unreachable!("the stream is new and does not use 0-RTT")
            }
        }
        // Ignore the error: it only means that the holder has stopped reading the request.
        let _ = send.finish();
        Ok(stream)
    }

    async fn frame(&mut self) -> Result<(Kind, Bytes), LinkError> {
        self.next_frame().await?.ok_or_else(|| Misbehaviour::Frame(BadFrame::Truncated).into())
    }

    /// Reads the next frame. Returns `None` if the stream ends at a frame boundary.
    async fn next_frame(&mut self) -> Result<Option<(Kind, Bytes)>, LinkError> {
        let mut header = [0; HEADER_SIZE];
        match self.receive.read_exact(&mut header).await {
            Err(ReadExactError::FinishedEarly(0)) => return Ok(None),
            read => read.map_err(|error| self.read_error(error))?,
        }
        let header = Header::decode(&header).map_err(Misbehaviour::Frame)?;
        // This allocation is bounded: decoding the header checked the length against the limit for its frame kind. The peer is
        // also authenticated.
        let mut body = Vec::with_capacity(header.body_len);
        while body.len() < header.body_len {
            match self.receive.read_chunk(header.body_len - body.len(), true).await {
                Ok(Some(chunk)) => body.extend_from_slice(&chunk.bytes),
                Ok(None) => return Err(Misbehaviour::Frame(BadFrame::Truncated).into()),
                Err(error) => return Err(self.read_error(ReadExactError::ReadError(error))),
            }
        }
        Ok(Some((header.kind, body.into())))
    }

    /// Checks that the stream has no trailing data.
    async fn end(&mut self) -> Result<(), LinkError> {
        match self.receive.read(&mut [0]).await {
            Ok(None) => Ok(()),
            Ok(Some(_)) => Err(Misbehaviour::Trailing.into()),
            Err(error) => Err(self.read_error(ReadExactError::ReadError(error))),
        }
    }

    fn read_error(&self, error: ReadExactError) -> LinkError {
        match error {
            ReadExactError::FinishedEarly(_) => Misbehaviour::Frame(BadFrame::Truncated).into(),
            ReadExactError::ReadError(ReadError::ConnectionLost(error)) => lost(self.connection.remote_address(), &error),
            ReadExactError::ReadError(ReadError::Reset(code)) => Misbehaviour::Reset { code: code.into_inner() }.into(),
            ReadExactError::ReadError(ReadError::ClosedStream | ReadError::IllegalOrderedRead | ReadError::ZeroRttRejected) => {
                unreachable!("reads are ordered, stop at the end of the stream and do not use 0-RTT")
            }
        }
    }
}
