//! Decoded and translated code that the children of an image share on the software CPU: see `docs/decisions/0054-shared-decoded-code.md`.
//!
//! ```text
//! a child logs the blocks that it lacks ──▶ the pool keeps those that are in the image ──▶ a worker without a guest decodes and
//! translates them into a memfd ──▶ the pool seals it ──▶ later children map it, and a few of them log what is still missing
//! ```
//!
//! A child contributes only addresses, so no byte from one child reaches another. A log is read when its image is forked again,
//! since most images are forked only once.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use serde_bytes::ByteArray;
use types::{EXTENT_SIZE, ExtentIndex, GuestAddress, ImageId, PAGE_SIZE};
use x86::{LoggedBlock, SHARED_CODE_FILE_LEN};

use super::block_logs::{Log, Progress};
use super::worker::Worker;
use super::{Inner, PoolError, spawn};
use crate::class::Devices;
use crate::cpu::Backend;
use crate::image::Image;
use crate::memfd;
use crate::worker::code::DecodeRequest;
use crate::worker::protocol::ToWorker;

/// Maximum number of images that have shared code, and of further images that have only a log.
const IMAGES_MAX: usize = 16;
/// All shared code together may take this fraction of the host's memory. The most recently used is always kept.
const HOST_MEMORY_DIVISOR: u64 = 32;
/// Limits on the shared code of one image. Its pages are also at most a fraction of its RAM, since the worker that translates
/// them has the memory limit of such a machine.
const PAGES_MAX: u64 = 8 << 10;
const RAM_DIVISOR: u64 = 16;
const BLOCKS_PER_PAGE: usize = 80;
/// Code is decoded again when this many blocks are new, and at least 1/`GROWTH_DIVISOR` of the old number. Running children
/// keep the older files alive, so their number must stay small.
const NEW_BLOCKS_MIN: usize = 256;
const GROWTH_DIVISOR: usize = 16;
/// Maximum number of children of an image that have a log at the same time.
const LOGS_MAX: usize = 4;
/// Time without new logs after logs that had too little that was new, and after a failure.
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
    logs: Vec<Arc<Log>>,
    /// The time before which no further child gets a log.
    next_log: Instant,
    phase: Phase,
}

/// A sealed file of shared code, the memory that it takes, and the blocks that it was made from.
#[derive(Debug)]
struct Code {
    file: File,
    bytes: u64,
    blocks: Vec<LoggedBlock>,
    sorted_blocks: Vec<LoggedBlock>,
    /// Whether it has reached a limit, so that further logs would be useless.
    is_full: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    /// The logs wait for the pool's thread.
    Due,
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
                Entry {
                    id: image.id(),
                    image: Arc::downgrade(image),
                    code: None,
                    pending: Vec::new(),
                    logs: Vec::new(),
                    next_log: Instant::now(),
                    phase: Phase::Idle,
                }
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
            && entry.phase != Phase::Reading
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
            let is_idle = |entry: &Entry| is_alike(entry) && entry.phase == Phase::Idle;
            let oldest = self.entries.iter().position(is_idle).or_else(|| self.entries.iter().position(is_alike));
            self.entries.remove(oldest.expect("there are several"));
        }
    }

    /// Drops the least recently used code until the rest takes at most `bytes_max`.
    fn limit_bytes(&mut self, bytes_max: u64) {
        let mut total = 0;
        for entry in self.entries.iter_mut().rev() {
            let bytes = entry.code.as_ref().map_or(0, |code| code.bytes);
            if total > 0 && total + bytes > bytes_max {
                entry.code = None;
            } else {
                total += bytes;
            }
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

    /// Passes an image's logs to the pool's thread if one of them is to be read.
    fn check_logs(&self, id: ImageId) {
        let logs = self.state.lock().entry(id).filter(|entry| entry.phase == Phase::Idle).map(|entry| entry.logs.clone());
        let is_due = logs.into_iter().flatten().any(|log| log.progress() != Progress::Fresh);

        if is_due && let Some(entry) = self.state.lock().entry(id).filter(|entry| entry.phase == Phase::Idle) {
            entry.phase = Phase::Due;
            self.changed.notify_all();
        }
    }
}

/// Sends the shared code of `image` to a shell that is about to map the image, and a log unless enough other children have one.
pub(super) fn attach(inner: &Arc<Inner>, worker: &Arc<Worker>, image: &Arc<Image>) -> Result<(), PoolError> {
    let is_linux = matches!(image.class().devices(), Devices::Linux { .. });
    if !inner.settings.shares_code || !is_linux || inner.host.backend() != Backend::Soft {
        return Ok(());
    }
    let dependent: Weak<Inner> = Arc::downgrade(inner);
    image.notify_on_drop(dependent);
    let learner = inner.code.state.lock().learner(image);
    inner.code.check_logs(learner);
    let mut state = inner.code.state.lock();
    let code = state.use_code(image);
    let is_full = code.as_ref().is_some_and(|code| code.is_full);
    let wants_log = |entry: &&mut Entry| !is_full && entry.logs.len() < LOGS_MAX && entry.next_log <= Instant::now();
    let log = state.entry(learner).filter(wants_log).and_then(|entry| {
        // A child works without a log, so a failure to create one is left to the next child.
        let log = Arc::new(Log::create(worker).ok()?);
        entry.logs.push(Arc::clone(&log));
        Some(log)
    });
    drop(state);
    code.map_or(Ok(()), |code| worker.send(&ToWorker::SharedCode, &[code.file.as_fd()]))?;
    log.map_or(Ok(()), |log| worker.send(&ToWorker::BlockLog, &[log.file.as_fd()]))
}

/// Main loop of the thread that reads logs and has their blocks decoded.
pub(super) fn read_logs(inner: Arc<Inner>) {
    loop {
        let due = |state: &State| state.entries.iter().position(|entry| entry.phase == Phase::Due);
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

/// Reads an image's logs, and replaces its shared code if enough blocks are new.
pub(super) fn update(inner: &Inner, image: &Arc<Image>) -> Result<(), PoolError> {
    let mut state = inner.code.state.lock();
    let old = state.use_code(image);
    let Some(entry) = state.entry(image.id()).filter(|entry| entry.phase != Phase::Reading) else { return Ok(()) };
    let logs = entry.logs.clone();
    let mut pending = std::mem::take(&mut entry.pending);
    entry.phase = Phase::Reading;
    drop(state);

    // This comes before the reads, so that they have all entries of a log that is complete.
    let complete: Vec<&Arc<Log>> = logs.iter().filter(|log| log.progress() == Progress::Complete).collect();
    let old_blocks = old.as_ref().map_or(&[][..], |code| &code.blocks);
    let made = read_new_blocks(&logs, old.as_deref(), &pending).and_then(|logged| {
        pending.extend(select(image, logged.into_iter()).0);
        if pending.len() < NEW_BLOCKS_MIN.max(old_blocks.len() / GROWTH_DIVISOR) {
            return Ok(None);
        }
        decode(inner, image, old_blocks.iter().copied().chain(std::mem::take(&mut pending))).map(Some)
    });

    let mut state = inner.code.state.lock();
    // The entry is gone if it was displaced, or if the zygote has exited.
    let Some(entry) = state.entry(image.id()).filter(|entry| entry.phase == Phase::Reading) else { return made.map(drop) };
    entry.pending = pending;
    entry.phase = Phase::Idle;
    entry.logs.retain(|log| !complete.iter().any(|other| Arc::ptr_eq(log, other)));
    if !complete.is_empty() || made.is_err() {
        entry.next_log = Instant::now() + if made.is_ok() { LOG_INTERVAL } else { RETRY_INTERVAL };
    }
    let Some(code) = made? else { return Ok(()) };

    if entry.code.is_none() {
        state.make_room(true);
    }
    let entry = state.use_entry(image);
    entry.code = Some(Arc::new(code));
    entry.next_log = Instant::now();
    state.limit_bytes(inner.host.memory_bytes() / HOST_MEMORY_DIVISOR);
    drop(state);

    replace_prepared(inner, image);
    Ok(())
}

/// Returns the new entries of logs that are neither in the code nor pending.
fn read_new_blocks(logs: &[Arc<Log>], code: Option<&Code>, pending: &[LoggedBlock]) -> Result<Vec<LoggedBlock>, PoolError> {
    let mut blocks = Vec::new();
    for log in logs {
        blocks.extend(log.read_new().map_err(|source| PoolError::Step { step: "reading a block log", source })?);
    }

    let shared = code.map_or(&[][..], |code| &code.sorted_blocks);
    blocks.retain(|block| shared.binary_search(block).is_err());
    if !blocks.is_empty() {
        let mut known: HashSet<LoggedBlock> = pending.iter().copied().collect();
        blocks.retain(|block| known.insert(*block));
    }
    Ok(blocks)
}

fn pages_max(image: &Image) -> usize {
    let pages = PAGES_MAX.min(image.class().memory().bytes() / PAGE_SIZE / RAM_DIVISOR);
    usize::try_from(pages).expect("limited above")
}

/// Reads pages of an image by the addresses of logged blocks.
struct PageReader<'a> {
    image: &'a Image,
    /// The extent of the disk that was read last, and its content unless it is absent or zero.
    extent: Option<(ExtentIndex, Option<Vec<u8>>)>,
}

impl PageReader<'_> {
    /// Returns `None` if the page is not on this node.
    fn read(&mut self, address: u64) -> Option<ByteArray<4096>> {
        let mut page = ByteArray::new([0; _]);
        let Some(offset) = address.checked_sub(LoggedBlock::ON_DISK) else {
            return self.image.read_ram(GuestAddress(address), &mut page[..]).then_some(page);
        };

        let index = ExtentIndex(u32::try_from(offset / EXTENT_SIZE).ok()?);
        if self.extent.as_ref().is_none_or(|(last, _)| *last != index) {
            // A child that needs a damaged extent reports it.
            self.extent = Some((index, self.image.disk()?.read_extent(index).unwrap_or_default()));
        }
        let (_, extent) = self.extent.as_ref()?;
        page.copy_from_slice(extent.as_ref()?.get(usize::try_from(offset % EXTENT_SIZE).ok()?..)?.first_chunk::<4096>()?);
        Some(page)
    }
}

/// Returns the blocks that are in an image's resident memory or on its disk, within the limits, and a request to decode them.
fn select(image: &Image, blocks: impl Iterator<Item = LoggedBlock>) -> (Vec<LoggedBlock>, DecodeRequest) {
    let page_of = |block: &LoggedBlock| block.address() & !(PAGE_SIZE - 1);
    let mut blocks: Vec<LoggedBlock> = blocks.collect();

    // The pages are read in the order of their addresses, so that each extent is read once.
    let mut addresses = BTreeSet::new();
    for block in &blocks {
        if addresses.len() < pages_max(image) {
            addresses.insert(page_of(block));
        }
    }
    let mut reader = PageReader { image, extent: None };
    let pages: BTreeMap<_, _> = addresses.into_iter().filter_map(|address| Some((address, reader.read(address)?))).collect();

    blocks.retain(|block| pages.get(&page_of(block)).is_some_and(|page| block.is_in(page)));
    blocks.truncate(BLOCKS_PER_PAGE * pages_max(image));
    let words = blocks.iter().map(|block| block.0).collect();
    (blocks, DecodeRequest { blocks: words, pages })
}

/// Has blocks decoded by a new worker. It never runs a guest, and its handlers have the same addresses as those of the children.
fn decode(inner: &Inner, image: &Image, blocks: impl Iterator<Item = LoggedBlock>) -> Result<Code, PoolError> {
    let step = |step| move |source| PoolError::Step { step, source };
    let (blocks, request) = select(image, blocks);
    let is_full = blocks.len() == BLOCKS_PER_PAGE * pages_max(image) || request.pages.len() == pages_max(image);
    let bytes = postcard::to_stdvec(&request).expect("plain data");
    let input = memfd::create("farfork-decode-request", bytes.len() as u64).map_err(step("memfd_create"))?;
    input.write_all_at(&bytes, 0).map_err(step("writing a decode request"))?;
    drop((request, bytes));
    let file = memfd::create("farfork-code", SHARED_CODE_FILE_LEN as u64).map_err(step("memfd_create"))?;
    let worker = spawn::build(inner, image.class(), true)?;
    worker.mail().await_done();
    let sent = worker.send(&ToWorker::Decode, &[input.as_fd(), file.as_fd()]);
    let done = sent.and_then(|()| worker.wait(|mail| mail.is_done.then_some(())));
    worker.kill();
    done?;
    memfd::seal_for_mapping(&file).map_err(step("sealing decoded code"))?;
    let bytes = memfd::stored_bytes(&file).map_err(step("measuring decoded code"))?;
    let mut sorted_blocks = blocks.clone();
    sorted_blocks.sort_unstable();
    Ok(Code { file, bytes, blocks, sorted_blocks, is_full })
}

/// Kills the workers that were prepared with an image's old code. The pool prepares new ones.
fn replace_prepared(inner: &Inner, image: &Arc<Image>) {
    let outdated = inner.lock().shelves.get_mut(&image.class()).map(|shelf| shelf.seats.take(image, u32::MAX));
    outdated.into_iter().flatten().for_each(|prepared| prepared.worker.kill());
    inner.changed.notify_all();
}
