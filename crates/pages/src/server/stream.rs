//! Serves one request on its stream.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use quinn::{Connection, ReadExactError, RecvStream, SendStream, VarInt};
use tracing::debug;

use super::admission::{Budget, Held};
use super::connection::Protocol;
use super::{CLOSE_SLOW, Extent, Handler, ReadBase, Shared, count};
use crate::wire::{
    self, BadFrame, EXTENT_BYTES, Encoding, ExtentHeader, ExtentsRequest, HEADER_SIZE, Header, Kind, Patch, Refusal,
    RefusalCode, Request, Response, Urgency,
};
use identity::{Certificate, Peer, Role};

/// Stop code: the request is malformed, and the rest of it is not read.
const STOP_BAD: VarInt = VarInt::from_u32(1);
/// Reset code: the request did not arrive in time.
const RESET_SLOW: VarInt = VarInt::from_u32(2);

/// Maximum size of a message from a peer that is not a voter.
const NON_VOTER_MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Bytes of the connection's memory budget to reserve for a response without extents. Only one that opens an image can be
/// larger.
const RESPONSE_HOLD_BYTES: usize = 192 << 10;

/// Number of streamed extents that are read before they are sent. No child waits for them, and sending several at once fills
/// more packets and needs fewer system calls. A demand may wait for this many reads of each stream request.
const STREAMED_AT_ONCE: usize = 8;

/// A stream, with everything needed to respond on it.
pub(crate) struct Exchange {
    pub(crate) connection: Connection,
    pub(crate) send: SendStream,
    pub(crate) receive: RecvStream,
    pub(crate) peer: Arc<Peer>,
    pub(crate) shown: Arc<Certificate>,
    pub(crate) budget: Budget,
    pub(crate) shared: Arc<Shared>,
}

/// The peer disconnected or cancelled the request, so no error can be sent.
struct Gone;

impl Exchange {
    pub(crate) async fn run(mut self, protocol: Protocol) {
        if let Protocol::Service(index) = protocol {
            return self.service(index).await;
        }
        let body = match tokio::time::timeout(self.shared.limits.request_timeout, read(&mut self.receive)).await {
            Ok(Ok(body)) => body,
            Ok(Err(problem)) => return self.reject_malformed(problem).await,
            Err(_) => {
                count(&self.shared.counters.requests_bad);
                let _ = self.send.reset(RESET_SLOW);
                return;
            }
        };
        count(&self.shared.counters.requests);
        match Request::decode(&body) {
            Ok(request) => self.pages(request).await,
            Err(problem) => self.reject_malformed(problem).await,
        }
    }

    async fn service(mut self, index: usize) {
        count(&self.shared.counters.requests);
        let shared = Arc::clone(&self.shared);
        let (answers, bytes_max, time) = match &shared.services[index].handler {
            Handler::Stream(streams) => return streams.take((*self.peer).clone(), self.send, self.receive).await,
            Handler::Ask { answers, request_bytes_max, request_timeout } => {
                // Only Raft voters need to send large messages, so all other peers get a lower size limit.
                let is_voter = self.peer.role == Role::Voter;
                (
                    answers,
                    (*request_bytes_max).min(if is_voter { usize::MAX } else { NON_VOTER_MESSAGE_BYTES_MAX }),
                    *request_timeout,
                )
            }
        };
        match tokio::time::timeout(time, self.receive.read_to_end(bytes_max)).await {
            Ok(Ok(request)) => {
                let answer = answers.answer((*self.shown).clone(), request.into()).await;
                let held = self.budget.hold(answer.len().min(RESPONSE_HOLD_BYTES)).await;
                self.finish(vec![answer], held).await;
            }
            _ => {
                count(&self.shared.counters.requests_bad);
                let _ = self.send.reset(RESET_SLOW);
            }
        }
    }

    /// Refuses bytes that are not a valid request. The rest of the stream is not read.
    async fn reject_malformed(mut self, problem: BadFrame) {
        count(&self.shared.counters.requests_bad);
        debug!(node = %self.peer.node, %problem, "malformed request");
        // Ignore the error: it only means that the stream is already closed.
        let _ = self.receive.stop(STOP_BAD);
        let frame = Response::Refused(Refusal::new(RefusalCode::Malformed, problem)).encode();
        let held = self.budget.hold(frame.len()).await;
        self.finish(vec![frame], held).await;
    }

    async fn pages(self, request: Request) {
        let is_demand = match &request {
            Request::Extents(request) | Request::Patches { request, .. } => request.urgency == Urgency::Demand,
            _ => true,
        };
        // Ignore the error: it only means that the stream is closed, which writing the response also reports.
        let _ = self.send.set_priority(i32::from(is_demand));
        match request {
            Request::Extents(request) => return self.extents(request, None).await,
            Request::Patches { request, base } => {
                let base = self.shared.store.base(&self.peer, &request.lease, request.image, base);
                return self.extents(request, base).await;
            }
            _ => {}
        }

        let is_open = matches!(request, Request::Open { .. });
        let held = self.budget.hold(if is_open { Kind::Response.body_max() } else { RESPONSE_HOLD_BYTES }).await;
        let shared = Arc::clone(&self.shared);
        let (store, peer) = (&shared.store, Arc::clone(&self.peer));
        let answer = match request {
            Request::Open { tenant, image } => {
                if shared.trust.may_read(&peer, &tenant) {
                    store.open(&peer, &tenant, image).await.map(Response::Opened)
                } else {
                    Err(Refusal::new(RefusalCode::OtherTenant, format_args!("tenant {tenant}")))
                }
            }
            Request::HashPage { lease, image, region, page } => {
                store.hash_page(&peer, &lease, image, region, page).await.map(Response::HashPage)
            }
            Request::Digests { lease, image, extents } => {
                store.digests(&peer, &lease, image, extents.into_vec()).await.map(Response::HashPage)
            }
            Request::Renew { lease } => store.renew(&peer, &lease).map(Response::Renewed),
            Request::Release { lease } => store.release(&peer, &lease).map(|()| Response::Done),
            Request::Hints { lease, image, runs } => store.hints(&peer, &lease, image, runs).map(|()| Response::Done),
            Request::Extents(_) | Request::Patches { .. } => unreachable!("handled above"),
        };
        let frame = self.counted(answer).unwrap_or_else(Response::Refused).encode();
        self.finish(vec![frame], held).await;
    }

    /// Sends the extents one after the other, each as soon as the store has it.
    async fn extents(mut self, request: ExtentsRequest, base: Option<Box<ReadBase>>) {
        let wanted = request.extents.as_slice();
        let held = self.budget.hold(wanted.len() * EXTENT_BYTES).await;
        let at_once = if request.urgency == Urgency::Stream { STREAMED_AT_ONCE } else { 1 };

        for (number, id) in wanted.iter().enumerate() {
            if number > 0 && number.is_multiple_of(at_once) {
                // Yield so that the previous extent is sent right away. A child waits only for the first extent, not for the
                // whole response.
                tokio::task::yield_now().await;
            }
            #[cfg(feature = "testing")]
            if let Some(lie) = self.shared.store.lie(*id)
                && lie.tell(&mut self.send, *id).await.is_break()
            {
                return;
            }
            let store = Arc::clone(&self.shared.store);
            let extent = store.extent(&self.peer, &request.lease, request.image, *id, request.urgency).await;
            let (frames, is_last) = match self.counted(extent) {
                Ok(extent) => {
                    let read_base = || base.as_ref().map_or(Extent::Absent, |base| base(*id));
                    let (encoding, payload) = encode(extent, request.may_compress, read_base);
                    if !payload.is_empty() {
                        count(&self.shared.counters.extents);
                        self.shared.counters.extent_bytes.fetch_add(payload.len() as u64, Ordering::Relaxed);
                    }
                    (vec![ExtentHeader { id: *id, encoding }.encode(payload.len()), payload], false)
                }
                Err(refusal) => (vec![Response::Refused(refusal).encode()], true),
            };
            if self.write(frames).await.is_err() {
                return;
            }
            if is_last {
                break;
            }
        }
        self.finish(Vec::new(), held).await;
    }

    fn counted<T>(&self, answer: Result<T, Refusal>) -> Result<T, Refusal> {
        answer.inspect_err(|refusal| {
            count(&self.shared.counters.refused);
            debug!(node = %self.peer.node, %refusal, "request refused");
        })
    }

    /// Writes the last frames and waits until the peer has acknowledged them. Only then is `held`, the response's reservation
    /// in the connection's memory budget, released.
    async fn finish(mut self, frames: Vec<Bytes>, held: Held) {
        if self.write(frames).await.is_ok() && self.send.finish().is_ok() {
            let acknowledged = tokio::time::timeout(self.shared.limits.response_timeout, self.send.stopped());
            if acknowledged.await.is_err() {
                self.close();
            }
        }
        drop(held);
    }

    /// Hands frames to the transport, which accepts them as fast as the peer reads.
    async fn write(&mut self, mut frames: Vec<Bytes>) -> Result<(), Gone> {
        let writing = self.send.write_all_chunks(&mut frames);
        match tokio::time::timeout(self.shared.limits.response_timeout, writing).await {
            Ok(written) => written.map_err(|_| Gone),
            Err(_) => {
                self.close();
                Err(Gone)
            }
        }
    }

    fn close(&self) {
        count(&self.shared.counters.answers_not_taken);
        self.connection.close(CLOSE_SLOW, b"response not acknowledged in time");
    }
}

/// Reads a request's single frame and checks that the stream ends there.
async fn read(receive: &mut RecvStream) -> Result<Bytes, BadFrame> {
    let mut header = [0; HEADER_SIZE];
    receive.read_exact(&mut header).await.map_err(|_: ReadExactError| BadFrame::Truncated)?;
    let header = Header::decode(&header)?;
    if header.kind != Kind::Request {
        return Err(BadFrame::OtherKind(header.kind));
    }
    let mut body = vec![0; header.body_len];
    receive.read_exact(&mut body).await.map_err(|_: ReadExactError| BadFrame::Truncated)?;
    match receive.read(&mut [0]).await {
        Ok(None) => Ok(body.into()),
        _ => Err(BadFrame::TrailingBytes(1)),
    }
}

/// Encodes an extent for the wire. An all-zero extent gets no payload, even if the store returned it as data.
fn encode(extent: Extent, may_compress: bool, base: impl FnOnce() -> Extent) -> (Encoding, Bytes) {
    static ZEROS: [u8; EXTENT_BYTES] = [0; EXTENT_BYTES];

    match extent {
        Extent::Absent => (Encoding::Absent, Bytes::new()),
        Extent::Zero => (Encoding::Zero, Bytes::new()),
        Extent::Data(data) if data.iter().all(|byte| *byte == 0) => (Encoding::Zero, Bytes::new()),
        Extent::Data(data) => {
            let patch = match base() {
                Extent::Absent => None,
                Extent::Zero => Patch::between(&ZEROS, &data),
                Extent::Data(base) => base.first_chunk().and_then(|base| Patch::between(base, &data)),
            };
            let patch = patch.map(|patch| (Encoding::Patch, patch.into_payload()));
            let is_small = patch.as_ref().is_some_and(|(_, patch)| patch.len() < EXTENT_BYTES / 4);
            let block =
                (may_compress && !is_small).then(|| wire::compress(&data)).flatten().map(|block| (Encoding::Lz4, block));
            patch.into_iter().chain(block).min_by_key(|(_, payload)| payload.len()).unwrap_or((Encoding::Raw, data))
        }
    }
}
