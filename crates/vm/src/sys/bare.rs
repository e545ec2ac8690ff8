//! Baseline for fork benchmarks: only the unavoidable system calls of a fork. farfork's own fork time is reported as a multiple
//! of this baseline, measured in the same run on the same host.
//!
//! The guest has one vCPU in ring 3 with identity-mapped memory. It writes to a port, optionally touches pages, and writes to a
//! port again.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use kvm_bindings::{CpuId, KVM_PIT_SPEAKER_DUMMY, kvm_clock_data, kvm_dtable, kvm_pit_config, kvm_regs, kvm_segment};
use kvm_bindings::{KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, Msrs, kvm_irqchip, kvm_msr_entry};
use kvm_ioctls::{Kvm, VcpuExit, VcpuFd, VmFd};
use rustix::event::{PollFd, PollFlags, Timespec};
use types::{GuestAddress, HostAddress};

use super::kvm::{from_errno, set_memory_slot, set_xsave};
use super::slot::{Content, Piece, Slot};
use super::uffd::{Alias, Factory, Stop, Watch};
use crate::memfd;

const PML4: usize = 0x2000;
const PDPT: usize = 0x3000;
const DIRECTORIES: usize = 0x10000;
const CODE: usize = 0x1000;
/// Guest address of the first page that [`touch`] accesses.
const TOUCHED: usize = 16 << 20;

/// The KVM device, and the CPU that its guests see.
pub(crate) struct KvmHost<'a> {
    pub(crate) kvm: &'a Kvm,
    pub(crate) cpuid: &'a CpuId,
    pub(crate) msrs: &'a [u32],
}

/// Kind of memory access to benchmark. The guest marks the start and end of its accesses with port writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Touch {
    /// Reads a byte of each page.
    Read,
    /// Writes a byte of each page.
    Write,
}

/// Durations of the steps of a bare fork.
#[derive(Clone, Copy, Debug)]
pub struct BareFork {
    /// Time to create the VM, memory slot, interrupt controllers, timer and vCPU, before the fork.
    pub build: Duration,
    /// Time to map the memfd privately.
    pub map: Duration,
    /// Time for all ioctls that restore state.
    pub restore: Duration,
    /// Time from KVM_RUN until the guest's first port write.
    pub run: Duration,
}

impl BareFork {
    /// Returns the duration of the fork: map, restore and run. The build happens beforehand and is not included.
    #[must_use]
    pub fn total(&self) -> Duration {
        self.map + self.restore + self.run
    }
}

/// See [`crate::bare::fork`].
pub(crate) fn fork(host: &KvmHost<'_>, bytes: u64, idle: Duration) -> io::Result<BareFork> {
    let memfd = guest(bytes, &[0xE6, 0x10, 0xEB, 0xFC])?;
    let began = Instant::now();
    let mut shell = BareShell::build(host, bytes)?;
    let build = began.elapsed();
    let saved = Saved::of(host, &shell)?;
    std::thread::sleep(idle);
    let started = Instant::now();
    shell.map(&memfd, bytes)?;
    let mapped = Instant::now();
    saved.restore(&shell)?;
    let restored = Instant::now();
    expect_port(&mut shell.vcpu)?;
    Ok(BareFork { build, map: mapped - started, restore: restored - mapped, run: restored.elapsed() })
}

/// See [`crate::bare::touch`].
pub(crate) fn touch(host: &KvmHost<'_>, bytes: u64, pages: u32, touch: Touch) -> io::Result<Duration> {
    let code = touching(pages, 4096, touch)?;
    let memfd = guest(bytes, &code)?;
    let file = std::fs::File::from(memfd);
    let ones = vec![1; pages as usize * 4096];
    std::os::unix::fs::FileExt::write_all_at(&file, &ones, TOUCHED as u64)?;
    let memfd = OwnedFd::from(file);
    let mut shell = BareShell::build(host, bytes)?;
    let saved = Saved::of(host, &shell)?;
    shell.map(&memfd, bytes)?;
    saved.restore(&shell)?;
    expect_port(&mut shell.vcpu)?;
    let started = Instant::now();
    expect_port(&mut shell.vcpu)?;
    Ok(started.elapsed())
}

/// Measures writing `bytes` bytes from private memory into a new memfd in one call. The source is as large as the copy, since a
/// source that fits in the CPU caches would make the baseline too fast.
///
/// # Errors
/// If a system call fails.
pub fn copy(bytes: u64) -> io::Result<Duration> {
    let memfd = memfd::create("farfork-floor", bytes)?;
    let source = vec![1; usize::try_from(bytes).map_err(io::Error::other)?];
    let started = Instant::now();
    std::os::unix::fs::FileExt::write_all_at(&memfd, &source, 0)?;
    Ok(started.elapsed())
}

const EXTENT: u32 = 1 << 16;

/// Mean cost of a page fault that another thread resolves, and of placing an extent.
#[derive(Clone, Copy, Debug)]
pub struct BareFault {
    /// Time from the guest's faulting access until it continues, including copying in one page and waking the guest.
    pub fault: Duration,
    /// Time for one `UFFDIO_COPY` of an extent (16 pages) into a memfd that has other mappings.
    pub publication: Duration,
}

/// See [`crate::bare::copied`].
pub(crate) fn copied(host: &KvmHost<'_>, count: u32) -> io::Result<Duration> {
    let (each, first) = (u64::from(EXTENT), TOUCHED as u64);
    let touched = first..first + u64::from(count) * each;
    let bytes = touched.end.next_multiple_of(2 << 20);
    let memfd = guest(bytes, &touching(count * (EXTENT / 4096), 4096, Touch::Read)?)?;
    let mut shell = BareShell::build(host, bytes)?;
    let saved = Saved::of(host, &shell)?;
    shell.map(&memfd, bytes)?;
    let watch = Factory::device()?.watch()?;
    watch.register(&shell.slot, &touched, super::uffd::Mode::Holes)?;
    saved.restore(&shell)?;
    expect_port(&mut shell.vcpu)?;
    let BareShell { vcpu, slot, .. } = &mut shell;
    let extent = [7; EXTENT as usize];
    let took = time_faults(&watch, vcpu, count, EXTENT as usize, |at| {
        placed(watch.place(slot, at, &extent), extent.len())?;
        watch.wake(at, extent.len())
    })?;
    Ok(took / count)
}

/// See [`crate::bare::fault`].
pub(crate) fn fault(host: &KvmHost<'_>, count: u32) -> io::Result<BareFault> {
    let (each, first) = (u64::from(EXTENT), TOUCHED as u64);
    let touched = first..first + u64::from(count) * each;
    let bytes = (touched.end + u64::from(count) * each).next_multiple_of(2 << 20);
    let memfd = std::fs::File::from(guest(bytes, &touching(count, EXTENT, Touch::Read)?)?);
    let device = Factory::device()?;
    let alias = Alias::of(&memfd, bytes, &device)?;
    let memfd = OwnedFd::from(memfd);
    let mut shell = BareShell::build(host, bytes)?;
    let saved = Saved::of(host, &shell)?;
    shell.map(&memfd, bytes)?;
    let watch = device.watch()?;
    watch.register(&shell.slot, &touched, super::uffd::Mode::Holes)?;
    saved.restore(&shell)?;
    expect_port(&mut shell.vcpu)?;
    let start = shell.slot.start().0;
    let page = [7; 4096];
    let fault = time_faults(&watch, &mut shell.vcpu, count, 4096, |at| {
        placed(alias.place((at.0 - start) as u64, &page), page.len())?;
        watch.wake(at, page.len())
    })?;
    let extent = vec![7; EXTENT as usize];
    let began = Instant::now();
    for number in 0..u64::from(count) {
        placed(alias.place(touched.end + number * each, &extent), extent.len())?;
    }
    Ok(BareFault { fault: fault / count, publication: began.elapsed() / count })
}

/// Runs the guest through `count` page faults, which another thread resolves. Returns the elapsed time.
fn time_faults(
    watch: &Watch,
    vcpu: &mut VcpuFd,
    count: u32,
    unit: usize,
    resolve: impl Fn(HostAddress) -> io::Result<()> + Send,
) -> io::Result<Duration> {
    std::thread::scope(|scope| {
        let resolver = scope.spawn(move || resolve_faults(watch, count, unit, resolve));
        let began = Instant::now();
        expect_port(vcpu)?;
        let took = began.elapsed();
        resolver.join().expect("the resolver thread panicked")?;
        Ok(took)
    })
}

fn resolve_faults(watch: &Watch, count: u32, unit: usize, resolve: impl Fn(HostAddress) -> io::Result<()>) -> io::Result<()> {
    let mut resolved = 0;
    while resolved < count {
        let mut waiting = [PollFd::new(watch, PollFlags::IN)];
        let timeout = Timespec { tv_sec: 10, tv_nsec: 0 };
        if rustix::event::poll(&mut waiting, Some(&timeout))? == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let mut touched = Vec::new();
        watch.read(|at| touched.push(HostAddress(at.0 - at.0 % unit)))?;
        for at in touched {
            resolve(at)?;
            resolved += 1;
        }
    }
    Ok(())
}

fn placed((bytes, stop): (usize, Option<Stop>), due: usize) -> io::Result<()> {
    if bytes == due { Ok(()) } else { Err(io::Error::other(format!("{bytes} of {due} bytes were placed: {stop:?}"))) }
}

/// Returns code that writes to a port, touches `pages` pages `stride` bytes apart, and writes to another port.
fn touching(pages: u32, stride: u32, touch: Touch) -> io::Result<Vec<u8>> {
    let access: &[u8] = match touch {
        Touch::Read => &[0x8A, 0x07],  // mov al, [rdi]
        Touch::Write => &[0x88, 0x07], // mov [rdi], al
    };
    let mut code = vec![0xE6, 0x10]; // out 0x10, al
    code.extend([0x48, 0xC7, 0xC7]); // mov rdi, TOUCHED
    code.extend(u32::try_from(TOUCHED).map_err(io::Error::other)?.to_le_bytes());
    code.extend([0x48, 0xC7, 0xC1]); // mov rcx, pages
    code.extend(pages.to_le_bytes());
    let top = code.len();
    code.extend(access);
    code.extend([0x48, 0x81, 0xC7]); // add rdi, stride
    code.extend(stride.to_le_bytes());
    code.extend([0x48, 0xFF, 0xC9, 0x75]); // dec rcx; jnz top
    code.push(u8::try_from(256 + top - (code.len() + 1)).map_err(io::Error::other)?);
    code.extend([0xE6, 0x11, 0xEB, 0xFE]); // out 0x11, al
    Ok(code)
}

/// Creates a memfd of `bytes` bytes that holds the benchmark guest's page tables and `code`.
fn guest(bytes: u64, code: &[u8]) -> io::Result<OwnedFd> {
    let memfd = memfd::create("farfork-floor", bytes)?;
    let write = |at: usize, bytes: &[u8]| std::os::unix::fs::FileExt::write_all_at(&memfd, bytes, at as u64);
    write(PML4, &(PDPT as u64 | 7).to_le_bytes())?;
    for gib in 0..bytes.div_ceil(1 << 30) {
        let directory = DIRECTORIES as u64 + gib * 4096;
        write(PDPT + usize::try_from(gib).map_err(io::Error::other)? * 8, &(directory | 7).to_le_bytes())?;
        let entries: Vec<u8> = (0..512u64).flat_map(|entry| (gib << 30 | entry << 21 | 0x87).to_le_bytes()).collect();
        write(usize::try_from(directory).map_err(io::Error::other)?, &entries)?;
    }
    write(CODE, code)?;
    Ok(memfd.into())
}

struct BareShell {
    vcpu: VcpuFd,
    vm: VmFd,
    // Declared after the VM so that it drops later: the slot's address range must outlive the VM.
    slot: Slot,
}

impl BareShell {
    fn build(host: &KvmHost<'_>, bytes: u64) -> io::Result<Self> {
        let vm = host.kvm.create_vm().map_err(from_errno)?;
        let slot = Slot::reserve(bytes)?;
        set_memory_slot(&vm, 0, GuestAddress(0), &slot)?;
        vm.create_irq_chip().map_err(from_errno)?;
        vm.create_pit2(kvm_pit_config { flags: KVM_PIT_SPEAKER_DUMMY, ..Default::default() }).map_err(from_errno)?;
        let mut vcpu = vm.create_vcpu(0).map_err(from_errno)?;
        vcpu.set_cpuid2(host.cpuid).map_err(from_errno)?;
        vcpu.set_kvm_immediate_exit(1);
        match vcpu.run() {
            Err(error) if error.errno() == libc::EINTR => {}
            _ => return Err(io::Error::other("the warm-up run did not return immediately")),
        }
        vcpu.set_kvm_immediate_exit(0);
        Ok(Self { vcpu, vm, slot })
    }

    /// Maps the memfd privately as guest memory, with a single `mmap`.
    fn map(&mut self, memfd: &OwnedFd, bytes: u64) -> io::Result<()> {
        self.slot.place([Piece { bytes: 0..bytes, content: Content::Private(memfd.as_fd()) }])
    }
}

/// The vCPU and VM state that the benchmark's fork restores. It is captured before the measurement.
struct Saved {
    sregs: kvm_bindings::kvm_sregs,
    xsave: kvm_bindings::kvm_xsave,
    xcrs: kvm_bindings::kvm_xcrs,
    debug_regs: kvm_bindings::kvm_debugregs,
    lapic: kvm_bindings::kvm_lapic_state,
    msrs: Msrs,
    events: kvm_bindings::kvm_vcpu_events,
    mp_state: kvm_bindings::kvm_mp_state,
    pit: kvm_bindings::kvm_pit_state2,
    clock: kvm_clock_data,
    irqchips: Vec<kvm_irqchip>,
}

impl Saved {
    fn of(host: &KvmHost<'_>, shell: &BareShell) -> io::Result<Self> {
        let BareShell { vcpu, vm, .. } = shell;
        let mut sregs = vcpu.get_sregs().map_err(from_errno)?;
        sregs.cr3 = PML4 as u64;
        sregs.cr4 = 0x20;
        sregs.cr0 = 0x8005_0033;
        sregs.efer = 0x500;
        let segment = kvm_segment { limit: 0xFFFF_FFFF, present: 1, dpl: 3, s: 1, g: 1, ..Default::default() };
        sregs.cs = kvm_segment { selector: 0x33, type_: 11, l: 1, ..segment };
        sregs.ds = kvm_segment { selector: 0x2B, type_: 3, db: 1, ..segment };
        (sregs.es, sregs.fs, sregs.gs, sregs.ss) = (sregs.ds, sregs.ds, sregs.ds, sregs.ds);
        // Give the guest a TSS whose I/O bitmap lies in zeroed memory, so that CPUs that check the bitmap allow every port.
        sregs.tr = kvm_segment { base: 0x8000, limit: 0x4068, selector: 0x40, type_: 11, present: 1, ..Default::default() };
        sregs.gdt = kvm_dtable { base: 0x7000, limit: 0xFFF, ..Default::default() };
        let entries: Vec<_> = host.msrs.iter().map(|index| kvm_msr_entry { index: *index, ..Default::default() }).collect();
        let mut msrs = Msrs::from_entries(&entries).map_err(|_| io::Error::other("too many MSRs"))?;
        vcpu.get_msrs(&mut msrs).map_err(from_errno)?;
        let irqchips: io::Result<Vec<_>> = [KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, KVM_IRQCHIP_IOAPIC]
            .into_iter()
            .map(|chip_id| {
                let mut chip = kvm_irqchip { chip_id, ..Default::default() };
                vm.get_irqchip(&mut chip).map_err(from_errno).map(|()| chip)
            })
            .collect();
        Ok(Self {
            sregs,
            xsave: vcpu.get_xsave().map_err(from_errno)?,
            xcrs: vcpu.get_xcrs().map_err(from_errno)?,
            debug_regs: vcpu.get_debug_regs().map_err(from_errno)?,
            lapic: vcpu.get_lapic().map_err(from_errno)?,
            msrs,
            events: vcpu.get_vcpu_events().map_err(from_errno)?,
            mp_state: vcpu.get_mp_state().map_err(from_errno)?,
            pit: vm.get_pit2().map_err(from_errno)?,
            clock: kvm_clock_data { clock: vm.get_clock().map_err(from_errno)?.clock, ..Default::default() },
            irqchips: irqchips?,
        })
    }

    fn restore(&self, shell: &BareShell) -> io::Result<()> {
        let BareShell { vcpu, vm, .. } = shell;
        vcpu.set_mp_state(self.mp_state).map_err(from_errno)?;
        let regs = kvm_regs { rip: CODE as u64, rflags: 0x3002, rsp: 0x10_0000, ..Default::default() };
        vcpu.set_regs(&regs).map_err(from_errno)?;
        vcpu.set_sregs(&self.sregs).map_err(from_errno)?;
        set_xsave(vcpu, &self.xsave)?;
        vcpu.set_xcrs(&self.xcrs).map_err(from_errno)?;
        vcpu.set_debug_regs(&self.debug_regs).map_err(from_errno)?;
        vcpu.set_lapic(&self.lapic).map_err(from_errno)?;
        vcpu.set_msrs(&self.msrs).map_err(from_errno)?;
        vcpu.set_vcpu_events(&self.events).map_err(from_errno)?;
        vm.set_pit2(&self.pit).map_err(from_errno)?;
        vm.set_clock(&self.clock).map_err(from_errno)?;
        self.irqchips.iter().try_for_each(|chip| vm.set_irqchip(chip).map_err(from_errno))
    }
}

fn expect_port(vcpu: &mut VcpuFd) -> io::Result<()> {
    match vcpu.run() {
        Ok(VcpuExit::IoOut(..)) => Ok(()),
        other => Err(io::Error::other(format!("unexpected exit of the bare guest: {other:?}"))),
    }
}
