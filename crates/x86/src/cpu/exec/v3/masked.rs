//! Masked loads and stores, and gathers. They access only the elements whose sign bit is set in the mask.

use iced_x86::{Instruction, Mnemonic, OpKind, Register};

use crate::cpu::decode::{Decoded, bare, place_of, segment_of};
use crate::cpu::exec::rare;
use crate::instructions::has_narrow_address;
use crate::sys::code::{At, Handler, Op};
use crate::sys::float::Ymm;
use crate::sys::regs::Reg;

/// The content of an operation's `value`.
#[derive(Clone, Copy, Debug)]
struct Elements {
    /// Register numbers.
    data: u8,
    mask: u8,
    indexes: u8,
    count: u8,
    /// Sizes in bytes.
    size: u8,
    index_size: u8,
    is_narrow: bool,
}

impl Elements {
    fn to_bits(self) -> u64 {
        u64::from_le_bytes([
            self.data,
            self.mask,
            self.indexes,
            self.count,
            self.size,
            self.index_size,
            self.is_narrow.into(),
            0,
        ])
    }

    fn of(op: At) -> Self {
        let [data, mask, indexes, count, size, index_size, is_narrow, _] = op.value.get().to_le_bytes();
        Self { data, mask, indexes, count, size, index_size, is_narrow: is_narrow != 0 }
    }

    /// Returns the number and the bytes of each element that the mask selects.
    fn selected(self, mask: Ymm) -> impl Iterator<Item = (usize, std::ops::Range<usize>)> + Clone {
        let size = usize::from(self.size);
        let all = (0..usize::from(self.count)).map(move |number| (number, number * size..(number + 1) * size));
        all.filter(move |(_, bytes)| mask[bytes.end - 1] >= 0x80)
    }

    fn index(self, indexes: &Ymm, number: usize) -> i64 {
        match self.index_size {
            4 => i32::from_le_bytes(indexes.as_chunks().0[number]).into(),
            _ => i64::from_le_bytes(indexes.as_chunks().0[number]),
        }
    }
}

rare! {
    fn load(cpu, op) {
        cpu.check_avx()?;
        cpu.watch.alignment = Some(1);
        let elements = Elements::of(op);
        let at = cpu.address(op);

        let mut value = [0; 32];
        for (_, bytes) in elements.selected(cpu.fx.ymm(elements.mask)) {
            cpu.load_bytes(at.wrapping_add(bytes.start as u64), &mut value[bytes])?;
        }
        cpu.fx.set_ymm(elements.data, &value);
        Some(())
    }
    fn store(cpu, op) {
        cpu.check_avx()?;
        cpu.watch.alignment = Some(1);
        let elements = Elements::of(op);
        let at = cpu.address(op);
        let selected = elements.selected(cpu.fx.ymm(elements.mask));

        for (_, bytes) in selected.clone() {
            cpu.check_writable(at.wrapping_add(bytes.start as u64), elements.size.into())?;
        }
        let value = cpu.fx.ymm(elements.data);
        for (_, bytes) in selected {
            cpu.store_bytes(op, at.wrapping_add(bytes.start as u64), &value[bytes])?;
        }
        Some(())
    }
    /// Each element is cleared in the mask when it has been loaded, so that the instruction can continue after a fault. The
    /// base register is in `index`, and the segment base in `from`.
    fn gather(cpu, op) {
        cpu.check_avx()?;
        cpu.watch.alignment = Some(1);
        let elements = Elements::of(op);
        let base = cpu.regs.get::<8>(op.index).wrapping_add_signed(op.displacement.into());
        let indexes = cpu.fx.ymm(elements.indexes);
        let mut mask = cpu.fx.ymm(elements.mask);
        let mut value = cpu.fx.ymm(elements.data);

        for (number, bytes) in elements.selected(mask) {
            let offset = base.wrapping_add_signed(elements.index(&indexes, number) << op.shift);
            let offset = if elements.is_narrow { offset & 0xFFFF_FFFF } else { offset };
            cpu.load_bytes(offset.wrapping_add(cpu.regs.get::<8>(op.from)), &mut value[bytes.clone()])?;

            // The accesses of a device are replayed in order when the instruction restarts, so none may be skipped then.
            if !cpu.accesses.has_completed() {
                mask[bytes].fill(0);
                cpu.fx.set_ymm(elements.data, &value);
                cpu.fx.set_ymm(elements.mask, &mask);
            }
        }

        value[usize::from(elements.count * elements.size)..].fill(0);
        cpu.fx.set_ymm(elements.data, &value);
        cpu.fx.set_ymm(elements.mask, &[0; 32]);
        Some(())
    }
}

pub(super) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let size = match instruction.mnemonic() {
        Mnemonic::Vmaskmovps | Mnemonic::Vpmaskmovd => 4,
        Mnemonic::Vmaskmovpd | Mnemonic::Vpmaskmovq => 8,
        _ if instruction.is_vsib() => return decode_gather(decoded, instruction),
        _ => return None,
    };

    let is_store = instruction.op0_kind() == OpKind::Memory;
    let data = instruction.op_register(if is_store { 2 } else { 0 });
    let elements = Elements {
        data: data.number() as u8,
        mask: instruction.op1_register().number() as u8,
        indexes: 0,
        count: data.size() as u8 / size,
        size,
        index_size: 0,
        is_narrow: false,
    };

    let handler: Handler = if is_store { store } else { load };
    let op = decoded.op(instruction, handler);
    op.value.set(elements.to_bits());
    decoded.push(op);
    Some(())
}

fn decode_gather(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let data = instruction.op0_register();
    let indexes = instruction.memory_index();
    let size = instruction.memory_size().size() as u8;
    let index_size = if instruction.is_vsib64() { 8 } else { 4 };
    let elements = Elements {
        data: data.number() as u8,
        mask: instruction.op2_register().number() as u8,
        indexes: indexes.number() as u8,
        count: (data.size() as u8 / size).min(indexes.size() as u8 / index_size),
        size,
        index_size,
        is_narrow: has_narrow_address(instruction) || instruction.memory_displ_size() == 4,
    };

    let base = match instruction.memory_base() {
        Register::None => Reg::ZERO,
        base => place_of(base),
    };
    let segment = segment_of(instruction);
    decoded.push(Op {
        value: elements.to_bits().into(),
        // This only chooses between #SS and #GP. With FS or GS, no base makes it a stack access.
        base: if segment == Reg::ZERO { base } else { Reg::ZERO },
        index: base,
        shift: instruction.memory_index_scale().trailing_zeros() as u8,
        displacement: instruction.memory_displacement32().cast_signed(),
        from: segment,
        ..bare(instruction, gather)
    });
    Some(())
}
