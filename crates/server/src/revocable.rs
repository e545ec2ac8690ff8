//! Ends the connections of a user who is removed or expires. Each request is authenticated, but a terminal, a WebSocket, a download
//! or a stream of events is a single request that may last for days.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use coordinator::Services;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Interval, MissedTickBehavior};
use types::Digest;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The credential that authenticated a connection's latest request.
pub(crate) type CredentialInUse = Arc<Mutex<Option<Digest>>>;

/// A stream that fails once its credential belongs to no user. It stays in place after an HTTP upgrade.
pub(crate) struct Revocable<S> {
    stream: S,
    services: Arc<Services>,
    credential: CredentialInUse,
    checks: Interval,
    is_revoked: bool,
}

impl<S: Unpin> Revocable<S> {
    pub(crate) fn new(stream: S, services: Arc<Services>, credential: CredentialInUse) -> Self {
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { stream, services, credential, checks, is_revoked: false }
    }

    /// Returns the stream unless it is revoked, and wakes the task for the next check.
    fn checked(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        while !self.is_revoked && self.checks.poll_tick(context).is_ready() {
            self.is_revoked =
                self.credential.lock().is_some_and(|credential| self.services.users.user_with(credential).is_none());
        }
        if self.is_revoked {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the user was removed or has expired"));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.checked(context)?.poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.checked(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.checked(context)?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.checked(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
