//! Sockets in memory.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;

use crate::Socket;

/// The state of a socket, which a test reads and changes.
#[derive(Debug, Default)]
pub struct Peer {
    /// The results of the next reads. On a stream, an empty one is its end, and a long one takes several reads.
    pub readable: VecDeque<Result<Vec<u8>, io::ErrorKind>>,
    /// The data of each write.
    pub written: Vec<Vec<u8>>,
    /// The number of bytes after which writes block, if there is a limit.
    pub room_bytes: Option<usize>,
    /// The error of the next write.
    pub write_error: Option<io::ErrorKind>,
    /// Whether the router has closed the sending half.
    pub is_finished: bool,
    /// Whether the router has dropped the socket.
    pub is_dropped: bool,
}

/// The router's end of a [`Peer`].
pub struct MemorySocket(pub(super) Rc<RefCell<Peer>>);

impl Socket for MemorySocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut peer = self.0.borrow_mut();
        let data = peer.readable.pop_front().unwrap_or(Err(io::ErrorKind::WouldBlock))?;
        let (read, rest) = data.split_at(data.len().min(buffer.len()));
        buffer[..read.len()].copy_from_slice(read);

        if !rest.is_empty() {
            peer.readable.push_front(Ok(rest.to_vec()));
        }
        Ok(read.len())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut peer = self.0.borrow_mut();
        if let Some(error) = peer.write_error.take() {
            return Err(error.into());
        }
        if peer.is_finished {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if peer.room_bytes == Some(0) {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let len = bytes.len().min(peer.room_bytes.unwrap_or(usize::MAX));
        peer.room_bytes = peer.room_bytes.map(|room| room - len);
        peer.written.push(bytes[..len].to_vec());
        Ok(len)
    }

    fn finish(&mut self) {
        self.0.borrow_mut().is_finished = true;
    }
}

impl Drop for MemorySocket {
    fn drop(&mut self) {
        self.0.borrow_mut().is_dropped = true;
    }
}
