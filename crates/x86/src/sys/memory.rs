//! Raw access to guest memory: RAM regions, and loads and stores.
//!
//! Every [`Place`] is derived from a region in this module, so a guest address can never reach other host memory.

use std::arch::{asm, global_asm};
use std::fmt;
use std::sync::atomic::AtomicU32;

use super::vector::Vector;
use crate::cpu::memory::NotRam;

/// Guest RAM: a few guest-physical ranges, each mapped in this process.
#[derive(Clone)]
pub struct Ram {
    regions: Vec<Region>,
}

#[derive(Clone, Copy, Debug)]
struct Region {
    guest: u64,
    length: u64,
    host: usize,
}

impl fmt::Debug for Ram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.regions).finish()
    }
}

impl Ram {
    /// Creates guest RAM from `(guest-physical address, length, host address)` regions.
    ///
    /// # Safety
    /// From the first [`Cpu::run`](crate::Cpu::run) until the board's last CPU is dropped, each host range must be mapped
    /// read-write and contain only guest memory. Other code must treat it as memory that the guest may write at any time.
    ///
    /// # Panics
    /// If a region is not page-aligned.
    #[must_use]
    pub unsafe fn new(regions: impl IntoIterator<Item = (u64, u64, usize)>) -> Self {
        let regions = regions.into_iter().map(|(guest, length, host)| {
            assert!((guest | length | host as u64) & 0xFFF == 0, "regions must be page-aligned");
            assert!(guest.checked_add(length).is_some() && host.checked_add(length as usize).is_some());
            Region { guest, length, host }
        });
        Self { regions: regions.collect() }
    }

    /// Whether the guest-physical address is memory.
    #[must_use]
    pub fn contains(&self, at: u64) -> bool {
        self.find(at).is_some()
    }

    /// Returns the number of pages up to the end of the last region.
    pub(crate) fn pages(&self) -> u64 {
        self.regions.iter().map(|region| (region.guest + region.length) >> 12).max().unwrap_or(0)
    }

    /// Returns the host location of `size` bytes, which must lie within one page.
    pub(crate) fn place(&self, at: u64, size: u64) -> Result<Place, NotRam> {
        assert!(size <= 4096 - (at & 0xFFF), "the access must lie within one page");
        self.find(at).map(Place).ok_or(NotRam { at })
    }

    fn find(&self, at: u64) -> Option<usize> {
        let region = self.regions.iter().find(|region| at.wrapping_sub(region.guest) < region.length)?;
        Some(region.host + (at - region.guest) as usize)
    }
}

/// A host address that has been checked to be in guest memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place(pub(super) usize);

impl Place {
    /// Reads `SIZE` bytes, zero-extended.
    #[inline(always)]
    pub(crate) fn read<const SIZE: u8>(self) -> u64 {
        let value: u64;
        match SIZE {
            // SAFETY: a `Place` is inside a mapped region of `Ram`. The guest may write it concurrently, which is allowed
            // because the access is a machine instruction, not a Rust read.
            1 => unsafe {
                asm!("movzx {0:e}, byte ptr [{1}]", out(reg) value, in(reg) self.0, options(nostack, preserves_flags, readonly))
            },
            // SAFETY: a `Place` is in mapped guest RAM, and inline assembly tolerates concurrent guest writes.
            2 => unsafe {
                asm!("movzx {0:e}, word ptr [{1}]", out(reg) value, in(reg) self.0, options(nostack, preserves_flags, readonly))
            },
            // SAFETY: a `Place` is in mapped guest RAM, and inline assembly tolerates concurrent guest writes.
            4 => unsafe {
                asm!("mov {0:e}, [{1}]", out(reg) value, in(reg) self.0, options(nostack, preserves_flags, readonly))
            },
            // SAFETY: a `Place` is in mapped guest RAM, and inline assembly tolerates concurrent guest writes.
            _ => unsafe { asm!("mov {0}, [{1}]", out(reg) value, in(reg) self.0, options(nostack, preserves_flags, readonly)) },
        }
        value
    }

    #[inline(always)]
    pub(crate) fn write<const SIZE: u8>(self, value: u64) {
        match SIZE {
            // SAFETY: a `Place` is in writable guest RAM, and inline assembly tolerates concurrent guest accesses.
            1 => unsafe { asm!("mov [{1}], {0}", in(reg_byte) value as u8, in(reg) self.0, options(nostack, preserves_flags)) },
            // SAFETY: a `Place` is in writable guest RAM, and inline assembly tolerates concurrent guest accesses.
            2 => unsafe { asm!("mov [{1}], {0:x}", in(reg) value, in(reg) self.0, options(nostack, preserves_flags)) },
            // SAFETY: a `Place` is in writable guest RAM, and inline assembly tolerates concurrent guest accesses.
            4 => unsafe { asm!("mov [{1}], {0:e}", in(reg) value, in(reg) self.0, options(nostack, preserves_flags)) },
            // SAFETY: a `Place` is in writable guest RAM, and inline assembly tolerates concurrent guest accesses.
            _ => unsafe { asm!("mov [{1}], {0}", in(reg) value, in(reg) self.0, options(nostack, preserves_flags)) },
        }
    }

    #[inline(always)]
    pub(crate) fn read_wide(self) -> [u64; 2] {
        [self.read::<8>(), self.after(8).read::<8>()]
    }

    #[inline(always)]
    pub(crate) fn write_wide(self, value: [u64; 2]) {
        self.write::<8>(value[0]);
        self.after(8).write::<8>(value[1]);
    }

    #[inline(always)]
    pub(crate) fn read_vector(self) -> Vector {
        let value;
        // SAFETY: a `Place` is in mapped guest RAM, and inline assembly tolerates concurrent guest writes.
        unsafe { asm!("movdqu {}, [{}]", out(xmm_reg) value, in(reg) self.0, options(nostack, preserves_flags, readonly)) };
        value
    }

    #[inline(always)]
    pub(crate) fn write_vector(self, value: Vector) {
        // SAFETY: a `Place` is in writable guest RAM, and inline assembly tolerates concurrent guest accesses.
        unsafe { asm!("movdqu [{}], {}", in(reg) self.0, in(xmm_reg) value, options(nostack, preserves_flags)) };
    }

    /// Returns the place `bytes` further on. The range for which the caller obtained `self` must include the new address.
    #[inline(always)]
    fn after(self, bytes: usize) -> Self {
        Self(self.0 + bytes)
    }

    /// Whether `other` is `bytes` further on in the host's memory.
    pub(crate) fn is_followed_by(self, bytes: u64, other: Self) -> bool {
        self.0 + bytes as usize == other.0
    }

    /// Atomically writes `new` if the memory equals `old`. Returns the previous value.
    #[inline(always)]
    pub(crate) fn exchange_if<const SIZE: u8>(self, old: u64, new: u64) -> u64 {
        let mut found = old;
        match SIZE {
            // SAFETY: a `Place` is in writable guest RAM, and the exchange is atomic.
            1 => unsafe {
                asm!("lock cmpxchg [{1}], {0}", in(reg_byte) new as u8, in(reg) self.0, inout("rax") found, options(nostack))
            },
            // SAFETY: a `Place` is in writable guest RAM, and the exchange is atomic.
            2 => unsafe {
                asm!("lock cmpxchg [{1}], {0:x}", in(reg) new, in(reg) self.0, inout("rax") found, options(nostack))
            },
            // SAFETY: a `Place` is in writable guest RAM, and the exchange is atomic.
            4 => unsafe {
                asm!("lock cmpxchg [{1}], {0:e}", in(reg) new, in(reg) self.0, inout("rax") found, options(nostack))
            },
            // SAFETY: a `Place` is in writable guest RAM, and the exchange is atomic.
            _ => unsafe { asm!("lock cmpxchg [{1}], {0}", in(reg) new, in(reg) self.0, inout("rax") found, options(nostack)) },
        }
        let mask = u64::MAX >> (64 - 8 * u32::from(SIZE));
        found & mask
    }

    /// Atomic compare-and-exchange of 16 aligned bytes. Returns the previous value.
    pub(crate) fn exchange_if_wide(self, old: [u64; 2], new: [u64; 2]) -> [u64; 2] {
        assert!(self.0 & 15 == 0, "the caller has checked the alignment");
        let (mut low, mut high) = (old[0], old[1]);
        // CMPXCHG16B needs an operand in RBX, which LLVM reserves, so swap the operand into RBX and back out.
        // SAFETY: a `Place` is in writable guest RAM, and the exchange is atomic.
        unsafe {
            asm!("xchg {low}, rbx", "lock cmpxchg16b [{at}]", "mov rbx, {low}",
                low = inout(reg) new[0] => _, at = in(reg) self.0, in("rcx") new[1],
                inout("rax") low, inout("rdx") high, options(nostack));
        }
        [low, high]
    }

    /// Copies `count` elements of `SIZE` bytes in ascending order, like `rep movs`. Both places must cover the whole range.
    pub(crate) fn copy_to<const SIZE: u8>(self, to: Self, count: usize) {
        match SIZE {
            // SAFETY: both ranges are in mapped guest RAM, and inline assembly tolerates concurrent guest accesses.
            1 => unsafe {
                asm!("rep movsb", inout("rcx") count => _, inout("rsi") self.0 => _, inout("rdi") to.0 => _, options(nostack, preserves_flags))
            },
            // SAFETY: both ranges are in mapped guest RAM, and inline assembly tolerates concurrent guest accesses.
            2 => unsafe {
                asm!("rep movsw", inout("rcx") count => _, inout("rsi") self.0 => _, inout("rdi") to.0 => _, options(nostack, preserves_flags))
            },
            // SAFETY: both ranges are in mapped guest RAM, and inline assembly tolerates concurrent guest accesses.
            4 => unsafe {
                asm!("rep movsd", inout("rcx") count => _, inout("rsi") self.0 => _, inout("rdi") to.0 => _, options(nostack, preserves_flags))
            },
            // SAFETY: both ranges are in mapped guest RAM, and inline assembly tolerates concurrent guest accesses.
            _ => unsafe {
                asm!("rep movsq", inout("rcx") count => _, inout("rsi") self.0 => _, inout("rdi") to.0 => _, options(nostack, preserves_flags))
            },
        }
    }

    /// Writes `value` to `count` consecutive elements of `SIZE` bytes each, like `rep stos`.
    pub(crate) fn fill<const SIZE: u8>(self, value: u64, count: usize) {
        match SIZE {
            // SAFETY: the range is in writable guest RAM, and inline assembly tolerates concurrent guest accesses.
            1 => unsafe {
                asm!("rep stosb", inout("rcx") count => _, inout("rdi") self.0 => _, in("rax") value, options(nostack, preserves_flags))
            },
            // SAFETY: the range is in writable guest RAM, and inline assembly tolerates concurrent guest accesses.
            2 => unsafe {
                asm!("rep stosw", inout("rcx") count => _, inout("rdi") self.0 => _, in("rax") value, options(nostack, preserves_flags))
            },
            // SAFETY: the range is in writable guest RAM, and inline assembly tolerates concurrent guest accesses.
            4 => unsafe {
                asm!("rep stosd", inout("rcx") count => _, inout("rdi") self.0 => _, in("rax") value, options(nostack, preserves_flags))
            },
            // SAFETY: the range is in writable guest RAM, and inline assembly tolerates concurrent guest accesses.
            _ => unsafe {
                asm!("rep stosq", inout("rcx") count => _, inout("rdi") self.0 => _, in("rax") value, options(nostack, preserves_flags))
            },
        }
    }

    /// Reads into a buffer. The place must cover the whole range.
    pub(crate) fn read_bytes(self, into: &mut [u8]) {
        let (words, rest) = into.as_chunks_mut::<8>();
        let whole = 8 * words.len();
        for (index, word) in words.iter_mut().enumerate() {
            *word = self.after(8 * index).read::<8>().to_le_bytes();
        }
        for (index, byte) in rest.iter_mut().enumerate() {
            *byte = self.after(whole + index).read::<1>() as u8;
        }
    }

    /// Whether the memory `offset` bytes further on equals `words`. The place must cover the whole range.
    pub(crate) fn has_words(self, offset: usize, words: &[u64]) -> bool {
        words.iter().enumerate().all(|(index, word)| self.after(offset + 8 * index).read::<8>() == *word)
    }

    pub(crate) fn write_bytes(self, bytes: &[u8]) {
        for (index, byte) in bytes.iter().enumerate() {
            self.after(index).write::<1>(u64::from(*byte));
        }
    }

    /// Faults the page in. This is the interpreter's only access that blocks on a page that has not arrived. Returns early if
    /// any bit of `wanted` is set in `bits`.
    pub(crate) fn touch(self, write: bool, bits: &AtomicU32, wanted: u32) -> Result<(), Wait> {
        let outcome: u64;
        // SAFETY: the routine only reads `bits` and reads or rewrites one byte of mapped guest RAM. It follows the C calling
        // convention.
        unsafe {
            asm!("call {touch}", touch = sym farfork_x86_touch, in("rdi") self.0, in("rsi") u64::from(write),
                in("rdx") bits.as_ptr(), in("rcx") u64::from(wanted), lateout("rax") outcome, clobber_abi("C"));
        }
        match outcome {
            0 => Ok(()),
            1 => Err(Wait::Kicked),
            _ => Err(Wait::Lost),
        }
    }
}

/// Reason why a wait for a guest page ended before the page arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The CPU was kicked. The page is touched again when the CPU resumes.
    Kicked,
    /// The page is permanently unavailable.
    Lost,
}

unsafe extern "C" {
    fn farfork_x86_touch();
    static farfork_x86_touch_end: u8;
    static farfork_x86_touch_kicked: u8;
    static farfork_x86_touch_lost: u8;
}

// Reads the byte, or rewrites it unchanged. If a signal arrives while the access blocks, RIP is between `farfork_x86_touch` and
// its `_end` label, and `leave_wait` redirects it to `_kicked` or `_lost`. An earlier signal is either redirected too, or has
// already set the bit that the first instruction tests.
global_asm!(
    ".text",
    ".globl farfork_x86_touch",
    "farfork_x86_touch:",
    "test dword ptr [rdx], ecx",
    "jnz farfork_x86_touch_kicked",
    "test rsi, rsi",
    "jnz 2f",
    "mov al, byte ptr [rdi]",
    "xor eax, eax",
    "ret",
    "2:",
    "lock or byte ptr [rdi], 0",
    ".globl farfork_x86_touch_end",
    "farfork_x86_touch_end:",
    "xor eax, eax",
    "ret",
    ".globl farfork_x86_touch_kicked",
    "farfork_x86_touch_kicked:",
    "mov eax, 1",
    "ret",
    ".globl farfork_x86_touch_lost",
    "farfork_x86_touch_lost:",
    "mov eax, 2",
    "ret",
);

/// Aborts a wait for a guest page, so that the access is not retried. Call this from the handlers of the kick signal and of
/// SIGBUS. Returns whether the thread was waiting for a page.
///
/// # Safety
/// `context` is the third argument of a handler that was installed with `SA_SIGINFO`.
pub unsafe fn leave_wait(signal: libc::c_int, context: *mut libc::c_void) -> bool {
    let context = context.cast::<libc::ucontext_t>();
    // SAFETY: the caller guarantees that the kernel created the context, and nothing else accesses it.
    let registers = unsafe { &mut (*context).uc_mcontext.gregs };
    let rip = &mut registers[libc::REG_RIP as usize];
    let (start, end) = (farfork_x86_touch as *const () as usize, &raw const farfork_x86_touch_end as usize);
    let waits = (start..end).contains(&(*rip as usize));
    if waits {
        let target =
            if signal == libc::SIGBUS { &raw const farfork_x86_touch_lost } else { &raw const farfork_x86_touch_kicked };
        *rip = target as i64;
    }
    waits
}

/// Returns freed heap memory to the kernel.
pub(crate) fn release_memory() {
    // SAFETY: `malloc_trim` has no preconditions and does not affect live allocations.
    unsafe { libc::malloc_trim(0) };
}
