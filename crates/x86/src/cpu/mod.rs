//! The CPU's state and run loop. Its other methods are in the submodules.
//!
//! | file | contents |
//! |---|---|
//! | [`decode`], [`blocks`], [`shared`], [`page_index`] | decoding of instructions into operations; the block cache; code shared by machines |
//! | [`tier`] | the choice between the interpreter and translated code |
//! | [`idle`] | the rule for when a halted CPU frees its code |
//! | [`exec`] | the handlers that execute operations |
//! | [`memory`], [`paging_cache`], [`code_map`] | address translation; detection of self-modifying code |
//! | [`system`], [`cpuid`], [`time`] | system registers, CPUID entries and guest time |
//! | [`startup`] | real mode and protected mode, as far as starting a further CPU needs them |
//! | [`watch`] | hardware breakpoints and alignment checks |
//! | [`events`], [`interrupts`], [`exits`] | reasons why a chain ends; interrupt delivery; device accesses |

pub(crate) mod blocks;
pub(crate) mod code_map;
mod cpuid;
pub(crate) mod decode;
mod events;
pub(crate) mod exec;
pub(crate) mod exits;
mod idle;
pub(crate) mod interrupts;
pub(crate) mod memory;
pub(crate) mod page_index;
pub(crate) mod paging_cache;
#[cfg(feature = "testing")]
pub mod reach;
pub(crate) mod shared;
mod startup;
pub(crate) mod system;
pub(crate) mod tier;
pub(crate) mod time;
pub(crate) mod watch;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) use events::{Event, Exception};
pub use events::{Exit, Stuck};

use crate::board::{Attention, CpuSocket, Signal, Tsc};
use crate::cpu::blocks::Blocks;
use crate::cpu::code_map::Memory;
use crate::cpu::decode::Wanted;
use crate::cpu::exits::Accesses;
use crate::cpu::idle::Idleness;
use crate::cpu::paging_cache::PagingCache;
use crate::cpu::system::System;
use crate::cpu::tier::Tier;
use crate::cpu::time::Time;
use crate::cpu::watch::Watch;
use crate::cpuid::Model;
use crate::instructions::rflags;
use crate::state::{Activity, Pending};
use crate::sys::alu::Flags;
use crate::sys::code::{At, Depth};
use crate::sys::float::Fx;
use crate::sys::jumps::Jumps;
use crate::sys::regs::{Reg, Regs};
use crate::sys::time::host_tsc;
use crate::sys::tlb::Tlb;
use crate::sys::workspace::Workspace;

/// One vCPU. A single thread runs it; other threads signal it through its [attention bits](CpuSocket::attention).
#[derive(Debug)]
pub struct Cpu {
    pub(crate) regs: Regs,
    pub(crate) flags: Flags,
    /// Number of instructions that may still execute before control returns to the run loop to check the timers.
    pub(crate) budget: i32,
    /// The budget below which a chain of decoded blocks ends. It is `i32::MAX` while the translator chooses each block.
    pub(crate) chain_floor: i32,
    /// The attention bits (requests to this vCPU) that make execution return to the run loop after the current block.
    pub(crate) attention_mask: u32,
    pub(crate) depth: Depth,
    pub(crate) attention: Arc<Attention>,
    /// A jump that is not linked yet, and its target address.
    pub(crate) unlinked: Option<(At, u64)>,
    /// Address of the next instruction. Up to date only in the run loop, not while decoded blocks are executing.
    pub(crate) rip: u64,
    pub(crate) event: Event,
    pub(crate) jumps: Jumps,
    pub(crate) tlb: Tlb,
    pub(crate) paging_cache: PagingCache,
    pub(crate) fx: Fx,
    pub(crate) system: System,
    pub(crate) blocks: Blocks,
    pub(crate) tier: Option<Box<Tier>>,
    workspace: Arc<Workspace>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) socket: CpuSocket,
    pub(crate) index: usize,
    /// CPUID entries.
    pub(crate) leaves: crate::cpuid::Leaves,
    pub(crate) model: Model,
    pub(crate) accesses: Accesses,
    pub(crate) watch: Watch,
    pub(crate) time: Time,
    /// `Some` if the kvmclock page must be rewritten. The value says whether to report that the guest was paused.
    pub(crate) clock_page: Option<bool>,
    pub(crate) activity: Activity,
    pub(crate) has_shadow: bool,
    pub(crate) nmi_masked: bool,
    pub(crate) pending: Option<Pending>,
    /// Number of PAUSE instructions executed.
    pub(crate) pauses: u32,
    executed: u64,
    idleness: Idleness,
    /// Remaining iterations of the run loop, if a test has set a limit.
    #[cfg(feature = "testing")]
    pub(crate) rounds: Option<u32>,
}

/// Instructions between two timer checks: about 0.1 ms in the interpreter.
const BUDGET: i32 = 20_000;

impl Cpu {
    /// Creates a CPU in its reset state. `host_khz` is the host's TSC frequency.
    #[must_use]
    pub fn new(socket: CpuSocket, index: usize, memory: Arc<Memory>, host_khz: u32) -> Box<Self> {
        let attention = Arc::clone(socket.attention());
        let time = Time::new(host_khz, socket.board().rate().khz(), host_tsc());
        let workspace = Arc::new(Workspace::new());
        Box::new(Self {
            regs: Regs::default(),
            flags: Flags::from_rflags(0),
            budget: 0,
            chain_floor: 0,
            attention_mask: !Attention::INTERRUPT,
            depth: Depth::default(),
            attention,
            unlinked: None,
            rip: 0,
            event: Event::None,
            jumps: Jumps::default(),
            tlb: Tlb::new(Arc::clone(&workspace)),
            paging_cache: PagingCache::default(),
            fx: Fx::default(),
            system: System::default(),
            blocks: Blocks::default(),
            tier: None,
            workspace,
            memory,
            socket,
            index,
            leaves: Model::default().leaves().into(),
            model: Model::default(),
            accesses: Accesses::default(),
            watch: Watch::default(),
            time,
            clock_page: None,
            activity: if index == 0 { Activity::Running } else { Activity::Waiting },
            has_shadow: false,
            nmi_masked: false,
            pending: None,
            pauses: 0,
            executed: 0,
            idleness: Idleness::default(),
            #[cfg(feature = "testing")]
            rounds: None,
        })
    }

    /// Returns the CPU's handle to the board.
    #[must_use]
    pub fn socket(&self) -> &CpuSocket {
        &self.socket
    }

    /// Returns the number of instructions executed. A REP instruction counts in proportion to its work.
    #[must_use]
    pub fn executed(&self) -> u64 {
        self.executed
    }

    /// Sets the guest's clock.
    pub fn set_clock_nanoseconds(&mut self, nanoseconds: u64) {
        self.time.set_nanoseconds(host_tsc(), nanoseconds);
    }

    /// Runs the guest until an exit. HLT blocks inside this call.
    pub fn run(&mut self) -> Exit<'_> {
        self.accesses.complete_outstanding();
        self.depth = Depth::from_here();
        self.fx.enter();
        self.attention.unpark();
        let why = self.run_loop();
        if self.memory.code().is_multiprocessor() {
            self.attention.park();
        }
        self.fx.leave();
        match why {
            ExitReason::Device => self.accesses.exit(),
            ExitReason::Kicked => Exit::Kicked,
            ExitReason::Lost => Exit::Lost,
            ExitReason::Shutdown => Exit::Shutdown,
            ExitReason::Stuck(why) => {
                let code = self.bytes_at(self.rip);
                Exit::Stuck(Stuck { rip: self.rip, code, why })
            }
        }
    }

    fn run_loop(&mut self) -> ExitReason {
        loop {
            if let Some(why) = self.handle_event() {
                return why;
            }
            #[cfg(feature = "testing")]
            if !self.has_rounds() {
                return ExitReason::Kicked;
            }
            self.apply_invalidations();
            // Before handling any event, finish an instruction that has already completed a device access.
            let traps = self.system.rflags & rflags::TRAP != 0 && self.pending.is_none();
            if self.accesses.is_under_way() || self.has_shadow || traps {
                self.run_one();
                continue;
            }
            if let Some(why) = self.poll_events() {
                return why;
            }
            if self.activity != Activity::Running {
                // An INIT may have stopped the CPU since the check above.
                #[cfg(feature = "testing")]
                if self.rounds.is_some() {
                    return ExitReason::Kicked;
                }
                self.wait();
                continue;
            }
            if self.system.is_watched() {
                self.run_one();
                continue;
            }

            let tiered_budget = self.tiered_budget();
            let budget = tiered_budget.unwrap_or(BUDGET);
            self.budget = budget;
            if tiered_budget.is_some() {
                self.run_tiered();
            } else {
                self.run_chain();
            }
            self.executed += (budget - self.budget).unsigned_abs() as u64;
        }
    }

    /// Interprets blocks until the budget is used up, a jump has no link yet, or the run loop has other work.
    fn run_chain(&mut self) {
        let Some((next, may_link)) = self.find_block(Wanted::Block) else { return };

        // Link only if RIP is still the jump's target: an interrupt may have changed it.
        if let Some((from, to)) = self.unlinked.take()
            && may_link
            && to == self.rip
        {
            self.blocks.link(from, next);
        }
        self.run_block(next);
    }

    #[inline(always)]
    fn run_block(&mut self, block: At) {
        block.run(self);
        // Clear the resume flag (RF) now: it applies to only one instruction, and no handler in the chain reads it.
        self.system.rflags &= !rflags::RESUME;
    }

    #[cfg(feature = "testing")]
    fn has_rounds(&mut self) -> bool {
        let Some(rounds) = &mut self.rounds else { return true };
        *rounds = rounds.saturating_sub(1);
        *rounds > 0 && self.activity == Activity::Running
    }

    /// Executes one instruction and raises any debug exception that follows it.
    fn run_one(&mut self) {
        self.unlinked = None;
        let had_shadow = std::mem::take(&mut self.has_shadow);
        if let Some((next, _)) = self.watch_instruction().and_then(|()| self.find_code(Wanted::One)) {
            self.budget = 0;
            next.run(self);
            self.unlinked = None;
            self.executed += 1;
        }
        if self.event == Event::Device || self.event == Event::Restart {
            self.has_shadow = had_shadow;
            return self.resume_later();
        }
        self.accesses.clear();
        if self.watch.causes != 0 && self.event == Event::None {
            self.debug_exception::<()>(self.watch.causes);
        }
    }

    fn handle_event(&mut self) -> Option<ExitReason> {
        match std::mem::replace(&mut self.event, Event::None) {
            Event::None => {}
            Event::Raise(exception) => {
                self.accesses.clear();
                self.has_shadow = false;
                if !self.raise(exception) {
                    return Some(self.undeliverable());
                }
            }
            Event::Interrupt { vector, length } => {
                if !self.software_interrupt(vector, length) {
                    return Some(self.undeliverable());
                }
            }
            Event::Halt => self.activity = Activity::Halted,
            // Completed device accesses are kept for the next attempt.
            Event::Restart => {
                if self.attention.bits() & Attention::KICK != 0 {
                    return Some(ExitReason::Kicked);
                }
            }
            Event::Device => return Some(ExitReason::Device),
            Event::Lost => return Some(ExitReason::Lost),
            Event::TableOutside(_) => return Some(ExitReason::Stuck("the guest's page tables are outside its RAM")),
            Event::CodeOutside(_) => return Some(ExitReason::Stuck("the guest is executing code outside its RAM")),
            Event::Unimplemented(_) => return Some(ExitReason::Stuck("the software CPU does not support this instruction")),
        }
        None
    }

    /// Returns why an exception could not be delivered: a lost page, a kick, page tables outside RAM, or a triple fault.
    fn undeliverable(&mut self) -> ExitReason {
        match std::mem::replace(&mut self.event, Event::None) {
            Event::Lost => ExitReason::Lost,
            Event::Restart => ExitReason::Kicked,
            Event::TableOutside(_) => ExitReason::Stuck("the guest's page tables are outside its RAM"),
            _ => ExitReason::Shutdown,
        }
    }

    /// Applies code invalidations and TLB flushes requested by other threads.
    fn apply_invalidations(&mut self) {
        if self.attention.bits() & Attention::CODE != 0 {
            self.attention.take(Attention::CODE);
            for page in self.memory.code().take_changed(self.index) {
                self.invalidate_page(page);
            }
        }
        self.flush_tlb_on_request();
    }

    pub(crate) fn flush_tlb_on_request(&mut self) {
        if self.attention.bits() & Attention::TRANSLATIONS != 0 {
            self.attention.take(Attention::TRANSLATIONS);
            self.tlb.flush(true);
        }
    }

    /// Handles kicks, timers, signals and interrupts.
    fn poll_events(&mut self) -> Option<ExitReason> {
        let bits = self.attention.bits();
        if bits & Attention::KICK != 0 {
            return Some(ExitReason::Kicked);
        }
        if bits & Attention::TIMER != 0 {
            self.attention.take(Attention::TIMER);
        }
        if let Some(was_paused) = self.clock_page {
            if self.write_clock_page(was_paused).is_none() {
                return self.handle_event();
            }
            self.clock_page = None;
        }
        let now = self.tsc();
        if self.attention.deadline() <= Tsc(now) {
            self.socket.advance(Tsc(now));
        }
        if let Some(pending) = self.pending.take()
            && !self.deliver(pending.vector, pending.error_code, self.rip)
        {
            return Some(self.undeliverable());
        }
        if self.attention.bits() & Attention::SIGNAL != 0 && !self.nmi_masked {
            match self.socket.take_signal() {
                Some(Signal::Nmi) => {
                    self.activity = Activity::Running;
                    self.nmi_masked = true;
                    if !self.deliver(NMI, None, self.rip) {
                        return Some(self.undeliverable());
                    }
                }
                Some(Signal::Init) => self.activity = Activity::Waiting,
                Some(Signal::Start(vector)) if self.activity == Activity::Waiting => match self.start_up(vector) {
                    Ok(()) => {}
                    Err(startup::Failure::Lost) => return Some(ExitReason::Lost),
                    Err(startup::Failure::Unsupported) => {
                        return Some(ExitReason::Stuck("the software CPU does not support the guest's CPU startup code"));
                    }
                },
                _ => {}
            }
        }
        if self.attention.bits() & Attention::INTERRUPT != 0
            && self.system.takes_interrupts()
            && self.activity != Activity::Waiting
            && let Some(vector) = self.socket.acknowledge()
        {
            self.activity = Activity::Running;
            if !self.deliver(vector, None, self.rip) {
                return Some(self.undeliverable());
            }
        }
        None
    }

    /// Makes the CPU free its private code at its next halt.
    pub fn request_release_of_code(&mut self) {
        self.idleness.is_release_requested = true;
    }

    /// Sleeps in HLT until an attention bit is set or a timer is due.
    fn wait(&mut self) {
        let now = Tsc(self.tsc());
        let deadline = self.attention.deadline();
        let rate = self.socket.board().rate();
        // Cap the timeout to avoid overflow.
        let mut timeout = rate.until(now, deadline).min(Duration::from_secs(3600));

        if std::mem::take(&mut self.idleness.is_release_requested) {
            return self.release_code();
        }

        self.idleness.note_progress(self.executed);
        let has_much_code = self.has_much_code();
        if has_much_code {
            let time_left = self.idleness.time_left();
            if time_left.is_zero() {
                self.idleness.note_release();
                self.release_code();
                // Return without sleeping: the release has taken time, so the timeout is too long by now.
                return;
            }
            timeout = timeout.min(time_left);
        }

        let began = Instant::now();
        self.attention.wait(self.attention_mask, Some(timeout));
        // After the timeout, the thread has only waited for a host CPU.
        self.idleness.note_halt(began.elapsed().min(timeout), has_much_code);
    }

    /// Recomputes the attention bits that end a chain. A pending interrupt counts only while IF is set.
    pub(crate) fn update_attention_mask(&mut self) {
        self.attention_mask = if self.system.takes_interrupts() { u32::MAX } else { !Attention::INTERRUPT };
    }

    /// Makes execution return to the run loop with RIP at the start of `op`'s instruction.
    #[cold]
    pub(crate) fn leave_at(&mut self, op: At) {
        self.rip = self.regs.get::<8>(Reg::PAGE).wrapping_add(u64::from(op.start));
        if self.event == Event::Raise(Exception::NonCanonical) && matches!(op.base, Reg::RSP | Reg::RBP) {
            self.event = Event::Raise(Exception::Stack(0));
        }
    }

    /// Converts a non-canonical address fault to #SS, for the stack access of an instruction that also has a memory operand.
    #[inline(always)]
    pub(crate) fn on_stack<T>(&mut self, access: Option<T>) -> Option<T> {
        if access.is_none() && self.event == Event::Raise(Exception::NonCanonical) {
            self.event = Event::Raise(Exception::Stack(0));
        }
        access
    }

    /// Records why the instruction cannot continue, and returns `None`.
    pub(crate) fn stop<T>(&mut self, event: Event) -> Option<T> {
        self.event = event;
        None
    }

    fn bytes_at(&mut self, rip: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        for offset in 0..15 {
            let at = rip.wrapping_add(offset);
            let Some(translation) = self.translate(at, crate::cpu::memory::Access::Execute) else { break };
            let Ok(place) = self.memory.ram().place(translation.physical, 1) else { break };
            if self.wait_for_page(place, false).is_none() {
                break;
            }
            bytes.push(place.read::<1>() as u8);
        }
        self.event = Event::None;
        bytes
    }
}

/// Reason why the run loop ended.
enum ExitReason {
    Device,
    Kicked,
    Lost,
    Shutdown,
    Stuck(&'static str),
}

const NMI: u8 = 2;
