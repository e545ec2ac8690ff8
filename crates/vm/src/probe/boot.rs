//! Boots the probe guest: writes its tables into memory and sets the registers to start in ring 3.

use std::fs::File;

use kvm_bindings::{KVM_MP_STATE_RUNNABLE, Msrs, kvm_dtable, kvm_msr_entry, kvm_regs, kvm_segment};
use thiserror::Error;
use types::{GuestAddress, MachineId, MemorySize, PAGE_SIZE, PageIndex};

use super::{MESSAGE_VECTOR, TIMER_VECTOR, block};
use crate::class::Class;
use crate::cpu::Vcpu;
use crate::host::Host;
use crate::linux::registers::{segment, set_apic_register};
use crate::machine::Machine;
use crate::machine::frame::{BuildError, os_step};
use crate::memfd::first_memory;
use crate::shell::Shell;
use crate::sys::guest_memory::{GuestMemory, GuestMemoryError};
use crate::sys::payload::{BLOCK_SIZE, IDENTITY_PAGE, KVMCLOCK, MB_VCPU, payload};

const GDT: u64 = 0x1000;
const PML4: u64 = 0x2000;
const PDPT: u64 = 0x3000;
pub(super) const IDT: u64 = 0x4000;
const TSS: u64 = 0x6000;
const TSS_STRIDE: u64 = 0x100;
const IO_BITMAP: u64 = 0x7000;
const IO_BITMAP_SIZE: u64 = 0x2000;
const CODE: u64 = 0xA000;
const PAGE_DIRECTORIES: u64 = 0x1_0000;
const WORK: u64 = 0x10_0000;
const _: () = assert!(WORK == crate::SPARED_PAGES * PAGE_SIZE);

/// Segment selectors, with the same values as in Linux. On PVM hosts, guest ring 3 runs with the host's user segments, so the
/// values must match.
const KERNEL_CODE: u16 = 0x10;
const USER_DATA: u16 = 0x2B;
const USER_CODE: u16 = 0x33;
const FIRST_TSS: u16 = 0x40;

const LAPIC_PAGE: u64 = 0xFEE0_0000;
const MSR_KVM_SYSTEM_TIME_NEW: u32 = 0x4B56_4D01;

/// Failure to boot the probe (the built-in test guest).
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum BootError {
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error("writing the probe into its memory failed: {0}")]
    Memory(#[from] GuestMemoryError),
}

impl BootError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Build(error) => error.remedy(),
            Self::Memory(_) => "give the machine at least 2 MiB of memory",
        }
    }
}

/// Creates a paused machine that will boot the probe guest.
///
/// # Errors
/// If the VM cannot be built or its memory is too small.
pub fn boot(host: &Host, class: Class, id: MachineId) -> Result<Machine, BootError> {
    let shell = Shell::build(host, class)?;
    let memory = first_memory(class).map_err(os_step("memfd_create"))?;
    boot_in(shell, memory, id)
}

/// Like [`boot`], with an existing shell and memory.
pub(crate) fn boot_in(shell: Shell, memory: Vec<File>, id: MachineId) -> Result<Machine, BootError> {
    let class = shell.class();
    shell.boot(id, memory, |memory, frame| {
        write_tables(memory, class)?;
        for index in 0..usize::from(class.vcpu_count()) {
            set_registers(&mut frame.core.vcpu(index), index)?;
        }
        Ok(Some(GuestAddress(IDENTITY_PAGE)))
    })
}

/// Returns the first guest page that probe commands may use as scratch memory.
#[must_use]
pub const fn first_work_page() -> PageIndex {
    PageIndex(WORK / PAGE_SIZE)
}

/// Returns the number of contiguous pages that commands may use, starting at [`first_work_page`].
#[must_use]
pub fn work_pages(memory: MemorySize) -> u64 {
    (memory.bytes().min(3 << 30) - WORK) / PAGE_SIZE
}

fn write_tables(memory: &GuestMemory, class: Class) -> Result<(), GuestMemoryError> {
    let word = |at: u64, value: u64| memory.write(GuestAddress(at), &value.to_le_bytes());
    // Write the GDT: flat segments at Linux's selector values, then a 16-byte TSS descriptor for each vCPU.
    word(GDT + u64::from(KERNEL_CODE), 0x00AF_9B00_0000_FFFF)?;
    word(GDT + 0x18, 0x00CF_9300_0000_FFFF)?;
    word(GDT + u64::from(USER_DATA & !7), 0x00CF_F300_0000_FFFF)?;
    word(GDT + u64::from(USER_CODE & !7), 0x00AF_FB00_0000_FFFF)?;
    for index in 0..u64::from(class.vcpu_count()) {
        let base = TSS + index * TSS_STRIDE;
        let descriptor = GDT + u64::from(FIRST_TSS) + index * 16;
        let limit = tss_limit(index);
        word(descriptor, limit & 0xFFFF | base << 16 | 0x8B << 40 | limit >> 16 << 48)?;
        word(base + 4, block(usize::try_from(index).expect("small")) + 0x2000)?;
        memory.write(GuestAddress(base + 102), &tss_io_base(index).to_le_bytes())?;
    }
    let payload = payload();
    memory.write(GuestAddress(CODE), payload.code)?;
    for vector in 0..32 {
        write_gate(memory, vector, CODE + payload.exceptions + vector * 16)?;
    }
    write_gate(memory, u64::from(TIMER_VECTOR), CODE + payload.timer)?;
    write_gate(memory, u64::from(MESSAGE_VECTOR), CODE + payload.message)?;
    // Identity-map everything with 2 MiB pages accessible to ring 3. The APIC's page is uncached.
    word(PML4, PDPT | 7)?;
    let gib_count = (class.memory().bytes().div_ceil(1 << 30) + 1).max(4);
    for gib in 0..gib_count {
        let directory = PAGE_DIRECTORIES + gib * PAGE_SIZE;
        word(PDPT + gib * 8, directory | 7)?;
        for entry in 0..512 {
            let page = gib << 30 | entry << 21;
            let uncached = if page == LAPIC_PAGE { 0x18 } else { 0 };
            word(directory + entry * 8, page | 0x87 | uncached)?;
        }
    }
    for index in 0..usize::from(class.vcpu_count()) {
        word(block(index) + MB_VCPU, index as u64)?;
    }
    Ok(())
}

/// Writes the IDT entry for `vector`: an interrupt gate to `handler` in ring 0 (Intel SDM volume 3, figure 6-8).
fn write_gate(memory: &GuestMemory, vector: u64, handler: u64) -> Result<(), GuestMemoryError> {
    let low = handler & 0xFFFF | u64::from(KERNEL_CODE) << 16 | 0x8E << 40 | (handler >> 16 & 0xFFFF) << 48;
    let gate = [low.to_le_bytes(), (handler >> 32).to_le_bytes()].concat();
    memory.write(GuestAddress(IDT + vector * 16), &gate)
}

/// Offset of the I/O bitmap from a TSS. All TSSs share one bitmap of zeros, which lets ring 3 use every port.
fn tss_io_base(index: u64) -> u16 {
    u16::try_from(IO_BITMAP - (TSS + index * TSS_STRIDE)).expect("the bitmap is near")
}

fn tss_limit(index: u64) -> u64 {
    u64::from(tss_io_base(index)) + IO_BITMAP_SIZE
}

fn set_registers(vcpu: &mut Vcpu, index: usize) -> Result<(), BuildError> {
    let mut sregs = vcpu.sregs()?;
    sregs.cr0 = 0x8005_0033; // PG, AM, WP, NE, ET, MP, PE
    sregs.cr3 = PML4;
    // Set PAE, OSFXSR and OSXMMEXCPT in CR4, and also OSXSAVE if the CPU supports XSAVE.
    let has_xsave = vcpu.xcrs().is_ok_and(|xcrs| xcrs.nr_xcrs > 0);
    sregs.cr4 = 0x620 | if has_xsave { 1 << 18 } else { 0 };
    sregs.efer = 0x500; // LMA, LME
    sregs.cs = segment(USER_CODE, 11, true);
    sregs.ds = segment(USER_DATA, 3, false);
    (sregs.es, sregs.fs, sregs.gs, sregs.ss) = (sregs.ds, sregs.ds, sregs.ds, sregs.ds);
    let number = index as u64;
    sregs.tr = kvm_segment {
        base: TSS + number * TSS_STRIDE,
        limit: u32::try_from(tss_limit(number)).expect("small"),
        selector: FIRST_TSS + u16::try_from(number * 16).expect("small"),
        type_: 11,
        present: 1,
        ..Default::default()
    };
    sregs.gdt = kvm_dtable { base: GDT, limit: 0xFFF, ..Default::default() };
    sregs.idt = kvm_dtable { base: IDT, limit: 0xFFF, ..Default::default() };
    vcpu.set_sregs(&sregs)?;
    if has_xsave {
        let mut xcrs = vcpu.xcrs()?;
        xcrs.xcrs[0].value |= 7; // x87, SSE, AVX
        // A CPU without AVX rejects this XCR0 value, which is fine: `Command::Hold` must then use 16-byte vectors.
        vcpu.set_xcrs(&xcrs).or_else(|error| if error.is_invalid() { Ok(()) } else { Err(error) })?;
    }
    let regs = kvm_regs {
        rip: CODE + payload().entry,
        rsp: block(index) + 0x3000,
        r15: block(index),
        // Enable interrupts. Set IOPL 3 so that port I/O skips the TSS bitmap check, which fails where KVM emulates ring 0.
        rflags: 0x3202,
        ..Default::default()
    };
    vcpu.set_regs(&regs)?;
    let mut lapic = vcpu.lapic()?;
    set_apic_register(&mut lapic, 0xF0, 0x1FF); // software enable, spurious vector 255
    vcpu.set_lapic(&lapic)?;
    let mp_state = kvm_bindings::kvm_mp_state { mp_state: KVM_MP_STATE_RUNNABLE };
    vcpu.set_mp_state(mp_state)?;
    let clock = kvm_msr_entry { index: MSR_KVM_SYSTEM_TIME_NEW, data: (block(index) + KVMCLOCK) | 1, ..Default::default() };
    let msrs = Msrs::from_entries(&[clock]).expect("one entry");
    match vcpu.set_msrs(&msrs)? {
        1 => Ok(()),
        _ => {
            let source = std::io::Error::from_raw_os_error(libc::EINVAL);
            Err(BuildError::Step { step: "enabling kvmclock (KVM_SET_MSRS)", source })
        }
    }
}

const _: () = assert!(block(Class::PROBE_VCPUS_MAX as usize) + BLOCK_SIZE <= WORK, "the blocks end before the pages for work");
const _: () = assert!(PAGE_DIRECTORIES + 34 * PAGE_SIZE <= block(0), "32 GiB and the gap have their page directories");
