//! Interrupt messages sent to local APICs by devices, the IOAPIC and other local APICs.

/// An interrupt message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message {
    /// The local APICs that receive the message.
    pub target: Target,
    /// The kind of interrupt to deliver, such as fixed, NMI or INIT.
    pub delivery: Delivery,
    /// Vector, if the delivery mode uses one.
    pub vector: u8,
    /// Whether the interrupt is level-triggered, so that its EOI is forwarded to the IOAPIC.
    pub is_level: bool,
}

/// Destination of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The APIC with this ID; 0xFF is broadcast.
    Physical(u8),
    /// The APICs whose logical ID (LDR, DFR) matches this mask.
    Logical(u8),
    /// The sender itself.
    Sender,
    /// All APICs, including the sender.
    All,
    /// All but the sender.
    Others,
}

/// Delivery mode of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// A fixed interrupt with the message's vector.
    Fixed,
    /// A fixed interrupt for the target with the lowest priority.
    Lowest,
    /// A non-maskable interrupt.
    Nmi,
    /// INIT: resets the target CPU.
    Init,
    /// Startup IPI (SIPI): the target CPU starts executing at physical address vector * 4096.
    Start,
    /// ExtINT: the PICs supply the vector.
    ExtInt,
}

impl Delivery {
    /// Decodes bits 8 to 10 of an LVT entry, a redirection entry or MSI data. Returns `None` for SMI, which is not supported,
    /// and for the reserved mode.
    pub(super) fn of(word: u32) -> Option<Self> {
        match word >> 8 & 7 {
            0 => Some(Self::Fixed),
            1 => Some(Self::Lowest),
            4 => Some(Self::Nmi),
            5 => Some(Self::Init),
            6 => Some(Self::Start),
            7 => Some(Self::ExtInt),
            _ => None,
        }
    }
}

impl Message {
    /// Decodes an MSI. Returns `None` if the address is outside the APIC range or the delivery mode is unsupported.
    pub(super) fn of_msi(address: u64, data: u32) -> Option<Self> {
        if address >> 20 != 0xFEE {
            return None;
        }
        let id = (address >> 12).to_le_bytes()[0];
        let target = if address & 4 == 0 { Target::Physical(id) } else { Target::Logical(id) };
        Some(Self { target, delivery: Delivery::of(data)?, vector: data.to_le_bytes()[0], is_level: data >> 15 & 1 == 1 })
    }
}
