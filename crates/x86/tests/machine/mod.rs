//! A minimal machine with identity-mapped RAM, for short test programs.

#![allow(dead_code, unsafe_code, reason = "each test uses only some helpers; guest memory is set up here")]
#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "registers are read in parts")]

pub(crate) mod native;
pub(crate) mod tables;

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::num::NonZeroU32;
use std::os::fd::FromRawFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use x86::board::{Board, TscRate};
use x86::cpuid::Model;
use x86::{Cpu, Memory, Ram, State, Tuning};

thread_local! {
    /// All programs loaded on this thread, for the coverage check.
    pub(crate) static PROGRAMS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    static ENGINE: Cell<Engine> = const { Cell::new(Engine::INTERPRETER) };
}

/// The kind of CPU that new machines get.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Engine {
    pub(crate) model: Model,
    pub(crate) tuning: Option<Tuning>,
}

impl Engine {
    pub(crate) const INTERPRETER: Self = Self { model: Model::V2, tuning: None };
    /// Translates each block before it first runs, as a unit of its own.
    pub(crate) const EAGER: Self = Self::translator(0);

    pub(crate) const fn translator(threshold: u32) -> Self {
        Self { model: Model::V2, tuning: Some(Tuning { threshold, drop_period: None }) }
    }

    pub(crate) fn current() -> Self {
        ENGINE.get()
    }

    /// Returns the same engine for x86-64-v3, or reports that the host cannot run it.
    pub(crate) fn with_v3(self) -> Option<Self> {
        if !Model::V3.runs_on_host() {
            println!("SKIPPED: this host's CPU has no AVX2, or lacks another part of x86-64-v3");
            return None;
        }
        Some(Self { model: Model::V3, ..self })
    }

    /// Calls `tests` with this engine for the machines of this thread.
    pub(crate) fn run<T>(self, tests: impl FnOnce() -> T) -> T {
        x86::check_translations();
        let before = ENGINE.replace(self);
        let result = tests();
        ENGINE.set(before);
        result
    }
}

/// Assembles a program to bytes. It must be position-independent, and may use local labels from `2:` up.
#[macro_export]
macro_rules! program {
    ($($line:literal),+ $(,)? $(; $($name:ident = $value:expr),+)?) => {{
        let (start, end): (usize, usize);
        // SAFETY: the assembly jumps over the embedded program, so the host never executes it.
        unsafe {
            std::arch::asm!("lea {start}, [rip + 2222f]", "lea {end}, [rip + 3333f]", "jmp 3333f", "2222:", $($line,)+ "3333:",
                start = out(reg) start, end = out(reg) end, $($($name = const $value,)+)?)
        };
        // SAFETY: the bytes between the two labels are part of this function's code.
        unsafe { std::slice::from_raw_parts(start as *const u8, end - start) }
    }};
}

/// Start address of programs, and top of their stack.
pub(crate) const CODE: u64 = 0x10_0000;
pub(crate) const STACK: u64 = 0x20_0000;
/// RAM size. The page tables are in its first pages.
pub(crate) const SIZE: u64 = 4 << 20;

pub(crate) struct Machine {
    pub(crate) cpu: Box<Cpu>,
    /// The CPUs after the first.
    pub(crate) others: Vec<Cpu>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) board: Arc<Board>,
    // Declared after the CPU, so that it is dropped later.
    ram: Vec<Page>,
}

#[repr(C, align(4096))]
#[derive(Clone)]
struct Page([u8; 4096]);

impl Machine {
    /// Creates a machine in ring 0 with `code` at [`CODE`].
    pub(crate) fn new(code: &[u8]) -> Self {
        Self::with_cpus(code, 1)
    }

    /// Like [`Self::new`]. Each CPU starts with its index in RBX, and a stack of its own.
    pub(crate) fn with_cpus(code: &[u8], count: u8) -> Self {
        PROGRAMS.with_borrow_mut(|programs| programs.push(code.to_vec()));
        let mut ram = vec![Page([0; 4096]); (SIZE >> 12) as usize];
        let host = ram.as_mut_ptr() as usize;
        let board = Board::new(count, TscRate::new(NonZeroU32::new(1_000_000).unwrap()));
        let sockets: Vec<_> = (0..count.into()).map(|index| board.socket(index).unwrap()).collect();
        // SAFETY: the pages outlive the CPUs and are used only as guest memory.
        let regions = unsafe { Ram::new([(0, SIZE, host)]) };
        let memory = Memory::new(regions, sockets.iter().map(|socket| Arc::clone(socket.attention())).collect());

        let engine = Engine::current();
        let mut cpus = sockets.into_iter().enumerate().map(|(index, socket)| {
            let mut cpu = Cpu::new(socket, index, Arc::clone(&memory), 1_000_000);
            cpu.set_cpuid(engine.model.leaves().to_vec());
            if let Some(tuning) = engine.tuning {
                cpu.enable_translator(tuning).unwrap();
            }

            let mut state = State { rip: CODE, cr3: 0x1000, ..State::default() };
            state.general[3] = index as u64;
            state.general[4] = STACK - 0x2000 * index as u64;
            cpu.set_state(&state).unwrap();
            cpu
        });
        let cpu = cpus.next().unwrap();
        let others = cpus.map(|cpu| *cpu).collect();

        let mut machine = Self { cpu, others, memory, board, ram };
        machine.map_all(7);
        machine.write(CODE, code);
        machine
    }

    /// Identity-maps all memory in 4 KiB pages with the given permission bits.
    pub(crate) fn map_all(&mut self, rights: u64) {
        self.write(0x1000, &(0x2000u64 | 7).to_le_bytes());
        self.write(0x2000, &(0x3000u64 | 7).to_le_bytes());
        for table in 0..SIZE >> 21 {
            self.write(0x3000 + table * 8, &((0x4000 + table * 0x1000) | 7).to_le_bytes());
        }
        for page in 0..SIZE >> 12 {
            self.map(page << 12, page << 12 | rights);
        }
    }

    /// Sets the page table entry for `at`.
    pub(crate) fn map(&mut self, at: u64, entry: u64) {
        self.write(0x4000 + (at >> 12) * 8, &entry.to_le_bytes());
    }

    pub(crate) fn write(&mut self, at: u64, bytes: &[u8]) {
        let (mut index, mut rest) = (at as usize, bytes);
        while !rest.is_empty() {
            let (part, after) = rest.split_at(rest.len().min(4096 - (index & 0xFFF)));
            self.ram[index >> 12].0[index & 0xFFF..][..part.len()].copy_from_slice(part);
            (index, rest) = (index + part.len(), after);
        }
        self.memory.wrote(at, bytes.len() as u64);
    }

    /// Returns the CPU and a word of guest memory, for a thread that acts as a second CPU.
    pub(crate) fn share(&mut self, at: u64) -> (&mut Cpu, &AtomicU64) {
        assert!(at.is_multiple_of(8));
        let word = self.ram[at as usize >> 12].0[at as usize & 0xFFF..].as_mut_ptr();
        // SAFETY: the word is aligned and within its page. While the machine is borrowed, only the CPU also accesses it.
        (&mut self.cpu, unsafe { AtomicU64::from_ptr(word.cast()) })
    }

    pub(crate) fn read(&self, at: u64, length: usize) -> Vec<u8> {
        let (mut index, mut bytes) = (at as usize, Vec::with_capacity(length));
        while bytes.len() < length {
            let part = (length - bytes.len()).min(4096 - (index & 0xFFF));
            bytes.extend_from_slice(&self.ram[index >> 12].0[index & 0xFFF..][..part]);
            index += part;
        }
        bytes
    }
}

/// Returns the CPU time used by this thread.
pub(crate) fn thread_cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `clock_gettime` writes only to `time`, which is a valid `timespec`.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) }, 0);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

pub(crate) fn memfd(length: usize) -> File {
    // SAFETY: the name is a C string.
    let descriptor = unsafe { libc::memfd_create(c"test".as_ptr(), 0) };
    assert!(descriptor >= 0);
    // SAFETY: the descriptor is new.
    let file = unsafe { File::from_raw_fd(descriptor) };
    file.set_len(length as u64).unwrap();
    file
}

/// Makes a CPU use a file that `write_shared_code` has written, and that the test no longer changes.
pub(crate) fn use_shared(cpu: &mut Cpu, code: &File) -> bool {
    // SAFETY: as required above.
    unsafe { cpu.use_shared_code(code) }.unwrap()
}
