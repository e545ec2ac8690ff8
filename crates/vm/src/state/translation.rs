//! A vCPU's address translation mode, derived from its registers.

/// Address bits of a page table entry and of CR3.
pub(crate) const ADDRESS: u64 = 0x000F_FFFF_FFFF_F000;
const CR0_PAGING: u64 = 1 << 31;
const CR4_FIVE_LEVELS: u64 = 1 << 12;
const EFER_LONG_MODE: u64 = 1 << 10;

/// Address translation mode of a vCPU.
#[derive(Clone, Copy)]
pub(crate) enum Translation {
    /// Paging is off.
    None,
    /// Four-level paging, with the address of the top-level table.
    FourLevels(u64),
    /// Another mode, which is not handled here.
    Other,
}

impl Translation {
    pub(super) fn of(cr0: u64, cr3: u64, cr4: u64, efer: u64) -> Self {
        match (cr0 & CR0_PAGING != 0, efer & EFER_LONG_MODE != 0, cr4 & CR4_FIVE_LEVELS != 0) {
            (false, ..) => Self::None,
            (true, true, false) => Self::FourLevels(cr3 & ADDRESS),
            _ => Self::Other,
        }
    }
}
