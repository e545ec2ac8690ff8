//! Serves the disks of all workers. A busy disk has a thread for each request in progress and one that waits for the next, and
//! an idle disk has none. So a request that waits for an extent delays no other request.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use rustix::time::Timespec;
use types::volume::Layout;
use types::{MachineId, Reason};

use super::load::Load;
use super::protocol::{CACHED, FAILED, MESSAGE_LEN_MAX, OK, Operation, REQUESTS_MAX, Request};
use super::{Cache, Disk, DiskError, Drives, Space};
use crate::ended::Ended;

/// Time without a request after which a disk's thread exits.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the space of released blocks is returned to the file system, and disk caches are synced.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before an unreachable origin of an extent is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Timeout of the worker's socket, for which a vCPU waits at most. The kernel rounds it up to its timer tick.
const VCPU_TIMEOUT: Duration = Duration::from_millis(1);
const WATCHED: EventFlags = EventFlags::IN.union(EventFlags::ONESHOT);

/// The node's side of all disks. Its thread exits when it is dropped.
#[derive(Debug)]
pub(crate) struct Server {
    epoll: Arc<OwnedFd>,
    attached: Mutex<HashMap<u64, Arc<Attachment>>>,
    next_number: AtomicU64,
    space: Arc<Space>,
    /// How long a request waits for an extent before its machine is killed.
    timeout: Duration,
}

/// The node's side of one worker's disk.
#[derive(derive_more::Debug)]
#[debug("Attachment({number:?})")]
pub(crate) struct Attachment {
    number: u64,
    socket: OwnedFd,
    space: Arc<Space>,
    /// The machine and its disk. `None` while the worker is a shell, and after it has exited.
    drives: Mutex<Option<(MachineId, Drives)>>,
    /// The root disk of a worker that has exited. It is locked before `drives`.
    remains: Mutex<Remains>,
    cache: Mutex<Weak<Cache>>,
    /// Bytes that the worker has been told to map from the cache.
    mapped_bytes: AtomicU64,
    /// Number of requests that have changed a disk.
    write_count: AtomicU64,
    threads: Mutex<Threads>,
    marks: Mutex<Marks>,
    marked: Condvar,
    has_logged_failure: AtomicBool,
    /// Kills the worker.
    kill: Box<dyn Fn(Ended) + Send + Sync>,
}

/// The disk of a worker stays after its exit, until the handle of its machine is killed.
#[derive(Default)]
struct Remains {
    disk: Option<Disk>,
    is_unwanted: bool,
}

/// The numbers of a disk's threads.
#[derive(Default)]
struct Threads {
    all: u8,
    /// Those that are handling a request.
    busy: u8,
}

#[derive(Default)]
struct Marks {
    count: u64,
    /// The disk as it was at the last mark, until it is taken.
    last: Option<(Disk, Layout)>,
    is_closed: bool,
}

impl Server {
    pub(crate) fn start(space: Arc<Space>, timeout: Duration) -> io::Result<Arc<Self>> {
        let epoll = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        let (attached, next_number) = (Mutex::default(), AtomicU64::new(0));
        let server = Arc::new(Self { epoll: Arc::clone(&epoll), attached, next_number, space, timeout });
        let weak = Arc::downgrade(&server);
        std::thread::Builder::new().name("disks".to_owned()).spawn(move || dispatch(&weak, &epoll))?;
        Ok(server)
    }

    /// Creates the connection for a worker. Returns the node's side and the worker's socket.
    pub(crate) fn attach(&self, kill: Box<dyn Fn(Ended) + Send + Sync>) -> io::Result<(Arc<Attachment>, OwnedFd)> {
        let (socket, theirs) = rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        set_socket_timeout(&socket, Timeout::Recv, Some(IDLE_TIMEOUT))?;
        for direction in [Timeout::Recv, Timeout::Send] {
            set_socket_timeout(&theirs, direction, Some(VCPU_TIMEOUT))?;
        }
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let attachment = Arc::new(Attachment {
            number,
            socket,
            space: Arc::clone(&self.space),
            drives: Mutex::default(),
            remains: Mutex::default(),
            cache: Mutex::default(),
            mapped_bytes: AtomicU64::new(0),
            write_count: AtomicU64::new(0),
            threads: Mutex::default(),
            marks: Mutex::default(),
            marked: Condvar::new(),
            has_logged_failure: AtomicBool::new(false),
            kill,
        });
        let mut attached = self.attached.lock();
        epoll::add(&*self.epoll, &attachment.socket, EventData::new_u64(number), WATCHED)?;
        attached.insert(number, Arc::clone(&attachment));
        Ok((attachment, theirs))
    }

    /// Starts another thread for a disk. Returns `false` if the host is out of threads.
    fn add_thread(self: &Arc<Self>, attachment: &Arc<Attachment>, threads: &mut Threads) -> bool {
        let (server, attachment) = (Arc::clone(self), Arc::clone(attachment));
        let is_started = disk_thread().spawn(move || server.serve(&attachment)).is_ok();
        threads.all += u8::from(is_started);
        is_started
    }

    /// Serves requests until there is none for a while, or the worker has exited.
    fn serve(self: &Arc<Self>, attachment: &Arc<Attachment>) {
        let (mut message, mut response) = (vec![0; MESSAGE_LEN_MAX + 1], Vec::new());
        let (is_closed, mut threads) = loop {
            let received = rustix::net::recv(&attachment.socket, &mut message[..], RecvFlags::empty());
            let mut threads = attachment.threads.lock();
            let len = match received {
                Err(Errno::INTR) => continue,
                // All other threads are busy, so none would receive the next request.
                Err(Errno::AGAIN) if threads.busy > 0 && threads.all == threads.busy + 1 => continue,
                Err(Errno::AGAIN) => break (false, threads),
                Ok((0, _)) | Err(_) => break (true, threads),
                Ok((len, _)) => len,
            };
            threads.busy += 1;
            if threads.busy == threads.all && threads.all <= REQUESTS_MAX {
                self.add_thread(attachment, &mut threads);
            }
            drop(threads);
            let handled = attachment.handle(&message[..len], &mut response, self.timeout);
            // The response brings the next request, which must not find this thread busy.
            attachment.threads.lock().busy -= 1;
            if let Err(ended) = handled.and_then(|()| attachment.respond(&response)) {
                (attachment.kill)(ended);
                break (true, attachment.threads.lock());
            }
        };
        threads.all -= 1;
        if threads.all > 0 {
            return;
        }
        drop(threads);
        if is_closed {
            return self.detach(attachment);
        }
        attachment.drives.lock().iter_mut().for_each(|(_, drives)| drives.drop_caches());
        self.watch_again(attachment);
    }

    fn watch_again(&self, attachment: &Attachment) {
        if let Err(error) = epoll::modify(&*self.epoll, &attachment.socket, EventData::new_u64(attachment.number), WATCHED) {
            (attachment.kill)(crashed(format!("cannot wait for the machine's disk requests: {error}")));
            self.detach(attachment);
        }
    }

    /// Syncs the disk caches that have grown, and kills the machines of one that fails.
    fn sync_caches(&self) {
        self.space.has_dirty_cache.store(false, Ordering::SeqCst);
        let attachments = || self.attached.lock().values().cloned().collect::<Vec<_>>();
        for cache in attachments().iter().filter_map(|attachment| attachment.cache()) {
            let Err(error) = cache.sync() else { continue };
            for user in attachments().iter().filter(|user| user.cache().is_some_and(|own| Arc::ptr_eq(&own, &cache))) {
                let detail = format!("cannot write the disk cache, which is part of the machine's memory: {error}");
                (user.kill)(Ended { reason: Reason::RamUnavailable, detail });
            }
        }
    }

    /// Frees a disk. Closing a large scratch file takes a while, so this runs on the disk's own thread.
    fn detach(&self, attachment: &Attachment) {
        self.attached.lock().remove(&attachment.number);
        attachment.marks.lock().is_closed = true;
        attachment.marked.notify_all();

        let mut remains = attachment.remains.lock();
        let drives = attachment.drives.lock().take();
        if !remains.is_unwanted {
            remains.disk = drives.as_ref().and_then(|(_, drives)| drives.root_disk().ok());
        }
        drop(remains);
        drop(drives);
    }
}

/// Starts a thread for each disk that gets a request, until the server is dropped.
fn dispatch(server: &Weak<Server>, epoll: &OwnedFd) {
    let timeout = Timespec::try_from(RECLAIM_INTERVAL).ok();
    let (mut events, mut reclaimed) = (Vec::with_capacity(64), Instant::now());
    loop {
        events.clear();
        // After an interruption there are no events.
        epoll::wait(epoll, rustix::buffer::spare_capacity(&mut events), timeout.as_ref()).map(drop).unwrap_or_default();
        let Some(server) = server.upgrade() else { return };
        for event in &events {
            let data = event.data;
            let Some(attachment) = server.attached.lock().get(&data.u64()).cloned() else { continue };
            let is_started = server.add_thread(&attachment, &mut attachment.threads.lock());
            if !is_started {
                // The host is out of threads. The request waits until one can be started.
                std::thread::sleep(RETRY_DELAY);
                server.watch_again(&attachment);
            }
        }
        if reclaimed.elapsed() >= RECLAIM_INTERVAL
            && (server.space.has_released() || server.space.has_dirty_cache.load(Ordering::SeqCst))
        {
            reclaimed = Instant::now();
            drop(disk_thread().spawn(move || {
                server.space.reclaim();
                server.sync_caches();
            }));
        }
    }
}

fn disk_thread() -> std::thread::Builder {
    std::thread::Builder::new().name("disk".to_owned())
}

impl Attachment {
    /// Gives the worker's machine its disk. This must happen before the guest runs.
    pub(crate) fn insert(&self, machine: MachineId, disk: Disk, cache: Option<Arc<Cache>>) {
        self.insert_drives(machine, Drives::new(disk, Arc::clone(&self.space)), cache);
    }

    /// Takes the drives of a paused machine away, for its next worker.
    pub(crate) fn take_drives(&self) -> Option<Drives> {
        let (_, mut drives) = self.drives.lock().take()?;
        drives.drop_caches();
        Some(drives)
    }

    /// Like [`Self::insert`], with the drives of an earlier worker.
    pub(crate) fn insert_drives(&self, machine: MachineId, mut drives: Drives, cache: Option<Arc<Cache>>) {
        match cache {
            Some(cache) => {
                *self.cache.lock() = Arc::downgrade(&cache);
                drives.use_cache(cache);
            }
            None => drives.use_no_cache(),
        }
        *self.drives.lock() = Some((machine, drives));
    }

    /// Returns the root disk, also after the worker has exited.
    pub(crate) fn root_disk(&self) -> Option<Disk> {
        let remains = self.remains.lock();
        remains.disk.clone().or_else(|| self.drives.lock().as_ref()?.1.root_disk().ok())
    }

    /// Frees the disk with the worker, or now if that has exited.
    pub(crate) fn discard(&self) {
        let earlier = std::mem::replace(&mut *self.remains.lock(), Remains { disk: None, is_unwanted: true });
        drop(earlier);
    }

    /// Returns the disk cache that the machine was given.
    pub(crate) fn cache(&self) -> Option<Arc<Cache>> {
        self.cache.lock().upgrade()
    }

    /// Whether a request of the machine is being served.
    pub(crate) fn is_busy(&self) -> bool {
        self.threads.lock().busy > 0
    }

    /// Whether a request has been served within about [`IDLE_TIMEOUT`].
    pub(crate) fn has_been_busy(&self) -> bool {
        self.threads.lock().all > 0
    }

    /// Returns the total of all reads that were mapped from the disk cache.
    pub(crate) fn mapped_bytes(&self) -> u64 {
        self.mapped_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of requests that have changed a disk.
    pub(crate) fn write_count(&self) -> u64 {
        self.write_count.load(Ordering::Relaxed)
    }

    pub(crate) fn space(&self) -> &Arc<Space> {
        &self.space
    }

    /// Changes the machine's drives between two requests. Returns `None` if the machine has exited.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Drives) -> T) -> Option<T> {
        self.with_drives(|_, drives| change(drives)).ok()
    }

    /// Returns the disk as it was at the worker's mark number `count`. Returns `None` if that is not its latest mark.
    pub(crate) fn take_marked(&self, count: u64, timeout: Duration) -> Option<(Disk, Layout)> {
        let mut marks = self.marks.lock();
        self.marked.wait_while_for(&mut marks, |marks| marks.count < count && !marks.is_closed, timeout);
        marks.last.take().filter(|_| marks.count == count)
    }

    fn has_worker_exited(&self) -> bool {
        let mut polled = [PollFd::new(&self.socket, PollFlags::empty())];
        rustix::event::poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().contains(PollFlags::HUP)
    }

    /// Calls `action` with the machine's ID and its drives, under their lock.
    fn with_drives<T>(&self, action: impl FnOnce(MachineId, &mut Drives) -> T) -> Result<T, Ended> {
        let mut drives = self.drives.lock();
        let (machine, drives) = drives.as_mut().ok_or_else(invalid_request)?;
        Ok(action(*machine, drives))
    }

    /// Handles one message, and replaces `response` with its response. An error is the reason to kill the machine.
    fn handle(&self, message: &[u8], response: &mut Vec<u8>, timeout: Duration) -> Result<(), Ended> {
        let (tag, request, data) = Request::decode(message).ok_or_else(invalid_request)?;
        if request.operation == Operation::Mark {
            let snapshot = self.with_drives(|_, drives| drives.snapshot())?;
            let mut marks = self.marks.lock();
            (marks.count, marks.last) = (marks.count + 1, Some(snapshot));
            self.marked.notify_all();
            *response = vec![OK];
        } else if !self.execute(request, data, response, timeout)? {
            *response = vec![FAILED];
        } else if *response == [CACHED] {
            self.mapped_bytes.fetch_add(request.len.into(), Ordering::Relaxed);
        } else if matches!(request.operation, Operation::Write | Operation::WriteZeros | Operation::Discard) {
            self.write_count.fetch_add(1, Ordering::Relaxed);
        }
        response.push(tag);
        Ok(())
    }

    /// Executes a request, and retries it while its data cannot be reached. Returns whether it has succeeded.
    fn execute(&self, request: Request, data: &[u8], response: &mut Vec<u8>, timeout: Duration) -> Result<bool, Ended> {
        let lost =
            |error: DiskError| Ended { reason: Reason::PageSourceLost, detail: format!("cannot read the disk: {error}") };
        let needed = || self.with_drives(|_, drives| drives.needed_extents(request));
        let mut deadline = Instant::now() + timeout;
        loop {
            let loads = self.with_drives(|_, drives| drives.loads_for(request))?;
            let loaded: Result<Vec<_>, DiskError> = loads.into_iter().map(Load::run).collect();
            let (machine, executed) = self.with_drives(|machine, drives| {
                loaded.iter().flatten().flatten().for_each(|loaded| drives.keep(loaded));
                (machine, loaded.and_then(|_| drives.execute(request, data, response)))
            })?;
            match executed {
                Ok(()) => return Ok(true),
                Err(DiskError::Outside | DiskError::ReadOnly) => return Ok(false),
                Err(DiskError::Absent) if Instant::now() < deadline => {
                    let (base, needed) = needed()?;
                    needed.into_iter().try_for_each(|extents| base.wait_for(extents, deadline)).map_err(lost)?;
                }
                Err(DiskError::Unavailable(_)) if needed()?.0.is_throttled() => {
                    if self.has_worker_exited() {
                        return Ok(false);
                    }
                    std::thread::sleep(RETRY_DELAY);
                    deadline = Instant::now() + timeout;
                }
                Err(DiskError::Unavailable(_)) if Instant::now() < deadline => std::thread::sleep(RETRY_DELAY),
                // An I/O error would look like the fault of the guest's program, and a job would not retry its task.
                Err(error @ (DiskError::Absent | DiskError::Unavailable(_) | DiskError::Lost(_))) => return Err(lost(error)),
                // After an I/O error, ext4 aborts its journal, and programs can then wait forever for their dirty pages.
                Err(error) if request.offset >= super::protocol::VOLUMES_OFFSET => {
                    let detail = format!("a volume has lost what was written since its last sync: {error}");
                    return Err(Ended { reason: Reason::OutputLost, detail });
                }
                Err(error @ (DiskError::Limit { .. } | DiskError::HostFull | DiskError::Write(_) | DiskError::Commit(_))) => {
                    if !self.has_logged_failure.swap(true, Ordering::Relaxed) {
                        tracing::warn!(%machine, %error, "a write to a machine's disk failed; its guest gets I/O errors");
                    }
                    return Ok(false);
                }
            }
        }
    }

    /// Sends a response. A worker that does not read it blocks only the threads of its own disk, until it exits.
    fn respond(&self, response: &[u8]) -> Result<(), Ended> {
        match rustix::io::retry_on_intr(|| rustix::net::send(&self.socket, response, SendFlags::NOSIGNAL)) {
            Ok(_) | Err(Errno::PIPE | Errno::CONNRESET | Errno::NOTCONN | Errno::CONNREFUSED) => Ok(()),
            Err(error) => Err(crashed(format!("cannot respond to a disk request: {error}"))),
        }
    }
}

fn invalid_request() -> Ended {
    crashed("the worker sent an invalid disk request".to_owned())
}

fn crashed(detail: String) -> Ended {
    Ended { reason: Reason::WorkerCrashed, detail }
}
