//! The size of a CPU's private translated code. The host's kernel counts it as shared memory, so the CPU must report it.

use std::fmt;

use super::Tier;
use crate::cpu::Cpu;

/// The size is reported in multiples of this.
const STEP_BYTES: usize = 256 << 10;

/// The receiver of the size, and what it was told last.
pub(super) struct SizeReport {
    receiver: Box<dyn Fn(usize) + Send>,
    bytes: usize,
}

impl fmt::Debug for SizeReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SizeReport").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl Tier {
    pub(super) fn report_size(&mut self) {
        let bytes = self.code.len() / STEP_BYTES * STEP_BYTES;

        if let Some(report) = self.size_report.as_mut().filter(|report| report.bytes != bytes) {
            report.bytes = bytes;
            (report.receiver)(bytes);
        }
    }
}

impl Cpu {
    /// Returns the number of bytes of code that this CPU has translated and still keeps.
    #[must_use]
    pub fn translated_bytes(&self) -> usize {
        self.tier.as_ref().map_or(0, |tier| tier.code.len())
    }

    /// Makes the CPU's thread call `receiver` with [`Self::translated_bytes`], rounded down, whenever that changes.
    pub fn report_translated_bytes(&mut self, receiver: impl Fn(usize) + Send + 'static) {
        if let Some(tier) = &mut self.tier {
            tier.size_report = Some(SizeReport { receiver: Box::new(receiver), bytes: 0 });
        }
    }
}
