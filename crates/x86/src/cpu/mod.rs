//! The CPU: what it has, and the loop that it runs in. The other files have its methods, by what they are about.
//!
//! | file | holds |
//! |---|---|
//! | [`decode`], [`blocks`] | instructions as operations, and chains of them that were decoded before |
//! | [`exec`] | what each operation does |
//! | [`memory`], [`paging_cache`], [`code_map`] | from an address to the guest's memory; where code was, so that it is decoded anew |
//! | [`system`], [`cpuid`], [`time`] | registers of the system, and what the guest is told |
//! | [`watch`] | hardware breakpoints and alignment checks |
//! | [`events`], [`interrupts`], [`exits`] | why a chain ends; what comes from outside, and what goes there |

pub(crate) mod blocks;
pub(crate) mod code_map;
pub mod cpuid;
pub(crate) mod decode;
mod events;
pub(crate) mod exec;
pub(crate) mod exits;
pub(crate) mod interrupts;
pub(crate) mod memory;
pub(crate) mod paging_cache;
#[cfg(feature = "testing")]
pub mod reach;
pub(crate) mod system;
pub(crate) mod time;
pub(crate) mod watch;

use std::sync::Arc;
use std::time::Duration;

pub(crate) use events::{Event, Exception};
pub use events::{Exit, Stuck};

use crate::board::{Attention, CpuSocket, Signal, Tsc};
use crate::cpu::blocks::{Blocks, Wanted};
use crate::cpu::code_map::Memory;
use crate::cpu::exec::branch;
use crate::cpu::exits::Accesses;
use crate::cpu::paging_cache::PagingCache;
use crate::cpu::system::{System, rflags};
use crate::cpu::time::Time;
use crate::cpu::watch::Watch;
use crate::state::{Activity, Pending};
use crate::sys::alu::Flags;
use crate::sys::code::{At, Depth};
use crate::sys::float::Fx;
use crate::sys::jumps::Jumps;
use crate::sys::memory::Tlb;
use crate::sys::regs::{Reg, Regs};
use crate::sys::time::host_tsc;

/// One CPU. It is run by one thread; others reach it through its [attention](CpuSocket::attention).
#[derive(Debug)]
pub struct Cpu {
    pub(crate) regs: Regs,
    pub(crate) flags: Flags,
    /// Instructions that a chain may still do before time is looked at.
    pub(crate) budget: i32,
    /// The bits of its attention that end a chain.
    pub(crate) heeds: u32,
    pub(crate) depth: Depth,
    pub(crate) attention: Arc<Attention>,
    /// A jump that was not linked yet, and the address that it leads to.
    pub(crate) unlinked: Option<(At, u64)>,
    /// Address of the next instruction, between chains.
    pub(crate) rip: u64,
    pub(crate) event: Event,
    pub(crate) jumps: Jumps,
    pub(crate) tlb: Tlb,
    pub(crate) paging_cache: PagingCache,
    pub(crate) fx: Fx,
    pub(crate) system: System,
    pub(crate) blocks: Blocks,
    pub(crate) memory: Arc<Memory>,
    pub(crate) socket: CpuSocket,
    pub(crate) index: usize,
    /// What CPUID answers.
    pub(crate) leaves: crate::cpu::cpuid::Leaves,
    pub(crate) accesses: Accesses,
    pub(crate) watch: Watch,
    pub(crate) time: Time,
    /// The page of the guest's clock is to be written, and whether to say that it was paused.
    pub(crate) clock_page: Option<bool>,
    pub(crate) activity: Activity,
    pub(crate) has_shadow: bool,
    pub(crate) nmi_masked: bool,
    pub(crate) pending: Option<Pending>,
    executed: u64,
    rest: Rest,
    /// How many more times a run may go on to another chain, or wait, if a test has set a limit.
    #[cfg(feature = "testing")]
    pub(crate) rounds: Option<u32>,
}

/// Instructions between two looks at the time: a tenth of a millisecond.
const BUDGET: i32 = 20_000;

/// A CPU that has done fewer instructions than this in this time gives the memory of decoded code back: its guest waits for
/// somebody, and there may be hundreds like it.
const REST_INSTRUCTIONS: u64 = 2_000_000;
const REST_NANOSECONDS: u64 = 1_000_000_000;

/// What a CPU had done when it was last checked for being idle.
#[derive(Clone, Copy, Debug, Default)]
struct Rest {
    has_begun: bool,
    since: Tsc,
    executed: u64,
}

impl Cpu {
    /// The CPU of a socket, as after reset. `host_khz` is the rate of this host's time stamp counter.
    #[must_use]
    pub fn new(socket: CpuSocket, index: usize, memory: Arc<Memory>, host_khz: u32) -> Box<Self> {
        let attention = Arc::clone(socket.attention());
        let time = Time::new(host_khz, socket.board().rate().khz(), host_tsc());
        Box::new(Self {
            regs: Regs::default(),
            flags: Flags::from_rflags(0),
            budget: 0,
            heeds: !Attention::INTERRUPT,
            depth: Depth::default(),
            attention,
            unlinked: None,
            rip: 0,
            event: Event::None,
            jumps: Jumps::default(),
            tlb: Tlb::default(),
            paging_cache: PagingCache::default(),
            fx: Fx::default(),
            system: System::default(),
            blocks: Blocks::default(),
            memory,
            socket,
            index,
            leaves: crate::cpu::cpuid::LEAVES.into(),
            accesses: Accesses::default(),
            watch: Watch::default(),
            time,
            clock_page: None,
            activity: if index == 0 { Activity::Running } else { Activity::Waiting },
            has_shadow: false,
            nmi_masked: false,
            pending: None,
            executed: 0,
            rest: Rest::default(),
            #[cfg(feature = "testing")]
            rounds: None,
        })
    }

    /// The socket that connects it with the board.
    #[must_use]
    pub fn socket(&self) -> &CpuSocket {
        &self.socket
    }

    /// Instructions so far; a repeated one counts by its pieces.
    #[must_use]
    pub fn executed(&self) -> u64 {
        self.executed
    }

    /// Sets the guest's clock.
    pub fn set_clock_nanoseconds(&mut self, nanoseconds: u64) {
        self.time.set_nanoseconds(host_tsc(), nanoseconds);
    }

    /// Runs the guest until something else has to happen. HLT waits in here.
    pub fn run(&mut self) -> Exit<'_> {
        self.accesses.take_answer();
        self.depth = Depth::from_here();
        self.fx.enter();
        let why = self.go();
        self.fx.leave();
        match why {
            Why::Device => self.accesses.exit(),
            Why::Kicked => Exit::Kicked,
            Why::Lost => Exit::Lost,
            Why::Shutdown => Exit::Shutdown,
            Why::Stuck(why) => {
                let code = self.bytes_at(self.rip);
                Exit::Stuck(Stuck { rip: self.rip, code, why })
            }
        }
    }

    fn go(&mut self) -> Why {
        loop {
            if let Some(why) = self.handle_event() {
                return why;
            }
            #[cfg(feature = "testing")]
            if !self.has_rounds() {
                return Why::Kicked;
            }
            self.notice_changes();
            // An instruction whose device has answered is completed first of all.
            let traps = self.system.rflags & rflags::TRAP != 0 && self.pending.is_none();
            if self.accesses.is_under_way() || self.has_shadow || traps {
                self.run_one();
                continue;
            }
            if let Some(why) = self.look_around() {
                return why;
            }
            if self.activity != Activity::Running {
                // An INIT may have stopped it since the look above.
                #[cfg(feature = "testing")]
                if self.rounds.is_some() {
                    return Why::Kicked;
                }
                self.wait();
                continue;
            }
            if self.system.is_watched() {
                self.run_one();
                continue;
            }
            self.budget = BUDGET;
            let (next, may_link) = match self.jumps.find(self.rip).filter(|next| !branch::is_stale(*next)) {
                Some(next) => {
                    self.regs.set::<8>(Reg::PAGE, self.rip & !0xFFF);
                    (next, true)
                }
                None => {
                    let Some(found) = self.find_code(Wanted::Block) else { continue };
                    found
                }
            };
            // An interrupt may have come in between.
            if let Some((from, to)) = self.unlinked.take()
                && may_link
                && to == self.rip
            {
                from.set_link(next);
            }
            next.run(self);
            // The flag is for one instruction, and within a chain nobody looks at it.
            self.system.rflags &= !rflags::RESUME;
            self.executed += (BUDGET - self.budget).unsigned_abs() as u64;
        }
    }

    #[cfg(feature = "testing")]
    fn has_rounds(&mut self) -> bool {
        let Some(rounds) = &mut self.rounds else { return true };
        *rounds = rounds.saturating_sub(1);
        *rounds > 0 && self.activity == Activity::Running
    }

    /// One instruction, and what follows from it.
    fn run_one(&mut self) {
        self.unlinked = None;
        let had_shadow = std::mem::take(&mut self.has_shadow);
        if let Some((next, _)) = self.watch_instruction().and_then(|()| self.find_code(Wanted::One)) {
            self.budget = 0;
            next.run(self);
            self.unlinked = None;
            self.executed += 1;
        }
        if self.event == Event::Device || self.event == Event::Again {
            self.has_shadow = had_shadow;
            return self.resume_later();
        }
        self.accesses.clear();
        if self.watch.causes != 0 && self.event == Event::None {
            self.debug_exception::<()>(self.watch.causes);
        }
    }

    fn handle_event(&mut self) -> Option<Why> {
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
            // The kick is looked for below; the answers that a device gave are still there for the next try.
            Event::Again => {
                if self.attention.bits() & Attention::KICK != 0 {
                    return Some(Why::Kicked);
                }
            }
            Event::Device => return Some(Why::Device),
            Event::Lost => return Some(Why::Lost),
            Event::TableOutside(_) => return Some(Why::Stuck("its page tables are where it has no memory")),
            Event::CodeOutside(_) => return Some(Why::Stuck("it runs code where it has no memory")),
            Event::Gap(_) => return Some(Why::Stuck("the software CPU lacks this instruction")),
        }
        None
    }

    /// Why no exception could be delivered: the page of a table may have been lost, or the thread kicked meanwhile.
    fn undeliverable(&mut self) -> Why {
        match std::mem::replace(&mut self.event, Event::None) {
            Event::Lost => Why::Lost,
            Event::Again => Why::Kicked,
            Event::TableOutside(_) => Why::Stuck("its page tables are where it has no memory"),
            _ => Why::Shutdown,
        }
    }

    /// Forgets what others have changed.
    fn notice_changes(&mut self) {
        let bits = self.attention.bits();
        if bits & Attention::CODE != 0 {
            self.attention.take(Attention::CODE);
            for page in self.memory.code().take_changed(self.index) {
                self.forget_page(page);
            }
        }
        if bits & Attention::TRANSLATIONS != 0 {
            self.attention.take(Attention::TRANSLATIONS);
            self.flush_translations(true);
        }
    }

    /// Looks at what others want, at the time, and at interrupts.
    fn look_around(&mut self) -> Option<Why> {
        let bits = self.attention.bits();
        if bits & Attention::KICK != 0 {
            return Some(Why::Kicked);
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
                Some(Signal::Start(_)) if self.activity == Activity::Waiting => {
                    return Some(Why::Stuck("it starts a CPU in real mode, which the software CPU has none of"));
                }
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

    /// HLT: nothing is to be done until somebody wants something, or a timer is due.
    fn wait(&mut self) {
        let now = Tsc(self.tsc());
        let deadline = self.attention.deadline();
        let rate = self.socket.board().rate();
        let mut until = deadline;
        if self.has_much_code() {
            let looks_at = Tsc(self.rest.since.0.saturating_add(rate.ticks(REST_NANOSECONDS)));
            if now >= looks_at || now < self.rest.since {
                let has_rested = self.rest.has_begun && self.executed - self.rest.executed < REST_INSTRUCTIONS;
                self.rest = Rest { has_begun: true, since: now, executed: self.executed };
                if has_rested {
                    self.give_up_code();
                }
                // Time has passed.
                return;
            }
            until = until.min(looks_at);
        }
        // An hour is as good as for ever, and does not overflow.
        let timeout = rate.until(now, until).min(Duration::from_secs(3600));
        self.attention.wait(self.heeds, Some(timeout));
    }

    /// Chooses the attention bits that end a chain: an interrupt does only while the CPU takes interrupts.
    pub(crate) fn heed(&mut self) {
        self.heeds = if self.system.takes_interrupts() { u32::MAX } else { !Attention::INTERRUPT };
    }

    /// Ends a chain at the start of the operation's instruction.
    #[cold]
    pub(crate) fn leave_at(&mut self, op: At) {
        self.rip = self.regs.get::<8>(Reg::PAGE).wrapping_add(u64::from(op.start));
        if self.event == Event::Raise(Exception::NoAddress) && matches!(op.base, Reg::RSP | Reg::RBP) {
            self.event = Event::Raise(Exception::Stack(0));
        }
    }

    /// Corrects the fault of an access to the stack by an instruction that has a memory operand as well.
    #[inline(always)]
    pub(crate) fn on_stack<T>(&mut self, access: Option<T>) -> Option<T> {
        if access.is_none() && self.event == Event::Raise(Exception::NoAddress) {
            self.event = Event::Raise(Exception::Stack(0));
        }
        access
    }

    /// Notes why the instruction cannot go on.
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
            if self.arrive(place, false).is_none() {
                break;
            }
            bytes.push(place.read::<1>() as u8);
        }
        self.event = Event::None;
        bytes
    }
}

/// What ends a run.
enum Why {
    Device,
    Kicked,
    Lost,
    Shutdown,
    Stuck(&'static str),
}

const NMI: u8 = 2;
