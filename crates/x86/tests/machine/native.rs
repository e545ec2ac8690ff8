//! Single instructions on the host's own CPU: a child process carries them out between two signals, and says what became of its
//! registers and memory.
//!
//! Each case is entered by returning from a signal's handler. A breakpoint follows the instruction, or the trap flag is set: behind
//! the instruction, or at a fault in it, the handler runs again, writes down what it finds, and returns into the next case. The
//! child never runs anything else in between.

use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

/// Cases that are handed over at once.
pub(crate) const BATCH: usize = 128;
/// Two pages of code, with nothing behind them.
pub(crate) const CODE: u64 = 0x10_0000;
/// Pages that instructions work on: two that can be written, one that can be read, one that is absent, one that can be written.
/// Nothing is around them.
pub(crate) const DATA: u64 = 0x20_0000;
pub(crate) const WRITABLE: [u64; 3] = [DATA, DATA + 0x1000, DATA + 0x4000];
pub(crate) const READABLE: u64 = DATA + 0x2000;
pub(crate) const ABSENT: u64 = DATA + 0x3000;
/// Bases of the segments, and what they are in the interpreter's too.
pub(crate) const FS: u64 = DATA + 0x800;
pub(crate) const GS: u64 = DATA + 0x4123;

/// Room for a few instructions.
pub(crate) const CODE_BYTES: usize = 96;

pub(crate) type Page = [u8; 4096];

/// Registers, and the code that is at RIP.
#[derive(Clone, Debug)]
#[repr(C)]
pub(crate) struct Case {
    /// In the order of their numbers.
    pub(crate) general: [u64; 16],
    pub(crate) rip: u64,
    pub(crate) rflags: u64,
    pub(crate) code: [u8; CODE_BYTES],
    /// Whether it is a repeated instruction, which traps after each round.
    pub(crate) repeats: bool,
    /// A trap follows it, because no breakpoint can: it leads elsewhere, say. Hypervisors take their time for it.
    pub(crate) traps: bool,
    pub(crate) fx: [u8; 512],
}

/// What became of them.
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
    pub(crate) memory: [Page; 3],
}

/// What both processes see.
#[repr(C, align(4096))]
struct Shared {
    code: [Page; 2],
    memory: [Page; 3],
    readable: Page,
    cases: [Case; BATCH],
    outcomes: [Outcome; BATCH],
    count: usize,
    /// The case under way; before the first, `usize::MAX`.
    current: usize,
    /// Of the child, while cases run.
    registers: [i64; 23],
    fx: [u8; 512],
    signal_stack: [u8; 1 << 17],
}

/// The child.
pub(crate) struct Native {
    shared: *mut Shared,
    child: libc::pid_t,
}

/// In the child alone.
static SHARED: AtomicPtr<Shared> = AtomicPtr::new(ptr::null_mut());

impl Native {
    /// Starts the child, whose readable page has these bytes.
    pub(crate) fn new(readable: &Page) -> Self {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
        // SAFETY: a new mapping.
        let shared = unsafe { libc::mmap(ptr::null_mut(), size_of::<Shared>(), protection, flags, -1, 0) };
        assert_ne!(shared, libc::MAP_FAILED);
        let shared = shared.cast::<Shared>();
        // SAFETY: mapped above, all zeros, which every field allows; there is no child yet.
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

    /// Carries out some cases, each with its writable pages filled like this.
    pub(crate) fn run(&mut self, memory: &[Page; 3], cases: &[Case]) -> &[Outcome] {
        // SAFETY: the child has stopped itself, and looks again when it is told to go on.
        let shared = unsafe { &mut *self.shared };
        shared.memory = *memory;
        shared.cases[..cases.len()].clone_from_slice(cases);
        (shared.count, shared.current) = (cases.len(), usize::MAX);
        // SAFETY: our own child.
        unsafe { libc::kill(self.child, libc::SIGCONT) };
        self.wait();
        // SAFETY: it has stopped itself again.
        let shared = unsafe { &*self.shared };
        &shared.outcomes[..cases.len()]
    }

    /// Until the child has stopped itself.
    fn wait(&self) {
        let mut status = 0;
        // SAFETY: our own child, and a place for its status.
        let waited = unsafe { libc::waitpid(self.child, &raw mut status, libc::WUNTRACED) };
        // SAFETY: as in `run`; a child that has ended writes nothing.
        let shared = unsafe { &*self.shared };
        let case = shared.cases.get(shared.current);
        assert!(waited == self.child && libc::WIFSTOPPED(status), "the child ended with {status:#x} in {case:x?}");
    }
}

impl Drop for Native {
    fn drop(&mut self) {
        // SAFETY: our own child.
        unsafe { libc::kill(self.child, libc::SIGKILL) };
        // SAFETY: as above; its status is of no interest.
        unsafe { libc::waitpid(self.child, ptr::null_mut(), 0) };
        // SAFETY: mapped in `new`, and nobody has a reference.
        unsafe { libc::munmap(self.shared.cast(), size_of::<Shared>()) };
    }
}

/// A system call that must not fail: there is no place for errno once the segments are set.
macro_rules! call {
    ($($argument:expr),*) => {{
        // SAFETY: each is one that changes this process alone, in ranges that are named here.
        let result = unsafe { libc::syscall($($argument),*) };
        if result < 0 {
            // SAFETY: ends the process.
            unsafe { libc::_exit(1) };
        }
        result
    }};
}

/// The child: never returns.
fn serve(shared: *mut Shared) -> ! {
    SHARED.store(shared, Ordering::Relaxed);
    // If the thread that made it ends, so does it.
    call!(libc::SYS_prctl, libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0);
    // In a group of its own: one that is left by its parents gets SIGHUP if a member has stopped.
    call!(libc::SYS_setpgid, 0, 0);
    let both = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
    call!(libc::SYS_mmap, DATA, 0x5000, both, flags, -1, 0);
    // SAFETY: the parent waits until this process has stopped itself.
    let readable = unsafe { &(*shared).readable };
    // SAFETY: mapped above.
    unsafe { ptr::copy_nonoverlapping(readable, READABLE as *mut Page, 1) };
    call!(libc::SYS_mprotect, READABLE, 0x1000, libc::PROT_READ);
    call!(libc::SYS_munmap, ABSENT, 0x1000);
    // The shared pages once more, to run what is written there.
    call!(libc::SYS_mremap, shared, 0, 0x2000, libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED, CODE);
    call!(libc::SYS_mprotect, CODE, 0x2000, libc::PROT_READ | libc::PROT_EXEC);
    // SAFETY: only its address is taken.
    let stack = unsafe { &raw mut (*shared).signal_stack };
    let stack = libc::stack_t { ss_sp: stack.cast(), ss_flags: 0, ss_size: 1 << 17 };
    // SAFETY: the stack is mapped as long as the process lives.
    unsafe { libc::sigaltstack(&raw const stack, ptr::null_mut()) };
    for signal in [libc::SIGTRAP, libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL] {
        // SAFETY: all zeros is an action.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        action.sa_sigaction = handle as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_NODEFER;
        // SAFETY: the handler calls nothing that was not made for it.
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

/// Where the kernel puts the registers, by their numbers.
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

/// The end of a case, and the beginning of the next.
extern "C" fn handle(_signal: libc::c_int, _info: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // POPF may have set NT, AC and ID: the first two harm what runs here, and the kernel would hand all three on to the next case.
    // SAFETY: changes those flags alone.
    unsafe { std::arch::asm!("pushfq", "and qword ptr [rsp], {others}", "popfq", others = const !0x24_4000i32) };
    // SAFETY: this thread alone has the shared pages until it stops itself.
    let shared = unsafe { &mut *SHARED.load(Ordering::Relaxed) };
    // SAFETY: the kernel made the context for this call.
    let context = unsafe { &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext };
    let registers = &mut context.gregs;
    // SAFETY: the kernel has put the floating-point registers there, in FXSAVE's format, as processes have them on every x86-64.
    let fx = unsafe { &mut *context.fpregs.cast::<[u8; 512]>() };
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
        for (page, at) in outcome.memory.iter_mut().zip(WRITABLE) {
            // SAFETY: mapped in `serve`.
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
        // SAFETY: as above.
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
    // The kernel's own bytes at the end stay.
    fx[..416].copy_from_slice(&case.fx[..416]);
    if fx[464..468] == 0x4650_5853u32.to_le_bytes() {
        // SAFETY: by this mark the kernel says that the extended state's header follows.
        let used = unsafe { fx.as_mut_ptr().add(512) };
        // SAFETY: its first byte has the bits of x87 and SSE.
        unsafe { *used |= 3 };
    }
}
