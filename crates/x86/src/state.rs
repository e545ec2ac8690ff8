//! Architectural CPU state at an instruction boundary, as plain data.

/// A segment register, including its hidden descriptor cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of a descriptor")]
pub struct Segment {
    pub selector: u16,
    pub base: u64,
    pub limit: u32,
    /// Type, S, DPL and P in bits 0 to 7, AVL, L, D/B and G in bits 12 to 15.
    pub attributes: u16,
}

impl Segment {
    pub(crate) const LONG: u16 = 1 << 13;
    pub(crate) const PRESENT: u16 = 1 << 7;

    /// Decodes an entry of the GDT or LDT.
    pub(crate) fn from_descriptor(selector: u16, word: u64) -> Self {
        let attributes = (word >> 40) as u16 & 0xF0FF;
        let limit = (word & 0xFFFF | word >> 32 & 0xF_0000) as u32;
        let limit = if attributes & 0x8000 != 0 { limit << 12 | 0xFFF } else { limit };
        Self { selector, base: word >> 16 & 0xFF_FFFF | word >> 32 & 0xFF00_0000, limit, attributes }
    }

    pub(crate) fn privilege(self) -> u8 {
        (self.attributes >> 5 & 3) as u8
    }
}

/// GDTR or IDTR.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of the register")]
pub struct Table {
    pub base: u64,
    pub limit: u16,
}

/// Activity state of a CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Activity {
    /// Executing instructions.
    #[default]
    Running,
    /// Halted by HLT until an interrupt arrives.
    Halted,
    /// Waiting to be started by another CPU (wait-for-SIPI).
    Waiting,
}

/// An exception or interrupt that is still to be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct Pending {
    pub vector: u8,
    pub error_code: Option<u32>,
}

/// Registers of one CPU.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the registers of the same names")]
pub struct State {
    /// RAX, RCX, RDX, RBX, RSP, RBP, RSI, RDI, R8 to R15.
    pub general: [u64; 16],
    pub rip: u64,
    pub rflags: u64,
    /// The segment registers, in this order: ES, CS, SS, DS, FS, GS.
    pub segments: [Segment; 6],
    pub ldt: Segment,
    pub task: Segment,
    pub gdt: Table,
    pub idt: Table,
    pub cr0: u64,
    pub cr2: u64,
    pub cr3: u64,
    pub cr4: u64,
    pub cr8: u8,
    pub efer: u64,
    /// The debug registers, in this order: DR0 to DR3, DR6, DR7.
    pub debug: [u64; 6],
    pub xcr0: u64,
    /// The area that FXSAVE writes, with all 16 XMM registers.
    pub fx: [u8; 512],
    /// The upper halves of the YMM registers, as XSAVE writes them.
    pub ymm_high: [u8; 256],
    pub activity: Activity,
    /// Interrupt shadow: the next instruction runs before any interrupt.
    pub has_shadow: bool,
    pub pending: Option<Pending>,
    pub nmi_masked: bool,
}

impl Default for State {
    /// Returns the reset state, but in long mode, which this CPU never leaves.
    fn default() -> Self {
        let mut fx = [0; 512];
        fx[..2].copy_from_slice(&0x37Fu16.to_le_bytes());
        fx[24..28].copy_from_slice(&0x1F80u32.to_le_bytes());
        fx[28..32].copy_from_slice(&0xFFFFu32.to_le_bytes());
        let data = Segment { selector: 0, base: 0, limit: 0xFFFF_FFFF, attributes: 0xC093 };
        let mut segments = [data; 6];
        segments[1].attributes = 0xA09B;
        Self {
            general: [0; 16],
            rip: 0,
            rflags: 2,
            segments,
            ldt: Segment { attributes: 0x82, ..Segment::default() },
            task: Segment { limit: 0x67, attributes: 0x8B, ..Segment::default() },
            gdt: Table::default(),
            idt: Table::default(),
            cr0: 0x8000_0011,
            cr2: 0,
            cr3: 0,
            cr4: 0x20,
            cr8: 0,
            efer: 0x500,
            debug: [0, 0, 0, 0, 0xFFFF_0FF0, 0x400],
            xcr0: 1,
            fx,
            ymm_high: [0; 256],
            activity: Activity::Running,
            has_shadow: false,
            pending: None,
            nmi_masked: false,
        }
    }
}

/// Error for a state that the software CPU cannot load.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum BadState {
    #[error("the software CPU supports only 64-bit mode with paging (got CR0 {cr0:#x}, CR4 {cr4:#x}, EFER {efer:#x})")]
    Mode { cr0: u64, cr4: u64, efer: u64 },
    #[error("CR4 {cr4:#x} enables features that the software CPU does not support")]
    Features { cr4: u64 },
    #[error("XCR0 {xcr0:#x} enables registers that this CPU model does not have")]
    ExtendedControl { xcr0: u64 },
    #[error("RIP {rip:#x} is not a canonical address")]
    Address { rip: u64 },
}
