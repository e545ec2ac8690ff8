//! The translator from guest code to host code: see `docs/design/translator.md`.
//!
//! It is a pure function from the bytes of one page to a [`Unit`], and knows no CPU and no linear address. When and what to
//! translate is decided in [`crate::cpu::tier`].
//!
//! | file | step |
//! |---|---|
//! | [`allow`] | the allow list: which instructions are translated, and in which form |
//! | [`graph`] | decodes the blocks, connects them, and finds the flags that are live |
//! | [`lookups`] | decides which memory accesses share a TLB lookup |
//! | [`emit`] | writes the code, using [`flags`], [`homes`], [`registers`] and [`assembler`] |
//! | `check` | decodes the result again, and checks that it is confined |

mod allow;
mod assembler;
#[cfg(feature = "testing")]
pub(crate) mod check;
mod emit;
mod flags;
mod graph;
mod homes;
mod lookups;
mod registers;
mod snippets;

use std::ops::Range;

use crate::cpuid::Model;
use crate::layout::{Cell, Mode, Position, Slot};

pub(crate) const PAGE_LEN: usize = 4096;
/// Limit on the size of a unit. Each byte of its page can start an instruction.
pub(crate) const UNIT_LEN_MAX: usize = 512 * PAGE_LEN;

/// The properties of a machine and its host that translated code depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) model: Model,
    /// Other CPUs may modify the code while it runs, so it must also poll the attention bits.
    pub(crate) is_multiprocessor: bool,
    /// The host has RORX, which saves an instruction in each lookup.
    pub(crate) has_bmi2: bool,
}

impl Target {
    pub(crate) fn on_this_host(model: Model, is_multiprocessor: bool) -> Self {
        let has_bmi2 = std::arch::is_x86_feature_detected!("bmi2");
        Self { model, is_multiprocessor, has_bmi2 }
    }
}

/// The first bytes of a page, enough to complete any instruction that starts in the preceding one.
pub(crate) type Tail = [u8; crate::instructions::LONGEST - 1];

/// The start of a block that the guest has executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockStart {
    /// Offset in the page.
    pub(crate) offset: u16,
    /// Whether it has been reached from another page or by an indirect branch.
    pub(crate) is_entry: bool,
}

/// The input of a translation: the blocks of a page, and the position of the resulting unit.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    pub(crate) target: Target,
    pub(crate) mode: Mode,
    pub(crate) page: &'a [u8; PAGE_LEN],
    /// The start of the next page, without which an instruction that ends there is left out.
    pub(crate) tail: Option<Tail>,
    pub(crate) blocks: &'a [BlockStart],
    /// Whether memory accesses may share lookups.
    pub(crate) shares_lookups: bool,
    pub(crate) slot: Slot,
    pub(crate) position: Position,
    /// The first cell that is free, for code that cannot be patched.
    pub(crate) first_cell: Option<Cell>,
}

/// The translation of some blocks of one page.
#[derive(Debug)]
pub(crate) struct Unit {
    code: Vec<u8>,
    position: Position,
    first_cell: u32,
    /// For each of its cells, the offset from the page that the branch leads to.
    pub(crate) cell_targets: Vec<i64>,
    /// The offsets in the page at which the unit can be entered, in ascending order, and the position of each entry.
    pub(crate) entries: Vec<(u16, Position)>,
    /// The entries that exit to the interpreter at once.
    pub(crate) interpreted: Vec<u16>,
    /// Bitmap of the page's 64-byte lines that the code depends on.
    pub(crate) lines: u64,
    /// Number of bytes of the [`Tail`] that it depends on.
    pub(crate) tail_len: u8,
    /// Number of guest instructions.
    pub(crate) instructions: u32,
}

impl Unit {
    pub(crate) fn code(&self) -> &[u8] {
        &self.code
    }

    pub(crate) fn position(&self) -> Position {
        self.position
    }

    pub(crate) fn cells(&self) -> Range<u32> {
        self.first_cell..self.first_cell + self.cell_targets.len() as u32
    }
}

/// Translates blocks of a page. Any bytes and offsets are valid: what cannot be translated exits to the interpreter.
pub(crate) fn translate(request: &Request<'_>) -> Unit {
    let graph = graph::Graph::build(request);
    let plan = lookups::plan(&graph, request.shares_lookups);
    let unit = emit::emit(request, &graph, &plan);

    #[cfg(feature = "testing")]
    check::check_if_enabled(request, &unit);
    unit
}

/// Returns the length of the check at each entry. Code that knows its page's address may skip it.
pub(crate) fn entry_check_len() -> u32 {
    let snippets = &*snippets::SNIPPETS;
    [snippets.reset_stack.len, snippets.subtract_slot.len, snippets.compare_pointer.len, snippets.jump_if[0].len]
        .map(u32::from)
        .iter()
        .sum()
}

/// Builds the encoder's tables and detects the host's features.
pub(crate) fn prepare() {
    std::hint::black_box((&*snippets::SNIPPETS, Target::on_this_host(Model::default(), false)));
}
