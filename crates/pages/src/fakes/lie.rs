//! Faulty responses that a test can make a holder send. The store produces wrong content (flipped, swapped, stale); this module
//! produces the protocol faults.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use quinn::SendStream;
use types::ExtentIndex;

use crate::wire::{EXTENT_BYTES, Encoding, ExtentHeader, ExtentId};

/// A fault in a holder's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// One bit of the content is flipped.
    Flipped,
    /// The content is that of another extent.
    Swapped,
    /// The content is the extent's content in an older image.
    Stale,
    /// The response is cut off in the middle of the content.
    Truncated,
    /// An extent that was not requested is sent first.
    Unsolicited,
    /// Nothing is sent, and the stream stays open.
    Silent,
    /// The extent is delayed by this duration.
    Slow(Duration),
    /// Bytes that are not a valid frame are sent.
    Garbage,
    /// The extent is sent twice.
    Twice,
    /// The payload is an lz4 block that decompresses to more than an extent.
    Bomb,
}

impl Lie {
    /// Sends the faulty response, if this is a protocol fault. Returns `Break` if that ends the response.
    pub(crate) async fn tell(self, send: &mut SendStream, id: ExtentId) -> ControlFlow<()> {
        let extent = |id, encoding, payload: &[u8]| -> Bytes {
            [&ExtentHeader { id, encoding }.encode(payload.len()), payload].concat().into()
        };
        let data = vec![0x5A; EXTENT_BYTES];
        let (frame, flow) = match self {
            Self::Flipped | Self::Swapped | Self::Stale => return ControlFlow::Continue(()),
            Self::Slow(late) => {
                tokio::time::sleep(late).await;
                return ControlFlow::Continue(());
            }
            Self::Silent => {
                // Send nothing, and keep the stream open until the reader disconnects or cancels.
                let _ = send.stopped().await;
                return ControlFlow::Break(());
            }
            Self::Unsolicited => {
                let other = ExtentId { extent: ExtentIndex(id.extent.0 ^ 1), ..id };
                (extent(other, Encoding::Raw, &data), ControlFlow::Continue(()))
            }
            Self::Twice => {
                let once = extent(id, Encoding::Zero, &[]);
                ([&once[..], &once].concat().into(), ControlFlow::Break(()))
            }
            Self::Truncated => (extent(id, Encoding::Raw, &data).slice(..EXTENT_BYTES / 2), ControlFlow::Break(())),
            Self::Garbage => (Bytes::from(data), ControlFlow::Break(())),
            Self::Bomb => {
                let bomb = lz4_flex::block::compress(&vec![0; 64 * EXTENT_BYTES]);
                (extent(id, Encoding::Lz4, &bomb), ControlFlow::Break(()))
            }
        };
        // Ignore the error: it only means that the reader has disconnected.
        let _ = send.write_chunk(frame).await;
        if flow.is_break() {
            let _ = send.finish();
            let _ = send.stopped().await;
        }
        flow
    }
}
