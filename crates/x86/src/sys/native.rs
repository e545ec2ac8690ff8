//! Executable memory for translated code, the tables that the code reads, and the switch between Rust and that code.
//!
//! No address is both writable and executable: the private code is mapped twice. Only a [`Unit`], which only the translator
//! makes, can be installed. The translator guarantees that its code accesses nothing but the workspace, the attention bits, and
//! guest memory that it has found in the TLB (`translator/check.rs` tests that).

use std::arch::asm;
use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::os::fd::AsRawFd;
use std::ptr;
use std::sync::Arc;

use super::alu::Flags;
use super::float::Fx;
use super::memory::Place;
use super::regs::{Reg, Regs};
use super::workspace::Workspace;
use crate::board::Attention;
use crate::layout::{
    self, CODE, IndirectBranch, JUMP_BITS, JUMP_MULTIPLIER, Link, Mode, PRIVATE_CODE_LEN, Position, SHARED_CODE_LEN, SLOTS,
    Slot, Stop, WORKSPACE_LEN, context,
};
use crate::translator::{self, PAGE_LEN, Unit};

/// The code at position 0, which empty links and empty entries of the tables lead to. A call has lowered RSP by 8.
const EXIT_STUB: [u8; 12] = [
    0x48,
    0x83,
    0xC4,
    0x08, // add rsp, 8
    0x48,
    0x83,
    0xE4,
    0xF0, // and rsp, -16
    0xFF,
    0x64,
    0x24,
    context::EXIT as u8, // jmp [rsp + EXIT]
];
/// Units start at multiples of a cache line.
pub(crate) const UNIT_ALIGNMENT: usize = 64;

/// The vector registers that translated code may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Vectors {
    None,
    Sse,
    Avx,
}

/// The guest's state that translated code reads and writes.
pub(crate) struct Guest<'a> {
    pub(crate) mode: Mode,
    pub(crate) vectors: Vectors,
    pub(crate) regs: &'a mut Regs,
    pub(crate) fx: &'a mut Fx,
    pub(crate) flags: &'a mut Flags,
    pub(crate) rflags: &'a mut u64,
    pub(crate) kernel_gs: &'a mut u64,
    pub(crate) budget: &'a mut i32,
}

/// The point at which translated code starts to run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Start {
    /// An entry of a unit, and the linear address that it is expected to have.
    Entry(Position, u64),
    /// The continuation of the last miss, and the location of all the bytes that it covers.
    Resume(Position, Place),
}

/// The pointers that the switch needs again when the code exits.
#[repr(C)]
struct Arguments {
    regs: *mut Regs,
    fx: *mut Fx,
    vectors: u64,
}

/// One CPU's translated code.
#[derive(Debug)]
pub(crate) struct NativeCode {
    workspace: Arc<Workspace>,
    /// Host address of the writable mapping of the private code.
    writable: usize,
    /// Bytes of private code in use. It is zero until the tables have been prepared.
    used: usize,
    /// Bytes of shared code that are mapped.
    shared_len: usize,
    /// Kept alive because the contexts point to it.
    attention: Arc<Attention>,
}

impl NativeCode {
    /// Maps the private code into a workspace that has none.
    ///
    /// # Errors
    /// If the host forbids executable memory, or has too little memory.
    pub(crate) fn new(workspace: Arc<Workspace>, attention: Arc<Attention>) -> io::Result<Self> {
        let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        let both = libc::PROT_READ | libc::PROT_WRITE;
        let executable = workspace.at::<libc::c_void>(CODE);

        // The executable mapping comes first, since some policies forbid making writable memory executable, but not the reverse.
        // SAFETY: this replaces a part of the workspace that is reserved for it.
        let mapped = unsafe {
            libc::mmap(executable, PRIVATE_CODE_LEN, libc::PROT_READ | libc::PROT_EXEC, flags | libc::MAP_FIXED, -1, 0)
        };
        check_mapping(mapped)?;

        // SAFETY: with an old length of zero, this maps the same memory again at an address that the kernel chooses.
        let writable = check_mapping(unsafe { libc::mremap(executable, 0, PRIVATE_CODE_LEN, libc::MREMAP_MAYMOVE) })?;
        let code = Self { workspace, writable: writable.expose_provenance(), used: 0, shared_len: 0, attention };
        // SAFETY: the range is the second mapping, which nothing uses yet.
        if unsafe { libc::mprotect(writable, PRIVATE_CODE_LEN, both) } != 0 {
            return Err(io::Error::last_os_error());
        }

        for mapping in [executable, writable] {
            // SAFETY: the advice changes no content. If it fails, a branch's copier inherits a mapping that it never uses.
            unsafe { libc::madvise(mapping, PRIVATE_CODE_LEN, libc::MADV_DONTFORK) };
        }
        assert!(code.base() >> 33 != 0, "a host address must differ from the other words of `Stop`");
        Ok(code)
    }

    /// Maps `len` bytes of a file as the shared code. The caller must [clear](Self::clear) the tables first.
    ///
    /// # Safety
    /// The bytes are units that were translated for these positions, and never change.
    pub(super) unsafe fn map_shared(&mut self, file: &File, offset: usize, len: usize) -> io::Result<()> {
        assert!(len <= SHARED_CODE_LEN && self.used == 0);
        self.shared_len = 0;
        if len == 0 {
            return Ok(());
        }

        let start = self.workspace.at(CODE + PRIVATE_CODE_LEN);
        let protection = libc::PROT_READ | libc::PROT_EXEC;
        let flags = libc::MAP_PRIVATE | libc::MAP_FIXED;
        // SAFETY: this replaces a part of the workspace that is reserved for it, and no table leads there.
        check_mapping(unsafe { libc::mmap(start, len, protection, flags, file.as_raw_fd(), offset as libc::off_t) })?;
        self.shared_len = len;
        Ok(())
    }

    /// Maps the start of the shared code now, which is cheaper than a page fault for each.
    pub(crate) fn populate_shared(&self) {
        let len = self.shared_len.min(super::shared::POPULATED_LEN);
        // SAFETY: the advice changes no content. The pages are still mapped on demand if it fails.
        unsafe { libc::madvise(self.workspace.at(CODE + PRIVATE_CODE_LEN), len, libc::MADV_POPULATE_READ) };
    }

    fn base(&self) -> u64 {
        self.workspace.at::<u8>(CODE).addr() as u64
    }

    /// Returns the host address of a position that has code.
    #[inline(always)]
    fn address_of(&self, position: Position) -> u64 {
        let offset = position.0 as usize;
        assert!(offset < self.used || offset.wrapping_sub(PRIVATE_CODE_LEN) < self.shared_len, "no code at {position:?}");
        self.base() + offset as u64
    }

    #[inline(always)]
    fn write<T>(&mut self, offset: usize, value: T) {
        assert!(offset + size_of::<T>() <= CODE);
        // SAFETY: the offset is within the workspace's data, and callers pass the aligned offsets of `layout`.
        unsafe { self.workspace.at::<T>(offset).write(value) };
    }

    #[inline(always)]
    fn read<T: From<u8>>(&self, offset: usize) -> T {
        assert!(offset + size_of::<T>() <= CODE);
        // SAFETY: the offset is within the workspace's data, and callers read integers at the aligned offsets of `layout`.
        unsafe { self.workspace.at::<T>(offset).read() }
    }

    /// Writes the exit stub and the constants of the contexts, unless that has been done. This must precede any other use.
    pub(crate) fn prepare(&mut self) {
        if self.used != 0 {
            return;
        }
        self.copy(0, &EXIT_STUB);

        for mode in Mode::ALL {
            let start = layout::context_of(mode);
            self.write(start + context::CODE_BASE as usize, self.base());
            self.write(start + context::ATTENTION as usize, self.attention.word().as_ptr().expose_provenance());
        }
    }

    fn copy(&mut self, offset: usize, code: &[u8]) {
        assert!(offset + code.len() <= PRIVATE_CODE_LEN);
        let start = ptr::with_exposed_provenance_mut::<u8>(self.writable + offset);
        // SAFETY: the range is within the writable mapping, and no translated code runs while `self` is borrowed.
        unsafe { start.copy_from_nonoverlapping(code.as_ptr(), code.len()) };
        self.used = (offset + code.len()).next_multiple_of(UNIT_ALIGNMENT);
    }

    /// Returns the position for which the next unit must be translated.
    pub(crate) fn next_position(&mut self) -> Position {
        self.prepare();
        Position(self.used as u32)
    }

    /// Returns the number of bytes of private code.
    pub(crate) fn len(&self) -> usize {
        self.used
    }

    /// Appends a unit, which must fit.
    pub(crate) fn install(&mut self, unit: &Unit) {
        assert_eq!(unit.position(), self.next_position(), "a unit runs only where it was translated for");
        self.copy(self.used, unit.code());
    }

    /// Links a direct branch, as it has identified itself in a [`Stop`], to an entry of its mode. A cell must be
    /// linked before its unit first runs.
    pub(crate) fn link(&mut self, link: Link, entry: Position) {
        let target = self.address_of(entry);
        match link {
            Link::Cell(cell) => self.write(cell.offset(), target),
            Link::BranchBefore(end) => {
                assert!((4..=self.used).contains(&(end.0 as usize)), "only private code is patched");
                let displacement = ptr::with_exposed_provenance_mut::<u32>(self.writable + end.0 as usize - 4);
                // SAFETY: the bytes are within the writable mapping, and no translated code runs while `self` is borrowed.
                unsafe { displacement.write_unaligned(entry.0.wrapping_sub(end.0)) };
            }
        }
    }

    /// Makes indirect branches to `target` try an entry of this mode.
    pub(crate) fn set_jump(&mut self, mode: Mode, target: u64, entry: Position) {
        let offset = (self.address_of(entry) - self.base()) as u32;
        self.write(layout::context_of(mode) + context::JUMP_TABLE as usize + 4 * layout::jump_hash(target), offset);
    }

    /// Makes a shared lookup continue at an entry of its own page, whenever it fails as it has now.
    pub(crate) fn set_fallback(&mut self, mode: Mode, failure: Stop, entry: Position) {
        let largest_offset = match failure {
            Stop::Miss(miss) => 0x1000 - i32::from(miss.span),
            _ => -1,
        };
        let after_check = (self.address_of(entry) - self.base()) as u32 + translator::entry_check_len();

        let word = failure.to_bits();
        let offset = layout::context_of(mode) + context::FALLBACK_TABLE as usize + 16 * layout::fallback_hash(word);
        self.write(offset, word);
        self.write(offset + 8, after_check);
        self.write(offset + 12, largest_offset);
    }

    #[inline(always)]
    pub(crate) fn slot(&self, slot: Slot) -> u64 {
        self.read(slot.offset())
    }

    #[inline(always)]
    pub(crate) fn set_slot(&mut self, slot: Slot, address: u64) {
        if self.slot(slot) != address {
            self.write(slot.offset(), [address, 0]);
        }
    }

    /// Sets whether the instructions that end in the next page may run. A new address for the slot resets this.
    pub(crate) fn set_next_page_confirmed(&mut self, slot: Slot, is_confirmed: bool) {
        self.write(slot.offset() + 8, u64::from(is_confirmed));
    }

    /// Copies the two parts of an operand that crosses a page boundary into one place, with the same alignment.
    pub(crate) fn join(&mut self, mode: Mode, parts: [(Place, u64); 2]) -> Place {
        let [(first, first_len), (second, second_len)] = parts;
        assert!(first_len + second_len <= context::JOINED_LEN as u64 - 64);

        let start = layout::context_of(mode) + context::JOINED as usize + first.0 % 64;
        let joined = Place(self.workspace.at::<u8>(start).expose_provenance());
        first.copy_to::<1>(joined, first_len as usize);
        second.copy_to::<1>(Place(joined.0 + first_len as usize), second_len as usize);
        joined
    }

    /// Returns the indirect branch that code of this mode has executed last.
    pub(crate) fn last_branch(&self, mode: Mode) -> IndirectBranch {
        IndirectBranch::from_bits(self.read(layout::context_of(mode) + context::BRANCH as usize))
    }

    /// Removes all private code and all links, and frees their memory. The caller must discard every [`Position`].
    pub(crate) fn clear(&mut self) {
        if self.used == 0 {
            return;
        }

        for mode in Mode::ALL {
            let start = layout::context_of(mode);
            // SAFETY: this type owns the jump, return and fallback tables, and makes no references to them.
            unsafe { self.workspace.release(start + context::JUMP_TABLE as usize..start + context::END as usize) };
        }
        // SAFETY: this type owns the slots, the cells and the code, and makes no references to them.
        unsafe { self.workspace.release(SLOTS..WORKSPACE_LEN) };

        // Shared memory keeps its pages when they are unmapped. If this fails, they are only overwritten later.
        let len = self.used.next_multiple_of(0x1000);
        // SAFETY: the range is within the writable mapping, and no table leads there any more.
        unsafe { libc::madvise(ptr::with_exposed_provenance_mut(self.writable), len, libc::MADV_REMOVE) };
        self.used = 0;
    }

    /// Runs translated code of the guest's mode until it exits. Returns the reason, and the linear address that goes with it.
    #[inline(always)]
    pub(crate) fn run(&mut self, start: Start, guest: Guest<'_>) -> (Stop, u64) {
        let (position, argument) = match start {
            Start::Entry(position, address) => (position, address),
            Start::Resume(position, place) => (position, place.0 as u64),
        };
        let target = self.address_of(position);
        let base = layout::context_of(guest.mode);
        let field = |offset: i32| base + offset as usize;
        let spilled = [9, 10, 11].map(|number| (Reg::general(number), field(context::SPILLED + 8 * (i32::from(number) - 9))));

        for (reg, offset) in spilled {
            self.write(offset, guest.regs.get::<8>(reg));
        }
        self.write(field(context::FS), guest.regs.get::<8>(Reg::FS));
        self.write(field(context::GS), guest.regs.get::<8>(Reg::GS));
        self.write(field(context::KERNEL_GS), *guest.kernel_gs);
        self.write(field(context::RFLAGS), *guest.rflags);
        self.write(field(context::FLAGS), guest.flags.0);
        self.write(field(context::BUDGET), *guest.budget);

        let arguments = Arguments { regs: guest.regs, fx: guest.fx, vectors: guest.vectors as u64 };
        // SAFETY: the target is in a unit, the contexts were prepared before any unit was used, and the pointers are valid.
        let (word, address) = unsafe { switch(self.workspace.at(base), target, argument, &arguments) };

        for (reg, offset) in spilled {
            guest.regs.set::<8>(reg, self.read(offset));
        }
        guest.regs.set::<8>(Reg::GS, self.read(field(context::GS)));
        *guest.kernel_gs = self.read(field(context::KERNEL_GS));
        *guest.rflags = self.read(field(context::RFLAGS));
        *guest.flags = Flags(self.read::<u16>(field(context::FLAGS)).into());
        *guest.budget = self.read(field(context::BUDGET));
        (Stop::from_bits(word), address)
    }
}

impl Drop for NativeCode {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped this range, and only this type uses it.
        unsafe { libc::munmap(ptr::with_exposed_provenance_mut(self.writable), PRIVATE_CODE_LEN) };
    }
}

/// Checks that this process may map private translated code, and shared code from a file like `shared`.
///
/// # Errors
/// If a policy of the host forbids it, such as SELinux without `execmem`.
pub fn check_executable_memory(shared: &File) -> io::Result<()> {
    let mut code = NativeCode::new(Arc::new(Workspace::new()), Arc::new(Attention::new()))?;
    // SAFETY: the code is dropped before anything can run it.
    unsafe { code.map_shared(shared, 0, PAGE_LEN) }
}

fn check_mapping(start: *mut libc::c_void) -> io::Result<*mut libc::c_void> {
    if start == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(start) }
}

/// Loads the guest's registers, jumps to `target` with `argument` in RSI, and stores them again when the code exits. Returns RAX
/// and RSI at the exit.
///
/// Both directions are jumps. A call and a return would shift the host's return predictor, which holds the guest's calls.
///
/// # Safety
/// `target` is translated code for this context, and the pointers in `arguments` are valid for writing.
#[inline(always)]
unsafe fn switch(context: *mut u8, target: u64, argument: u64, arguments: &Arguments) -> (u64, u64) {
    let word: u64;
    let address: u64;
    // SAFETY: every register is restored or declared as clobbered, and translated code leaves DF, MXCSR's control bits and the
    // x87 state unchanged. While it runs, signal handlers use the stack below the context. AVX is used only if the guest has it,
    // which requires that the host has it.
    unsafe {
        asm!(
            "push rbx",
            "push rbp",
            "mov [rdi + {host_stack}], rsp",
            "mov rsp, rdi",
            "mov [rsp + {host_arguments}], rdx",
            "lea rcx, [rip + 3f]",
            "mov [rsp + {exit}], rcx",

            "cmp qword ptr [rdx + {vectors}], {no_vectors}",
            "je 2f",
            "mov rcx, [rdx + {fx}]",
            ".irp n, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15",
            "movaps xmm\\n, [rcx + {low} + 16 * \\n]",
            ".endr",
            // Upper halves that are zero stay unused, since SSE instructions are slower while they are in use.
            "cmp byte ptr [rcx + {has_high}], 0",
            "je 2f",
            ".irp n, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15",
            "vinsertf128 ymm\\n, ymm\\n, [rcx + {high} + 16 * \\n], 1",
            ".endr",

            // The guest's RAX, RSP and RSI are in R10, R11 and R9: see `translator/homes.rs`.
            "2:",
            "mov rdi, [rdx + {regs}]",
            "mov r10, [rdi]",
            "mov rcx, [rdi + 8]",
            "mov rdx, [rdi + 16]",
            "mov rbx, [rdi + 24]",
            "mov r11, [rdi + 32]",
            "mov rbp, [rdi + 40]",
            "mov r9, [rdi + 48]",
            ".irp n, 8,12,13,14,15",
            "mov r\\n, [rdi + 8 * \\n]",
            ".endr",
            "mov rdi, [rdi + 56]",
            "jmp rax",

            // A return that the return table has misled tries the jump table. Only then is RAX a host address.
            "3:",
            "mov [rsp + {exit_word}], rax",
            "sar rax, 33",
            "test rax, rax",
            "jl 7f",
            "je 6f",
            "btr dword ptr [rsp + {branch}], {retry_bit}",
            "jnc 6f",
            "imul eax, esi, {jump_multiplier}",
            "shr eax, 32 - {jump_bits}",
            "mov eax, [rsp + 4 * rax + {jump_table}]",
            "add rax, [rsp + {code_base}]",
            "jmp rax",

            // A lookup that has a fallback goes there, unless it is an ordinary miss.
            "7:",
            "mov [rsp + {exit_address}], rsi",
            "imul eax, dword ptr [rsp + {exit_word}], {jump_multiplier}",
            "shr eax, 32 - {fallback_bits}",
            "shl eax, 4",
            "and esi, 0xFFF",
            "cmp esi, [rsp + rax + {fallback_table} + 12]",
            "jle 8f",
            "mov rsi, [rsp + {exit_word}]",
            "cmp rsi, [rsp + rax + {fallback_table}]",
            "jne 8f",
            "mov eax, [rsp + rax + {fallback_table} + 8]",
            "add rax, [rsp + {code_base}]",
            "jmp rax",
            "8:",
            "mov rsi, [rsp + {exit_address}]",

            "6:",
            "mov rax, [rsp + {host_arguments}]",
            "mov rax, [rax + {regs}]",
            "mov [rax], r10",
            "mov [rax + 8], rcx",
            "mov [rax + 16], rdx",
            "mov [rax + 24], rbx",
            "mov [rax + 32], r11",
            "mov [rax + 40], rbp",
            "mov [rax + 48], r9",
            "mov [rax + 56], rdi",
            ".irp n, 8,12,13,14,15",
            "mov [rax + 8 * \\n], r\\n",
            ".endr",

            "mov rdx, [rsp + {host_arguments}]",
            "cmp qword ptr [rdx + {vectors}], {sse}",
            "jb 5f",
            "mov rcx, [rdx + {fx}]",
            "ja 4f",
            ".irp n, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15",
            "movaps [rcx + {low} + 16 * \\n], xmm\\n",
            ".endr",
            "jmp 5f",

            "4:",
            ".irp n, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15",
            "vmovaps [rcx + {low} + 16 * \\n], xmm\\n",
            "vextractf128 [rcx + {high} + 16 * \\n], ymm\\n, 1",
            ".endr",
            ".irp n, 2,4,6,8,10,12,14",
            "vpor ymm0, ymm0, ymm\\n",
            ".endr",
            ".irp n, 3,5,7,9,11,13,15",
            "vpor ymm1, ymm1, ymm\\n",
            ".endr",
            "vpor ymm0, ymm0, ymm1",
            "vextractf128 xmm0, ymm0, 1",
            "vptest xmm0, xmm0",
            "setnz byte ptr [rcx + {has_high}]",
            "vzeroupper",

            "5:",
            "mov rax, [rsp + {exit_word}]",
            "mov rsp, [rsp + {host_stack}]",
            "pop rbp",
            "pop rbx",
            host_stack = const context::HOST_STACK,
            host_arguments = const context::HOST_ARGUMENTS,
            exit = const context::EXIT,
            branch = const context::BRANCH,
            retry_bit = const IndirectBranch::RETRY_BIT,
            jump_multiplier = const JUMP_MULTIPLIER.cast_signed(),
            jump_bits = const JUMP_BITS,
            jump_table = const context::JUMP_TABLE,
            code_base = const context::CODE_BASE,
            exit_address = const context::EXIT_ADDRESS,
            fallback_bits = const layout::FALLBACK_BITS,
            fallback_table = const context::FALLBACK_TABLE,
            exit_word = const context::EXIT_WORD,
            regs = const offset_of!(Arguments, regs),
            fx = const offset_of!(Arguments, fx),
            vectors = const offset_of!(Arguments, vectors),
            no_vectors = const Vectors::None as u8,
            sse = const Vectors::Sse as u8,
            low = const Fx::LOW_HALVES_AT,
            high = const Fx::HIGH_HALVES_AT,
            has_high = const Fx::HAS_HIGH_HALVES_AT,
            inout("rax") target => word,
            inout("rsi") argument => address,
            inout("rdi") context => _,
            inout("rdx") ptr::from_ref(arguments) => _,
            out("r12") _,
            out("r13") _,
            out("r14") _,
            out("r15") _,
            clobber_abi("C"),
        );
    }
    (word, address)
}
