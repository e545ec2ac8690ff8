//! Tiered execution: runs translated code where a block has some, interprets the rest, and translates what becomes hot.
//!
//! ```text
//!           ┌── has an entry ──▶ translated code ── a branch without a link, or the end of the budget ──┐
//!           │                      │ ▲         └── an instruction that it cannot finish ──┐             │
//!  RIP ─▶ its page                 ▼ │                                                    ▼             │
//!   ▲       │                    TLB miss                                      the interpreter, for     │
//!   │       └── has none ──▶ profile ── cold ──────────────────────────────▶   one block                │
//!   │                          └── hot: translate                                         │             │
//!   └──────────────────────────────────────┴──────────────────────────────────────────────┴─────────────┘
//! ```
//!
//! Translated code depends on [slots, links and tables](crate::layout), which this module keeps up to date.

mod misses;
mod pages;
pub(crate) mod shared;
mod size;
mod tails;
mod units;

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use self::misses::Fallback;
use self::pages::{Block, CodePages, PageKey, PageNumber};
use self::size::SizeReport;
use crate::cpu::code_map::AddressMap;
use crate::cpu::decode::Wanted;
use crate::cpu::memory::Access;
use crate::cpu::{BUDGET, Cpu, Event, Exception};
use crate::cpuid::Model;
use crate::instructions::rflags;
use crate::layout::{Link, Mode, Position, SHARED_SLOTS, Site, Slot, Stop};
use crate::sys::native::{Guest, NativeCode, Start, Vectors};
use crate::sys::regs::Reg;
use crate::translator::{BlockStart, Target};

/// Number of code pages and mappings at which all are dropped.
const PAGES_MAX: usize = 32 << 10;
/// Number of profiled blocks and failed lookups at which all are dropped.
const PROFILES_MAX: usize = 512 << 10;

/// The policy of the translator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Average number of executions after which the blocks of a page are translated. With 0, a block is translated at once.
    pub threshold: u32,
    /// If set, all translated code is dropped at random, on average once in this many rounds of the run loop.
    pub drop_period: Option<u32>,
}

impl Tuning {
    /// Translating a block takes about as long as interpreting it ten times, and code that has run a few times runs again.
    pub const DEFAULT: Self = Self { threshold: 5, drop_period: None };
    /// Translates everything, and drops it several times a second. This is slow, and meant for tests.
    pub const STRESS: Self = Self { threshold: 0, drop_period: Some(5_000) };
}

/// A CPU's translated code, and all that it knows about it.
#[derive(Debug)]
pub(crate) struct Tier {
    code: NativeCode,
    target: Target,
    tuning: Tuning,
    pages: CodePages,
    next_slot: usize,
    /// By slot and offset: the shared lookups that have failed.
    fallbacks: AddressMap<u64, Fallback>,
    /// Whether the units of the shared code are mapped.
    has_shared: bool,
    /// The slots of shared units that have been used. Links to private units may remain, so each is used only once.
    adopted: HashSet<Slot>,
    /// Number of blocks and fallbacks that have been recorded.
    profiles: usize,
    /// State of the generator for [`Tuning::drop_period`].
    random: u64,
    size_report: Option<SizeReport>,
}

/// A place at which translated code can be entered.
#[derive(Clone, Copy, Debug)]
struct Entry {
    position: Position,
    /// See [`Block::is_interpreted`].
    is_interpreted: bool,
}

/// The way in which execution has reached a block.
#[derive(Clone, Copy, Debug)]
enum Arrival {
    /// From the run loop, or from a part of the same page that was not translated.
    Unlinked,
    /// By a branch of translated code, which is linked once its target has an entry.
    Direct {
        link: Link,
        is_local: bool,
    },
    Indirect,
    /// From an interpreted block at this linear address.
    Interpreted(PageKey),
}

impl Tier {
    /// Removes all translated code and all profiles, and frees their memory.
    pub(crate) fn clear(&mut self) {
        self.code.clear();
        self.pages = CodePages::default();
        self.next_slot = SHARED_SLOTS;
        self.fallbacks = AddressMap::default();
        self.adopted = HashSet::new();
        self.profiles = 0;
        self.report_size();
    }

    pub(crate) fn target(&self) -> Target {
        self.target
    }

    pub(crate) fn forget_page(&mut self, page: u64) {
        self.pages.forget(page, &mut self.code);
    }

    pub(crate) fn flush(&mut self, global_too: bool) {
        self.pages.flush(global_too, &mut self.code);
    }

    pub(crate) fn flush_page(&mut self, at: u64) {
        self.pages.flush_page(at, &mut self.code);
    }

    /// Drops everything if the profiles have outgrown their limit, or at random.
    fn limit(&mut self) {
        if self.profiles > PROFILES_MAX || self.pages.len() > PAGES_MAX {
            self.clear();
        }
        let Some(period) = self.tuning.drop_period else { return };

        // Knuth's linear congruential generator.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        if ((self.random >> 32) as u32).is_multiple_of(period) {
            self.clear();
        }
    }

    /// Translated code runs five times as many instructions as the interpreter in the same time. Only a single CPU uses that
    /// for fewer polls, since others would wait longer for their interrupts to be handled.
    fn budget(&self) -> i32 {
        if self.target.is_multiprocessor { BUDGET } else { 5 * BUDGET }
    }

    fn address_of(&self, site: Site) -> u64 {
        self.code.slot(site.slot).wrapping_add(site.offset.into())
    }
}

impl Cpu {
    /// Makes the CPU translate hot code. Call this at most once, after [`Cpu::set_cpuid`].
    ///
    /// # Errors
    /// If the host forbids executable memory. The CPU then only interprets.
    pub fn enable_translator(&mut self, tuning: Tuning) -> io::Result<()> {
        assert!(self.tier.is_none(), "a workspace has one translator");
        let code = NativeCode::new(Arc::clone(&self.workspace), Arc::clone(&self.attention))?;

        self.tier = Some(Box::new(Tier {
            code,
            target: Target::on_this_host(self.model, self.memory.code().is_multiprocessor()),
            tuning,
            pages: CodePages::default(),
            next_slot: SHARED_SLOTS,
            fallbacks: AddressMap::default(),
            has_shared: false,
            adopted: HashSet::new(),
            profiles: 0,
            random: self.index as u64,
            size_report: None,
        }));
        Ok(())
    }

    #[inline(always)]
    fn tier(&mut self) -> &mut Tier {
        self.tier.as_mut().expect("only a CPU with a translator runs tiered")
    }

    /// Returns the mode in which translated code may run now. Rare states are left to the interpreter.
    #[inline]
    fn translated_mode(&self) -> Option<Mode> {
        match self.system.privilege {
            0 => Some(Mode::Kernel),
            3 if self.system.has_all_vectors(self.model) && !self.fx.has_unmasked_exceptions() => Some(Mode::User),
            _ => None,
        }
    }

    /// Returns the budget for the next round of the run loop, if that is [`Self::run_tiered`].
    pub(crate) fn tiered_budget(&self) -> Option<i32> {
        let tier = self.tier.as_ref()?;
        self.translated_mode().map(|_| tier.budget())
    }

    /// Runs the guest until the budget is used up, or the run loop has other work.
    pub(crate) fn run_tiered(&mut self) {
        self.tier().limit();
        self.unlinked = None;
        self.chain_floor = i32::MAX;

        let mut arrival = Arrival::Unlinked;
        while let Some(mode) = self.translated_mode() {
            let Some(next) = self.run_step(mode, arrival) else { break };
            arrival = next;

            let has_attention = self.attention.bits() & self.attention_mask != 0;
            if self.budget < 0 || has_attention || self.event != Event::None || self.system.is_single_stepping() {
                break;
            }
        }

        self.chain_floor = 0;
        self.unlinked = None;
    }

    /// Runs translated code from RIP, or interprets one block. Returns `None` if there is an event to handle.
    #[inline(always)]
    fn run_step(&mut self, mode: Mode, arrival: Arrival) -> Option<Arrival> {
        let linear = PageKey::new(self.rip, mode);
        let number = match self.tier().pages.find_mapped(linear) {
            Some(number) => number,
            None => self.map_code_page(linear)?,
        };

        if !self.tier().pages.get(number).is_checked {
            self.adopt_shared_unit(number, BlockStart { offset: self.rip as u16 & 0xFFF, is_entry: true })?;
        }

        let Some(Entry { position: entry, is_interpreted }) = self.find_entry(number) else {
            let is_entry = match arrival {
                Arrival::Unlinked => false,
                Arrival::Direct { is_local, .. } => !is_local,
                Arrival::Indirect => true,
                Arrival::Interpreted(from) => from != linear && from.mode() == mode,
            };
            return self.profile_and_interpret(number, linear, is_entry);
        };

        let rip = self.rip;
        let tier = self.tier();
        let slot = tier.pages.get(number).slot.expect("a page with an entry has a slot");
        tier.code.set_slot(slot, linear.address());
        match arrival {
            Arrival::Direct { link, .. } => tier.code.link(link, entry),
            Arrival::Indirect => tier.code.set_jump(mode, rip, entry),
            Arrival::Unlinked | Arrival::Interpreted(_) => {}
        }

        if is_interpreted { self.interpret_block() } else { self.run_translated(mode, entry) }
    }

    /// Walks the page tables for RIP.
    #[inline(never)]
    fn map_code_page(&mut self, linear: PageKey) -> Option<PageNumber> {
        let translation = self.translate(self.rip, Access::Execute)?;
        let physical = PageKey::new(translation.physical, linear.mode());

        Some(self.tier().pages.map(linear, physical, translation.mapping))
    }

    #[inline(always)]
    fn find_entry(&mut self, number: PageNumber) -> Option<Entry> {
        let offset = self.rip & 0xFFF;
        let page = self.tier().pages.get(number);
        if let Some(&Block { entry: Some(position), is_interpreted, .. }) = page.blocks.get(&offset) {
            return Some(Entry { position, is_interpreted });
        }

        let blocks = page.shared_blocks.clone();
        self.shared_entry(blocks, offset as u16)
    }

    fn profile_and_interpret(&mut self, number: PageNumber, linear: PageKey, is_entry: bool) -> Option<Arrival> {
        // Decoding comes first: it faults the page in, and marks it as code, so that a write to it also ends its profile.
        let (block, _) = self.find_block(Wanted::ProfiledBlock)?;

        if self.profile(number, is_entry) && self.translate_warm_blocks(number, linear)? {
            return Some(Arrival::Unlinked);
        }
        self.run_block(block);
        Some(Arrival::Interpreted(linear))
    }

    /// Interprets the block that starts with an instruction that translated code has not finished.
    fn interpret_from(&mut self, mode: Mode, site: Site) -> Option<Arrival> {
        self.rip = self.tier().address_of(site);
        if tails::may_end_in_next_page(site.offset) {
            self.confirm_tail(mode, site.slot)?;
        }
        self.interpret_block()
    }

    fn interpret_block(&mut self) -> Option<Arrival> {
        let (block, _) = self.find_block(Wanted::Block)?;
        self.run_block(block);
        Some(Arrival::Unlinked)
    }

    fn run_translated(&mut self, mode: Mode, entry: Position) -> Option<Arrival> {
        let vectors = match (mode, self.model) {
            (Mode::Kernel, _) => Vectors::None,
            (Mode::User, Model::V2) => Vectors::Sse,
            (Mode::User, Model::V3) => Vectors::Avx,
        };
        self.system.rflags &= !rflags::RESUME;

        let mut start = Start::Entry(entry, self.rip);
        loop {
            let guest = Guest {
                mode,
                vectors,
                regs: &mut self.regs,
                fx: &mut self.fx,
                flags: &mut self.flags,
                rflags: &mut self.system.rflags,
                kernel_gs: &mut self.system.kernel_gs,
                budget: &mut self.budget,
            };
            let tier = self.tier.as_mut().expect("only a CPU with a translator runs tiered");
            let (stop, address) = tier.code.run(start, guest);
            self.update_attention_mask();

            let (site, next) = match stop {
                Stop::Miss(miss) => (miss.site, self.resolve_miss(mode, miss, address)),
                Stop::Misaligned(site) => (site, self.find_fallback(mode, site, stop)),
                Stop::Interpret(site) => (site, None),
                Stop::Direct { link, is_local } => return self.arrive(mode, address, Arrival::Direct { link, is_local }),
                Stop::Poll => return self.arrive(mode, address, Arrival::Unlinked),
                Stop::Indirect if is_canonical(address) => return self.arrive(mode, address, Arrival::Indirect),
                Stop::Indirect => return self.undo_branch(mode),
            };

            match next {
                Some(next) => start = next,
                None if self.event == Event::None => return self.interpret_from(mode, site),
                None => {
                    self.rip = self.tier().address_of(site);
                    return None;
                }
            }
        }
    }

    fn arrive(&mut self, mode: Mode, target: u64, arrival: Arrival) -> Option<Arrival> {
        self.rip = target;
        if self.budget < 0 {
            self.sample(PageKey::new(target, mode));
        }
        Some(arrival)
    }

    /// Raises #GP at the indirect branch that has just gone to a non-canonical address.
    #[cold]
    fn undo_branch(&mut self, mode: Mode) -> Option<Arrival> {
        let branch = self.tier().code.last_branch(mode);
        self.rip = self.tier().address_of(branch.site);

        let stack = self.regs.get::<8>(Reg::RSP).wrapping_add_signed(-8 * i64::from(branch.popped));
        self.regs.set::<8>(Reg::RSP, stack);
        self.stop(Event::Raise(Exception::General(0)))
    }
}

fn is_canonical(address: u64) -> bool {
    (address as i64) << 16 >> 16 == address as i64
}
