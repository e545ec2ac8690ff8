//! Userfaultfd (Documentation/admin-guide/mm/userfaultfd.rst): reports accesses to memory that has not arrived yet.
//!
//! There are two kinds of descriptors. A [`Watch`] reports the page faults of one process and wakes its waiting threads. An
//! [`Alias`] is the pager's own mapping of an image's memfd, through which a page appears atomically for all children.
//!
//! When the last descriptor of a userfaultfd closes, threads that wait in a fault continue with a zero page, and that page goes
//! into the memfd. So both worker and node hold a descriptor: while memory is absent, the last one closes only when the child
//! dies.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use rustix::mm::{MapFlags, ProtFlags};
use types::HostAddress;
use userfaultfd::{Event, EventBuffer, Uffd};

use super::slot::{Content, Piece, Slot};
use crate::memfd;

/// The ioctl that creates a userfaultfd: `USERFAULTFD_IOC_NEW`, or `_IO(0xAA, 0)`.
const IOC_NEW: libc::c_ulong = 0xAA00;
/// The ioctl that negotiates userfaultfd features: `UFFDIO_API`, or `_IOWR(0xAA, 0x3F, struct uffdio_api)`.
const API: libc::c_ulong = 0xC018_AA3F;
/// The ioctl that makes accesses to absent pages fail: `UFFDIO_POISON`, or `_IOWR(0xAA, 0x08, struct uffdio_poison)`.
pub(crate) const POISON: libc::c_ulong = 0xC020_AA08;
/// The ioctl that maps the zero page over absent pages: `UFFDIO_ZEROPAGE`, or `_IOWR(0xAA, 0x04, struct uffdio_zeropage)`.
const ZEROPAGE: libc::c_ulong = 0xC020_AA04;
/// The ioctl that maps pages that are in the file already: `UFFDIO_CONTINUE`, or `_IOWR(0xAA, 0x07, struct uffdio_continue)`.
const CONTINUE: libc::c_ulong = 0xC020_AA07;
/// The ioctl that registers a range: `UFFDIO_REGISTER`, or `_IOWR(0xAA, 0x00, struct uffdio_register)`.
const REGISTER: libc::c_ulong = 0xC020_AA00;
/// The ioctl that copies pages: `UFFDIO_COPY`, or `_IOWR(0xAA, 0x03, struct uffdio_copy)`.
const COPY: libc::c_ulong = 0xC028_AA03;
/// The modes `DONTWAKE` of [`COPY`] and [`CONTINUE`], and `WP` of the former.
const DONT_WAKE: u64 = 1;
const PROTECTED: u64 = 2;
/// `UFFD_FEATURE_WP_ASYNC`, from Linux 6.7 on: the kernel itself resolves a write to a protected page.
const WP_ASYNC: u64 = 1 << 15;
/// Maximum number of retries of an ioctl that fails with `EAGAIN`.
const ATTEMPTS: u32 = 1000;
const PAGE_LEN: usize = 4096;
/// Size of an extent. Mappings are aligned to extents.
const EXTENT_LEN: usize = 64 << 10;
/// Maximum number of page faults read in one call.
const EVENTS: usize = 64;

/// Argument of the `UFFDIO_API` ioctl: the kernel's `struct uffdio_api`.
#[repr(C)]
struct ApiArg {
    api: u64,
    features: u64,
    ioctls: u64,
}

/// Argument of the `UFFDIO_POISON` ioctl: the kernel's `struct uffdio_poison`. Those of `UFFDIO_ZEROPAGE`,
/// `UFFDIO_CONTINUE` and `UFFDIO_REGISTER` have the same layout.
#[repr(C)]
struct RangeArg {
    start: u64,
    len: u64,
    mode: u64,
    updated: i64,
}

/// Argument of the `UFFDIO_COPY` ioctl: the kernel's `struct uffdio_copy`.
#[repr(C)]
struct CopyArg {
    to: u64,
    from: u64,
    len: u64,
    mode: u64,
    copied: i64,
}

/// The accesses that a range is registered for, as the kernel's `UFFDIO_REGISTER_MODE_*` flags.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Mode {
    /// Reports accesses to holes in the file (`MISSING`).
    Holes = 1,
    /// Reports nothing, but lets pages be write-protected (`WP`).
    Writes = 2,
    /// Reports accesses to all pages that are not mapped (`MISSING` and `MINOR`).
    Unmapped = 1 | 4,
    /// Like [`Mode::Unmapped`] in a file without holes, together with [`Mode::Writes`] (`MINOR` and `WP`).
    UnmappedAndWrites = 4 | 2,
}

/// A way to create userfaultfds.
#[derive(Debug)]
pub(crate) enum Factory {
    /// `/dev/userfaultfd`, which by default only root may open. Its userfaultfds also report accesses by the kernel, such as
    /// KVM's.
    Device(File),
    /// The system call with `UFFD_USER_MODE_ONLY`, which needs no privileges. A system call that accesses an absent page fails
    /// with `EFAULT`.
    UserMode,
}

impl Factory {
    pub(crate) const DEVICE: &'static str = "/dev/userfaultfd";
    /// Flags of the system call: `O_CLOEXEC | O_NONBLOCK | UFFD_USER_MODE_ONLY`.
    pub(crate) const USER_MODE_FLAGS: u64 = (libc::O_CLOEXEC | libc::O_NONBLOCK) as u64 | 1;

    pub(crate) fn device() -> io::Result<Self> {
        File::options().read(true).write(true).open(Self::DEVICE).map(Self::Device)
    }

    /// Returns [`Self::UserMode`], unless the kernel or a seccomp filter refuses the system call.
    pub(crate) fn user_mode() -> io::Result<Self> {
        Self::UserMode.watch().map(|_| Self::UserMode)
    }

    /// Returns this factory if its userfaultfds can place a page into a memfd, as the pager does. A sandbox or a security module
    /// may let a process create one, and deny its ioctls.
    pub(crate) fn tested(self) -> io::Result<Self> {
        let file = memfd::create("farfork-userfaultfd-test", types::PAGE_SIZE)?;
        let alias = Alias::of(&file, types::PAGE_SIZE, &self)?;

        match alias.place(0, &[0; PAGE_LEN]) {
            (_, None) => Ok(self),
            (_, Some(_)) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Whether this factory's [trackers](Factory::tracker) can register a memfd in this mode, and map its pages.
    pub(crate) fn supports(&self, mode: Mode) -> bool {
        let attempt = || {
            let file = memfd::create("farfork-userfaultfd-test", types::PAGE_SIZE)?;
            memfd::fill_holes(&file, 0..types::PAGE_SIZE)?;
            let mut slot = Slot::reserve(types::PAGE_SIZE)?;
            slot.map([Piece { bytes: 0..types::PAGE_SIZE, content: Content::Private(file.as_fd()) }])?;

            let watch = self.with_features(if matches!(mode, Mode::Unmapped) { 0 } else { WP_ASYNC })?;
            watch.register(&slot, &(0..types::PAGE_SIZE), mode)?;
            watch.map_shared(slot.start(), PAGE_LEN)
        };
        attempt().is_ok()
    }

    /// Returns the device's descriptor, which a jailed process cannot open itself.
    pub(crate) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Self::Device(device) => Some(device.as_fd()),
            Self::UserMode => None,
        }
    }

    /// Creates a userfaultfd for this process's memory.
    pub(crate) fn watch(&self) -> io::Result<Watch> {
        self.with_features(0)
    }

    /// Like [`Factory::watch`], for a userfaultfd that can also track writes if the kernel supports that.
    pub(crate) fn tracker(&self) -> io::Result<Watch> {
        self.with_features(WP_ASYNC).or_else(|_| self.watch())
    }

    fn with_features(&self, features: u64) -> io::Result<Watch> {
        let fd = match self {
            // SAFETY: the ioctl takes flags and no address.
            Self::Device(device) => unsafe { libc::ioctl(device.as_raw_fd(), IOC_NEW, libc::O_CLOEXEC | libc::O_NONBLOCK) },
            // SAFETY: the system call takes flags and no address.
            Self::UserMode => unsafe { libc::syscall(libc::SYS_userfaultfd, Self::USER_MODE_FLAGS) }.try_into().unwrap_or(-1),
        };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
        let watch = Watch::over(unsafe { OwnedFd::from_raw_fd(fd) });
        let mut arg = ApiArg { api: 0xAA, features, ioctls: 0 };
        // SAFETY: the kernel reads and writes `arg`, which lives here.
        let answered = unsafe { libc::ioctl(watch.0.as_raw_fd(), API, &raw mut arg) };
        if answered < 0 { Err(io::Error::last_os_error()) } else { Ok(watch) }
    }
}

/// A userfaultfd.
#[derive(Debug)]
pub(crate) struct Watch(Uffd);

impl Watch {
    /// Takes ownership of a userfaultfd that this or another process created.
    pub(crate) fn over(descriptor: OwnedFd) -> Self {
        // `Uffd` takes ownership of the raw descriptor and closes it on drop.
        let raw = std::os::fd::IntoRawFd::into_raw_fd(descriptor);
        // SAFETY: ownership was released in the line above.
        Self(unsafe { Uffd::from_raw_fd(raw) })
    }

    /// Registers a byte range of a slot.
    pub(crate) fn register(&self, slot: &Slot, bytes: &Range<u64>, mode: Mode) -> io::Result<()> {
        let at = HostAddress(slot.start().0 + usize_of(bytes.start));
        let len = usize_of(bytes.end - bytes.start);
        assert!(slot.is_mapped() && slot.contains(at, len), "only what the slot owns is watched");
        self.register_at(at, len, mode)
    }

    /// Registers guest memory of the process that has created this userfaultfd.
    pub(crate) fn register_at(&self, at: HostAddress, len: usize, mode: Mode) -> io::Result<()> {
        let mut arg = RangeArg { start: at.0 as u64, len: len as u64, mode: mode as u64, updated: 0 };
        // SAFETY: the kernel reads and writes `arg`, which lives here. Registering changes no memory.
        let registered = unsafe { libc::ioctl(self.0.as_raw_fd(), REGISTER, &raw mut arg) };
        if registered < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Reverts [`Watch::register`]. Threads that wait in the range must still be woken.
    pub(crate) fn unregister(&self, at: HostAddress, len: usize) -> io::Result<()> {
        self.0.unregister(at.0 as *mut _, len).map_err(io_error)
    }

    /// Maps the file's pages in this range, without waking anyone. Pages that are mapped or not registered are skipped.
    pub(crate) fn map_shared(&self, at: HostAddress, len: usize) -> io::Result<()> {
        self.resolve_absent(CONTINUE, at, len).map(drop)
    }

    /// Gives another process a private, write-protected page, without waking anyone. Returns `false` if there is a page already,
    /// the address is not registered, or the process has exited.
    pub(crate) fn place_protected(&self, at: HostAddress, page: &[u8; PAGE_LEN]) -> io::Result<bool> {
        let mode = DONT_WAKE | PROTECTED;
        let mut arg = CopyArg { to: at.0 as u64, from: page.as_ptr() as u64, len: PAGE_LEN as u64, mode, copied: 0 };
        // SAFETY: the kernel reads `page` and reads and writes `arg`; what it changes is the memory of another process.
        if unsafe { libc::ioctl(self.0.as_raw_fd(), COPY, &raw mut arg) } == 0 {
            return Ok(true);
        }

        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            // After EAGAIN, the thread faults again when it is woken.
            Some(libc::EEXIST | libc::ENOENT | libc::ESRCH | libc::EAGAIN) => Ok(false),
            _ => Err(error),
        }
    }

    /// Calls `each` with the address of every page fault that has not been read yet, at most one buffer full. Returns how many
    /// there were. Does not wait.
    pub(crate) fn read(&self, mut each: impl FnMut(HostAddress)) -> io::Result<usize> {
        let mut buffer = EventBuffer::new(EVENTS);
        let mut count = 0;
        for event in self.0.read_events(&mut buffer).map_err(io_error)? {
            // No other event type was enabled.
            if let Event::Pagefault { addr, .. } = event.map_err(io_error)? {
                each(HostAddress(addr as usize));
                count += 1;
            }
        }
        Ok(count)
    }

    /// Wakes the threads that wait for a page in this range. They try their access again.
    pub(crate) fn wake(&self, at: HostAddress, len: usize) -> io::Result<()> {
        self.0.wake(at.0 as *mut _, len).map_err(io_error)
    }

    /// Copies pages into one slot's private memory, so that other children do not share them. Benchmarks use this as a baseline
    /// for comparison with shared pages.
    #[cfg(feature = "bare")]
    pub(crate) fn place(&self, slot: &Slot, at: HostAddress, bytes: &[u8]) -> (usize, Option<Stop>) {
        assert!(slot.is_mapped() && slot.contains(at, bytes.len()), "only what the slot owns is filled");
        // SAFETY: the destination is guest memory, to which no Rust reference points.
        unsafe { copy_in(&self.0, at.0, bytes) }
    }

    /// Permanently poisons the absent pages in this range, so that pending and future accesses to them fail. Unregistered parts
    /// are skipped. Returns `false` if the memory no longer exists because its process has exited.
    ///
    /// Linux before 6.6 cannot poison pages, so they become zeros that are private to the process. That protects the memfd just
    /// as well, but the process must no longer run.
    pub(crate) fn refuse(&self, at: HostAddress, len: usize) -> io::Result<bool> {
        match self.resolve_absent(POISON, at, len) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => self.resolve_absent(ZEROPAGE, at, len),
            poisoned => poisoned,
        }
    }

    /// Applies `request`, which is [`POISON`], [`ZEROPAGE`] or [`CONTINUE`], to each absent page in this range.
    fn resolve_absent(&self, request: libc::c_ulong, at: HostAddress, len: usize) -> io::Result<bool> {
        let (mut start, end) = (at.0, at.0 + len);
        let mut len = end - start;
        let mut attempts = 0;
        let mode = if request == CONTINUE { DONT_WAKE } else { 0 };
        while start < end {
            len = len.min(end - start);
            let mut arg = RangeArg { start: start as u64, len: len as u64, mode, updated: 0 };
            // SAFETY: the kernel reads and writes `arg`, which lives here; what it changes is the memory of another process.
            let refused = unsafe { libc::ioctl(self.0.as_raw_fd(), request, &raw mut arg) };
            let error = io::Error::last_os_error();
            let updated = usize::try_from(arg.updated).unwrap_or(0);
            match error.raw_os_error() {
                _ if refused == 0 => (start, len) = (start + len, end - start),
                Some(libc::ESRCH) => return Ok(false),
                // The page at `start` is already present, so skip it.
                Some(libc::EEXIST) => start += PAGE_LEN,
                // The range is not within one registered mapping. Mappings of the disk cache can begin at any page.
                Some(libc::ENOENT) if len > EXTENT_LEN => len = EXTENT_LEN,
                Some(libc::ENOENT) if len > PAGE_LEN => len = PAGE_LEN,
                Some(libc::ENOENT) => start += len,
                Some(libc::EAGAIN) if updated > 0 => start += updated,
                Some(libc::EAGAIN) if attempts < ATTEMPTS => {
                    attempts += 1;
                    std::thread::yield_now();
                }
                _ => return Err(error),
            }
        }
        Ok(true)
    }
}

impl AsFd for Watch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A shared mapping of a memfd that is never accessed directly, and is used only to place pages into the file.
#[derive(Debug)]
pub(crate) struct Alias {
    watch: Watch,
    range: Range<usize>,
}

/// Reason why placing pages stopped early.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The next page to be placed is already present.
    Exists,
    /// The host, or this process's control group, has no memory left.
    NoMemory,
    /// Any other errno.
    Error(i32),
}

impl Alias {
    /// Maps a whole memfd and registers the mapping, so that even an accidental access by this process cannot create a zero
    /// page.
    pub(crate) fn of(memfd: &File, len: u64, factory: &Factory) -> io::Result<Self> {
        let watch = factory.watch()?;
        let len = usize_of(len);
        let prot = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::NORESERVE;
        // SAFETY: a new mapping where nothing is; no reference ever points there.
        let at = unsafe { rustix::mm::mmap(std::ptr::null_mut(), len, prot, flags, memfd, 0) }? as usize;
        // From here on, dropping `alias` unmaps the range.
        let alias = Self { watch, range: at..at + len };
        // SAFETY: the mapping is ours; the advice keeps it from processes that we fork, and changes no content.
        unsafe { rustix::mm::madvise(at as *mut _, len, rustix::mm::Advice::LinuxDontFork) }?;
        // SAFETY: `alias` owns the mapping, and the advice changes no content. (A huge page would fill absent pages with zeros.
        // EINVAL means that the kernel has no huge pages.)
        match unsafe { rustix::mm::madvise(at as *mut _, len, rustix::mm::Advice::LinuxNoHugepage) } {
            Ok(()) | Err(rustix::io::Errno::INVAL) => {}
            Err(error) => return Err(error.into()),
        }
        alias.watch.0.register(at as *mut _, len).map_err(io_error)?;
        Ok(alias)
    }

    /// Places whole pages at `offset`. Returns the number of bytes placed, and the reason if it stopped early.
    pub(crate) fn place(&self, offset: u64, bytes: &[u8]) -> (usize, Option<Stop>) {
        let at = self.range.start + usize_of(offset);
        let is_whole = at.is_multiple_of(4096) && bytes.len().is_multiple_of(4096);
        assert!(is_whole && at + bytes.len() <= self.range.end, "whole pages within the file");
        // SAFETY: the destination is this alias's own mapping, to which no Rust reference points.
        unsafe { copy_in(&self.watch.0, at, bytes) }
    }
}

impl Drop for Alias {
    fn drop(&mut self) {
        // SAFETY: mapped by `of`, and no reference ever pointed there.
        let unmapped = unsafe { rustix::mm::munmap(self.range.start as *mut _, self.range.len()) };
        assert!(unmapped.is_ok(), "unmapping an owned range cannot fail: {unmapped:?}");
    }
}

/// Copies whole pages to `at`. Returns the number of bytes copied, and the reason if it stopped early.
///
/// # Safety
/// No reference may point into the destination.
unsafe fn copy_in(uffd: &Uffd, at: usize, bytes: &[u8]) -> (usize, Option<Stop>) {
    let mut done = 0;
    let mut attempts = 0;
    while done < bytes.len() {
        let rest = &bytes[done..];
        // SAFETY: the kernel reads `rest`, which is borrowed, and the caller guarantees that no reference points into the
        // destination.
        let copied = unsafe { uffd.copy(rest.as_ptr().cast(), (at + done) as *mut _, rest.len(), true) };
        match copied {
            Ok(copied) => done += copied,
            // A plausible count means that some bytes were copied. A huge count is really a negative errno such as -EAGAIN.
            Err(userfaultfd::Error::PartiallyCopied(copied)) if copied <= rest.len() && copied > 0 => done += copied,
            Err(userfaultfd::Error::PartiallyCopied(_)) if attempts < ATTEMPTS => {
                attempts += 1;
                std::thread::yield_now();
            }
            Err(userfaultfd::Error::CopyFailed(errno)) => {
                return (
                    done,
                    Some(match errno as i32 {
                        libc::EEXIST => Stop::Exists,
                        libc::ENOMEM => Stop::NoMemory,
                        errno => Stop::Error(errno),
                    }),
                );
            }
            Err(_) => return (done, Some(Stop::Error(libc::EAGAIN))),
        }
    }
    (done, None)
}

fn io_error(error: userfaultfd::Error) -> io::Error {
    match error {
        userfaultfd::Error::SystemError(errno) | userfaultfd::Error::CopyFailed(errno) => {
            io::Error::from_raw_os_error(errno as i32)
        }
        error => io::Error::other(error),
    }
}

fn usize_of(bytes: u64) -> usize {
    usize::try_from(bytes).expect("64-bit host")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use std::os::unix::fs::FileExt;

    const LEN: u64 = 2 << 20;

    /// Checks the kernel behaviour that docs/decisions/0011 relies on: a page placed through one mapping is visible in another,
    /// and a copy reports a page that is already present.
    #[test]
    fn placed_page_is_shared_and_existing_page_is_reported() {
        let factory = Factory::user_mode().unwrap();
        let file = memfd::create("test", LEN).unwrap();
        let alias = Alias::of(&file, LEN, &factory).unwrap();
        let mut slot = Slot::reserve(LEN).unwrap();
        slot.map([Piece { bytes: 0..LEN, content: Content::Private(file.as_fd()) }]).unwrap();
        let watch = factory.watch().unwrap();
        watch.register(&slot, &(0..LEN), Mode::Holes).unwrap();
        let at = slot.start().0 + 3 * 4096;
        let reader = std::thread::spawn(move || {
            // SAFETY: `slot` keeps the address mapped until this thread has been joined.
            unsafe { (at as *const u8).read_volatile() }
        });
        let mut touched = Vec::new();
        while touched.is_empty() {
            watch.read(|address| touched.push(address)).unwrap();
        }
        assert_eq!(touched, [HostAddress(at)]);
        assert_eq!(alias.place(3 * 4096, &[7; 4096]), (4096, None));
        // Placing a page does not wake threads that wait in another mapping.
        watch.wake(HostAddress(at), 4096).unwrap();
        assert_eq!(reader.join().unwrap(), 7);
        // An existing page stops a longer copy and is reported.
        assert_eq!(alias.place(0, &[1; 4 * 4096]), (3 * 4096, Some(Stop::Exists)));
        let mut page = [0; 4096];
        file.read_exact_at(&mut page, 2 * 4096).unwrap();
        assert_eq!(page, [1; 4096]);
        file.read_exact_at(&mut page, 3 * 4096).unwrap();
        assert_eq!(page, [7; 4096]);
        // Reading a hole through the file does not allocate a page.
        let before = memfd::stored_bytes(&file).unwrap();
        file.read_exact_at(&mut page, 100 * 4096).unwrap();
        assert_eq!(memfd::stored_bytes(&file).unwrap(), before);
        assert_eq!(alias.place(100 * 4096, &[2; 4096]), (4096, None));
    }

    /// [`Watch::refuse`] must prevent the zero page that the last test demonstrates.
    #[test]
    fn access_to_a_poisoned_page_allocates_nothing() {
        let read = read_absent_page(Watch::refuse);
        // The read succeeds only on a kernel that cannot poison pages.
        assert_matches!(read, Err(Some(libc::EFAULT)) | Ok(1));
    }

    #[test]
    fn access_to_a_private_zero_page_allocates_nothing() {
        assert_eq!(read_absent_page(|watch, at, len| watch.resolve_absent(ZEROPAGE, at, len)), Ok(1));
    }

    /// Lets `resolve` end the kernel's wait for an absent page, and asserts that the memfd stays as it is. Returns the result of
    /// the system call that waited.
    fn read_absent_page(resolve: impl Fn(&Watch, HostAddress, usize) -> io::Result<bool>) -> Result<usize, Option<i32>> {
        let factory = Factory::device().unwrap();
        let file = memfd::create("test", LEN).unwrap();
        let mut slot = Slot::reserve(LEN).unwrap();
        slot.map([Piece { bytes: 0..LEN, content: Content::Private(file.as_fd()) }]).unwrap();
        let watch = factory.watch().unwrap();
        watch.register(&slot, &(0..LEN), Mode::Holes).unwrap();
        // Like a read from the disk cache, this splits the first extent.
        slot.map_file_over(0x3000..0x5000, memfd::create("cache", LEN).unwrap().as_fd(), 0).unwrap();
        file.write_all_at(&[5; 4096], 4096).unwrap();
        let (at, there) = (slot.start().0, slot.start().0 + 4096);
        // SAFETY: `slot` maps the address, and the page is present because it was just written to the file.
        assert_eq!(unsafe { (there as *const u8).read_volatile() }, 5);
        let stored = memfd::stored_bytes(&file).unwrap();
        // Access the page through a system call, which gets an error; a direct access would kill the thread.
        let reader = std::thread::spawn(move || {
            let (_reading, mut writing) = io::pipe().unwrap();
            // SAFETY: `slot` keeps the address mapped until this thread has been joined.
            let page = unsafe { std::slice::from_raw_parts(at as *const u8, 1) };
            io::Write::write(&mut writing, page).map_err(|error| error.raw_os_error())
        });
        while watch.read(|_| {}).unwrap() == 0 {}
        assert!(resolve(&watch, slot.start(), usize_of(LEN)).unwrap(), "this process lives");
        let read = reader.join().unwrap();
        drop(watch);
        assert_eq!(memfd::stored_bytes(&file).unwrap(), stored);
        // SAFETY: `slot` still maps the address, and the page was not poisoned because it was already present.
        assert_eq!(unsafe { (there as *const u8).read_volatile() }, 5);
        read
    }

    #[test]
    fn closing_the_last_descriptor_creates_a_zero_page() {
        let factory = Factory::user_mode().unwrap();
        let file = memfd::create("test", LEN).unwrap();
        let alias = Alias::of(&file, LEN, &factory).unwrap();
        let mut slot = Slot::reserve(LEN).unwrap();
        slot.map([Piece { bytes: 0..LEN, content: Content::Private(file.as_fd()) }]).unwrap();
        let watch = factory.watch().unwrap();
        watch.register(&slot, &(0..LEN), Mode::Holes).unwrap();
        let at = slot.start().0;
        // SAFETY: `slot` keeps the address mapped until this thread has been joined.
        let reader = std::thread::spawn(move || unsafe { (at as *const u8).read_volatile() });
        while watch.read(|_| {}).unwrap() == 0 {}
        drop(watch);
        assert_eq!(reader.join().unwrap(), 0);
        assert_eq!(alias.place(0, &[9; 4096]), (0, Some(Stop::Exists)), "the zero page must be in the shared file");
    }
}
