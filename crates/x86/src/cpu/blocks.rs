//! The cache of decoded blocks, by guest-physical address.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use iced_x86::{Decoder, DecoderOptions};

use crate::cpu::Cpu;
use crate::cpu::decode::Decoded;
use crate::cpu::exec::{branch, runs};
use crate::cpu::memory::{Access, Translation};
use crate::sys::code::{Arena, At, Handler, Op};
use crate::sys::memory::give_back;
use crate::sys::regs::Reg;

/// The most instructions of a block.
const BLOCK: u8 = 48;
/// Code that is read for a block at once.
const WINDOW: usize = 256;
/// Operations that a guest may keep while it rests: 256 KiB of them, which is more than its timer needs.
const MUCH: usize = 8 << 10;
/// Blocks and their like that are kept: as many as the arena has room for.
const MOST: usize = 128 << 10;
/// The longest instruction, in bytes.
const LONGEST: usize = 15;

/// What a block is found by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key {
    at: u64,
    /// The second page of an instruction that goes over a page's end; 1 for a single instruction.
    more: u64,
}

/// Addresses are spread well enough by one multiplication.
#[derive(Debug, Default)]
struct Spread(u64);

impl Hasher for Spread {
    fn finish(&self) -> u64 {
        self.0 ^ self.0 >> 32
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }
}

/// The cache of decoded blocks. When it is full, everything is forgotten.
#[derive(Debug, Default)]
pub(crate) struct Blocks {
    arena: Arena,
    /// `None` is kept for a first instruction that goes over the page's end.
    found: HashMap<Key, Option<At>, BuildHasherDefault<Spread>>,
    /// The blocks that have bytes of a page.
    pages: HashMap<u64, Vec<Key>, BuildHasherDefault<Spread>>,
    decoded: Decoded,
}

impl Blocks {
    fn clear(&mut self) {
        self.arena.clear();
        self.found.clear();
        self.pages.clear();
    }

    fn add(&mut self, key: Key, found: Option<At>) {
        self.found.insert(key, found);
        self.pages.entry(key.at & !0xFFF).or_default().push(key);
    }

    /// Forgets the blocks of a page. Jumps that are linked to one of them are sent to look for the code again.
    fn forget(&mut self, page: u64) {
        for key in self.pages.remove(&page).unwrap_or_default() {
            if let Some(Some(at)) = self.found.remove(&key) {
                at.handler.set(branch::stale);
            }
        }
    }
}

/// Which block is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    Block,
    /// One instruction, and what it takes.
    One,
}

impl Cpu {
    /// The block at RIP, and whether jumps in its page may be linked to it. If so, jumps from elsewhere find it from now on.
    pub(crate) fn find_code(&mut self, wanted: Wanted) -> Option<(At, bool)> {
        let rip = self.rip;
        let Translation { physical, mapping } = self.translate(rip, Access::Execute)?;
        self.regs.set::<8>(Reg::PAGE, rip & !0xFFF);
        let key = Key { at: physical, more: u64::from(wanted == Wanted::One) };
        let found = match self.blocks.found.get(&key) {
            Some(found) => *found,
            None => self.build(key, wanted)?,
        };
        if let Some(at) = found {
            let may_link = wanted == Wanted::Block;
            if may_link {
                self.jumps.insert(rip, at, mapping);
            }
            return Some((at, may_link));
        }
        // The instruction goes over the page's end. Where the next page is has to be asked each time.
        let next = (rip | 0xFFF).wrapping_add(1);
        let second = self.translate(next, Access::Execute)?.physical;
        let key = Key { at: physical, more: second };
        if let Some(Some(at)) = self.blocks.found.get(&key) {
            return Some((*at, false));
        }
        self.build_over_end(key).map(|at| (at, false))
    }

    /// Bytes of code, up to the end of the page.
    fn read_code(&mut self, physical: u64, bytes: &mut [u8]) -> Option<()> {
        let Ok(place) = self.memory.ram().place(physical, bytes.len() as u64) else {
            return self.stop(crate::cpu::Event::CodeOutside(physical));
        };
        self.arrive(place, false)?;
        // Marked before it is read, so that every later write to it is reported.
        if self.memory.code().mark(physical, bytes.len() as u64) {
            self.tlb.forbid_writes(physical & !0xFFF);
            self.memory.code().forbid_writes(self.index);
        }
        place.read_bytes(bytes);
        Some(())
    }

    /// Decodes a block. `Some(None)`: its first instruction is not all in the page.
    fn build(&mut self, key: Key, wanted: Wanted) -> Option<Option<At>> {
        let mut bytes = [0; WINDOW];
        let length = WINDOW.min(0x1000 - (key.at & 0xFFF) as usize);
        self.read_code(key.at, &mut bytes[..length])?;
        let is_whole_page = length < WINDOW;
        let mut decoded = std::mem::take(&mut self.blocks.decoded);
        decoded.clear();
        let mut decoder = Decoder::with_ip(64, &bytes[..length], self.rip, OPTIONS);
        let most = if wanted == Wanted::One { 1 } else { BLOCK };
        while !decoded.is_over && decoded.count < decoded.at_most.unwrap_or(most).min(most) {
            let left = length - decoder.position();
            if left < LONGEST && !is_whole_page && decoded.count > 0 {
                break;
            }
            let instruction = decoder.decode();
            if instruction.is_invalid() && decoder.last_error() == iced_x86::DecoderError::NoMoreBytes && left < LONGEST {
                break;
            }
            decoded.add(&instruction, &bytes[decoder.position() - instruction.len()..]);
            if decoder.position() == length {
                break;
            }
        }
        let next = self.rip.wrapping_add(last_end(&decoded, self.rip));
        let at = if decoded.count > 0 {
            Some(self.keep(key, &mut decoded, next))
        } else {
            // These use no room in the arena, which bounds the others.
            if self.blocks.found.len() > MOST {
                self.forget_code();
            }
            self.blocks.add(key, None);
            None
        };
        self.blocks.decoded = decoded;
        Some(at)
    }

    /// Decodes one instruction whose bytes are in two pages.
    fn build_over_end(&mut self, key: Key) -> Option<At> {
        let mut bytes = [0; 2 * LONGEST];
        let first = 0x1000 - (key.at & 0xFFF) as usize;
        self.read_code(key.at, &mut bytes[..first])?;
        self.read_code(key.more, &mut bytes[first..first + LONGEST])?;
        let mut decoded = std::mem::take(&mut self.blocks.decoded);
        decoded.clear();
        let instruction = Decoder::with_ip(64, &bytes[..first + LONGEST], self.rip, OPTIONS).decode();
        decoded.add(&instruction, &bytes);
        let at = self.keep(key, &mut decoded, instruction.next_ip());
        self.blocks.pages.entry(key.more & !0xFFF).or_default().push(key);
        self.blocks.decoded = decoded;
        Some(at)
    }

    /// Puts a block into the cache. If it does not end by itself it goes on at `next`.
    fn keep(&mut self, key: Key, decoded: &mut Decoded, next: u64) -> At {
        decoded.finish();
        if !decoded.is_over {
            let start = (next.wrapping_sub(self.rip & !0xFFF)) as u16;
            let last = decoded.ops.last().expect("an instruction has an operation");
            let end =
                Op { handler: (branch::end as Handler).into(), value: 0.into(), start, length: 0, detail: 0, ..last.clone() };
            decoded.end_with(end);
        }
        runs::join(&decoded.ops);
        if !self.blocks.arena.has_room(decoded.ops.len() + 1) {
            self.forget_code();
        }
        let at = self.blocks.arena.push(&decoded.ops);
        #[cfg(feature = "testing")]
        crate::cpu::reach::observe(at, decoded.ops.len());
        self.blocks.add(key, Some(at));
        at
    }

    /// Decodes a few sample instructions and forgets them, so that the memory that decoding needs is there before the guest's
    /// first ones: in a new process, touching a page for the first time takes longer than the work itself.
    pub fn rehearse(&mut self) {
        let mut decoded = std::mem::take(&mut self.blocks.decoded);
        decoded.clear();
        for instruction in Decoder::with_ip(64, USUAL, 0, OPTIONS) {
            decoded.add(&instruction, USUAL);
        }
        // No address leads there.
        self.keep(Key { at: u64::MAX, more: 0 }, &mut decoded, 0);
        decoded.ops.iter().for_each(Op::fetch_handler);
        self.blocks.decoded = decoded;
        self.forget_code();
        self.memory.code().fetch();
    }

    /// Decodes the block that runs next, as a processor fetches ahead: the guest sees no more of it than accessed bits in its
    /// page tables. If the fetch faults, it does so again when the CPU runs.
    pub fn rehearse_start(&mut self) {
        let event = self.event;
        self.notice_changes();
        self.find_code(Wanted::Block);
        // The host tells only once of a page that cannot be had.
        if self.event != crate::cpu::Event::Lost {
            self.event = event;
        }
    }

    /// Forgets all that was decoded. No chain is under way.
    pub(crate) fn forget_code(&mut self) {
        self.blocks.clear();
        self.jumps.flush(true);
        self.unlinked = None;
    }

    /// Whether much memory holds what was decoded.
    pub(crate) fn has_much_code(&self) -> bool {
        self.blocks.arena.len() > MUCH
    }

    /// Forgets all that was decoded, and gives its memory back.
    pub(crate) fn give_up_code(&mut self) {
        self.forget_code();
        self.blocks.arena.give_back();
        self.jumps.give_back();
        // What they were found by.
        (self.blocks.found, self.blocks.pages) = Default::default();
        give_back();
    }

    /// Forgets what was decoded from a guest-physical page.
    pub(crate) fn forget_page(&mut self, page: u64) {
        self.blocks.forget(page);
    }

    /// The operation has written where there may be code: what is affected is forgotten, and the chain ends behind its instruction.
    pub(crate) fn wrote_to_code(&mut self, op: At, physical: u64, size: u64) {
        if !self.memory.code().has(physical, size) {
            return;
        }
        self.forget_page(physical & !0xFFF);
        self.memory.code().changed(physical, Some(self.index));
        let mut next = op;
        // An operation that ends its block has a count, and leads on to a block that is looked for.
        while next.count == 0 {
            next = next.next();
            if next.start != op.start {
                next.handler.set(branch::stale);
                return;
            }
        }
    }
}

/// BSF and BSR with a prefix are what they are without: this CPU has no TZCNT.
pub(crate) const OPTIONS: u32 = DecoderOptions::NO_MPFX_0FBC | DecoderOptions::NO_MPFX_0FBD | DecoderOptions::NO_WBNOINVD;

/// What most guests begin with: the end of a wait, an interrupt, a system call, a branch.
const USUAL: &[u8] = &[
    0x49, 0x8B, 0x47, 0x08, // mov rax, [r15 + 8]
    0x49, 0x3B, 0x47, 0x10, // cmp rax, [r15 + 16]
    0x75, 0x00, // jne
    0x48, 0x89, 0x45, 0xF8, // mov [rbp - 8], rax
    0xB8, 0x01, 0x00, 0x00, 0x00, // mov eax, 1
    0x48, 0x83, 0xEC, 0x10, // sub rsp, 16
    0x55, // push rbp
    0x5D, // pop rbp
    0x48, 0x8D, 0x04, 0x08, // lea rax, [rax + rcx]
    0x0F, 0xB6, 0xC0, // movzx eax, al
    0x31, 0xC0, // xor eax, eax
    0x48, 0xC1, 0xE0, 0x04, // shl rax, 4
    0x85, 0xC0, // test eax, eax
    0x0F, 0x44, 0xC1, // cmove eax, ecx
    0x66, 0x0F, 0x6F, 0xC1, // movdqa xmm0, xmm1
    0x0F, 0x01, 0xF8, // swapgs
    0xFB, // sti
    0xFA, // cli
    0xEF, // out dx, eax
    0xE8, 0x00, 0x00, 0x00, 0x00, // call
    0xC3, // ret
    0x0F, 0x05, // syscall
    0x48, 0xCF, // iretq
    0xF4, // hlt
];

/// Makes the decoder's tables. A process that is forked from this one has them, too: it would need milliseconds for them, and memory
/// of its own.
pub fn prepare() {
    std::hint::black_box(Decoder::with_ip(64, &[0x90], 0, OPTIONS).decode());
}

/// How far behind `rip` the last decoded instruction ends.
fn last_end(decoded: &Decoded, rip: u64) -> u64 {
    decoded.ops.last().map_or(0, |op| u64::from(op.start) + u64::from(op.length) - (rip & 0xFFF))
}
