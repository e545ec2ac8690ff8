//! A CPU's model, and its CPUID instruction.

use std::borrow::Cow;

use crate::cpu::Cpu;
use crate::cpu::decode::Decoded;
use crate::cpuid::{AVX2, Answer, Model, YMM_AT, answer, xcr0};

const OSXSAVE: u32 = 1 << 27;

impl Cpu {
    /// Sets the CPUID entries, before the CPU first runs. The model is x86-64-v3 if they have AVX2.
    ///
    /// # Panics
    /// If the host cannot run that model, or the translator has been enabled.
    pub fn set_cpuid(&mut self, leaves: Vec<Answer>) {
        let has_avx2 = answer(&leaves, [7, 0], 0, 0)[1] & AVX2 != 0;
        let model = if has_avx2 { Model::V3 } else { Model::V2 };
        assert!(model.runs_on_host() && self.tier.is_none(), "cannot change the CPU model to {}", model.name());

        self.leaves = Cow::Owned(leaves);
        self.model = model;
        self.blocks.decoded = Decoded::for_model(model);
    }

    /// Returns the CPU's model.
    #[must_use]
    pub fn model(&self) -> Model {
        self.model
    }

    /// Returns the result of the CPUID instruction.
    pub(crate) fn cpuid(&self, leaf: u32, subleaf: u32) -> [u32; 4] {
        let mut registers = answer(&self.leaves, [leaf, subleaf], self.index as u32, self.socket.board().rate().khz());
        match (leaf, subleaf) {
            (1, _) if self.system.has_xsave() => registers[2] |= OSXSAVE,
            // EBX is the size of the XSAVE area for the components that are enabled.
            (0xD, 0) if self.model == Model::V3 && self.system.xcr0 != xcr0::ALL => registers[1] = YMM_AT as u32,
            _ => {}
        }
        registers
    }
}
