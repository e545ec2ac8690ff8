//! Encodes and decodes frames.

use std::io::{self, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use super::{FRAME_MAX, LONG_MAX, PIECE, ToAgent};

/// An error reading or writing a frame.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum FrameError {
    #[error("the connection was closed")]
    Gone,
    #[error("frame too large: {bytes} bytes, the limit is {FRAME_MAX}")]
    TooLong { bytes: usize },
    #[error("malformed frame: {0}")]
    Malformed(postcard::DeserializerError<postcard::UnexpectedEnd, !>),
    #[error("a multi-frame message does not match its announced length")]
    Pieces,
    #[error("the connection was handed over to another handler")]
    HandedOver,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Encodes a message as a frame.
///
/// # Errors
/// If the message does not fit into a frame.
pub fn encode<M: Serialize>(message: &M) -> Result<Vec<u8>, FrameError> {
    let mut frame = vec![0; 4];
    postcard::to_extend(message, &mut frame).expect("postcard can encode every message");

    let bytes = frame.len() - 4;
    if bytes > FRAME_MAX {
        return Err(FrameError::TooLong { bytes });
    }

    frame[..4].copy_from_slice(&u32::try_from(bytes).expect("at most 64 KiB").to_le_bytes());
    Ok(frame)
}

/// Encodes a message as one frame if it fits, or else as several. Only an agent with `long_messages` accepts several.
///
/// # Errors
/// If the message is longer than [`LONG_MAX`].
pub fn encode_long(message: &ToAgent) -> Result<Vec<Vec<u8>>, FrameError> {
    match encode(message) {
        Err(FrameError::TooLong { bytes }) if bytes <= LONG_MAX => {
            let body = postcard::to_vec(message).expect("postcard can encode every message");
            let first = ToAgent::Long { bytes: u32::try_from(bytes).expect("at most 4 MiB") };
            let pieces = body.chunks(PIECE).map(|piece| ToAgent::Data(piece.to_vec()));
            std::iter::once(first).chain(pieces).map(|message| encode(&message)).collect()
        }
        frame => Ok(vec![frame?]),
    }
}

/// Parses a frame's length header.
///
/// # Errors
/// [`FrameError::TooLong`] if the length exceeds [`FRAME_MAX`].
pub fn body_len(header: [u8; 4]) -> Result<usize, FrameError> {
    let bytes = usize::try_from(u32::from_le_bytes(header)).unwrap_or(usize::MAX);
    if bytes <= FRAME_MAX { Ok(bytes) } else { Err(FrameError::TooLong { bytes }) }
}

/// Decodes the body of a frame.
///
/// # Errors
/// [`FrameError::Malformed`] if the body is invalid or has trailing bytes.
pub fn decode<M: DeserializeOwned>(body: &[u8]) -> Result<M, FrameError> {
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        Ok(_) => Err(FrameError::Malformed(postcard::DeserializerError::TrailingBytes)),
        Err(error) => Err(FrameError::Malformed(error)),
    }
}

/// Writes a frame.
///
/// # Errors
/// [`FrameError`] if the message does not fit into a frame or the write fails.
pub fn send<M: Serialize>(to: &mut impl Write, message: &M) -> Result<(), FrameError> {
    Ok(to.write_all(&encode(message)?)?)
}

/// Receives exactly `bytes` bytes that the host sends as [`ToAgent::Data`].
///
/// # Errors
/// As for [`receive`]; [`FrameError::Pieces`] on too much data or another message.
pub fn receive_pieces(from: &mut impl Read, bytes: usize) -> Result<Vec<u8>, FrameError> {
    let mut whole = Vec::new();
    while whole.len() < bytes {
        match receive(from)? {
            ToAgent::Data(piece) if piece.len() <= bytes - whole.len() => whole.extend(piece),
            _ => return Err(FrameError::Pieces),
        }
    }
    Ok(whole)
}

/// Reads a frame and decodes it.
///
/// # Errors
/// [`FrameError`] if the connection is closed or the frame is too long or malformed.
pub fn receive<M: DeserializeOwned>(from: &mut impl Read) -> Result<M, FrameError> {
    let mut header = [0; 4];
    read_whole(from, &mut header)?;
    let mut body = vec![0; body_len(header)?];
    read_whole(from, &mut body)?;
    decode(&body)
}

fn read_whole(from: &mut impl Read, bytes: &mut [u8]) -> Result<(), FrameError> {
    from.read_exact(bytes).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => FrameError::Gone,
        _ => FrameError::Io(error),
    })
}
