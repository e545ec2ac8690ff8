//! The copier: a process forked at the instant of a branch, which keeps a copy-on-write view of memory at that instant.
//!
//! While the vCPUs are paused, `clone` without CLONE_VM marks the machine's private pages copy-on-write, at 0.11 us per page.
//! The vCPUs then resume, and the copier writes the touched extents into the new layer, reports completion, and exits. It makes
//! four system calls: `close_range` (it inherits every file descriptor, and must not keep a closed machine alive), `pwrite64`,
//! `write` (to an eventfd, since tearing down its page tables on exit takes as long as the copy) and `exit_group`.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;

use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags};
use rustix::process::{WaitId, WaitIdOptions, WaitIdStatus};
use types::HostAddress;
use vmm_sys_util::eventfd::EventFd;

use super::guest_memory::GuestMemory;

/// A request to copy `len` bytes of guest memory at host address `from` to offset `at` of the file `to`.
pub(crate) struct CopyJob<'fd> {
    pub(crate) from: HostAddress,
    pub(crate) len: usize,
    pub(crate) to: BorrowedFd<'fd>,
    pub(crate) at: u64,
}

/// Exclusive right to fork a copier. During [`Turn::start`] a machine's memory is inheritable, so a copier forked for another
/// machine at that moment would copy its page tables too. Hence only one machine may fork at a time.
pub(crate) struct Turn {
    _one_at_a_time: MutexGuard<'static, ()>,
}

/// A running copier process.
#[derive(Debug)]
pub(crate) struct Copier {
    pidfd: OwnedFd,
    done: EventFd,
}

impl Turn {
    /// Waits until no other branch in this process is forking a copier. Call this before pausing the guest.
    pub(crate) fn wait() -> Self {
        static FORKING: Mutex<()> = Mutex::new(());
        Self { _one_at_a_time: FORKING.lock() }
    }

    /// Forks the copier. The image will contain the memory as it is at this moment. The machine's vCPUs must be paused:
    /// otherwise their page faults would delay the calls below.
    ///
    /// The copier sees only the ranges `inherited`, which contain all that is copied. They should not hold much more, since
    /// `clone` copies the page table entries of clean pages too, and a guest may have read all its RAM.
    pub(crate) fn start(
        self,
        memory: &GuestMemory,
        inherited: &[(HostAddress, usize)],
        jobs: &[CopyJob<'_>],
    ) -> io::Result<Copier> {
        let slot_of = |from: HostAddress, len: usize| {
            let slot = memory.slots().iter().map(|(_, slot)| slot).find(|slot| slot.contains(from, len));
            slot.expect("what is copied lies within one slot")
        };
        for job in jobs {
            slot_of(job.from, job.len);
        }
        let inherited = inherited.iter().try_for_each(|(from, len)| slot_of(*from, *len).let_inherit(*from, *len));
        let copier = inherited.and_then(|()| clone_copier(jobs));
        for (_, slot) in memory.slots() {
            // If this fails, later child processes inherit unused page tables, which is slower but correct.
            slot.let_inherit_nothing().unwrap_or_default();
        }
        copier
    }
}

fn clone_copier(jobs: &[CopyJob<'_>]) -> io::Result<Copier> {
    let done = EventFd::new(libc::EFD_CLOEXEC | libc::EFD_NONBLOCK)?;
    let mut kept: Vec<RawFd> = jobs.iter().map(|job| job.to.as_raw_fd()).collect();
    kept.push(done.as_raw_fd());
    kept.sort_unstable();
    kept.dedup();
    let mut pidfd: libc::c_int = -1;
    let flags = libc::CLONE_PIDFD | libc::SIGCHLD;
    // SAFETY: without CLONE_VM the new process has its own copy of everything; the kernel writes the descriptor to `pidfd`.
    // Other threads do not exist there and may have held any lock, so the child takes none: it runs `copy`, which makes system
    // calls only, and never returns.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0, &raw mut pidfd, 0, 0) };
    match pid {
        0 => copy(jobs, done.as_raw_fd(), &kept),
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
        _ => Ok(Copier { pidfd: unsafe { OwnedFd::from_raw_fd(pidfd) }, done }),
    }
}

impl Copier {
    /// Returns the completion eventfd and the pidfd. [`Copier::finish`] does not block once either is readable.
    pub(crate) fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [super::borrow_fd(&self.done), self.pidfd.as_fd()]
    }

    /// Waits until everything is written. The process may take a little longer to exit, and is reaped after the copier is
    /// dropped.
    pub(crate) fn finish(&self) -> io::Result<()> {
        let [done, process] = self.descriptors();
        let mut fds = [PollFd::new(&done, PollFlags::IN), PollFd::new(&process, PollFlags::IN)];
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut fds, None))?;
        // The copier may have reported and exited between the polls of the two descriptors, so always read the eventfd.
        match self.done.read() {
            Ok(SUCCESS) => Ok(()),
            Ok(word) => Err(io::Error::from_raw_os_error(i32::try_from(word - SUCCESS).unwrap_or(libc::EIO))),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(io::Error::other("the copier exited without reporting a result"))
            }
            Err(error) => Err(error),
        }
    }
}

/// Value that the copier writes to its eventfd on success. On failure it writes this value plus the errno.
const SUCCESS: u64 = 1;

/// Records that the kernel reaps this process's children (`sys::process::ignore_children`).
pub(crate) fn leave_reaping_to_the_kernel() {
    KERNEL_REAPS.store(true, Ordering::Relaxed);
}

static KERNEL_REAPS: AtomicBool = AtomicBool::new(false);

impl Drop for Copier {
    /// Hands the copier process to a background thread that reaps all copiers. The caller does not wait, since the process
    /// takes about as long to exit as it took to copy.
    fn drop(&mut self) {
        if KERNEL_REAPS.load(Ordering::Relaxed) {
            return;
        }
        static REAPER: OnceLock<Option<Sender<OwnedFd>>> = OnceLock::new();
        let reaper = REAPER.get_or_init(|| {
            let (sender, ended) = std::sync::mpsc::channel::<OwnedFd>();
            let live = move || ended.into_iter().for_each(|pidfd| reap(pidfd.as_fd()).map(drop).unwrap_or_default());
            std::thread::Builder::new().name("reaper".into()).stack_size(64 << 10).spawn(live).ok().map(|_| sender)
        });
        let handed_over = match (reaper, self.pidfd.try_clone()) {
            (Some(reaper), Ok(pidfd)) => reaper.send(pidfd).is_ok(),
            _ => false,
        };
        if !handed_over {
            reap(self.pidfd.as_fd()).map(drop).unwrap_or_default();
        }
    }
}

fn reap(pidfd: BorrowedFd<'_>) -> rustix::io::Result<Option<WaitIdStatus>> {
    rustix::io::retry_on_intr(|| rustix::process::waitid(WaitId::PidFd(pidfd), WaitIdOptions::EXITED))
}

/// Performs the copy jobs in this process, without a copier.
pub(crate) fn copy_in_place(memory: &GuestMemory, jobs: &[CopyJob<'_>]) -> io::Result<()> {
    for job in jobs {
        let is_ours = memory.slots().iter().any(|(_, slot)| slot.contains(job.from, job.len));
        assert!(is_ours, "what is copied lies within one slot");
        write(job).map_err(io::Error::from_raw_os_error)?;
    }
    Ok(())
}

/// Writes a job's whole range to its file, or returns the errno. Neither allocates nor panics, so the copier may call it.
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

/// Body of the copier process. It must not allocate, lock, or panic, which could run the parent's destructors.
fn copy(jobs: &[CopyJob<'_>], done: RawFd, kept: &[RawFd]) -> ! {
    let mut errno = 0;
    let mut from = 0;
    for last in kept.iter().map(|fd| fd.cast_unsigned()).chain([u32::MAX]) {
        if from < last {
            // SAFETY: the copier uses none of the descriptors closed here. The call needs Linux 5.9; if it fails, they stay
            // open until the copier exits.
            unsafe { libc::syscall(libc::SYS_close_range, from, last - 1, 0) };
        }
        from = last.saturating_add(1);
    }
    for job in jobs {
        if let Err(error) = write(job) {
            errno = error;
            break;
        }
    }
    let word = (SUCCESS + u64::from(errno.unsigned_abs())).to_ne_bytes();
    // SAFETY: `done` is an inherited, open descriptor, and the kernel reads only the eight bytes of `word`. If the write fails,
    // the parent notices this process's exit instead.
    unsafe { libc::write(done, word.as_ptr().cast(), word.len()) };
    // SAFETY: exits this process without running any of the parent's exit handlers.
    unsafe { libc::_exit(0) }
}
