//! Address ranges for guest memory, and what is mapped into them.
//!
//! A [`Slot`] owns a range of host addresses for its lifetime, whether or not anything is mapped there. A shell's range stays
//! **unmapped**: KVM accepts a memory slot over it anyway, and mapping the image into an unmapped range costs 27 us at any
//! size, whereas replacing a reservation costs 557 us at 4 GiB.
//!
//! Nothing else in this process maps there: the ranges lie in a part of the address space that the kernel's own placement
//! (downwards from the stack) does not reach, and each first mapping uses `MAP_FIXED_NOREPLACE`.

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::mm::{Advice, MapFlags, ProtFlags};
use types::HostAddress;

/// Host address range from which slots are allocated. It lies between the executable and the mmap area, below any address that
/// the kernel chooses for a mapping.
pub(crate) const ARENA: Range<usize> = 0x2000_0000_0000..0x5000_0000_0000;
/// Gap after each range, so that an overrun faults instead of reaching another machine's memory. It is the size of a huge
/// page, and ranges are aligned to it.
const GUARD: usize = 2 << 20;
/// While children start and exit, a move into a huge page often finds one of the small pages busy.
const COLLAPSE_ATTEMPTS: u32 = 8;
const COLLAPSE_RETRY_DELAY: Duration = Duration::from_millis(5);

static FREE: Mutex<Arena> = Mutex::new(Arena { fresh: ARENA.start, returned: Vec::new() });

/// Allocator of ranges. Freed ranges are reused by exact size, since there are only as many sizes as machine classes.
struct Arena {
    fresh: usize,
    returned: Vec<Range<usize>>,
}

/// A mapping within a slot. `bytes` are offsets from the slot's start.
pub(crate) struct Piece<'fd> {
    pub(crate) bytes: Range<u64>,
    pub(crate) content: Content<'fd>,
}

/// The memory that backs one mapping (a [`Piece`]) within a slot.
#[derive(Clone, Copy)]
pub(crate) enum Content<'fd> {
    /// A shared mapping of the file, with the file offset equal to the offset in the slot. Writes go to the file.
    Shared(BorrowedFd<'fd>),
    /// A copy-on-write mapping of the file, with the file offset equal to the offset in the slot.
    Private(BorrowedFd<'fd>),
    /// Private anonymous memory, initially all zeros.
    Zero,
}

/// An owned range of host addresses.
#[derive(Debug)]
pub(crate) struct Slot {
    range: Range<usize>,
    /// End of the part that this slot has mapped.
    mapped_end: usize,
    /// Whether a foreign mapping was found in the range, which must then not be reused.
    is_spoiled: bool,
}

impl Slot {
    /// Reserves a range of `len` bytes without mapping anything.
    pub(crate) fn reserve(len: u64) -> io::Result<Self> {
        let len = usize::try_from(len).map_err(|_| io::ErrorKind::OutOfMemory)?;
        let mut arena = FREE.lock();
        let range = match arena.returned.iter().position(|range| range.len() == len) {
            Some(position) => arena.returned.swap_remove(position),
            None => {
                let start = arena.fresh;
                let end = start.checked_add(len).filter(|end| *end <= ARENA.end).ok_or(io::ErrorKind::OutOfMemory)?;
                arena.fresh = end.next_multiple_of(GUARD) + GUARD;
                start..end
            }
        };
        Ok(Self { mapped_end: range.start, range, is_spoiled: false })
    }

    pub(crate) fn start(&self) -> HostAddress {
        HostAddress(self.range.start)
    }

    pub(crate) fn len(&self) -> usize {
        self.range.len()
    }

    pub(crate) fn is_mapped(&self) -> bool {
        self.mapped_end == self.range.end
    }

    /// Maps `pieces`, which must cover the slot in order. On the first call, a foreign mapping in the way is left alone and
    /// causes `EEXIST`; on later calls, each piece atomically replaces the previous mapping.
    pub(crate) fn map<'fd>(&mut self, pieces: impl IntoIterator<Item = Piece<'fd>>) -> io::Result<()> {
        self.place(pieces)?;
        // Child processes do not inherit the mapping; the machine's own copier opts in explicitly.
        self.advise(self.range.clone(), Advice::LinuxDontFork)?;
        // Disable huge pages, so that writing one byte of untouched memory allocates 4 KiB instead of 2 MiB.
        self.advise(self.range.clone(), Advice::LinuxNoHugepage)
    }

    /// Creates the mappings of [`Slot::map`] without calling `madvise`.
    pub(super) fn place<'fd>(&mut self, pieces: impl IntoIterator<Item = Piece<'fd>>) -> io::Result<()> {
        let placement = if self.is_mapped() { MapFlags::FIXED } else { MapFlags::FIXED_NOREPLACE };
        let mut done = 0u64;
        for piece in pieces {
            assert_eq!(piece.bytes.start, done, "pieces cover the slot in order");
            let at = self.range.start + usize_of(piece.bytes.start);
            let len = usize_of(piece.bytes.end - piece.bytes.start);
            assert!(at + len <= self.range.end, "piece beyond its slot");
            let prot = ProtFlags::READ | ProtFlags::WRITE;
            let private = MapFlags::PRIVATE | MapFlags::NORESERVE | placement;
            // In all three cases, `at..at + len` is inside a range that this slot owns (asserted above). FIXED_NOREPLACE
            // replaces nothing; FIXED replaces only what this slot mapped. Rust references never point there: guest memory is
            // only reached through volatile access (`guest_memory`), which tolerates changing content.
            let mapped = match piece.content {
                Content::Shared(fd) => {
                    let flags = MapFlags::SHARED | placement;
                    // SAFETY: the slot owns this address range, and no Rust reference points into it.
                    unsafe { rustix::mm::mmap(at as *mut _, len, prot, flags, fd, piece.bytes.start) }
                }
                Content::Private(fd) => {
                    // SAFETY: the slot owns this address range, and no Rust reference points into it.
                    unsafe { rustix::mm::mmap(at as *mut _, len, prot, private, fd, piece.bytes.start) }
                }
                Content::Zero => {
                    // SAFETY: the slot owns this address range, and no Rust reference points into it.
                    unsafe { rustix::mm::mmap_anonymous(at as *mut _, len, prot, private) }
                }
            };
            self.is_spoiled |= mapped == Err(rustix::io::Errno::EXIST);
            let mapped = mapped?;
            assert_eq!(mapped as usize, at, "the kernel is older than MAP_FIXED_NOREPLACE (Linux 4.17)");
            done = piece.bytes.end;
            self.mapped_end = self.mapped_end.max(at + len);
        }
        assert_eq!(usize_of(done), self.len(), "pieces cover the whole slot");
        Ok(())
    }

    /// Moves ranges within the first `len` bytes of a memfd into huge pages, for all processes that map it. Each range is one
    /// huge page, so that the kernel locks this process's mappings only briefly.
    pub(crate) fn collapse_file(file: BorrowedFd<'_>, len: u64, ranges: &[Range<u64>]) -> io::Result<()> {
        // The kernel needs a mapping that is aligned as the file is, which a slot is.
        let mut slot = Self::reserve(len)?;
        slot.place([Piece { bytes: 0..len, content: Content::Private(file) }])?;

        for bytes in ranges {
            let at = slot.range.start + usize_of(bytes.start);
            let len = usize_of(bytes.end - bytes.start);
            assert!(slot.contains(HostAddress(at), len));

            for _ in 0..COLLAPSE_ATTEMPTS {
                // SAFETY: the slot owns this address range, and the advice changes no content.
                if unsafe { libc::madvise(at as *mut _, len, libc::MADV_COLLAPSE) } == 0 {
                    break;
                }

                // A page that is in use at the moment only keeps its own range from being moved.
                let error = io::Error::last_os_error();
                if error.kind() != io::ErrorKind::WouldBlock {
                    return Err(error);
                }
                std::thread::sleep(COLLAPSE_RETRY_DELAY);
            }
        }
        Ok(())
    }

    /// Replaces part of the slot with a copy-on-write mapping of `file` from `offset` on.
    pub(crate) fn map_file_over(&mut self, bytes: Range<u64>, file: BorrowedFd<'_>, offset: u64) -> io::Result<()> {
        let (at, len) = (self.range.start + usize_of(bytes.start), usize_of(bytes.end - bytes.start));
        assert!(self.is_mapped() && self.contains(HostAddress(at), len));
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED;
        // SAFETY: the slot owns this address range, and no Rust reference points into it.
        unsafe { rustix::mm::mmap(at as *mut _, len, ProtFlags::READ | ProtFlags::WRITE, flags, file, offset) }?;
        self.advise(at..at + len, Advice::LinuxDontFork)?;
        self.advise(at..at + len, Advice::LinuxNoHugepage)
    }

    /// Lets forked processes inherit the `len` bytes at `from`.
    pub(super) fn let_inherit(&self, from: HostAddress, len: usize) -> io::Result<()> {
        assert!(self.contains(from, len));
        self.advise(from.0..from.0 + len, Advice::LinuxDoFork)
    }

    /// Reverts every [`Slot::let_inherit`].
    pub(super) fn let_inherit_nothing(&self) -> io::Result<()> {
        self.advise(self.range.clone(), Advice::LinuxDontFork)
    }

    /// Whether the range lies entirely within the slot.
    pub(super) fn contains(&self, from: HostAddress, len: usize) -> bool {
        self.range.start <= from.0 && from.0.checked_add(len).is_some_and(|end| end <= self.range.end)
    }

    fn advise(&self, bytes: Range<usize>, advice: Advice) -> io::Result<()> {
        // SAFETY: the range is owned and mapped by this slot, and none of the advice values used above changes its content.
        // (Kernels without huge pages reject NOHUGEPAGE, which is harmless.)
        match unsafe { rustix::mm::madvise(bytes.start as *mut _, bytes.len(), advice) } {
            Err(rustix::io::Errno::INVAL) if matches!(advice, Advice::LinuxNoHugepage) => Ok(()),
            result => Ok(result?),
        }
    }

    /// Makes a page inaccessible, so that a test can make a guest's RAM access fail on the host.
    #[cfg(feature = "testing")]
    pub(crate) fn forbid_page(&self, offset: u64) -> io::Result<()> {
        assert!(self.is_mapped() && usize_of(offset) < self.len());
        let at = self.range.start + usize_of(offset);
        // SAFETY: the page is owned and mapped by this slot; losing access makes later access fault, not misbehave.
        Ok(unsafe { rustix::mm::mprotect(at as *mut _, 4096, rustix::mm::MprotectFlags::empty()) }?)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mapped = self.mapped_end - self.range.start;
        if mapped > 0 {
            // SAFETY: only what this slot mapped is unmapped. Everything that can reach it (the VM, `GuestMemory`) owns the
            // slot or is dropped before it: see the field order of `Machine`.
            let unmapped = unsafe { rustix::mm::munmap(self.range.start as *mut _, mapped) };
            assert!(unmapped.is_ok(), "unmapping an owned range cannot fail: {unmapped:?}");
        }
        if !self.is_spoiled {
            FREE.lock().returned.push(self.range.clone());
        }
    }
}

fn usize_of(bytes: u64) -> usize {
    usize::try_from(bytes).expect("64-bit host")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_aligned_for_huge_pages_whatever_their_sizes() {
        let slots = [4096, 3 << 20, 4 << 20].map(|len| Slot::reserve(len).unwrap());
        assert_eq!(slots.each_ref().map(|slot| slot.start().0 % (2 << 20)), [0; 3]);
    }

    #[test]
    fn range_with_a_foreign_mapping_is_left_alone_and_not_reused() {
        let len = 6 << 20;
        let zeros = || [Piece { bytes: 0..len, content: Content::Zero }];
        let mut slot = Slot::reserve(len).unwrap();
        let start = slot.start();
        let at = (start.0 + (2 << 20)) as *mut std::ffi::c_void;
        let flags = MapFlags::PRIVATE | MapFlags::FIXED_NOREPLACE;
        // SAFETY: nothing is mapped there: the range has just been reserved.
        unsafe { rustix::mm::mmap_anonymous(at, 4096, ProtFlags::READ | ProtFlags::WRITE, flags) }.unwrap();
        // SAFETY: mapped above, and not shared with other code.
        unsafe { at.cast::<u8>().write_volatile(7) };
        assert_eq!(slot.map(zeros()).unwrap_err().raw_os_error(), Some(libc::EEXIST));
        drop(slot);
        // SAFETY: still mapped, since the slot leaves foreign mappings alone.
        assert_eq!(unsafe { at.cast::<u8>().read_volatile() }, 7);
        let mut next = Slot::reserve(len).unwrap();
        assert_ne!(next.start(), start, "a spoiled range must not be reused");
        next.map(zeros()).unwrap();
        let good = next.start();
        drop(next);
        assert_eq!(Slot::reserve(len).unwrap().start(), good, "a good range must be reused");
        // SAFETY: this test mapped the page and does not access it again.
        unsafe { rustix::mm::munmap(at, 4096) }.unwrap();
    }
}
