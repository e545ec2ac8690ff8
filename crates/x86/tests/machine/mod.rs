//! A machine with some RAM, mapped onto itself, for programs of a few instructions.

#![allow(dead_code, unsafe_code, reason = "each test takes what it needs; memory is made here")]
#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "registers are read in parts")]

pub(crate) mod native;
pub(crate) mod tables;

use std::cell::RefCell;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use x86::board::{Board, TscRate};
use x86::{Cpu, Memory, Ram, State};

thread_local! {
    /// The programs that machines of this thread were made for.
    pub(crate) static PROGRAMS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// A program in the assembler's language, as bytes. It may use labels from `2:` on, and must not depend on where it is.
#[macro_export]
macro_rules! program {
    ($($line:literal),+ $(,)? $(; $($name:ident = $value:expr),+)?) => {{
        let (start, end): (usize, usize);
        // SAFETY: jumps over the program.
        unsafe {
            std::arch::asm!("lea {start}, [rip + 2222f]", "lea {end}, [rip + 3333f]", "jmp 3333f", "2222:", $($line,)+ "3333:",
                start = out(reg) start, end = out(reg) end, $($($name = const $value,)+)?)
        };
        // SAFETY: the bytes between both labels, which are this function's own.
        unsafe { std::slice::from_raw_parts(start as *const u8, end - start) }
    }};
}

/// Where programs begin, and where their stack ends.
pub(crate) const CODE: u64 = 0x10_0000;
pub(crate) const STACK: u64 = 0x20_0000;
/// All there is. The tables are in its first pages.
pub(crate) const SIZE: u64 = 4 << 20;

pub(crate) struct Machine {
    pub(crate) cpu: Box<Cpu>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) board: Arc<Board>,
    // After the CPU, which reaches it.
    ram: Vec<Page>,
}

#[repr(C, align(4096))]
#[derive(Clone)]
struct Page([u8; 4096]);

impl Machine {
    /// With a program at [`CODE`], in ring 0.
    pub(crate) fn new(code: &[u8]) -> Self {
        PROGRAMS.with_borrow_mut(|programs| programs.push(code.to_vec()));
        let mut ram = vec![Page([0; 4096]); (SIZE >> 12) as usize];
        let host = ram.as_mut_ptr() as usize;
        let board = Board::new(1, TscRate::new(NonZeroU32::new(1_000_000).unwrap()));
        let socket = board.socket(0).unwrap();
        // SAFETY: the pages live as long as the CPU, and are accessed as the guest's memory alone.
        let regions = unsafe { Ram::new([(0, SIZE, host)]) };
        let memory = Memory::new(regions, vec![Arc::clone(socket.attention())]);
        let cpu = Cpu::new(socket, 0, Arc::clone(&memory), 1_000_000);
        let mut machine = Self { cpu, memory, board, ram };
        machine.map_all(7);
        machine.write(CODE, code);
        let mut state = State { rip: CODE, cr3: 0x1000, ..State::default() };
        state.general[4] = STACK;
        machine.cpu.set_state(&state).unwrap();
        machine
    }

    /// Maps all memory onto itself in pages of 4 KiB with these rights.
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

    /// Puts an entry into the last table.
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

    /// A word of memory, for a thread that plays another CPU beside this one.
    pub(crate) fn share(&mut self, at: u64) -> (&mut Cpu, &AtomicU64) {
        assert!(at.is_multiple_of(8));
        let word = self.ram[at as usize >> 12].0[at as usize & 0xFFF..].as_mut_ptr();
        // SAFETY: aligned and within its page, which nothing but the CPU reaches while the machine is lent.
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

/// What this thread has had of a processor.
pub(crate) fn processor_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: writes `time`.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) }, 0);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
