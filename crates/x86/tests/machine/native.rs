//! Runs test cases on the host CPU. A child process executes each case between two signals and reports the resulting registers
//! and memory.
//!
//! A case is entered by returning from a signal handler. A trailing breakpoint, the trap flag or a fault runs the handler
//! again, which records the outcome and returns into the next case. The child runs nothing else in between.

use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

/// Number of cases per batch.
pub(crate) const BATCH: usize = 128;
/// Two pages of code, followed by unmapped memory.
pub(crate) const CODE: u64 = 0x10_0000;
/// Data pages, in order: two writable, one read-only, one absent, one writable. The surrounding memory is unmapped.
pub(crate) const DATA: u64 = 0x20_0000;
pub(crate) const WRITABLE: [u64; 3] = [DATA, DATA + 0x1000, DATA + 0x4000];
pub(crate) const READABLE: u64 = DATA + 0x2000;
pub(crate) const ABSENT: u64 = DATA + 0x3000;
/// FS and GS bases, the same as in the interpreter.
pub(crate) const FS: u64 = DATA + 0x800;
pub(crate) const GS: u64 = DATA + 0x4123;

/// Maximum size of a test case's code in bytes, enough for a few instructions.
pub(crate) const CODE_BYTES: usize = 256;

pub(crate) type Page = [u8; 4096];

/// A test case: the initial register values and the code to execute at RIP.
#[derive(Clone, Debug)]
#[repr(C)]
pub(crate) struct Case {
    /// General-purpose registers, in encoding order.
    pub(crate) general: [u64; 16],
    pub(crate) rip: u64,
    pub(crate) rflags: u64,
    pub(crate) code: [u8; CODE_BYTES],
    /// Whether this is a REP instruction, which traps after each iteration.
    pub(crate) repeats: bool,
    /// Whether to stop the case with the trap flag (TF), for example because a branch would skip a breakpoint placed after the
    /// instruction. TF is slow under hypervisors.
    pub(crate) traps: bool,
    pub(crate) fx: [u8; 512],
    /// The upper halves of the YMM registers, if the host has them.
    pub(crate) ymm_high: [u8; 256],
}

/// State after a case has run.
#[derive(Clone, Debug)]
#[repr(C)]
pub(crate) struct Outcome {
    pub(crate) general: [u64; 16],
    pub(crate) rip: u64,
    pub(crate) rflags: u64,
    pub(crate) vector: u64,
    pub(crate) error_code: u64,
    pub(crate) cr2: u64,
    pub(crate) fx: [u8; 512],
    /// The upper halves of the YMM registers, if the host has them.
    pub(crate) ymm_high: [u8; 256],
    pub(crate) memory: [Page; 3],
}

/// Memory shared between parent and child.
#[repr(C, align(4096))]
struct Shared {
    code: [Page; 2],
    memory: [Page; 3],
    readable: Page,
    cases: [Case; BATCH],
    outcomes: [Outcome; BATCH],
    count: usize,
    /// Index of the running case, or `usize::MAX` before the first.
    current: usize,
    /// The child's own registers, saved while cases run.
    registers: [i64; 23],
    fx: [u8; 512],
    signal_stack: [u8; 1 << 17],
}

/// Handle to the child process.
pub(crate) struct Native {
    shared: *mut Shared,
    child: libc::pid_t,
}

/// The shared memory. Set only in the child.
static SHARED: AtomicPtr<Shared> = AtomicPtr::new(ptr::null_mut());

impl Native {
    /// Starts the child process, and fills its read-only data page with `readable`.
    pub(crate) fn new(readable: &Page) -> Self {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
        // SAFETY: the kernel chooses the address of this new mapping, so no existing memory is replaced.
        let shared = unsafe { libc::mmap(ptr::null_mut(), size_of::<Shared>(), protection, flags, -1, 0) };
        assert_ne!(shared, libc::MAP_FAILED);
        let shared = shared.cast::<Shared>();
        // SAFETY: `shared` points to the new, zeroed mapping, which is a valid `Shared`. No child process exists yet.
        unsafe { (*shared).readable = *readable };
        // SAFETY: the child makes system calls only, and never returns.
        let child = unsafe { libc::fork() };
        assert!(child >= 0, "fork");
        if child == 0 {
            serve(shared);
        }
        let native = Self { shared, child };
        native.wait();
        native
    }

    /// Runs a batch of cases, each starting with `memory` in its writable pages.
    pub(crate) fn run(&mut self, memory: &[Page; 3], cases: &[Case]) -> &[Outcome] {
        // SAFETY: the child is stopped, and does not access the memory until it is continued.
        let shared = unsafe { &mut *self.shared };
        shared.memory = *memory;
        shared.cases[..cases.len()].clone_from_slice(cases);
        (shared.count, shared.current) = (cases.len(), usize::MAX);
        // SAFETY: `kill` accesses no memory, and the PID is that of this process's child.
        unsafe { libc::kill(self.child, libc::SIGCONT) };
        self.wait();
        // SAFETY: the child has stopped itself again.
        let shared = unsafe { &*self.shared };
        &shared.outcomes[..cases.len()]
    }

    /// Waits until the child has stopped itself.
    fn wait(&self) {
        let mut status = 0;
        // SAFETY: the PID is that of this process's child, and `status` is valid for writing.
        let waited = unsafe { libc::waitpid(self.child, &raw mut status, libc::WUNTRACED) };
        // SAFETY: the child has stopped or exited, so it does not write to the shared memory.
        let shared = unsafe { &*self.shared };
        let case = shared.cases.get(shared.current);
        assert!(waited == self.child && libc::WIFSTOPPED(status), "the child ended with {status:#x} in {case:x?}");
    }
}

impl Drop for Native {
    fn drop(&mut self) {
        // SAFETY: `kill` accesses no memory, and the PID is that of this process's child.
        unsafe { libc::kill(self.child, libc::SIGKILL) };
        // SAFETY: the PID is that of this process's child, and `waitpid` accepts a null status pointer.
        unsafe { libc::waitpid(self.child, ptr::null_mut(), 0) };
        // SAFETY: mapped in `new`, and no references remain.
        unsafe { libc::munmap(self.shared.cast(), size_of::<Shared>()) };
    }
}

/// Makes a system call and exits on failure. `errno` is not available once FS has been changed.
macro_rules! call {
    ($($argument:expr),*) => {{
        // SAFETY: every call affects only this process, in the address ranges defined in this file.
        let result = unsafe { libc::syscall($($argument),*) };
        if result < 0 {
            // SAFETY: exits the process.
            unsafe { libc::_exit(1) };
        }
        result
    }};
}

/// Main function of the child process. Never returns.
fn serve(shared: *mut Shared) -> ! {
    SHARED.store(shared, Ordering::Relaxed);
    // Die with the parent thread.
    call!(libc::SYS_prctl, libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0);
    // Use a separate process group: an orphaned group with a stopped member gets SIGHUP.
    call!(libc::SYS_setpgid, 0, 0);
    let both = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
    call!(libc::SYS_mmap, DATA, 0x5000, both, flags, -1, 0);
    // SAFETY: the parent does not access the shared memory until this process has stopped itself.
    let readable = unsafe { &(*shared).readable };
    // SAFETY: the page at `READABLE` has just been mapped for writing.
    unsafe { ptr::copy_nonoverlapping(readable, READABLE as *mut Page, 1) };
    call!(libc::SYS_mprotect, READABLE, 0x1000, libc::PROT_READ);
    call!(libc::SYS_munmap, ABSENT, 0x1000);
    // Map the shared code pages a second time, to execute them.
    call!(libc::SYS_mremap, shared, 0, 0x2000, libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED, CODE);
    call!(libc::SYS_mprotect, CODE, 0x2000, libc::PROT_READ | libc::PROT_EXEC);
    // A page fault's error code tells whether the page is present, so Linux must not map these lazily or swap them out.
    call!(libc::SYS_mlock, CODE, 0x2000);
    call!(libc::SYS_mlock, READABLE, 0x1000);
    // SAFETY: `shared` is mapped, and this only takes the address of a field.
    let stack = unsafe { &raw mut (*shared).signal_stack };
    let stack = libc::stack_t { ss_sp: stack.cast(), ss_flags: 0, ss_size: 1 << 17 };
    // SAFETY: the stack is mapped as long as the process lives.
    unsafe { libc::sigaltstack(&raw const stack, ptr::null_mut()) };
    for signal in [libc::SIGTRAP, libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL] {
        // SAFETY: all zeros is a valid `sigaction`.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        action.sa_sigaction = handle as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_NODEFER;
        // SAFETY: the handler is async-signal-safe.
        unsafe { libc::sigaction(signal, &raw const action, ptr::null_mut()) };
    }
    let process = call!(libc::SYS_getpid);
    call!(libc::SYS_arch_prctl, 0x1002, FS);
    call!(libc::SYS_arch_prctl, 0x1001, GS);
    loop {
        call!(libc::SYS_kill, process, libc::SIGSTOP);
        call!(libc::SYS_kill, process, libc::SIGTRAP);
    }
}

/// Index in `gregs` of each register, in encoding order.
const ORDER: [libc::c_int; 16] = [
    libc::REG_RAX,
    libc::REG_RCX,
    libc::REG_RDX,
    libc::REG_RBX,
    libc::REG_RSP,
    libc::REG_RBP,
    libc::REG_RSI,
    libc::REG_RDI,
    libc::REG_R8,
    libc::REG_R9,
    libc::REG_R10,
    libc::REG_R11,
    libc::REG_R12,
    libc::REG_R13,
    libc::REG_R14,
    libc::REG_R15,
];
const RIP: usize = libc::REG_RIP as usize;
const FLAGS: usize = libc::REG_EFL as usize;
const TRAP: u64 = 1 << 8;

/// Signal handler: records the outcome of the current case and sets up the next.
extern "C" fn handle(_signal: libc::c_int, _info: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // Clear NT, AC and ID, which POPF may have set. The first two break this code, and all three would leak into the next case.
    // SAFETY: changes those flags alone.
    unsafe { std::arch::asm!("pushfq", "and qword ptr [rsp], {others}", "popfq", others = const !0x24_4000i32) };
    // SAFETY: this thread has exclusive access to the shared memory until it stops itself.
    let shared = unsafe { &mut *SHARED.load(Ordering::Relaxed) };
    // SAFETY: the kernel made the context for this call.
    let context = unsafe { &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext };
    let registers = &mut context.gregs;
    // SAFETY: the kernel has put the floating-point registers there, in FXSAVE's format, as processes have them on every x86-64.
    let fx = unsafe { &mut *context.fpregs.cast::<[u8; 512]>() };
    // This magic number means that the rest of an XSAVE area follows.
    let has_avx = fx[464..468] == 0x4650_5853u32.to_le_bytes() && fx[472] & 4 != 0;
    // SAFETY: with AVX, the area has the header and the upper halves after the part of FXSAVE.
    let extended = has_avx.then(|| unsafe { &mut *context.fpregs.wrapping_add(1).cast::<[u8; 320]>() });
    if let Some(case) = shared.cases.get(shared.current) {
        let is_trap = registers[libc::REG_TRAPNO as usize] == 1;
        if case.repeats && is_trap && registers[RIP] as u64 == case.rip {
            return;
        }
        let outcome = &mut shared.outcomes[shared.current];
        outcome.general = ORDER.map(|register| registers[register as usize] as u64);
        outcome.rip = registers[RIP] as u64;
        outcome.rflags = registers[FLAGS] as u64;
        outcome.vector = registers[libc::REG_TRAPNO as usize] as u64;
        if !case.traps && outcome.vector == 3 && case.code[(outcome.rip - 1 - case.rip) as usize] == 0xCC {
            (outcome.vector, outcome.rip) = (1, outcome.rip - 1);
        }
        outcome.error_code = registers[libc::REG_ERR as usize] as u64;
        outcome.cr2 = registers[libc::REG_CR2 as usize] as u64;
        outcome.fx = *fx;
        outcome.ymm_high = [0; 256];
        if let Some(extended) = extended.as_ref().filter(|extended| extended[0] & 4 != 0) {
            outcome.ymm_high.copy_from_slice(&extended[64..]);
        }
        for (page, at) in outcome.memory.iter_mut().zip(WRITABLE) {
            // SAFETY: `serve` has mapped the data page at `at`.
            unsafe { ptr::copy_nonoverlapping(at as *const Page, page, 1) };
        }
    } else {
        shared.registers = *registers;
        shared.fx = *fx;
    }
    shared.current = shared.current.wrapping_add(1);
    if shared.current == shared.count {
        *registers = shared.registers;
        *fx = shared.fx;
        return;
    }
    let case = &shared.cases[shared.current];
    for (page, at) in shared.memory.iter().zip(WRITABLE) {
        // SAFETY: `serve` has mapped the data page at `at` for writing.
        unsafe { ptr::copy_nonoverlapping(page, at as *mut Page, 1) };
    }
    for (offset, byte) in ((case.rip - CODE) as usize..0x2000).zip(case.code) {
        shared.code[offset >> 12][offset & 0xFFF] = byte;
    }
    for (register, value) in ORDER.into_iter().zip(case.general) {
        registers[register as usize] = value as i64;
    }
    registers[RIP] = case.rip as i64;
    registers[FLAGS] = (case.rflags | if case.traps { TRAP } else { 0 }) as i64;
    // Copy only the registers: the end of the FXSAVE area holds the kernel's own data.
    fx[..416].copy_from_slice(&case.fx[..416]);
    if let Some(extended) = extended {
        extended[0] |= 7;
        extended[64..].copy_from_slice(&case.ymm_high);
    } else if fx[464..468] == 0x4650_5853u32.to_le_bytes() {
        // SAFETY: this magic number means that the XSAVE header follows.
        let used = unsafe { fx.as_mut_ptr().add(512) };
        // SAFETY: the header's first byte holds the x87 and SSE bits.
        unsafe { *used |= 3 };
    }
}
