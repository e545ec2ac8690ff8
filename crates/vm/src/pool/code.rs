//! Decoded code that the children of an image share on the software CPU: see `docs/decisions/0054-shared-decoded-code.md`.
//!
//! ```text
//! a child logs the blocks that it decodes ──▶ the pool keeps those that are in the image ──▶ a worker without a guest decodes
//! them into a memfd ──▶ the pool seals it ──▶ later children map it copy-on-write, and one of them logs what is still missing
//! ```
//!
//! A child contributes only addresses, so no byte from one child reaches another. A log is read when its image is forked again,
//! since most images are forked only once.

use std::collections::{BTreeMap, HashSet, btree_map};
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use serde_bytes::ByteArray;
use types::{GuestAddress, ImageId};
use x86::{BlockLog, LoggedBlock, SharedCode};

use super::worker::Worker;
use super::{Inner, PoolError, spawn};
use crate::class::Devices;
use crate::cpu::Backend;
use crate::image::Image;
use crate::memfd;
use crate::worker::code::DecodeRequest;
use crate::worker::monotonic_ns;
use crate::worker::protocol::ToWorker;

/// Maximum number of images that have shared code, and of further images that have only a log.
const IMAGES_MAX: usize = 16;
/// Limits on the shared code of one image.
const BLOCKS_MAX: usize = 64 << 10;
const PAGES_MAX: usize = 4 << 10;
/// Code is decoded again when this many blocks are new, and at least 1/`GROWTH_DIVISOR` of the old number. Running children
/// keep the older files alive, so their number must stay small.
const NEW_BLOCKS_MIN: usize = 256;
const GROWTH_DIVISOR: usize = 16;
/// Running time after which a child's log is read even though the child has not ended.
const LOG_DURATION: Duration = Duration::from_secs(1);
/// Time without a logging child after a log that had too little that was new, and after a failure.
const LOG_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The shared code of a pool's images.
#[derive(Debug, Default)]
pub(super) struct Caches {
    /// No other lock is taken, and no image or worker is dropped, while this is locked.
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The most recently used entry is last.
    entries: Vec<Entry>,
    is_stopping: bool,
}

#[derive(Debug)]
struct Entry {
    id: ImageId,
    image: Weak<Image>,
    code: Option<Arc<Code>>,
    /// Blocks that were logged, but are too few to decode the code again.
    pending: Vec<LoggedBlock>,
    log: Log,
}

/// A sealed file of decoded code, and the blocks that it was made from.
#[derive(Debug)]
struct Code {
    file: File,
    blocks: Vec<LoggedBlock>,
    /// Whether it has reached a limit, so that further logs would be useless.
    is_full: bool,
}

#[derive(Debug)]
enum Log {
    /// The first child after this time gets a log.
    After(Instant),
    Writing(Arc<File>, Weak<Worker>),
    /// The log waits for the pool's thread.
    Due(Arc<File>),
    Reading,
}

impl State {
    fn entry(&mut self, id: ImageId) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }

    /// Returns an image's entry, which is created if necessary, and marks it as used.
    fn use_entry(&mut self, image: &Arc<Image>) -> &mut Entry {
        let entry = match self.entries.iter().position(|entry| entry.id == image.id()) {
            Some(position) => self.entries.remove(position),
            None => {
                self.make_room(false);
                let log = Log::After(Instant::now());
                Entry { id: image.id(), image: Arc::downgrade(image), code: None, pending: Vec::new(), log }
            }
        };
        self.entries.push_mut(entry)
    }

    /// Returns the image whose code is to grow by what a new child of `image` logs. Most branches are forked only once, so a
    /// first child logs for the oldest ancestor, which is usually the template. Without one, a series of branches from another node
    /// passes its entry on.
    fn learner(&mut self, image: &Arc<Image>) -> ImageId {
        let is_first = self.entry(image.id()).is_none();
        if let Some(entry) = image.predecessor().filter(|_| is_first).and_then(|id| self.entry(id))
            && !matches!(entry.log, Log::Reading)
        {
            (entry.id, entry.image) = (image.id(), Arc::downgrade(image));
        }
        self.use_entry(image);
        let oldest = image.ancestor_ids().last().copied();
        oldest.filter(|oldest| is_first && self.entry(*oldest).is_some()).unwrap_or(image.id())
    }

    /// Makes room for one more entry with or without code. The two kinds are limited separately, so that images that are forked
    /// only once displace no code.
    fn make_room(&mut self, with_code: bool) {
        let is_alike = |entry: &Entry| entry.code.is_some() == with_code;
        if self.entries.iter().filter(|entry| is_alike(entry)).count() >= IMAGES_MAX {
            let is_idle = |entry: &Entry| is_alike(entry) && !matches!(entry.log, Log::Due(_) | Log::Reading);
            let oldest = self.entries.iter().position(is_idle).or_else(|| self.entries.iter().position(is_alike));
            self.entries.remove(oldest.expect("there are several"));
        }
    }

    /// Returns the code of an image, or else of its nearest ancestor that has some, and marks it as used.
    fn use_code(&mut self, image: &Image) -> Option<Arc<Code>> {
        let with_code = |id: ImageId| self.entries.iter().position(|entry| entry.id == id && entry.code.is_some());
        let position = std::iter::once(image.id()).chain(image.ancestor_ids().iter().copied()).find_map(with_code)?;
        let entry = self.entries.remove(position);
        self.entries.push_mut(entry).code.clone()
    }
}

impl Caches {
    /// Frees the code of images that have been dropped.
    pub(super) fn forget_dropped(&self) {
        self.state.lock().entries.retain(|entry| entry.image.strong_count() > 0);
    }

    /// Frees all code. It is useless once the zygote whose workers decoded it has exited.
    pub(super) fn clear(&self) {
        self.state.lock().entries.clear();
    }

    pub(super) fn stop(&self) {
        *self.state.lock() = State { entries: Vec::new(), is_stopping: true };
        self.changed.notify_all();
    }

    /// Passes an image's log to the pool's thread if the child that writes it has ended or has run for long enough.
    fn check_log(&self, id: ImageId) {
        let writer = match self.state.lock().entry(id) {
            Some(Entry { log: Log::Writing(_, worker), .. }) => Weak::clone(worker),
            _ => return,
        };
        let is_complete = writer.upgrade().is_none_or(|worker| {
            let mail = worker.mail();
            let ran = mail.running.map(|running| Duration::from_nanos(monotonic_ns().saturating_sub(running.received_ns)));
            mail.was_killed || mail.ended.is_some() || ran >= Some(LOG_DURATION)
        });
        if is_complete
            && let Some(entry) = self.state.lock().entry(id)
            && let Log::Writing(file, worker) = &entry.log
            && worker.ptr_eq(&writer)
        {
            entry.log = Log::Due(Arc::clone(file));
            self.changed.notify_all();
        }
    }
}

/// Sends the shared code of `image` to a shell that is about to map the image, and a log if no other child has one.
pub(super) fn attach(inner: &Arc<Inner>, worker: &Arc<Worker>, image: &Arc<Image>) -> Result<(), PoolError> {
    let is_linux = matches!(image.class().devices(), Devices::Linux { .. });
    if !inner.settings.shares_code || !is_linux || inner.host.backend() != Backend::Soft {
        return Ok(());
    }
    let dependent: Weak<Inner> = Arc::downgrade(inner);
    image.notify_on_drop(dependent);
    let learner = inner.code.state.lock().learner(image);
    inner.code.check_log(learner);
    let mut state = inner.code.state.lock();
    let code = state.use_code(image);
    let is_full = code.as_ref().is_some_and(|code| code.is_full);
    let wants_log = |entry: &&mut Entry| !is_full && matches!(entry.log, Log::After(time) if time <= Instant::now());
    let log = state.entry(learner).filter(wants_log).and_then(|entry| {
        // A child works without a log, so a failure to create one is left to the next child.
        let log = Arc::new(memfd::create("farfork-block-log", BlockLog::FILE_LEN as u64).ok()?);
        entry.log = Log::Writing(Arc::clone(&log), Arc::downgrade(worker));
        Some(log)
    });
    drop(state);
    code.map_or(Ok(()), |code| worker.send(&ToWorker::SharedCode, &[code.file.as_fd()]))?;
    log.map_or(Ok(()), |log| worker.send(&ToWorker::BlockLog, &[log.as_fd()]))
}

/// Main loop of the thread that reads logs and has their blocks decoded.
pub(super) fn read_logs(inner: Arc<Inner>) {
    loop {
        let due = |state: &State| state.entries.iter().position(|entry| matches!(entry.log, Log::Due(_)));
        let mut state = inner.code.state.lock();
        inner.code.changed.wait_while(&mut state, |state| !state.is_stopping && due(state).is_none());
        let Some(position) = due(&state).filter(|_| !state.is_stopping) else { return };
        let Some(image) = state.entries[position].image.upgrade() else {
            state.entries.remove(position);
            continue;
        };
        drop(state);
        if let Err(error) = update(&inner, &image)
            && !inner.lock().is_stopping
        {
            tracing::warn!(image = %image.id(), %error, "cannot share decoded code: children start more slowly");
        }
    }
}

/// Reads an image's log, if it has one, and replaces its shared code if enough blocks are new.
pub(super) fn update(inner: &Inner, image: &Arc<Image>) -> Result<(), PoolError> {
    let mut state = inner.code.state.lock();
    let old = state.use_code(image);
    let Some(entry) = state.entry(image.id()) else { return Ok(()) };
    let (Log::Writing(log, _) | Log::Due(log)) = &entry.log else { return Ok(()) };
    let (log, mut pending) = (Arc::clone(log), std::mem::take(&mut entry.pending));
    entry.log = Log::Reading;
    drop(state);

    let old_blocks = old.as_ref().map_or(&[][..], |code| &code.blocks);
    let made = read_log(&log).and_then(|logged| {
        let mut known: HashSet<LoggedBlock> = old_blocks.iter().chain(&pending).copied().collect();
        pending.extend(select(image, logged.into_iter().filter(|block| known.insert(*block))).0);
        if pending.len() < NEW_BLOCKS_MIN.max(old_blocks.len() / GROWTH_DIVISOR) {
            return Ok(None);
        }
        decode(inner, image, old_blocks.iter().copied().chain(std::mem::take(&mut pending))).map(Some)
    });

    let mut state = inner.code.state.lock();
    // The entry is gone if it was displaced, or if the zygote has exited.
    let Some(entry) = state.entry(image.id()).filter(|entry| matches!(entry.log, Log::Reading)) else { return made.map(drop) };
    entry.pending = pending;
    entry.log = Log::After(Instant::now() + if made.is_ok() { LOG_INTERVAL } else { RETRY_INTERVAL });
    let Some(code) = made? else { return Ok(()) };
    if entry.code.is_none() {
        state.make_room(true);
    }
    let entry = state.use_entry(image);
    (entry.code, entry.log) = (Some(Arc::new(code)), Log::After(Instant::now()));
    drop(state);
    replace_prepared(inner, image);
    Ok(())
}

fn read_log(log: &File) -> Result<Vec<LoggedBlock>, PoolError> {
    let step = |source| PoolError::Step { step: "reading a block log", source };
    // The log is sparse, and written from its start.
    let length = memfd::stored_bytes(log).map_err(step)?.min(BlockLog::FILE_LEN as u64);
    let mut bytes = vec![0; usize::try_from(length).expect("limited above")];
    log.read_exact_at(&mut bytes, 0).map_err(step)?;
    Ok(LoggedBlock::parse(&bytes).collect())
}

/// Returns the blocks that are in the resident memory of an image, within the limits, and a request to decode them.
fn select(image: &Image, blocks: impl Iterator<Item = LoggedBlock>) -> (Vec<LoggedBlock>, DecodeRequest) {
    let (mut pages, mut selected) = (BTreeMap::new(), Vec::new());
    for block in blocks {
        let (address, has_room) = (block.address() & !(types::PAGE_SIZE - 1), pages.len() < PAGES_MAX);
        let page = match pages.entry(address) {
            btree_map::Entry::Occupied(known) => known.into_mut(),
            btree_map::Entry::Vacant(new) => {
                let mut bytes = ByteArray::new([0; _]);
                if !has_room || !image.read_ram(GuestAddress(address), &mut bytes[..]) {
                    continue;
                }
                new.insert(bytes)
            }
        };
        if selected.len() < BLOCKS_MAX && block.is_in(page) {
            selected.push(block);
        }
    }
    let blocks = selected.iter().map(|block| block.address()).collect();
    (selected, DecodeRequest { blocks, pages })
}

/// Has blocks decoded by a new worker. It never runs a guest, and its handlers have the same addresses as those of the children.
fn decode(inner: &Inner, image: &Image, blocks: impl Iterator<Item = LoggedBlock>) -> Result<Code, PoolError> {
    let step = |step| move |source| PoolError::Step { step, source };
    let (blocks, request) = select(image, blocks);
    let is_full = blocks.len() == BLOCKS_MAX || request.pages.len() == PAGES_MAX;
    let bytes = postcard::to_stdvec(&request).expect("plain data");
    let input = memfd::create("farfork-decode-request", bytes.len() as u64).map_err(step("memfd_create"))?;
    input.write_all_at(&bytes, 0).map_err(step("writing a decode request"))?;
    drop((request, bytes));
    let file = memfd::create("farfork-code", SharedCode::FILE_LEN as u64).map_err(step("memfd_create"))?;
    let worker = spawn::build(inner, image.class(), true)?;
    worker.mail().await_done();
    let sent = worker.send(&ToWorker::Decode, &[input.as_fd(), file.as_fd()]);
    let done = sent.and_then(|()| worker.wait(|mail| mail.is_done.then_some(())));
    worker.kill();
    done?;
    memfd::seal_for_mapping(&file).map_err(step("sealing decoded code"))?;
    Ok(Code { file, blocks, is_full })
}

/// Kills the workers that were prepared with an image's old code. The pool prepares new ones.
fn replace_prepared(inner: &Inner, image: &Arc<Image>) {
    let outdated = inner.lock().shelves.get_mut(&image.class()).map(|shelf| shelf.seats.take(image, u32::MAX));
    outdated.into_iter().flatten().for_each(|prepared| prepared.worker.kill());
    inner.changed.notify_all();
}
