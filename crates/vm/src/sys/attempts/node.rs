//! System calls that the escape tests make in the node process, and that rustix does not wrap.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;

use rustix::thread::UnshareFlags;

use super::{MARK, PAGE_SIZE, at_mut, call, int};

fn io_error(errno: i32) -> io::Error {
    io::Error::from_raw_os_error(errno)
}

/// A world-readable System V shared memory segment filled with [`MARK`]. Removed on drop.
#[derive(Debug)]
pub(crate) struct Segment {
    id: usize,
}

impl Segment {
    pub(crate) fn new(key: u64) -> io::Result<Self> {
        let key = usize::try_from(key).map_err(io::Error::other)?;
        let id = call(libc::SYS_shmget, [key, PAGE_SIZE, int(libc::IPC_CREAT | libc::IPC_EXCL | 0o666)]).map_err(io_error)?;
        let segment = Self { id };
        let address = call(libc::SYS_shmat, [id, 0, 0]).map_err(io_error)?;
        super::poke(address, &[MARK; PAGE_SIZE]).map_err(io_error)?;
        call(libc::SYS_shmdt, [address]).map_err(io_error)?;
        Ok(segment)
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        call(libc::SYS_shmctl, [self.id, int(libc::IPC_RMID), 0]).map(drop).unwrap_or_default();
    }
}

/// A page that nothing else uses, watched by a userfaultfd of this process.
#[derive(Debug)]
pub(crate) struct Watched {
    page: NonNull<libc::c_void>,
}

impl Watched {
    /// Creates the page and a userfaultfd from `device` (`/dev/userfaultfd`). With `is_ready`, also registers the page with it.
    pub(crate) fn new(device: &File, is_ready: bool) -> io::Result<(Self, OwnedFd)> {
        const NEW: usize = 0xAA00;
        const HELLO: usize = 0xC018_AA3F;
        const REGISTER: usize = 0xC020_AA00;
        const MISSING: u64 = 1;
        let number = call(libc::SYS_ioctl, [int(device.as_raw_fd()), NEW, int(libc::O_CLOEXEC)]).map_err(io_error)?;
        // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
        let descriptor = unsafe { OwnedFd::from_raw_fd(i32::try_from(number).expect("a descriptor")) };
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let page = super::memory::map(0, PAGE_SIZE, access, 0).map_err(io_error)?;
        let watched = Self { page: NonNull::new(page as *mut libc::c_void).ok_or(io::ErrorKind::OutOfMemory)? };
        if is_ready {
            let mut hello = [0xAA_u64, 0, 0];
            call(libc::SYS_ioctl, [number, HELLO, at_mut(&mut hello)]).map_err(io_error)?;
            let mut range = [page as u64, PAGE_SIZE as u64, MISSING, 0];
            call(libc::SYS_ioctl, [number, REGISTER, at_mut(&mut range)]).map_err(io_error)?;
        }
        Ok((watched, descriptor))
    }

    pub(crate) fn address(&self) -> u64 {
        self.page.as_ptr() as u64
    }

    /// Whether the page has been filled with [`MARK`].
    pub(crate) fn is_marked(&self) -> bool {
        // Check that the page is present first: reading a missing page would block on the userfaultfd, even via the kernel.
        let mut present = 0_u8;
        let page = self.page.as_ptr() as usize;
        call(libc::SYS_mincore, [page, PAGE_SIZE, at_mut(&mut present)]) == Ok(0)
            && present & 1 == 1
            && super::peek(page) == Ok(MARK)
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        call(libc::SYS_munmap, [self.page.as_ptr() as usize, PAGE_SIZE]).map(drop).unwrap_or_default();
    }
}

/// Moves the calling thread, and the threads that it starts, into a new UTS namespace, so that no test changes the hostname.
pub(crate) fn own_hostname() -> io::Result<()> {
    crate::sys::process::unshare(UnshareFlags::NEWUTS)
}

/// Unlocks a pseudoterminal, so that its peer can be opened.
pub(crate) fn unlock_terminal(terminal: &File) -> io::Result<()> {
    const TIOCSPTLCK: usize = 0x4004_5431;
    let unlocked: libc::c_int = 0;
    call(libc::SYS_ioctl, [int(terminal.as_raw_fd()), TIOCSPTLCK, super::at(&unlocked)]).map(drop).map_err(io_error)
}

/// Whether this kernel supports 32-bit system calls.
pub(crate) fn has_32_bit_syscalls() -> bool {
    let nothing = super::Scene { given: Vec::new(), number: 0, page: 0, vm: -1, vcpu: -1 };
    super::process::in_child(|| super::kernel::syscall_32_bit(&nothing)).is_ok()
}
