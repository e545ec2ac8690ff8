//! The messages between a worker's block device and the node, one per packet of a seqpacket socket.
//!
//! ```text
//! request    operation (u24)   tag (u8)   length (u32)   offset (u64)   data, for a write
//! response   status (u8)       data, for a read          tag (u8)
//! ```
//!
//! Numbers are little-endian. A message carries at most one extent. Each request gets one response with its tag, in any order.
//! The worker is not trusted, so the node checks every request.

use types::{EXTENT_LEN, EXTENT_SIZE};

pub(crate) const HEADER_LEN: usize = 16;
/// Size of the longest message in bytes.
pub(crate) const MESSAGE_LEN_MAX: usize = HEADER_LEN + EXTENT_LEN;
/// Maximum number of requests that a block device has in progress.
pub(crate) const REQUESTS_MAX: u8 = 16;
/// Maximum length of a request in bytes.
pub(crate) const REQUEST_LEN_MAX: u32 = 1 << 30;
/// The offset at which requests address the volume device instead of the root disk.
pub(crate) const VOLUMES_OFFSET: u64 = 1 << 48;
pub(crate) const OK: u8 = 0;
pub(crate) const FAILED: u8 = 1;
/// The status of an [`Operation::ReadShared`] whose whole range is in the disk cache.
pub(crate) const CACHED: u8 = 2;

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
pub(crate) enum Operation {
    /// Reads up to the end of the first extent. The rest of the range is about to be read too.
    Read,
    Write,
    WriteZeros,
    Discard,
    /// The machine is frozen now. No other request may be in progress until the response.
    Mark,
    /// Makes all earlier writes to persistent volumes durable.
    Flush,
    /// Asks for the whole range to be put into the image's disk cache. If that is not possible, it is an [`Operation::Read`].
    ReadShared,
}

/// The header of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) operation: Operation,
    pub(crate) len: u32,
    pub(crate) offset: u64,
}

impl Operation {
    pub(crate) fn is_read(self) -> bool {
        matches!(self, Self::Read | Self::ReadShared)
    }
}

impl Request {
    pub(crate) fn encode(self, tag: u8) -> [u8; HEADER_LEN] {
        (u128::from(self.offset) << 64 | u128::from(self.len) << 32 | u128::from(tag) << 24 | self.operation as u128)
            .to_le_bytes()
    }

    /// Decodes a message into its tag, its header and its data. Returns `None` if it is invalid.
    pub(crate) fn decode(message: &[u8]) -> Option<(u8, Self, &[u8])> {
        let (&[operation, 0, 0, tag], rest) = message.split_first_chunk()? else { return None };
        let (len, rest) = rest.split_first_chunk()?;
        let (offset, data) = rest.split_first_chunk()?;
        let operation = Operation::from_repr(operation.into())?;
        let request = Self { operation, len: u32::from_le_bytes(*len), offset: u64::from_le_bytes(*offset) };
        let data_len = if operation == Operation::Write { request.len as usize } else { 0 };
        (request.len <= REQUEST_LEN_MAX && data.len() == data_len).then_some((tag, request, data))
    }

    /// Returns the number of the request's bytes that lie in its first extent.
    pub(crate) fn first_piece_len(self) -> usize {
        usize::try_from(EXTENT_SIZE - self.offset % EXTENT_SIZE).map_or(0, |rest| rest.min(self.len as usize))
    }
}
