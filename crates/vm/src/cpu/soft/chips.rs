//! Converts the state of the interrupt controllers and the PIT to and from KVM's structures.

use kvm_bindings::{
    KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, kvm_ioapic_state, kvm_irqchip, kvm_pic_state,
    kvm_pit_channel_state, kvm_pit_state2,
};
use x86::board::{Board, IoApicState, PicState, PitChannelState, PitState};

use crate::sys::soft::{entries_of, ioapic_of, pic_of};

pub(super) fn irqchip_of(board: &Board, chip_id: u32) -> kvm_irqchip {
    let mut chip = kvm_irqchip { chip_id, ..Default::default() };
    match chip_id {
        KVM_IRQCHIP_PIC_MASTER => chip.chip.pic = kvm_of_pic(board.pics()[0]),
        KVM_IRQCHIP_PIC_SLAVE => chip.chip.pic = kvm_of_pic(board.pics()[1]),
        _ => {
            let IoApicState { base_address, ioregsel, id, irr, redirtbl } = board.io_apic();
            let mut ioapic = kvm_ioapic_state { base_address, ioregsel, id, irr, ..Default::default() };
            for (entry, bits) in ioapic.redirtbl.iter_mut().zip(redirtbl) {
                entry.bits = bits;
            }
            chip.chip.ioapic = ioapic;
        }
    }
    chip
}

pub(super) fn set_irqchip(board: &Board, chip: &kvm_irqchip) {
    let set_pic = |index: usize| {
        let mut pics = board.pics();
        pics[index] = pic_of_kvm(pic_of(chip));
        board.set_pics(&pics);
    };
    match chip.chip_id {
        KVM_IRQCHIP_PIC_MASTER => set_pic(0),
        KVM_IRQCHIP_PIC_SLAVE => set_pic(1),
        KVM_IRQCHIP_IOAPIC => {
            let ioapic = ioapic_of(chip);
            let kvm_ioapic_state { base_address, ioregsel, id, irr, .. } = ioapic;
            board.set_io_apic(&IoApicState { base_address, ioregsel, id, irr, redirtbl: entries_of(&ioapic) });
        }
        // Other chip IDs were rejected when the state was decoded.
        _ => {}
    }
}

/// Generates conversion functions between a KVM structure and the software CPU's structure with the same fields.
macro_rules! translations {
    ($to_kvm:ident, $of_kvm:ident, $ours:ident, $kvm:ident, { $($field:ident),* }) => {
        fn $to_kvm($ours { $($field),* }: $ours) -> $kvm {
            $kvm { $($field),* }
        }

        fn $of_kvm($kvm { $($field),* }: $kvm) -> $ours {
            $ours { $($field),* }
        }
    };
}

translations!(kvm_of_pic, pic_of_kvm, PicState, kvm_pic_state, {
    last_irr, irr, imr, isr, priority_add, irq_base, read_reg_select, poll, special_mask, init_state, auto_eoi,
    rotate_on_auto_eoi, special_fully_nested_mode, init4, elcr, elcr_mask
});

translations!(kvm_of_channel, channel_of_kvm, PitChannelState, kvm_pit_channel_state, {
    count, latched_count, count_latched, status_latched, status, read_state, write_state, write_latch, rw_mode, mode, bcd, gate,
    count_load_time
});

pub(super) fn kvm_pit(pit: &PitState) -> kvm_pit_state2 {
    kvm_pit_state2 { channels: pit.channels.map(kvm_of_channel), flags: pit.flags, ..Default::default() }
}

pub(super) fn pit_of_kvm(pit: &kvm_pit_state2) -> PitState {
    PitState { channels: pit.channels.map(channel_of_kvm), flags: pit.flags }
}
