//! A seqpacket socket, which keeps messages whole and in order, carries file descriptors, and reports when the peer closes.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    SocketFlags, SocketType,
};
use serde::Serialize;
use thiserror::Error;

use super::protocol::{self, DESCRIPTORS_MAX, MESSAGE_SIZE_MAX, Message};

/// One end of a connection.
#[derive(Debug)]
pub(crate) struct Channel(OwnedFd);

/// A received message and the descriptors that it carried.
#[derive(Debug)]
pub(crate) struct Received<M> {
    pub(crate) message: M,
    pub(crate) descriptors: Vec<OwnedFd>,
}

/// Failure to receive a message.
#[derive(Debug, Error)]
pub(crate) enum ReceiveError {
    #[error("the peer closed the connection")]
    Gone,
    #[error("cannot receive a message from the peer process: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Bad(#[from] protocol::BadMessage),
}

impl Channel {
    /// Both ends of a new connection.
    pub(crate) fn pair() -> io::Result<(Self, Self)> {
        let (a, b) = rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let channels = (Self(a), Self(b));
        for channel in [&channels.0, &channels.1] {
            // Make the send buffer hold two messages of the maximum size, so that sending one message does not block.
            rustix::net::sockopt::set_socket_send_buffer_size(&channel.0, 2 * MESSAGE_SIZE_MAX)?;
        }
        Ok(channels)
    }

    pub(crate) fn over(descriptor: OwnedFd) -> Self {
        Self(descriptor)
    }

    pub(crate) fn into_descriptor(self) -> OwnedFd {
        self.0
    }

    /// Sends a message and copies of `descriptors`.
    pub(crate) fn send<M: Message + Serialize>(&self, message: &M, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.send_bytes(&protocol::encode(message), descriptors)
    }

    /// Sends a message without descriptors, and fails instead of waiting if the peer's queue is full.
    pub(crate) fn try_send<M: Message + Serialize>(&self, message: &M) -> io::Result<()> {
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        rustix::net::send(&self.0, &protocol::encode(message), flags)?;
        Ok(())
    }

    /// Sends a message that is encoded already.
    pub(crate) fn send_bytes(&self, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        assert!(descriptors.len() <= DESCRIPTORS_MAX, "too many descriptors in a message");
        if bytes.len() > MESSAGE_SIZE_MAX {
            return Err(rustix::io::Errno::MSGSIZE.into());
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() {
            assert!(
                ancillary.push(SendAncillaryMessage::ScmRights(descriptors)),
                "the ancillary buffer holds DESCRIPTORS_MAX descriptors"
            );
        }
        rustix::io::retry_on_intr(|| {
            rustix::net::sendmsg(&self.0, &[IoSlice::new(bytes)], &mut ancillary, SendFlags::NOSIGNAL)
        })?;
        Ok(())
    }

    /// Waits for a message. `buffer` grows as needed.
    pub(crate) fn receive<M: Message>(&self, buffer: &mut Vec<u8>) -> Result<Received<M>, ReceiveError> {
        self.receive_with(buffer, RecvFlags::empty())
    }

    fn receive_with<M: Message>(&self, buffer: &mut Vec<u8>, flags: RecvFlags) -> Result<Received<M>, ReceiveError> {
        // Peek at the length first: a buffer for the longest message would double a worker's memory use.
        let peek = flags | RecvFlags::PEEK | RecvFlags::TRUNC;
        let looked =
            rustix::io::retry_on_intr(|| rustix::net::recvmsg(&self.0, &mut [], &mut RecvAncillaryBuffer::new(&mut []), peek));
        let length = match looked {
            // The peer has exited with unread input. The kernel reports that once, ahead of the peer's last messages.
            Err(rustix::io::Errno::CONNRESET) => return self.receive_with(buffer, flags),
            looked => looked.map_err(io::Error::from)?.bytes,
        };
        if length > MESSAGE_SIZE_MAX {
            // The message stays in the socket, which is not used after this error.
            return Err(protocol::BadMessage::TooLong.into());
        }
        buffer.resize(buffer.len().max(length), 0);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let received = rustix::io::retry_on_intr(|| {
            rustix::net::recvmsg(&self.0, &mut [IoSliceMut::new(buffer)], &mut ancillary, flags | RecvFlags::CMSG_CLOEXEC)
        });
        let received = match received {
            Err(rustix::io::Errno::CONNRESET) => return self.receive_with(buffer, flags),
            received => received.map_err(io::Error::from)?,
        };
        let descriptors: Vec<OwnedFd> = ancillary
            .drain()
            .flat_map(|message| match message {
                RecvAncillaryMessage::ScmRights(descriptors) => descriptors.collect(),
                _ => Vec::new(),
            })
            .collect();
        if received.bytes == 0 {
            return Err(ReceiveError::Gone);
        }
        if received.flags.bits() & libc::MSG_TRUNC.cast_unsigned() != 0 {
            return Err(protocol::BadMessage::TooLong.into());
        }
        // MSG_CTRUNC (too many open files) is not an error here: the message is complete, and its handler notices the missing
        // descriptors.
        Ok(Received { message: protocol::decode(&buffer[..received.bytes])?, descriptors })
    }

    /// Receives a message if there is one. Does not wait.
    pub(crate) fn try_receive<M: Message>(&self, buffer: &mut Vec<u8>) -> Result<Option<Received<M>>, ReceiveError> {
        match self.receive_with(buffer, RecvFlags::DONTWAIT) {
            Err(ReceiveError::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            received => received.map(Some),
        }
    }

    /// Shuts the connection down for both ends.
    pub(crate) fn shut_down(&self) {
        // ENOTCONN: the peer has already closed the connection.
        rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both).unwrap_or_default();
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::protocol::{FromWorker, ToWorker};

    #[test]
    fn last_message_arrives_from_a_peer_that_left_input_unread() {
        let (node, worker) = Channel::pair().unwrap();
        node.send(&ToWorker::Pause, &[]).unwrap();
        worker.send(&FromWorker::Done, &[]).unwrap();
        drop(worker);

        let mut buffer = Vec::new();
        assert!(matches!(node.receive::<FromWorker>(&mut buffer), Ok(Received { message: FromWorker::Done, .. })));
        assert!(matches!(node.receive::<FromWorker>(&mut buffer), Err(ReceiveError::Gone)));
    }
}
