//! The copier: a process forked at the instant of a freeze, which keeps a copy-on-write view of memory at that instant.
//!
//! While the vCPUs are paused, `clone` without CLONE_VM marks the machine's private pages copy-on-write, at 0.11 us per page.
//! The vCPUs then resume, and the copier writes the changed pages into the new layers. It talks to the node over a socket:
//!
//! ```text
//! node ── region, extent ──▶ copier      copy this extent next, since a child waits for it
//! node ◀── EXTENT_COPIED ─── copier
//! node ◀── 0 or an errno ─── copier      all pages are copied, or the copy has failed; the copier closes the socket
//! ```
//!
//! The copier keeps a second socket open until it exits, which shows the node when its memory is free.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;

use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, WaitIdStatus};
use types::{ExtentIndex, HostAddress, PAGE_SIZE};

use super::guest_memory::GuestMemory;
use super::slot::Slot;
use crate::page_set::{PageSet, bit_runs, coarsen};

/// The response to a request for an extent.
pub(crate) const EXTENT_COPIED: i32 = -1;
/// Maximum number of ranges of a region that a copier inherits. Each splits the mapping while the guest is paused.
const INHERITED_RANGES_MAX: usize = 256;

/// A request to copy `len` bytes of guest memory at host address `from` to offset `at` of the file `to`.
pub(crate) struct CopyJob<'fd> {
    pub(crate) from: HostAddress,
    pub(crate) len: usize,
    pub(crate) to: BorrowedFd<'fd>,
    pub(crate) at: u64,
}

/// The pages of one region that a freeze copies, and the layer that receives them at their offsets in the region.
pub(crate) struct RegionCopy<'a> {
    pub(crate) slot: &'a Slot,
    pub(crate) pages: &'a PageSet,
    pub(crate) layer: BorrowedFd<'a>,
}

/// A copier's ends of its connections to the node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sockets<'fd> {
    /// Carries requests and responses, and does not block.
    pub(crate) messages: BorrowedFd<'fd>,
    /// Closes when the copier exits.
    pub(crate) lifeline: BorrowedFd<'fd>,
}

/// Exclusive right to fork a copier. During [`Turn::start`] a machine's memory is inheritable, so a copier forked for another
/// machine at that moment would copy its page tables too. Hence only one machine may fork at a time.
pub(crate) struct Turn {
    _one_at_a_time: MutexGuard<'static, ()>,
}

impl Turn {
    /// Waits until no other freeze in this process is forking a copier. Call this before pausing the guest.
    pub(crate) fn wait() -> Self {
        static FORKING: Mutex<()> = Mutex::new(());
        Self { _one_at_a_time: FORKING.lock() }
    }

    /// Forks the copier. The layers will contain the memory as it is at this moment.
    /// The machine's vCPUs must be paused: otherwise their page faults would delay the calls below.
    pub(crate) fn start(self, regions: &[RegionCopy<'_>], sockets: Sockets<'_>) -> io::Result<()> {
        let inherited = regions.iter().try_for_each(RegionCopy::let_inherit);
        let pidfd = inherited.and_then(|()| clone_copier(regions, sockets));

        for region in regions {
            // If this fails, later child processes inherit unused page tables, which is slower but correct.
            region.slot.let_inherit_nothing().unwrap_or_default();
        }
        pidfd.map(reap_later)
    }
}

impl RegionCopy<'_> {
    /// Lets a copier inherit little more than the pages to copy. `clone` copies the page table entries of clean pages too, and a
    /// guest may have read all its RAM.
    fn let_inherit(&self) -> io::Result<()> {
        for pages in coarsen(self.pages.ranges(), INHERITED_RANGES_MAX) {
            let job = self.job(pages.start * PAGE_SIZE, pages.end - pages.start);
            self.slot.let_inherit(job.from, job.len)?;
        }
        Ok(())
    }

    /// Copies those pages of an extent that are in the set, or returns the errno.
    fn copy_extent(&self, extent: ExtentIndex) -> Result<(), i32> {
        for pages in bit_runs(self.pages.extent_mask(extent).into()) {
            write(&self.job(extent.byte_offset() + pages.start * PAGE_SIZE, pages.end - pages.start))?;
        }
        Ok(())
    }

    fn job(&self, offset: u64, page_count: u64) -> CopyJob<'_> {
        let usize_of = |bytes: u64| usize::try_from(bytes).unwrap_or(0);
        let from = HostAddress(self.slot.start().0 + usize_of(offset));
        CopyJob { from, len: usize_of(page_count * PAGE_SIZE), to: self.layer, at: offset }
    }
}

/// Encodes a request for an extent.
pub(crate) fn encode_request(region: u8, extent: ExtentIndex) -> [u8; 5] {
    let [a, b, c, d] = extent.0.to_ne_bytes();
    [region, a, b, c, d]
}

/// Does the work of a copier in this process, and reports on `socket` like one.
pub(crate) fn copy_without_copier(regions: &[RegionCopy<'_>], socket: BorrowedFd<'_>) -> io::Result<()> {
    for region in regions {
        for pages in region.pages.ranges() {
            let job = region.job(pages.start * PAGE_SIZE, pages.end - pages.start);
            assert!(region.slot.contains(job.from, job.len), "what is copied lies within its slot");
            write(&job).map_err(io::Error::from_raw_os_error)?;
        }
    }
    respond(socket, 0).map_err(io::Error::from_raw_os_error)
}

/// Performs a copy job in this process.
pub(crate) fn copy_in_place(memory: &GuestMemory, job: &CopyJob<'_>) -> io::Result<()> {
    let is_ours = memory.slots().iter().any(|(_, slot)| slot.contains(job.from, job.len));
    assert!(is_ours, "what is copied lies within one slot");
    write(job).map_err(io::Error::from_raw_os_error)
}

/// Forks the copier, and returns its pidfd.
fn clone_copier(regions: &[RegionCopy<'_>], sockets: Sockets<'_>) -> io::Result<OwnedFd> {
    let mut kept: Vec<RawFd> = regions.iter().map(|region| region.layer.as_raw_fd()).collect();
    kept.extend([sockets.messages.as_raw_fd(), sockets.lifeline.as_raw_fd()]);
    kept.sort_unstable();

    let mut pidfd: libc::c_int = -1;
    let flags = libc::CLONE_PIDFD | libc::SIGCHLD;
    // SAFETY: without CLONE_VM the new process has its own copy of everything; the kernel writes the descriptor to `pidfd`.
    // Other threads do not exist there and may have held any lock, so the child takes none: it runs `live`, which only reads
    // memory and makes system calls, and never returns.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0, &raw mut pidfd, 0, 0) };
    match pid {
        0 => live(regions, sockets.messages, &kept),
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
        _ => Ok(unsafe { OwnedFd::from_raw_fd(pidfd) }),
    }
}

/// Records that the kernel reaps this process's children (`sys::process::ignore_children`).
pub(crate) fn leave_reaping_to_the_kernel() {
    KERNEL_REAPS.store(true, Ordering::Relaxed);
}

static KERNEL_REAPS: AtomicBool = AtomicBool::new(false);

/// Hands a copier to a background thread that reaps all copiers.
fn reap_later(pidfd: OwnedFd) {
    if KERNEL_REAPS.load(Ordering::Relaxed) {
        return;
    }

    static REAPER: OnceLock<Option<Sender<OwnedFd>>> = OnceLock::new();
    let reaper = REAPER.get_or_init(|| {
        let (sender, ended) = std::sync::mpsc::channel::<OwnedFd>();
        let live = move || ended.into_iter().for_each(|pidfd| reap(pidfd.as_fd()).map(drop).unwrap_or_default());
        std::thread::Builder::new().name("reaper".into()).stack_size(64 << 10).spawn(live).ok().map(|_| sender)
    });
    let refused = match reaper {
        Some(reaper) => reaper.send(pidfd).err().map(|error| error.0),
        None => Some(pidfd),
    };
    if let Some(pidfd) = refused {
        reap(pidfd.as_fd()).map(drop).unwrap_or_default();
    }
}

fn reap(pidfd: BorrowedFd<'_>) -> rustix::io::Result<Option<WaitIdStatus>> {
    rustix::io::retry_on_intr(|| rustix::process::waitid(WaitId::PidFd(pidfd), WaitIdOptions::EXITED))
}

/// Body of the copier process. It and the functions below must not allocate, lock, or panic, which could run the parent's
/// destructors.
fn live(regions: &[RegionCopy<'_>], socket: BorrowedFd<'_>, kept: &[RawFd]) -> ! {
    // The copier inherits every descriptor, and must not keep a closed machine alive.
    let mut from = 0;
    for last in kept.iter().map(|fd| fd.cast_unsigned()).chain([u32::MAX]) {
        if from < last {
            // SAFETY: the copier uses none of the descriptors closed here.
            unsafe { libc::syscall(libc::SYS_close_range, from, last - 1, 0) };
        }
        from = last.saturating_add(1);
    }

    let errno = copy_all(regions, socket).err().unwrap_or(0);
    // If this fails, the node has closed the socket or finds it closed.
    respond(socket, errno).unwrap_or_default();

    // The node waits for the socket to close, and tearing down the page tables on exit takes as long as the copy.
    // SAFETY: the descriptor is not used again.
    unsafe { libc::close(socket.as_raw_fd()) };
    // SAFETY: exits this process without running any of the parent's exit handlers.
    unsafe { libc::_exit(0) }
}

/// Copies all pages in order, and those that the node requests ahead of the others.
fn copy_all(regions: &[RegionCopy<'_>], socket: BorrowedFd<'_>) -> Result<(), i32> {
    for (number, region) in regions.iter().enumerate() {
        for (extent, _) in region.pages.extents() {
            while let Some(request) = next_request(socket)? {
                let is_ahead = (request.region, request.extent) >= (number, extent);
                if is_ahead {
                    regions.get(request.region).ok_or(libc::EINVAL)?.copy_extent(request.extent)?;
                }
                respond(socket, EXTENT_COPIED)?;
            }
            region.copy_extent(extent)?;
        }
    }
    Ok(())
}

struct Request {
    region: usize,
    extent: ExtentIndex,
}

/// Returns a pending request, if there is one. Fails if the node has closed the socket, since it has then given up the freeze.
fn next_request(socket: BorrowedFd<'_>) -> Result<Option<Request>, i32> {
    let mut bytes = [0; 5];
    match rustix::io::read(socket, &mut bytes) {
        Ok(5) => {
            let [region, a, b, c, d] = bytes;
            Ok(Some(Request { region: region.into(), extent: ExtentIndex(u32::from_ne_bytes([a, b, c, d])) }))
        }
        Ok(_) => Err(libc::EPIPE),
        Err(Errno::AGAIN | Errno::INTR) => Ok(None),
        Err(error) => Err(error.raw_os_error()),
    }
}

fn respond(socket: BorrowedFd<'_>, response: i32) -> Result<(), i32> {
    rustix::io::write(socket, &response.to_ne_bytes()).map(drop).map_err(Errno::raw_os_error)
}

/// Writes a job's whole range to its file, or returns the errno.
fn write(job: &CopyJob<'_>) -> Result<(), i32> {
    let mut done = 0;
    while done < job.len {
        // SAFETY: the bytes lie in a slot of the machine (checked by the callers), part of which a copier has inherited; the
        // kernel reads them, and returns EFAULT for any that it cannot read.
        let written = unsafe {
            libc::pwrite64(
                job.to.as_raw_fd(),
                (job.from.0 + done) as *const libc::c_void,
                job.len - done,
                (job.at + done as u64).cast_signed(),
            )
        };
        match usize::try_from(written) {
            Ok(0) => return Err(libc::EIO),
            Ok(written) => done += written,
            Err(_) => match io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) {
                libc::EINTR => {}
                errno => return Err(errno),
            },
        }
    }
    Ok(())
}
