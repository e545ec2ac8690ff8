//! Frames: the header, the size limit of each kind, and encoding and decoding of messages.

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use types::manifest::HEAD_SIZE_MAX;

use super::{Content, EXTENT_BYTES, Encoding, ExtentHeader, ExtentId, HASH_PAGES_AHEAD_MAX, Patch, Request, Response};

/// Protocol version. No other version is accepted.
pub const VERSION: u16 = 1;
/// Size of a frame header in bytes.
pub const HEADER_SIZE: usize = 12;

const MAGIC: [u8; 4] = *b"ffpg";
/// Upper bound on the size of an [`ExtentHeader`] in postcard's varint encoding.
const EXTENT_HEADER_MAX: usize = 16;

/// Type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A [`Request`].
    Request,
    /// A [`Response`].
    Response,
    /// A frame that carries one extent.
    Extent,
}

impl Kind {
    const ALL: [Self; 3] = [Self::Request, Self::Response, Self::Extent];

    const fn number(self) -> u8 {
        match self {
            Self::Request => 1,
            Self::Response => 2,
            Self::Extent => 3,
            // Frame kinds 4 and 5 are no longer in use, and their numbers must not be reused.
        }
    }

    /// Returns the maximum body size of this kind, in bytes.
    #[must_use]
    pub const fn body_max(self) -> usize {
        match self {
            // Enough for a lease token, an image digest and 4,096 hints of at most 12 bytes each.
            Self::Request => 56 << 10,
            // The largest response opens an image. The last part is enough for its lease token and 4,096 hints.
            Self::Response => HEAD_SIZE_MAX + HASH_PAGES_AHEAD_MAX + (64 << 10),
            Self::Extent => EXTENT_BYTES + EXTENT_HEADER_MAX,
        }
    }
}

/// A frame's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Type of the frame.
    pub kind: Kind,
    /// Length of the body, within the limit of its kind.
    pub body_len: usize,
}

impl Header {
    /// Decodes a header.
    ///
    /// # Errors
    /// [`BadFrame`] if the header is invalid, or the body exceeds the limit of its kind.
    pub fn decode(bytes: &[u8; HEADER_SIZE]) -> Result<Self, BadFrame> {
        let [m0, m1, m2, m3, v0, v1, kind, zero, l0, l1, l2, l3] = *bytes;
        if [m0, m1, m2, m3] != MAGIC || zero != 0 {
            return Err(BadFrame::NoMagic);
        }
        let version = u16::from_le_bytes([v0, v1]);
        if version != VERSION {
            return Err(BadFrame::UnknownVersion(version));
        }
        let kind = Kind::ALL.into_iter().find(|known| known.number() == kind).ok_or(BadFrame::UnknownKind(kind))?;
        let body_len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        if body_len > kind.body_max() {
            return Err(BadFrame::TooLong { kind, bytes: body_len });
        }
        Ok(Self { kind, body_len })
    }

    fn encode(self) -> [u8; HEADER_SIZE] {
        assert!(self.body_len <= self.kind.body_max(), "{:?} frame of {} bytes is too long", self.kind, self.body_len);
        let [v0, v1] = VERSION.to_le_bytes();
        let [l0, l1, l2, l3] = u32::try_from(self.body_len).expect("checked above").to_le_bytes();
        let [m0, m1, m2, m3] = MAGIC;
        [m0, m1, m2, m3, v0, v1, self.kind.number(), 0, l0, l1, l2, l3]
    }
}

impl Request {
    /// Encodes the request as a frame.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        message(Kind::Request, self)
    }

    /// Decodes the body of a [`Kind::Request`] frame.
    ///
    /// # Errors
    /// [`BadFrame`] if the body is malformed or has trailing bytes.
    pub fn decode(body: &[u8]) -> Result<Self, BadFrame> {
        decode_exact(body)
    }
}

impl Response {
    /// Encodes the response as a frame.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        message(Kind::Response, self)
    }

    /// Decodes the body of a [`Kind::Response`] frame.
    ///
    /// # Errors
    /// [`BadFrame`] if the body is malformed, has trailing bytes or has too many hash pages.
    pub fn decode(body: &[u8]) -> Result<Self, BadFrame> {
        let answer = decode_exact(body)?;
        if let Self::Opened(opened) = &answer {
            let ahead: usize = opened.hash_pages.iter().map(|page| page.len()).sum();
            if ahead > HASH_PAGES_AHEAD_MAX {
                return Err(BadFrame::TooManyHashPages { bytes: ahead });
            }
        }
        Ok(answer)
    }
}

impl ExtentHeader {
    /// Encodes the part of the frame that precedes the payload. The caller appends the payload unchanged.
    #[must_use]
    pub fn encode(&self, payload_len: usize) -> Bytes {
        let mut body = [0; EXTENT_HEADER_MAX];
        let body = postcard::to_slice(self, &mut body).expect("the header fits in EXTENT_HEADER_MAX");
        let mut frame = BytesMut::with_capacity(HEADER_SIZE + body.len());
        frame.put_slice(&Header { kind: Kind::Extent, body_len: body.len() + payload_len }.encode());
        frame.put_slice(body);
        frame.freeze()
    }

    /// Decodes the body of a [`Kind::Extent`] frame and decompresses it. Data is always 64 KiB.
    ///
    /// # Errors
    /// [`BadFrame`] if the body is malformed or the payload has the wrong length.
    pub fn decode(body: &Bytes) -> Result<(ExtentId, Content), BadFrame> {
        let (header, payload) = postcard::take_from_bytes::<Self>(body).map_err(BadFrame::Malformed)?;
        let payload = body.slice_ref(payload);
        let wrong_length = BadFrame::ExtentLength { encoding: header.encoding, bytes: payload.len() };
        let content = match header.encoding {
            Encoding::Raw if payload.len() == EXTENT_BYTES => Content::Data(payload),
            Encoding::Lz4 if payload.len() <= EXTENT_BYTES => Content::Data(decompress(&payload)?),
            Encoding::Zero if payload.is_empty() => Content::Zero,
            Encoding::Absent if payload.is_empty() => Content::Absent,
            Encoding::Patch => Content::Patch(Patch::decode(payload).ok_or(wrong_length)?),
            _ => return Err(wrong_length),
        };
        Ok((header.id, content))
    }
}

/// Compresses an extent into an lz4 block. Returns `None` if that saves less than an eighth.
pub(crate) fn compress(extent: &[u8]) -> Option<Bytes> {
    let compressed = lz4_flex::block::compress(extent);
    (compressed.len() <= extent.len() / 8 * 7).then(|| compressed.into())
}

fn decompress(block: &[u8]) -> Result<Bytes, BadFrame> {
    let mut extent = vec![0; EXTENT_BYTES];
    match lz4_flex::block::decompress_into(block, &mut extent) {
        Ok(EXTENT_BYTES) => Ok(extent.into()),
        Ok(bytes) => Err(BadFrame::ExtentLength { encoding: Encoding::Lz4, bytes }),
        Err(_) => Err(BadFrame::Lz4),
    }
}

fn message<M: Serialize>(kind: Kind, message: &M) -> Bytes {
    let mut frame = vec![0; HEADER_SIZE];
    postcard::to_extend(message, &mut frame).expect("messages always serialize");
    let header = Header { kind, body_len: frame.len() - HEADER_SIZE };
    frame[..HEADER_SIZE].copy_from_slice(&header.encode());
    frame.into()
}

fn decode_exact<M: DeserializeOwned>(body: &[u8]) -> Result<M, BadFrame> {
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(BadFrame::TrailingBytes(rest.len())),
        Err(error) => Err(BadFrame::Malformed(error)),
    }
}

/// Error for a frame that is invalid or unexpected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum BadFrame {
    #[error("invalid magic number in frame header")]
    NoMagic,
    #[error("unsupported frame version {0}; this farfork supports version {VERSION}")]
    UnknownVersion(u16),
    #[error("unknown frame kind {0}")]
    UnknownKind(u8),
    #[error("unexpected frame of kind {0:?}")]
    OtherKind(Kind),
    #[error("frame of kind {kind:?} has {bytes} bytes; the maximum is {}", kind.body_max())]
    TooLong { kind: Kind, bytes: usize },
    #[error("truncated frame: the data ended before the frame was complete")]
    Truncated,
    #[error("malformed frame: {0}")]
    Malformed(postcard::DeserializerError<postcard::UnexpectedEnd, !>),
    #[error("frame has {0} trailing bytes")]
    TrailingBytes(usize),
    #[error("response includes {bytes} bytes of hash pages; the maximum is 64 KiB")]
    TooManyHashPages { bytes: usize },
    #[error("extent with encoding {encoding:?} has an invalid length of {bytes} bytes")]
    ExtentLength { encoding: Encoding, bytes: usize },
    #[error("extent does not decompress to 64 KiB")]
    Lz4,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use types::ExtentIndex;
    use types::manifest::WorkingSetRun;

    use super::*;
    use crate::wire::{Blob, HASH_PAGES_AHEAD_COUNT_MAX, Hints, Opened};

    fn full<const MAX: usize>() -> Blob<MAX> {
        Blob::new(vec![1; MAX]).unwrap()
    }

    #[test]
    fn image_with_the_largest_head_can_be_opened() {
        let hint = WorkingSetRun { region: u8::MAX, start: ExtentIndex(u32::MAX), count: u32::MAX };
        let hash_page = Blob::new(vec![1; HASH_PAGES_AHEAD_MAX / HASH_PAGES_AHEAD_COUNT_MAX]).unwrap();
        let response = Response::Opened(Opened {
            lease: full(),
            lease_for: Duration::MAX,
            head: full(),
            hints: Hints::first_of(std::iter::repeat(hint)),
            is_complete: true,
            hash_pages: Opened::pages_ahead(std::iter::repeat(hash_page)),
            about: full(),
        });

        let frame = response.encode();
        let (header, body) = frame.split_first_chunk::<HEADER_SIZE>().unwrap();
        assert_eq!(Header::decode(header).unwrap().body_len, body.len());
        assert!(Response::decode(body).unwrap() == response);
    }
}
