//! Passes a [`Control`] from one session to the program of another, whose own connection may be blocked by unread input.

use std::collections::BTreeMap;
use std::io::{self, PipeReader, PipeWriter, Write};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::protocol::{Control, SessionName, ToAgent, encode};

/// A pipe to each named session.
#[derive(Default)]
pub(super) struct Controls(Mutex<BTreeMap<SessionName, PipeWriter>>);

/// The receiving end of a named session. Dropping it frees the name.
pub(super) struct Inbox<'a> {
    controls: &'a Controls,
    name: SessionName,
    /// Carries frames of [`ToAgent`].
    pub(super) pipe: PipeReader,
}

impl Controls {
    /// Names a session. Fails with `EEXIST` if the name is in use.
    pub(super) fn open(&self, name: SessionName) -> io::Result<Inbox<'_>> {
        let mut sessions = self.0.lock();
        if sessions.contains_key(&name) {
            return Err(Errno::EXIST.into());
        }

        let (pipe, writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&writer, true)?;
        sessions.insert(name, writer);
        Ok(Inbox { controls: self, name, pipe })
    }

    /// Queues a control for a session. Fails with `ESRCH` if the session has ended.
    pub(super) fn deliver(&self, name: SessionName, control: Control) -> io::Result<()> {
        let frame = encode(&ToAgent::from(control)).map_err(io::Error::other)?;
        let mut sessions = self.0.lock();
        let writer = sessions.get_mut(&name).ok_or(Errno::SRCH)?;
        // The frame is shorter than `PIPE_BUF`, so it is written completely or not at all.
        writer.write_all(&frame)
    }
}

impl Drop for Inbox<'_> {
    fn drop(&mut self) {
        self.controls.0.lock().remove(&self.name);
    }
}
