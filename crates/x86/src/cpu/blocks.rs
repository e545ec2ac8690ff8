//! The cache of decoded blocks, by guest-physical address.

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use iced_x86::Decoder;

use crate::cpu::Cpu;
use crate::cpu::code_map::AddressMap;
use crate::cpu::decode::{Decoded, WINDOW, Wanted, window_at};
use crate::cpu::exec::branch;
use crate::cpu::memory::{Access, Translation};
use crate::cpu::shared::{BlockKind, Shared};
use crate::cpuid::Model;
use crate::instructions::{LONGEST, lines_of};
use crate::sys::code::{Arena, At, Op};
use crate::sys::memory::{Place, release_memory};
use crate::sys::regs::Reg;
use crate::sys::shared::{BlockLog, KEY};

/// Number of operations that an idle guest may keep cached: 512 KiB.
const IDLE_OPS_MAX: usize = 16 << 10;
/// Size of the private translated code that an idle guest may keep.
const IDLE_TRANSLATED_BYTES_MAX: usize = 1 << 20;
/// Cost of a change to shared code, counted in operations. It copies a page, which usually gets further changes.
const SHARED_CHANGE_OPS: usize = 32;
/// Maximum number of cache entries, equal to the most blocks that fit in the arena.
const ENTRIES_MAX: usize = 128 << 10;
/// Maximum number of spins while waiting for the TLB flushes of other CPUs. A running CPU flushes within a microsecond.
const SETTLE_SPINS: u32 = 100;

/// Cache key of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key {
    at: u64,
    /// Distinguishes blocks that start at the same address: 0 for a whole block, 1 for a single instruction, or, for an
    /// instruction that crosses a page boundary, the guest-physical address of its second page.
    more: u64,
}

/// The cache of decoded blocks. It is flushed entirely when full.
#[derive(Debug, Default)]
pub(crate) struct Blocks {
    arena: Arena,
    /// The decoded blocks by key. `None` marks an address whose first instruction crosses a page boundary.
    found: AddressMap<Key, Option<At>>,
    /// Keys of the blocks decoded from each page.
    pages: AddressMap<u64, Vec<Key>>,
    pub(super) decoded: Decoded,
    /// Whether the block that is being decoded must not be cached, since another CPU could still modify it unnoticed.
    pub(super) is_provisional: bool,
    pub(super) shared: Option<Shared>,
    pub(super) log: Option<Arc<BlockLog>>,
}

impl Blocks {
    fn clear(&mut self) {
        self.arena.clear();
        self.found.clear();
        self.pages.clear();
        self.shared.iter_mut().for_each(Shared::reset);
    }

    pub(crate) fn link(&mut self, jump: At, target: At) {
        jump.set_link(target);
        self.shared.iter_mut().for_each(|shared| shared.note_link(jump));
    }

    fn add(&mut self, key: Key, found: Option<At>) {
        if self.is_provisional {
            return;
        }
        self.found.insert(key, found);
        self.pages.entry(key.at & !0xFFF).or_default().push(key);
    }

    /// Invalidates the blocks of a page. Jumps still linked to one of them will look the code up again.
    fn forget(&mut self, page: u64) {
        for key in self.pages.remove(&page).unwrap_or_default() {
            if let Some(Some(at)) = self.found.remove(&key) {
                at.handler.set(branch::stale);
            }
        }
        self.shared.iter_mut().for_each(|shared| shared.forget(page));
    }
}

impl Cpu {
    /// Like [`Self::find_code`] for a whole block, but tries the jump cache first.
    #[inline(always)]
    pub(crate) fn find_block(&mut self, wanted: Wanted) -> Option<(At, bool)> {
        let Some(block) = self.jumps.find(self.rip).filter(|block| !branch::is_stale(*block)) else {
            return self.find_code(wanted);
        };
        self.regs.set::<8>(Reg::PAGE, self.rip & !0xFFF);
        Some((block, true))
    }

    /// Returns the block at RIP, and whether jumps in its page may link to it. A linkable block is also added to the jump
    /// cache.
    pub(crate) fn find_code(&mut self, wanted: Wanted) -> Option<(At, bool)> {
        let rip = self.rip;
        let Translation { physical, mapping } = self.translate(rip, Access::Execute)?;
        self.regs.set::<8>(Reg::PAGE, rip & !0xFFF);
        let key = Key { at: physical, more: u64::from(wanted == Wanted::One) };
        self.blocks.is_provisional = false;
        let found = match self.blocks.found.get(&key) {
            Some(found) => *found,
            None if wanted != Wanted::One => match self.find_shared(physical)? {
                None => self.build(key, wanted)?,
                shared => shared,
            },
            None => self.build(key, wanted)?,
        };
        if let Some(at) = found {
            let may_link = wanted != Wanted::One && !self.blocks.is_provisional;
            if may_link {
                self.jumps.insert(rip, at, mapping);
            }
            return Some((at, may_link));
        }
        // The instruction crosses a page boundary, so the second page must be translated on every execution.
        let next = (rip | 0xFFF).wrapping_add(1);
        let second = self.translate(next, Access::Execute)?.physical;
        let key = Key { at: physical, more: second };
        if let Some(Some(at)) = self.blocks.found.get(&key) {
            return Some((*at, false));
        }
        self.build_page_crossing(key).map(|at| (at, false))
    }

    /// Marks lines of a page as code, so that every later write to them invalidates the page's blocks. Call this before reading
    /// them. Returns the page.
    pub(super) fn watch_code(&mut self, physical: u64, lines: u64) -> Option<Place> {
        let page = physical & !0xFFF;
        let place = self.resident_page(physical)?;
        if self.memory.code().mark(page, lines, self.index) {
            self.tlb.revoke_write_access(page);
        }
        self.blocks.is_provisional |= !self.wait_until_settled();
        Some(place)
    }

    /// Returns the page of code that contains a guest-physical address, once it is resident.
    pub(super) fn resident_page(&mut self, physical: u64) -> Option<Place> {
        let Ok(place) = self.memory.ram().place(physical & !0xFFF, 0x1000) else {
            return self.stop(crate::cpu::Event::CodeOutside(physical));
        };
        self.wait_for_page(place, false)?;
        Some(place)
    }

    /// Waits briefly for the other CPUs to flush their TLBs. Returns `false` if one is descheduled or waits for a page.
    fn wait_until_settled(&mut self) -> bool {
        for _ in 0..SETTLE_SPINS {
            if self.memory.code().is_settled(self.index) {
                return true;
            }
            // The other CPU may be waiting here too.
            self.flush_tlb_on_request();
            std::hint::spin_loop();
        }
        std::thread::yield_now();
        self.memory.code().is_settled(self.index)
    }

    /// Reads code bytes within one page.
    fn read_code(&mut self, physical: u64, bytes: &mut [u8]) -> Option<()> {
        self.watch_code(physical, lines_of(physical, bytes.len() as u64))?;
        self.memory.ram().place(physical, bytes.len() as u64).expect("its page is RAM").read_bytes(bytes);
        Some(())
    }

    /// Decodes a block. Returns `Some(None)` if its first instruction crosses a page boundary.
    fn build(&mut self, key: Key, wanted: Wanted) -> Option<Option<At>> {
        let window = &mut [0; WINDOW][..window_at(key.at)];
        self.read_code(key.at, window)?;
        if self.blocks.decoded.block(window, self.rip, wanted).is_some() {
            if wanted == Wanted::Block && !self.blocks.is_provisional {
                self.log_block(key.at, BlockKind::Decoded);
            }
            return Some(Some(self.keep(key)));
        }
        // The `None` entries of `found` take no space in the arena, so a full arena does not bound them. Limit the map's size too.
        if self.blocks.found.len() > ENTRIES_MAX {
            self.flush_code();
        }
        self.blocks.add(key, None);
        Some(None)
    }

    /// Decodes one instruction whose bytes are in two pages.
    fn build_page_crossing(&mut self, key: Key) -> Option<At> {
        let mut bytes = [0; 2 * LONGEST];
        let first = 0x1000 - (key.at & 0xFFF) as usize;
        self.read_code(key.at, &mut bytes[..first])?;
        self.read_code(key.more, &mut bytes[first..first + LONGEST])?;
        let decoded = &mut self.blocks.decoded;
        decoded.clear();
        decoded.add(&Decoder::with_ip(64, &bytes[..first + LONGEST], self.rip, self.model.decoder_options()).decode(), &bytes);
        decoded.finish();
        let at = self.keep(key);
        if !self.blocks.is_provisional {
            self.blocks.pages.entry(key.more & !0xFFF).or_default().push(key);
        }
        Some(at)
    }

    /// Adds the block that has just been decoded to the cache.
    fn keep(&mut self, key: Key) -> At {
        if !self.blocks.arena.has_room(self.blocks.decoded.ops.len() + 1) {
            self.flush_code();
        }
        let at = self.blocks.arena.push(&self.blocks.decoded.ops);
        #[cfg(feature = "testing")]
        crate::cpu::reach::observe(at, self.blocks.decoded.ops.len());
        self.blocks.add(key, Some(at));
        at
    }

    /// Decodes and discards sample instructions, to fault in the decoder's memory before the guest runs. In a new process, the
    /// page faults cost more than the decoding.
    pub fn rehearse(&mut self) {
        let decoded = &mut self.blocks.decoded;
        decoded.clear();
        for instruction in Decoder::with_ip(64, WARM_UP_CODE, 0, self.model.decoder_options()) {
            decoded.add(&instruction, WARM_UP_CODE);
        }
        decoded.finish();
        decoded.ops.iter().for_each(Op::prefault_handler);
        // No guest address maps to this key.
        self.keep(Key { at: u64::MAX, more: 0 });
        self.flush_code();
        self.memory.code().fetch();
    }

    /// Adopts shared code and decodes the next block ahead of time, like a hardware prefetch. The only effect visible to the guest is
    /// on accessed bits in its page tables. A fault is discarded, and recurs when the CPU runs.
    pub fn rehearse_start(&mut self) {
        if let Some(shared) = &self.blocks.shared {
            shared.code.populate();
        }

        let event = self.event;
        self.apply_invalidations();
        if self.adopt_first_units().is_some() {
            self.find_code(Wanted::Block);
        }
        // Do not discard a `Lost` event: the host reports a lost page only once.
        if self.event != crate::cpu::Event::Lost {
            self.event = event;
        }
    }

    /// Discards all decoded code. Must not be called while a chain of decoded blocks is executing.
    pub(crate) fn flush_code(&mut self) {
        self.blocks.clear();
        self.jumps.flush(true);
        self.unlinked = None;
    }

    /// Returns whether the decoded or translated code is large enough to release when idle.
    pub(crate) fn has_much_code(&self) -> bool {
        let ops = self.blocks.arena.len() + self.blocks.shared.as_ref().map_or(0, |shared| SHARED_CHANGE_OPS * shared.changes);
        ops > IDLE_OPS_MAX || self.translated_bytes() > IDLE_TRANSLATED_BYTES_MAX
    }

    /// Returns the number of operations that this CPU has decoded and still keeps.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn decoded_operations(&self) -> usize {
        self.blocks.arena.len()
    }

    /// Flushes all decoded and translated code and the TLB, and releases their memory.
    pub(crate) fn release_code(&mut self) {
        self.flush_code();
        if let Some(tier) = &mut self.tier {
            tier.clear();
        }
        self.tlb.release_memory();
        self.blocks.arena.release_memory();
        self.jumps.release_memory();
        // Also free the hash maps that index the blocks.
        (self.blocks.found, self.blocks.pages) = Default::default();
        release_memory();
    }

    /// Invalidates the code decoded or translated from a guest-physical page.
    pub(crate) fn invalidate_page(&mut self, page: u64) {
        self.blocks.forget(page);
        if let Some(tier) = &mut self.tier {
            tier.forget_page(page);
        }
    }

    /// Whether bytes that this CPU has just written were decoded as code.
    pub(crate) fn is_write_to_code(&self, physical: u64, size: u64) -> bool {
        if self.memory.code().is_multiprocessor() {
            // Order the write before the check, as other CPUs order marking a line before decoding it.
            fence(Ordering::SeqCst);
        }
        self.memory.code().has(physical, size)
    }

    /// Handles a write by `op` that may have modified code: invalidates the affected blocks and ends the chain after the
    /// instruction.
    pub(crate) fn wrote_to_code(&mut self, op: At, physical: u64, size: u64) {
        if !self.is_write_to_code(physical, size) {
            return;
        }
        self.invalidate_page(physical & !0xFFF);
        self.memory.code().changed(physical, Some(self.index));
        let mut next = op;
        // Look for the first operation of the next instruction, but stop at the end of the block (nonzero `count`). A following
        // block needs no marking here: if it was modified, it has been invalidated as a whole.
        while next.count == 0 {
            next = next.next();
            if next.start != op.start {
                next.handler.set(branch::stale);
                return;
            }
        }
    }
}

/// Instructions typical of a guest that resumes: leaving a wait loop, an interrupt, a system call, a branch.
const WARM_UP_CODE: &[u8] = &[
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

/// Builds the decoder's and the encoder's tables. Forked processes inherit them, which saves each one milliseconds and private memory. Processes
/// that are forked after this call can also share decoded code.
pub fn prepare() {
    std::hint::black_box((Decoder::with_ip(64, &[0x90], 0, Model::default().decoder_options()).decode(), *KEY));
    crate::translator::prepare();
}
