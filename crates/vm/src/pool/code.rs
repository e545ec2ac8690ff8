//! Decoded and translated code that the children of an image share on the software CPU: see `docs/decisions/0054-shared-decoded-code.md`.
//!
//! ```text
//! a child logs the blocks that it lacks ──▶ the pool keeps those that are in the image ──▶ a worker without a guest decodes and
//! translates them into a memfd ──▶ the pool seals it ──▶ later children map it, and log what is still missing
//! ```
//!
//! A child contributes only addresses, so no byte from one child reaches another. Logs are read only once their image has been
//! forked again, since most images are forked only once.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use types::ImageId;
use x86::SHARED_CODE_FILE_LEN;

use super::block_logs::{Log, READ_INTERVAL};
use super::shared_blocks::{Blocks, Demand, NEW_BLOCKS_MIN, keep_present, pages_max};
use super::worker::Worker;
use super::{Inner, PoolError, Settings, code_file, spawn};
use crate::class::Devices;
use crate::cpu::Backend;
use crate::huge_pages::{HugePages, Parts};
use crate::image::Image;
use crate::memfd;
use crate::worker::protocol::ToWorker;

/// Maximum number of images that have shared code, and of further images that have only a log.
const IMAGES_MAX: usize = 16;
/// All shared code together may take this fraction of the host's memory. The most recently used is always kept.
const HOST_MEMORY_DIVISOR: u64 = 32;
/// Maximum number of children of an image whose logs are read at the same time.
const LOGS_MAX: usize = 16;
/// Time for which restored code waits for the rest of its image to be read from the store, before it is replaced anyway.
const FILL_TIME: Duration = Duration::from_secs(5);
/// Time without new logs after a failure.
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
    /// Number of entries that have been created.
    created: u64,
    is_stopping: bool,
}

#[derive(Debug)]
struct Entry {
    /// Identifies the entry, also after a later branch has [taken it over](State::take_over).
    number: u64,
    /// The [series](Image::series) of the image.
    series: ImageId,
    id: ImageId,
    image: Weak<Image>,
    code: Option<Arc<Code>>,
    demand: Demand,
    /// Number of children that have been forked to log for this image.
    children: u64,
    logs: Vec<Arc<Log>>,
    /// The time before which the log of no further child is read.
    next_log: Instant,
    /// Whether a call of [`update`] has taken the demand.
    is_reading: bool,
}

/// A sealed file of shared code, the memory that it takes, and the blocks that it was made from.
#[derive(Debug)]
struct Code {
    file: File,
    bytes: u64,
    blocks: Blocks,
    /// When it was read from a [file](code_file), if it was. It then has no decoded blocks.
    restored: Option<Instant>,
    huge_pages: HugePages,
}

impl Entry {
    /// Returns whether there is room for another log. If necessary, it drops the one that has been quiet the longest.
    fn make_room_for_log(&mut self) -> bool {
        if self.logs.len() >= LOGS_MAX {
            let quiet = self.logs.iter().enumerate().filter_map(|(position, log)| Some((log.quiet_time()?, position)));
            let Some((_, quietest)) = quiet.max() else { return false };
            self.logs.remove(quietest);
        }

        self.next_log <= Instant::now()
    }

    fn has_logs_to_watch(&self) -> bool {
        self.children > 1 && !self.logs.is_empty()
    }

    fn has_logs_to_read(&self) -> bool {
        !self.is_reading && self.has_logs_to_watch() && self.logs.iter().any(|log| log.is_due())
    }
}

impl State {
    fn entry(&mut self, id: ImageId) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }

    fn numbered(&mut self, number: u64) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.number == number)
    }

    /// Returns an image's entry, and marks it as used. If necessary, it is taken over from an earlier branch, or created.
    fn use_entry(&mut self, image: &Arc<Image>) -> &mut Entry {
        self.take_over(image.series(), image.id(), Arc::downgrade(image))
    }

    /// Gives an image the entry of the latest image of its series, up to itself. IDs grow with time, so no child gets code that
    /// was made from later memory.
    ///
    /// That entry's code may be being decoded. In a fast series it always is, and without the entry each child would start
    /// without code.
    fn take_over(&mut self, series: ImageId, id: ImageId, image: Weak<Image>) -> &mut Entry {
        let earlier = self.entries.iter().enumerate().filter(|(_, entry)| entry.series == series && entry.id <= id);
        let entry = match earlier.max_by_key(|(_, entry)| entry.id) {
            Some((position, _)) => Entry { id, image, ..self.entries.remove(position) },
            None => {
                self.make_room(false);
                self.created += 1;
                Entry {
                    number: self.created,
                    series,
                    id,
                    image,
                    code: None,
                    demand: Demand::default(),
                    children: 0,
                    logs: Vec::new(),
                    next_log: Instant::now(),
                    is_reading: false,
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
        self.use_entry(image);
        let oldest = image.ancestor_ids().last().copied();
        oldest.filter(|oldest| is_first && self.entry(*oldest).is_some()).unwrap_or(image.id())
    }

    /// Makes room for one more entry with or without code. The two kinds are limited separately, so that images that are forked
    /// only once displace no code.
    fn make_room(&mut self, with_code: bool) {
        let is_alike = |entry: &Entry| entry.code.is_some() == with_code;
        if self.entries.iter().filter(|entry| is_alike(entry)).count() >= IMAGES_MAX {
            let is_idle = |entry: &Entry| is_alike(entry) && !entry.is_reading;
            let oldest = self.entries.iter().position(is_idle).or_else(|| self.entries.iter().position(is_alike));
            self.entries.remove(oldest.expect("there are several"));
        }
    }

    fn set_code(&mut self, inner: &Inner, image: &Arc<Image>, code: Arc<Code>) {
        if self.entry(image.id()).is_none_or(|entry| entry.code.is_none()) {
            self.make_room(true);
        }
        self.use_entry(image).code = Some(code);
        self.limit_bytes(inner.host.memory_bytes() / HOST_MEMORY_DIVISOR);
    }

    /// Drops the least recently used code until the rest takes at most `bytes_max`.
    fn limit_bytes(&mut self, bytes_max: u64) {
        let mut total = 0;
        for entry in self.entries.iter_mut().rev() {
            let bytes = entry.code.as_ref().map_or(0, |code| memfd::stored_bytes(&code.file).unwrap_or(code.bytes));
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
        *self.state.lock() = State { is_stopping: true, ..State::default() };
        self.changed.notify_all();
    }

    /// Has the log of a worker that has exited read, so that the next child has its code.
    pub(super) fn note_exit(&self, worker: &Arc<Worker>) {
        let state = self.state.lock();
        if state.entries.iter().flat_map(|entry| &entry.logs).any(|log| log.note_exit(worker)) {
            self.changed.notify_all();
        }
    }

    /// Waits for an image whose logs are to be read. Returns `None` when the pool stops.
    fn next_due(&self) -> Option<Arc<Image>> {
        let mut state = self.state.lock();
        while !state.is_stopping {
            // The least recently used comes first, so that a busy image does not keep the others waiting.
            let due = state.entries.iter().filter(|entry| entry.has_logs_to_read()).find_map(|entry| entry.image.upgrade());
            if due.is_some() {
                return due;
            }

            if state.entries.iter().any(Entry::has_logs_to_watch) {
                self.changed.wait_for(&mut state, READ_INTERVAL);
            } else {
                self.changed.wait(&mut state);
            }
        }
        None
    }
}

/// Whether the children of Linux guests share code in this pool.
pub(super) fn is_shared(inner: &Inner) -> bool {
    inner.settings.shares_code && inner.host.backend() == Backend::Soft
}

fn has_shared_code(inner: &Inner, image: &Image) -> bool {
    is_shared(inner) && matches!(image.class().devices(), Devices::Linux { .. })
}

/// Sends the shared code of `image` to a shell that is about to map the image.
pub(super) fn send_code(inner: &Inner, worker: &Worker, image: &Image) -> Result<(), PoolError> {
    let Some(code) = inner.code.state.lock().use_code(image) else { return Ok(()) };
    code.huge_pages.note_child(&code.file, code.bytes, Parts::HalfFull);
    *worker.code_users.lock() = Some(Arc::clone(&code.blocks.users));
    worker.send(&ToWorker::SharedCode, &[code.file.as_fd()])
}

/// Whether a child of `image` that was forked now would get newer shared code than this worker has.
pub(super) fn is_outdated(inner: &Inner, worker: &Worker, image: &Image) -> bool {
    let Some(current) = inner.code.state.lock().use_code(image) else { return false };
    worker.code_users.lock().as_ref().is_none_or(|own| !Arc::ptr_eq(own, &current.blocks.users))
}

/// Gives a log to a shell that is being prepared, since it cannot map one later. Its fork decides whether the log is read.
pub(super) fn prepare_log(inner: &Inner, worker: &Arc<Worker>, image: &Image) -> Result<Option<Arc<Log>>, PoolError> {
    let log = has_shared_code(inner, image).then(|| Log::create(worker)).flatten();
    log.as_ref().map_or(Ok(()), |log| log.send_to(worker))?;
    Ok(log)
}

/// Records a new child of `image`. Unless enough others have a log, it calls `log_of_child`, and returns the result.
pub(super) fn note_fork(
    inner: &Arc<Inner>,
    image: &Arc<Image>,
    log_of_child: impl FnOnce() -> Option<Arc<Log>>,
) -> Option<Arc<Log>> {
    if !has_shared_code(inner, image) {
        return None;
    }
    let dependent: Weak<Inner> = Arc::downgrade(inner);
    image.notify_on_drop(dependent);

    let mut state = inner.code.state.lock();
    let learner = state.learner(image);
    let entry = state.entry(learner)?;
    entry.children += 1;
    if entry.children == 2 || entry.logs.is_empty() {
        // The pool's thread may be waiting without a timeout.
        inner.code.changed.notify_all();
    }

    let log = entry.make_room_for_log().then(log_of_child)??;
    log.start(entry.children);
    entry.logs.push(Arc::clone(&log));
    Some(log)
}

/// Main loop of the thread that reads logs and has their blocks decoded.
pub(super) fn read_logs(inner: Arc<Inner>) {
    while let Some(image) = inner.code.next_due() {
        update(&inner, &image);
    }
}

/// Reads an image's logs, and replaces its shared code if enough blocks are new. Returns whether the logs had many new blocks,
/// and the code can take them.
pub(super) fn update(inner: &Inner, image: &Arc<Image>) -> bool {
    // The code may have been displaced. New code must not start from nothing, since it replaces the file.
    restore(inner, image);

    let mut state = inner.code.state.lock();
    let is_reading = |state: &mut State| state.entry(image.id()).is_some_and(|entry| entry.is_reading);
    inner.code.changed.wait_while(&mut state, is_reading);

    let old = state.use_code(image);
    let Some(entry) = state.entry(image.id()) else { return false };
    let number = entry.number;
    let logs = entry.logs.clone();
    let mut demand = std::mem::take(&mut entry.demand);
    entry.is_reading = true;
    drop(state);

    // This comes before the reads, so that they have all entries of a log that has ended.
    let ended: Vec<&Arc<Log>> = logs.iter().filter(|log| log.has_ended()).collect();
    let no_blocks = Blocks::default();
    let shared = old.as_ref().map_or(&no_blocks, |code| &code.blocks);

    let new_blocks = read_new_blocks(image, &logs, shared, &mut demand);
    // New code would lack the pages that have not been read from the store yet.
    let restored = old.as_ref().and_then(|code| code.restored);
    let would_shrink = restored.is_some_and(|time| time.elapsed() < FILL_TIME) && image.unsettled().is_some();
    let may_replace = demand.may_replace(shared, Instant::now()) && !would_shrink;
    let has_new_code = may_replace && new_blocks.as_ref().is_ok_and(|count| *count >= NEW_BLOCKS_MIN);
    let made = new_blocks.and_then(|_| {
        let is_due = may_replace && demand.is_worth_decoding(shared);
        let blocks = is_due.then(|| demand.take_blocks(shared, pages_max(image)));
        blocks.map(|blocks| decode(inner, image, blocks)).transpose()
    });
    if let Err(error) = &made
        && !inner.lock().is_stopping
    {
        tracing::warn!(image = %image.id(), %error, "cannot share decoded code: children start more slowly");
    }

    let mut state = inner.code.state.lock();
    inner.code.changed.notify_all();
    // The entry is gone if it was displaced, or if the zygote has exited.
    let Some(entry) = state.numbered(number) else { return false };
    entry.demand = demand;
    entry.is_reading = false;
    entry.logs.retain(|log| !ended.iter().any(|other| Arc::ptr_eq(log, other)));

    let code = match made {
        Ok(Some(code)) => code,
        Ok(None) => return has_new_code,
        Err(_) => {
            entry.logs.clear();
            entry.next_log = Instant::now() + RETRY_INTERVAL;
            return false;
        }
    };

    // The entry may belong to a later branch by now.
    let Some(owner) = entry.image.upgrade() else { return false };
    let code = Arc::new(code);
    state.set_code(inner, &owner, Arc::clone(&code));
    drop(state);

    replace_prepared(inner, &owner);
    if let Some(path) = image.code_path.get().filter(|_| image.unsettled().is_none()).cloned() {
        // Jobs wait for this function.
        let settings = inner.settings.clone();
        let saving = std::thread::Builder::new().name("code-file".into()).spawn(move || save(&settings, &path, &code));
        if let Err(error) = saving {
            tracing::warn!(%error, "cannot start a thread to save translated code");
        }
    }
    has_new_code
}

/// See [`Pool::keep_code`](super::Pool::keep_code).
pub(super) fn keep_in_file(inner: &Arc<Inner>, image: &Arc<Image>, path: PathBuf) {
    if !has_shared_code(inner, image) || image.code_path.set(path.clone()).is_err() {
        return;
    }

    let dependent: Weak<Inner> = Arc::downgrade(inner);
    image.notify_on_drop(dependent);
    match own_code(inner, image) {
        Some(code) => save(&inner.settings, &path, &code),
        None => restore(inner, image),
    }
}

fn own_code(inner: &Inner, image: &Image) -> Option<Arc<Code>> {
    inner.code.state.lock().entry(image.id())?.code.clone()
}

/// Gives an image that has no code that of its file.
fn restore(inner: &Inner, image: &Arc<Image>) {
    let Some(path) = image.code_path.get().filter(|_| own_code(inner, image).is_none()) else { return };

    let restored = code_file::read(&inner.settings, path).and_then(|found| {
        let Some((file, blocks)) = found else { return Ok(None) };
        let bytes = memfd::stored_bytes(&file)?;
        Ok(Some(Code {
            file,
            bytes,
            blocks: Blocks::new(blocks),
            restored: Some(Instant::now()),
            huge_pages: HugePages::default(),
        }))
    });
    match restored {
        Ok(Some(code)) => inner.code.state.lock().set_code(inner, image, Arc::new(code)),
        Ok(None) => {}
        Err(error) => tracing::warn!(path = %path.display(), %error, "cannot read translated code; it is translated again"),
    }
}

fn save(settings: &Settings, path: &Path, code: &Code) {
    if let Err(error) = code_file::write(settings, path, &code.file, code.blocks.in_order()) {
        tracing::warn!(path = %path.display(), %error, "cannot save translated code; forks after a restart will be slower");
    }
}

/// Adds the new entries of logs to `demand`. Returns the number of blocks that were not known.
fn read_new_blocks(image: &Image, logs: &[Arc<Log>], shared: &Blocks, demand: &mut Demand) -> Result<usize, PoolError> {
    let mut count = 0;
    for log in logs {
        let logged = log.read_new().map_err(|source| PoolError::Step { step: "reading a block log", source })?;
        count += demand.add(shared, log.child(), logged, |blocks| keep_present(image, blocks));
    }
    Ok(count)
}

/// Has blocks decoded by a new worker. It never runs a guest, and its handlers have the same addresses as those of the children.
fn decode(inner: &Inner, image: &Image, blocks: Blocks) -> Result<Code, PoolError> {
    let step = |step| move |source| PoolError::Step { step, source };
    let request = blocks.request(image);
    let bytes = postcard::to_vec(&request).expect("plain data");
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
    Ok(Code { file, bytes, blocks, restored: None, huge_pages: HugePages::default() })
}

/// Kills the workers that were prepared with an image's old code. The pool prepares new ones.
fn replace_prepared(inner: &Inner, image: &Arc<Image>) {
    let outdated = inner.lock().shelves.get_mut(&image.class()).map(|shelf| shelf.seats.take(image, u32::MAX));
    outdated.into_iter().flatten().for_each(|prepared| prepared.worker.kill());
    inner.changed.notify_all();
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_later_branches_take_over_an_entry_and_also_while_its_code_is_being_decoded() {
        let [first, second, third, unrelated] = [1, 2, 3, 4].map(|number| ImageId::from_uuid(Uuid::from_u128(number)));
        let mut state = State::default();
        let entry = state.take_over(first, first, Weak::new());
        entry.children = 5;
        entry.is_reading = true;
        let number = entry.number;

        let expected = [(first, second, 5), (first, first, 0), (first, third, 5), (unrelated, unrelated, 0)];
        for (series, image, children) in expected {
            assert_eq!(state.take_over(series, image, Weak::new()).children, children, "{image}");
        }
        assert_eq!(state.numbered(number).unwrap().id, third);
    }
}
