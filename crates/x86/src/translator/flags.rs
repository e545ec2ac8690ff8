//! Tracks where the guest's arithmetic flags are. They stay in the host's flags until a lookup or a check overwrites those.

use iced_x86::Instruction;

use super::assembler::Assembler;
use super::homes::RegisterSet;

/// A host instruction that computes the flags again: CMP or TEST, as long as its registers keep their values.
#[derive(Clone, Copy, Debug)]
pub(super) struct Comparison {
    pub(super) instruction: Instruction,
    pub(super) operands: RegisterSet,
}

/// The places that have the flags. If none does, they are dead.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FlagState {
    is_in_host: bool,
    is_in_context: bool,
    comparison: Option<Comparison>,
}

impl FlagState {
    pub(super) const IN_HOST: Self = Self { is_in_host: true, is_in_context: false, comparison: None };
    pub(super) const IN_CONTEXT: Self = Self { is_in_host: false, is_in_context: true, comparison: None };

    /// Returns the state after an instruction that sets the flags.
    pub(super) fn computed(comparison: Option<Comparison>) -> Self {
        Self { comparison, ..Self::IN_HOST }
    }

    pub(super) fn is_in_host(&self) -> bool {
        self.is_in_host
    }

    /// Puts the flags into the host's flags. May overwrite RAX.
    pub(super) fn load(&mut self, assembler: &mut Assembler) {
        if self.is_in_host {
            return;
        }

        if let Some(comparison) = &self.comparison {
            assembler.encode(&comparison.instruction);
        } else if self.is_in_context {
            assembler.put(&assembler.snippets.load_flags);
        }
        self.is_in_host = true;
    }

    /// Puts the flags into the context. May overwrite RAX.
    pub(super) fn save(&mut self, assembler: &mut Assembler) {
        if self.is_in_context {
            return;
        }

        self.load(assembler);
        assembler.put(&assembler.snippets.save_flags);
        self.is_in_context = true;
    }

    /// Prepares for code that overwrites the host's flags. May overwrite RAX.
    pub(super) fn vacate_host(&mut self, assembler: &mut Assembler, are_live: bool) {
        if !are_live {
            *self = Self::default();
        } else if self.comparison.is_none() {
            self.save(assembler);
        }
        self.is_in_host = false;
    }

    /// Prepares for a change of guest registers, after which a comparison of them cannot be repeated.
    pub(super) fn before_writing(&mut self, assembler: &mut Assembler, written: RegisterSet, are_live: bool) {
        if !self.comparison.is_some_and(|comparison| comparison.operands.intersects(written)) {
            return;
        }

        if are_live && !self.is_in_context {
            self.load(assembler);
        }
        self.comparison = None;
    }
}
