//! Serves the requests of diffs and merges.

use std::cell::RefCell;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use vsock::VsockStream;

use super::response::{refused, respond};
use super::streams::wait_for;
use super::{Guest, gate, log};
use crate::compare::{CompareRequest, SCRATCH_DIRECTORIES, SOURCE, Scope, Side, TARGET};
use crate::protocol::{FrameError, FromAgent, PIECE, ToAgent, receive, send};
use crate::trees::{self, Difference, Filter, Local, Remote};

const TURN_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn serve(guest: &Guest, stream: &mut VsockStream, request: CompareRequest) -> Result<(), FrameError> {
    let CompareRequest::Include(volumes) = request else { return serve_with(guest, &[], stream, request) };
    match receive(stream)? {
        ToAgent::Compare(next) => serve_with(guest, &volumes, stream, next),
        _ => send(stream, &refused("expected a request that compares files")),
    }
}

fn serve_with(guest: &Guest, volumes: &[String], stream: &mut VsockStream, request: CompareRequest) -> Result<(), FrameError> {
    let result = match request {
        CompareRequest::Stop => gate::stop_processes(guest).map(drop),
        CompareRequest::Serve { stops_processes, is_writable } => {
            match serve_tree(guest, volumes, stream, stops_processes, is_writable) {
                Ok(()) => return Err(FrameError::Gone),
                failed => failed,
            }
        }
        CompareRequest::Diff { scope, with_patches } => {
            diff(root(guest, volumes, false), &RefCell::new(stream), &scope, with_patches)
        }
        CompareRequest::Merge { scope, winner, is_dry_run } => {
            merge(root(guest, volumes, false), &RefCell::new(stream), &scope, winner, is_dry_run)
        }
        CompareRequest::Volumes => match postcard::to_vec(&guest.changes.volumes()) {
            Ok(list) => return send(stream, &FromAgent::Data(list)),
            Err(error) => Err(io::Error::other(error)),
        },
        CompareRequest::Include(_) => Err(io::Error::other("the volumes were named twice")),
    };
    respond(stream, result)
}

fn root<'a>(guest: &'a Guest, volumes: &[String], is_writable: bool) -> Local<'a> {
    // In this order, a file that is closed in between has its event.
    let held = guest.changes.held_files();
    guest.changes.collect();

    let in_memory = SCRATCH_DIRECTORIES.into_iter().filter(|path| is_in_memory(path));
    let mounts = volumes.iter().map(String::as_str).chain(in_memory).map(|path| path.as_bytes().to_vec()).collect();
    Local::new(Path::new("/"), &guest.changes.journal, held, is_writable).with_volumes(mounts)
}

/// Whether a directory is on a tmpfs or an overlay. Only the devices of disks have a major number.
fn is_in_memory(path: &str) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir() && rustix::fs::major(metadata.dev()) == 0)
}

/// Serves this guest's files until the connection closes, which it does in a branch too.
fn serve_tree(
    guest: &Guest,
    volumes: &[String],
    stream: &mut VsockStream,
    stops_processes: bool,
    is_writable: bool,
) -> io::Result<()> {
    // Merges take turns. The host sends nothing before the response, so a readable stream is closed.
    while stops_processes && !gate::stop_processes(guest)? {
        let mut closed = [PollFd::new(&*stream, PollFlags::IN)];
        if wait_for(&mut closed, Some(Instant::now() + TURN_POLL_INTERVAL)) && !closed[0].revents().is_empty() {
            return Ok(());
        }
    }
    if send(stream, &FromAgent::Done).is_ok() {
        trees::serve(&mut root(guest, volumes, is_writable), &mut Channel::new(&RefCell::new(stream), None));
    }
    if stops_processes {
        gate::thaw(guest).unwrap_or_else(|error| log(&format!("cannot resume the processes after a merge: {error}")));
    }
    Ok(())
}

type Shared<'a> = RefCell<&'a mut VsockStream>;

fn report(stream: &Shared<'_>, message: &FromAgent) -> io::Result<()> {
    send(*stream.borrow_mut(), message).map_err(io::Error::other)
}

fn diff(mut old: Local<'_>, stream: &Shared<'_>, scope: &Scope, with_patches: bool) -> io::Result<()> {
    let mut new = Remote(Channel::new(stream, Some(SOURCE)));
    let found = trees::differences(&mut old, &mut new, &Filter::new(scope)?)?;
    // Each write is a packet to the host, so small messages are sent together.
    let mut pending = Vec::new();
    trees::patches(&mut old, &mut new, &found, with_patches, |change, hunks| {
        let has_other_attributes = found.get(&change.path).is_some_and(Difference::has_other_attributes);
        let warning = has_other_attributes.then(|| FromAgent::Warning("the extended attributes differ".to_owned()));
        let pieces = hunks.chunks(PIECE).map(|piece| FromAgent::Data(piece.to_vec()));

        for message in pieces.chain(warning).chain([FromAgent::Change(change)]) {
            send(&mut pending, &message).map_err(io::Error::other)?;
            if pending.len() >= PIECE {
                stream.borrow_mut().write_all(&std::mem::take(&mut pending))?;
            }
        }
        Ok(())
    })?;
    stream.borrow_mut().write_all(&pending)
}

fn merge(mut base: Local<'_>, stream: &Shared<'_>, scope: &Scope, winner: Option<Side>, is_dry_run: bool) -> io::Result<()> {
    let [mut ours, mut theirs] = [TARGET, SOURCE].map(|side| Remote(Channel::new(stream, Some(side))));
    let mut announce = |change| report(stream, &FromAgent::Change(change));
    let conflicts = trees::merge([&mut base, &mut ours, &mut theirs], &Filter::new(scope)?, winner, is_dry_run, &mut announce)?;
    conflicts.into_iter().try_for_each(|(path, why)| report(stream, &FromAgent::Conflict { path, why }))
}

/// A byte stream to another guest: `Relay` messages to one side, or the `Data` messages in which they arrive there.
struct Channel<'a, 'b> {
    stream: &'a Shared<'b>,
    side: Option<u8>,
    received: io::Cursor<Vec<u8>>,
}

impl<'a, 'b> Channel<'a, 'b> {
    fn new(stream: &'a Shared<'b>, side: Option<u8>) -> Self {
        Self { stream, side, received: io::Cursor::default() }
    }
}

impl Read for Channel<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.received.position() == self.received.get_ref().len() as u64 {
            self.received = io::Cursor::new(match receive(*self.stream.borrow_mut()).map_err(io::Error::other)? {
                ToAgent::Data(data) if self.side.is_none() => data,
                ToAgent::Relay { side, data } if self.side == Some(side) => data,
                _ => return Err(io::Error::other("unexpected message from the other machine's agent")),
            });
        }
        self.received.read(buffer)
    }
}

impl Write for Channel<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(PIECE);
        let data = bytes[..len].to_vec();
        let message = match self.side {
            Some(side) => FromAgent::Relay { side, data },
            None => FromAgent::Data(data),
        };
        report(self.stream, &message).map(|()| len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
