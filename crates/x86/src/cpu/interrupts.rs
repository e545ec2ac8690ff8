//! Delivery of exceptions and interrupts through the IDT, and IRET.

use crate::cpu::system::{CS, SS};
use crate::cpu::{Cpu, Event, Exception};
use crate::instructions::rflags;
use crate::state::{Pending, Segment};
use crate::sys::regs::Reg;

const DOUBLE_FAULT: u8 = 8;
const PAGE_FAULT: u8 = 14;

impl Exception {
    fn vector(self) -> u8 {
        match self {
            Self::Divide => 0,
            Self::Debug => 1,
            Self::Undefined => 6,
            Self::DeviceNotAvailable => 7,
            Self::NotPresent(_) => 11,
            Self::Stack(_) => 12,
            Self::General(_) | Self::NonCanonical => 13,
            Self::Page { .. } => PAGE_FAULT,
            Self::Float => 16,
            Self::Alignment => 17,
            Self::Simd => 19,
        }
    }

    fn error_code(self) -> Option<u32> {
        match self {
            Self::NonCanonical | Self::Alignment => Some(0),
            Self::NotPresent(code) | Self::Stack(code) | Self::General(code) => Some(u32::from(code)),
            Self::Page { code, .. } => Some(code),
            _ => None,
        }
    }
}

/// Returns whether an exception is contributory for double fault detection (Intel SDM volume 3, table 6-5).
fn is_contributory(vector: u8) -> bool {
    matches!(vector, 0 | 10..=13)
}

/// Origin of an interrupt or exception.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// An exception, a device interrupt or an NMI.
    Hardware,
    /// INT n or INT3, for which the gate's DPL is checked.
    Software,
}

impl Cpu {
    /// Delivers an exception at RIP. Returns false on failure; `event` then has the cause, unless it was a triple fault.
    pub(crate) fn raise(&mut self, exception: Exception) -> bool {
        if let Exception::Page { at, .. } = exception {
            self.system.cr2 = at;
        }
        self.system.rflags |= if exception == Exception::Debug { 0 } else { rflags::RESUME };
        self.deliver(exception.vector(), exception.error_code(), self.rip)
    }

    /// Delivers the `length`-byte INT instruction at RIP. A fault during delivery is attributed to the instruction.
    pub(crate) fn software_interrupt(&mut self, vector: u8, length: u8) -> bool {
        self.deliver_from(Source::Software, vector, None, self.rip.wrapping_add(u64::from(length)))
    }

    /// Delivers an interrupt or exception that returns to `rip`.
    pub(crate) fn deliver(&mut self, vector: u8, error_code: Option<u32>, rip: u64) -> bool {
        self.deliver_from(Source::Hardware, vector, error_code, rip)
    }

    fn deliver_from(&mut self, source: Source, vector: u8, error_code: Option<u32>, rip: u64) -> bool {
        let (mut source, mut vector, mut error_code, mut rip) = (source, vector, error_code, rip);
        loop {
            // Keep the event pending in case the thread is kicked while it waits for a stack page. INT is restarted instead.
            self.pending = (source == Source::Hardware).then_some(Pending { vector, error_code });
            let privilege = self.system.privilege;
            if self.enter_handler(source, vector, error_code, rip).is_some() {
                self.pending = None;
                return true;
            }
            self.set_privilege(privilege);
            let Event::Raise(second) = self.event else { return false };
            self.event = Event::None;
            if let Exception::Page { at, .. } = second {
                self.system.cr2 = at;
            }
            let next = second.vector();
            if source == Source::Software {
                (source, vector, error_code, rip) = (Source::Hardware, next, second.error_code(), self.rip);
                continue;
            }
            let doubles = is_contributory(vector) && is_contributory(next)
                || vector == PAGE_FAULT && (is_contributory(next) || next == PAGE_FAULT);
            if vector == DOUBLE_FAULT {
                self.pending = None;
                return false;
            }
            // Bit 0 (EXT) of the error code: the event was external to the program.
            let external = u32::from(next != PAGE_FAULT);
            (vector, error_code) =
                if doubles { (DOUBLE_FAULT, Some(0)) } else { (next, second.error_code().map(|code| code | external)) };
        }
    }

    fn enter_handler(&mut self, source: Source, vector: u8, error_code: Option<u32>, rip: u64) -> Option<()> {
        let old_privilege = self.system.privilege;
        self.set_privilege(0);
        let gate_error_code = u16::from(vector) * 8 + 2;
        let offset = u64::from(vector) * 16;
        if offset + 15 > u64::from(self.system.idt.limit) {
            return self.stop(Event::Raise(Exception::General(gate_error_code)));
        }
        // The guest can place tables and stacks anywhere, so addresses may wrap.
        let descriptor = self.system.idt.base.wrapping_add(offset);
        let gate = [self.load::<8>(descriptor)?, self.load::<8>(descriptor.wrapping_add(8))?];
        let kind = gate[0] >> 40 & 0x1F;
        let gate_privilege = (gate[0] >> 45 & 3) as u8;
        if !matches!(kind, 0xE | 0xF) || source == Source::Software && gate_privilege < old_privilege {
            return self.stop(Event::Raise(Exception::General(gate_error_code)));
        }
        if gate[0] >> 47 & 1 == 0 {
            return self.stop(Event::Raise(Exception::NotPresent(gate_error_code)));
        }
        let target = gate[0] & 0xFFFF | gate[0] >> 32 & 0xFFFF_0000 | gate[1] << 32;
        let selector = (gate[0] >> 16) as u16;
        let code = self.code_segment(selector)?;
        self.check_target(target)?;
        // A conforming handler runs at the interrupted code's privilege level.
        let privilege = if code.attributes & 0x4 != 0 { old_privilege } else { code.privilege() };
        let stack_number = gate[0] >> 32 & 7;
        let old_stack = self.regs.get::<8>(Reg::RSP);
        let top = if stack_number != 0 {
            self.load::<8>(self.system.task.base.wrapping_add(0x1C + 8 * stack_number))?
        } else if privilege < old_privilege {
            self.load::<8>(self.system.task.base.wrapping_add(4 + 8 * u64::from(privilege)))?
        } else {
            old_stack
        };
        let pushed_flags = self.rflags();
        let selectors = self.system.segments.map(|segment| u64::from(segment.selector));
        let frame = [rip, selectors[CS], pushed_flags, old_stack, selectors[SS]];
        let mut at = (top & !0xF).wrapping_sub(40);
        self.set_privilege(privilege);
        let writable = self.check_writable(at.wrapping_sub(8), 48);
        self.on_stack(writable)?;
        for (index, word) in (0u64..).zip(frame) {
            self.store_without_op(at.wrapping_add(8 * index), word)?;
        }
        if let Some(error_code) = error_code {
            at = at.wrapping_sub(8);
            self.store_without_op(at, u64::from(error_code))?;
        }
        self.regs.set::<8>(Reg::RSP, at);
        self.rip = target;
        if privilege != old_privilege {
            self.system.segments[SS] = Segment { selector: u16::from(privilege), ..stack_segment(privilege) };
        }
        self.system.segments[CS] = Segment { selector: selector & !3 | u16::from(privilege), ..code };
        self.system.rflags &= !(rflags::TRAP | rflags::NESTED | rflags::RESUME);
        if kind == 0xE {
            self.system.rflags &= !rflags::INTERRUPTS;
        }
        self.update_attention_mask();
        Some(())
    }

    /// Writes 8 bytes to guest memory when no decoded operation is executing, for example to push an interrupt frame.
    pub(crate) fn store_without_op(&mut self, at: u64, value: u64) -> Option<()> {
        match self.tlb.find::<8, true>(at) {
            Some(place) => {
                place.write::<8>(value);
                Some(())
            }
            None => (0..8).try_for_each(|index| {
                let translation = self.translate(at + index, crate::cpu::memory::Access::Write)?;
                match self.memory.ram().place(translation.physical, 1) {
                    Ok(place) => {
                        self.wait_for_page(place, true)?;
                        place.write::<1>(value >> (8 * index));
                        if self.is_write_to_code(translation.physical, 1) {
                            self.invalidate_page(translation.physical & !0xFFF);
                            self.memory.code().changed(translation.physical, Some(self.index));
                        }
                        Some(())
                    }
                    Err(_) => self.write_device(at + index, value >> (8 * index) & 0xFF, 1),
                }
            }),
        }
    }

    /// Reads the descriptor for a selector, with supervisor privilege.
    pub(crate) fn descriptor(&mut self, selector: u16) -> Option<Segment> {
        let is_local = selector & 4 != 0;
        let (base, limit) = if is_local {
            (self.system.ldt.base, self.system.ldt.limit)
        } else {
            (self.system.gdt.base, u32::from(self.system.gdt.limit))
        };
        let offset = u32::from(selector & !7);
        if offset + 7 > limit {
            return self.stop(Event::Raise(Exception::General(selector & !3)));
        }
        let privilege = self.system.privilege;
        self.set_privilege(0);
        let word = self.load::<8>(base.wrapping_add(u64::from(offset)));
        self.set_privilege(privilege);
        Some(Segment::from_descriptor(selector, word?))
    }

    /// Reads a descriptor and checks that it is a present 64-bit code segment.
    pub(crate) fn code_segment(&mut self, selector: u16) -> Option<Segment> {
        let code = self.descriptor(selector)?;
        if code.attributes & 0x18 != 0x18 || selector & !3 == 0 {
            return self.stop(Event::Raise(Exception::General(selector & !3)));
        }
        if code.attributes & Segment::PRESENT == 0 {
            return self.stop(Event::Raise(Exception::NotPresent(selector & !3)));
        }
        if code.attributes & Segment::LONG == 0 {
            // 32-bit code is not supported. A program that tries to run some gets a fault, and the machine continues.
            let is_of_kernel = !self.system.is_user() && code.privilege() == 0;
            let fault = Event::Raise(Exception::General(selector & !3));
            return self.stop(if is_of_kernel { Event::Unimplemented(0) } else { fault });
        }
        Some(code)
    }

    /// Executes IRET with an operand size of `size` bytes. Returns the new RIP.
    pub(crate) fn return_from_interrupt(&mut self, size: u8) -> Option<u64> {
        if self.system.rflags & rflags::NESTED != 0 {
            return self.stop(Event::Raise(Exception::General(0)));
        }
        let stack = self.regs.get::<8>(Reg::RSP);
        let mut frame = [0; 5];
        for (index, word) in (0u64..).zip(&mut frame) {
            *word = self.load_slowly(stack.wrapping_add(u64::from(size) * index), size)?;
        }
        let [rip, code_selector, flags, new_stack, stack_selector] = frame;
        let (code_selector, stack_selector) = (code_selector as u16, stack_selector as u16);
        let privilege = (code_selector & 3) as u8;
        let code = self.code_segment(code_selector)?;
        let fits = if code.attributes & 4 == 0 { code.privilege() == privilege } else { code.privilege() <= privilege };
        if privilege < self.system.privilege || !fits {
            return self.stop(Event::Raise(Exception::General(code_selector & !3)));
        }
        self.check_target(rip)?;
        let stack_segment = if stack_selector & !3 == 0 && privilege != 3 {
            Segment { selector: stack_selector, ..stack_segment(privilege) }
        } else {
            let found = self.descriptor(stack_selector)?;
            let is_writable = found.attributes & 0x1A == 0x12;
            if !is_writable || found.privilege() != privilege || (stack_selector & 3) as u8 != privilege {
                return self.stop(Event::Raise(Exception::General(stack_selector & !3)));
            }
            found
        };
        let old = self.system.rflags;
        // A 16-bit IRET preserves the upper flags.
        let mut may_change = if size == 2 { rflags::KEPT & 0xFFFF } else { rflags::KEPT };
        if self.system.privilege != 0 {
            may_change &= !rflags::IOPL;
        }
        if !self.system.may_use_ports() {
            may_change &= !rflags::INTERRUPTS;
        }
        self.system.segments[CS] = code;
        self.system.segments[SS] = stack_segment;
        self.regs.set::<8>(Reg::RSP, new_stack);
        self.nmi_masked = false;
        self.set_privilege(privilege);
        self.set_rflags(flags & !rflags::KEPT | flags & may_change | old & !may_change);
        Some(rip)
    }
}

/// Returns the SS descriptor used with a null selector.
pub(crate) fn stack_segment(privilege: u8) -> Segment {
    Segment { selector: 0, base: 0, limit: 0xFFFF_FFFF, attributes: 0xC093 | u16::from(privilege) << 5 }
}
