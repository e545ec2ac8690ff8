//! The host's end of a network card.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// Maximum size of a batch, and of a frame from a tap, in bytes.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
const LENGTH_BYTES: usize = 2;

/// The content of each read and write of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Framing {
    /// One frame, as on a tap. Frames are dropped if the link is full.
    Single,
    /// A batch of at most 64 KiB, in which each frame follows its length (u16, little-endian), as the router expects. Frames wait
    /// if the link is full.
    Batched,
}

/// The error of a link whose other end is gone.
pub(super) struct Removed;

/// A non-blocking tap or socket.
#[derive(Debug)]
pub(super) struct Link {
    descriptor: Arc<OwnedFd>,
    framing: Framing,
    /// The last message that was read, and the offset of its next frame.
    received: Vec<u8>,
    offset: usize,
    is_full: bool,
}

impl Link {
    pub(super) fn new(descriptor: OwnedFd, framing: Framing) -> Self {
        Self { descriptor: Arc::new(descriptor), framing, received: Vec::new(), offset: 0, is_full: false }
    }

    pub(super) fn descriptor(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.descriptor)
    }

    /// Whether the last [`Self::send`] has left frames.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether frames have been read, and not yet returned. Polling does not report them.
    pub(super) fn has_unread_frames(&self) -> bool {
        self.offset < self.received.len()
    }

    /// Sends frames in order. Returns the number of those that were sent or dropped.
    pub(super) fn send(&mut self, frames: &[Vec<u8>]) -> usize {
        let mut sent = 0;
        self.is_full = false;
        while sent < frames.len() {
            if self.framing == Framing::Single {
                // The frame is dropped if the tap is full or gone.
                let _ = rustix::io::write(&self.descriptor, &frames[sent]);
                sent += 1;
                continue;
            }

            let (batch, count) = batch_of(&frames[sent..]);
            if count > 0 && rustix::io::write(&self.descriptor, &batch) == Err(Errno::AGAIN) {
                self.is_full = true;
                break;
            }
            // A frame that fits into no batch is dropped.
            sent += count.max(1);
        }
        sent
    }

    /// Returns the next frame, if there is one.
    pub(super) fn receive(&mut self) -> Result<Option<&[u8]>, Removed> {
        if !self.has_unread_frames() {
            self.offset = 0;
            self.received.clear();
            self.received.reserve_exact(MESSAGE_BYTES_MAX);
            match rustix::io::read(&self.descriptor, spare_capacity(&mut self.received)) {
                Ok(1..) => {}
                Err(Errno::AGAIN | Errno::INTR) => return Ok(None),
                Ok(0) | Err(_) => return Err(Removed),
            }
        }

        let unread = &self.received[self.offset..];
        let frame = match self.framing {
            Framing::Single => Some((unread, &[][..])),
            Framing::Batched => {
                unread.split_first_chunk().and_then(|(len, rest)| rest.split_at_checked(u16::from_le_bytes(*len).into()))
            }
        };
        // A truncated frame ends its batch.
        self.offset = self.received.len() - frame.map_or(0, |(_, rest)| rest.len());
        Ok(frame.map(|(frame, _)| frame))
    }
}

/// Returns a batch with as many of the first frames as fit, and their number.
fn batch_of(frames: &[Vec<u8>]) -> (Vec<u8>, usize) {
    let mut batch = Vec::with_capacity(MESSAGE_BYTES_MAX);
    for (count, frame) in frames.iter().enumerate() {
        if batch.len() + LENGTH_BYTES + frame.len() > MESSAGE_BYTES_MAX {
            return (batch, count);
        }
        batch.extend_from_slice(&u16::try_from(frame.len()).expect("the frame fits into a batch").to_le_bytes());
        batch.extend_from_slice(frame);
    }
    (batch, frames.len())
}
