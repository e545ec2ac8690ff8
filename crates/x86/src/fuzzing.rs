//! Body of the fuzz target in `fuzz/`: runs an arbitrary guest. The tests replay its corpus.

use std::cell::RefCell;
use std::num::NonZeroU32;
use std::sync::Arc;

use crate::board::{Board, TscRate};
use crate::cpu::shared::BlockKind;
use crate::cpuid::Model;
use crate::layout::Mode;
use crate::sys::guarded::{Guarded, REGION, REGIONS, share_code};
use crate::{Activity, BadState, Cpu, Exit, LoggedBlock, Memory, Segment, State, Table, Tuning};

/// A fuzz target: its name, which is also the name of its corpus, and its body.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub const TARGETS: [Target; 2] = [("guest_code", guest_code), ("translated_code", translated_code)];

/// Guest-physical address of the fuzzed code. It is also the code's linear address, if the random page tables map it that way.
const CODE: usize = 0x8000;
const GDT: usize = 0x6000;
const TASK: usize = 0x6800;
const IDT: usize = 0x7000;

struct Machine {
    cpu: Box<Cpu>,
    memory: Arc<Memory>,
    guarded: Guarded,
    contents: Box<[[u8; REGION]; 2]>,
}

impl Machine {
    /// Creates an x86-64-v3 machine, if the host can run it.
    fn new(tuning: Option<Tuning>) -> Self {
        let guarded = Guarded::new();
        let board = Board::new(1, TscRate::new(NonZeroU32::MIN.saturating_add(999_999)));
        let socket = board.socket(0).expect("the board has one CPU");
        let memory = Memory::new(guarded.ram(), vec![Arc::clone(socket.attention())]);

        let mut cpu = Cpu::new(socket, 0, Arc::clone(&memory), 1_000_000);
        if Model::V3.runs_on_host() {
            cpu.set_cpuid(Model::V3.leaves().to_vec());
        }
        if let Some(tuning) = tuning {
            crate::check_translations();
            cpu.enable_translator(tuning).expect("the host allows executable memory");
        }
        Self { cpu, memory, guarded, contents: Box::new([[0; REGION]; 2]) }
    }
}

/// A seeded SplitMix64 generator.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ mixed >> 31
    }

    fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// Returns an address that is usually near a boundary or in RAM.
    fn address(&mut self) -> u64 {
        match self.below(8) {
            0 => self.next(),
            1 => (1u64 << self.below(64)).wrapping_sub(self.below(9)),
            2 => (self.below(64) << 12).wrapping_sub(self.below(9)),
            _ => self.below(32 << 12),
        }
    }

    /// Returns a page table entry that usually maps RAM.
    fn entry(&mut self, page: u64) -> u64 {
        let rights = if self.below(4) == 0 { self.next() & 0x8000_0000_0000_01FF } else { 7 };
        match self.below(16) {
            0 => self.next(),
            1 => 0,
            2 => 0xFEE0_0000 | rights,
            3 => REGIONS[1] + (self.below(33) << 12) | rights,
            4 => self.below(33) << 12 | rights,
            _ => page << 12 | rights,
        }
    }
}

thread_local! {
    /// Shared by all inputs, to check that state left by one input does not break the next.
    static MACHINE: RefCell<Machine> = RefCell::new(Machine::new(None));
    static TRANSLATING: RefCell<Machine> = RefCell::new(Machine::new(Some(Tuning { threshold: 0, drop_period: Some(1000) })));
}

/// Runs an arbitrary guest. The first eight bytes seed the registers, page tables and descriptors; the rest is code. The run is
/// bounded, and must always return one of the [exits](Exit).
///
/// If the eighth byte is at least 0xF0, the code is also read as a block log, and runs as shared code.
pub fn guest_code(bytes: &[u8]) {
    MACHINE.with_borrow_mut(|machine| run_input(machine, bytes));
}

/// Like [`guest_code`], but every block is translated at once, and every translation is checked against the allow list.
pub fn translated_code(bytes: &[u8]) {
    TRANSLATING.with_borrow_mut(|machine| run_input(machine, bytes));
}

fn run_input(machine: &mut Machine, bytes: &[u8]) {
    let Some((seed, code)) = bytes.split_first_chunk::<8>() else { return };
    let mut rng = Rng(u64::from_le_bytes(*seed));

    let [low, high] = &mut *machine.contents;
    low.fill(0);
    high.fill(0x90);
    write_tables(low, &mut rng);
    for (byte, new) in low[CODE..].iter_mut().zip(code.iter().chain([&0xEB, &0xFE])) {
        *byte = *new;
    }
    machine.guarded.fill([low, high]);
    for region in REGIONS {
        machine.memory.wrote(region, REGION as u64);
    }

    if seed[7] >= 0xF0 {
        let mode = if seed[6] & 1 == 0 { Mode::Kernel } else { Mode::User };
        let at_each_byte = (CODE as u64..).zip(code).take(256).filter(|(_, byte)| **byte & seed[5] == 0);
        let own =
            at_each_byte.map(|(address, _)| LoggedBlock::new(address, BlockKind::Translated { mode, is_entry: false }, &[]));
        let in_region = |block: LoggedBlock| LoggedBlock::new(block.address() % REGION as u64, block.kind(), &[]);
        let blocks: Vec<LoggedBlock> =
            own.chain(LoggedBlock::parse(code).take(16).flat_map(|block| [block, in_region(block)])).collect();
        share_code(&mut machine.cpu, &blocks, low);
    }

    let state = with_extended_state(state(&mut rng), machine.cpu.model(), seed[4]);
    if machine.cpu.set_state(&state).is_ok() {
        run(&mut machine.cpu, &mut rng);
    }
}

/// Usually enables all vector registers, without which user code is not translated.
fn with_extended_state(mut state: State, model: Model, choice: u8) -> State {
    if choice < 0xC0 {
        state.cr0 &= !0xC;
        state.cr4 |= 0x200;
    }
    if model == Model::V3 && choice < 0xE0 {
        state.cr4 |= 1 << 18;
        state.xcr0 = 7;
        state.ymm_high = [choice; 256];
    }
    state
}

fn write_tables(low: &mut [u8; REGION], rng: &mut Rng) {
    let mut word = |at: usize, value: u64| low[at..at + 8].copy_from_slice(&value.to_le_bytes());
    for (table, next) in [(0x1000, 0x2007), (0x2000, 0x3007), (0x3000, 0x4007)] {
        word(table, next);
        for slot in 1..4 {
            let entry = rng.entry(slot);
            word(table + 8 * (rng.below(512) as usize | 1), entry);
        }
    }
    for page in 0..64 {
        word(0x4000 + 8 * page, rng.entry(page as u64));
    }
    // Code and data segments for rings 0 and 3, followed by random descriptors.
    let descriptors = [0, 0, 0x00AF_9B00_0000_FFFF, 0x00CF_9300_0000_FFFF, 0, 0x00CF_F300_0000_FFFF, 0x00AF_FB00_0000_FFFF];
    for (index, descriptor) in descriptors.into_iter().enumerate() {
        word(GDT + 8 * index, descriptor);
    }
    for index in 8..16 {
        word(GDT + 8 * index, rng.next());
    }
    for index in 0..13 {
        word(TASK + 4 + 8 * index, rng.address());
    }
    for vector in 0..64 {
        let target = CODE as u64 + rng.below(64);
        let kind = if rng.below(16) == 0 { rng.next() & 0xFF07 } else { 0xEE00 };
        word(IDT + 16 * vector, target | 0x10 << 16 | kind << 32);
    }
}

fn state(rng: &mut Rng) -> State {
    let ring = if rng.below(2) == 0 { 0 } else { 3u16 };
    let data = Segment { selector: 0x18, base: 0, limit: 0xFFFF_FFFF, attributes: 0xC093 };
    let (code, stack) = match ring {
        0 => (Segment { selector: 0x10, attributes: 0xA09B, ..data }, data),
        _ => (Segment { selector: 0x33, attributes: 0xA0FB, ..data }, Segment { selector: 0x2B, attributes: 0xC0F3, ..data }),
    };
    let mut state = State::default();
    let mut fx = state.fx;
    if rng.below(4) == 0 {
        fx.fill_with(|| rng.next() as u8);
    }
    let based = Segment { base: rng.address(), ..data };
    state.general = std::array::from_fn(|_| rng.address());
    state.segments = [data, code, stack, data, based, based];
    state.task = Segment { selector: 0x40, base: TASK as u64, limit: rng.below(0x200) as u32, attributes: 0x8B };
    (state.gdt, state.idt) = (Table { base: GDT as u64, limit: 0x7F }, Table { base: IDT as u64, limit: 0x3FF });
    state.rip = if rng.below(16) == 0 { rng.address() } else { CODE as u64 };
    state.rflags = rng.next() & if rng.below(4) == 0 { 0x3F_7FD7 } else { 0xCD7 };
    state.cr3 = if rng.below(64) == 0 { rng.address() } else { 0x1000 };
    state.cr0 |= rng.next() & 0x5_002E;
    state.cr4 |= rng.next() & 0x7DC;
    state.efer |= rng.next() & 0x801;
    if rng.below(8) == 0 {
        state.debug = [rng.address(), rng.address(), rng.address(), CODE as u64 + rng.below(16), 0, rng.next() >> 32];
    }
    State { fx, activity: Activity::Running, ..state }
}

/// Runs the guest, checking that exits are well-formed and that the final state can be loaded again.
fn run(cpu: &mut Cpu, rng: &mut Rng) {
    cpu.rounds = Some(64);
    for _ in 0..16 {
        match cpu.run() {
            Exit::ReadPort { data, .. } | Exit::ReadMemory { data, .. } => data.fill_with(|| rng.next() as u8),
            Exit::WritePort { data, .. } | Exit::WriteMemory { data, .. } => assert!(matches!(data.len(), 1 | 2 | 4 | 8)),
            Exit::Kicked | Exit::Lost | Exit::Shutdown | Exit::Stuck(_) => break,
        }
    }
    let state = cpu.state();
    // RIP may have advanced to a non-canonical address, where the next fetch would fault.
    assert!(matches!(cpu.set_state(&state), Ok(()) | Err(BadState::Address { .. })), "{state:x?}");
}

/// Returns corpus seeds, one for each kind of instruction.
#[must_use]
pub fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let programs: [(&str, &[u8]); 8] = [
        // Seed for string instructions: `mov rdi, rsp; mov ecx, 0x5000; rep movsb`, then a jump back to the start.
        ("strings", b"\x48\x89\xE7\xB9\x00\x50\x00\x00\xF3\xA4\xEB\xF1"),
        // Page table writes, with INVLPG and a CR3 reload.
        ("tables", b"\x48\x89\x04\x25\x40\x40\x00\x00\x0F\x01\x3B\x48\x8B\x0B\x0F\x20\xD8\x0F\x22\xD8\x48\x01\x11\xEB\xE7"),
        // Self-modifying code.
        ("itself", b"\x48\x8D\x3D\x03\x00\x00\x00\xAA\xAB\xFF\x07\x90\x90\x90\xEB\xF0"),
        // INT, IRETQ, SYSCALL, SWAPGS, far return.
        ("rings", b"\xCD\x20\x0F\x05\x0F\x01\xF8\x48\xCF\x48\xCB\x0F\x0B"),
        // SSE, x87, FXSAVE and FXRSTOR.
        (
            "float",
            b"\x0F\xAE\x00\xF3\x0F\x6F\x03\x66\x0F\xFE\xC1\xD9\xE8\xDE\xC1\x0F\xAE\x08\x0F\xAE\x10\xF3\x0F\x7F\x01\xEB\xE5",
        ),
        // AVX2, a gather, BMI, XSAVE and XRSTOR.
        ("v3", b"\xC5\xFD\x6F\x03\xC4\xE2\x6D\x90\x0C\x80\xC4\x42\xAB\xF6\xD9\xC5\xFE\x7F\x0E\x0F\xAE\x27\x0F\xAE\x2F\xEB\xE5"),
        // A call with pushes, accesses that share a lookup, a division, and a return.
        (
            "calls",
            b"\xE8\x02\x00\x00\x00\xEB\xF9\x53\x41\x52\x48\x39\xC8\x8B\x47\x08\x89\x47\x40\x74\x02\xF7\xF9\x41\x5A\x5B\xC3",
        ),
        // Port I/O, CMPXCHG16B, BTS with a large offset, MSRs.
        ("others", b"\xEC\x6C\xEE\x48\x0F\xC7\x0B\x48\x0F\xAB\x03\x0F\x32\x0F\x30\xFB\xF4\xC8\x10\x00\x1F\xC9\xEB\xE7"),
    ];
    (1u64..).zip(programs).map(|(seed, (name, code))| (name, [&seed.to_le_bytes()[..], code].concat())).collect()
}
