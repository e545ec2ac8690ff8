//! KVM ioctls that take addresses, and the `kvm_run` page through which a vCPU is kicked.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd};
use std::sync::atomic::{AtomicU8, Ordering};

use kvm_bindings::{kvm_pre_fault_memory, kvm_run, kvm_userspace_memory_region, kvm_xsave};
use kvm_ioctls::{Kvm, VcpuFd, VmFd};
use memmap2::{MmapOptions, MmapRaw};
use types::GuestAddress;

use super::slot::Slot;

const RUN_PAGE_SIZE: usize = 4096;

/// Registers the host address range of `slot` as a KVM memory slot at `guest`. The range need not be mapped yet.
///
/// The caller keeps `slot` until the VM and its vCPUs are closed (`Machine` and `Shell` by the order of their fields): after
/// that its addresses may belong to another machine.
pub(crate) fn set_memory_slot(vm: &VmFd, number: u32, guest: GuestAddress, slot: &Slot) -> io::Result<()> {
    let region = kvm_userspace_memory_region {
        slot: number,
        flags: 0,
        guest_phys_addr: guest.0,
        memory_size: slot.len() as u64,
        userspace_addr: slot.start().0 as u64,
    };
    // SAFETY: the guest can reach these host addresses from now on. They are owned by `slot` and hold guest memory or nothing.
    // The caller keeps `slot` until the VM is closed, as this function's documentation requires.
    unsafe { vm.set_user_memory_region(region) }.map_err(from_errno)
}

/// Makes a memory slot read-only, so that guest writes to it cause MMIO exits.
#[cfg(feature = "testing")]
pub(crate) fn set_read_only_slot(vm: &VmFd, number: u32, guest: GuestAddress, slot: &Slot) -> io::Result<()> {
    let mut region = kvm_userspace_memory_region { slot: number, guest_phys_addr: guest.0, ..Default::default() };
    // SAFETY: a region of size 0 deletes the slot, which only reduces what the guest can reach.
    unsafe { vm.set_user_memory_region(region) }.map_err(from_errno)?;
    region.flags = kvm_bindings::KVM_MEM_READONLY;
    region.memory_size = slot.len() as u64;
    region.userspace_addr = slot.start().0 as u64;
    // SAFETY: as in `set_memory_slot`, with less access.
    unsafe { vm.set_user_memory_region(region) }.map_err(from_errno)
}

/// Restores the x87, SSE and AVX state. `Host::open` has checked that the kernel's structure has this size.
pub(crate) fn set_xsave(vcpu: &VcpuFd, xsave: &kvm_xsave) -> io::Result<()> {
    // SAFETY: the kernel reads the number of bytes given by KVM_CAP_XSAVE2, and `Host::open` rejects hosts where that exceeds
    // the 4,096 bytes of `kvm_xsave`.
    unsafe { vcpu.set_xsave(xsave) }.map_err(from_errno)
}

/// `KVM_PRE_FAULT_MEMORY`: `_IOWR(0xAE, 0xD5, struct kvm_pre_fault_memory)`
const PRE_FAULT_MEMORY: libc::c_ulong = 0xC040_AED5;

/// Maps guest memory in KVM's second-level page tables, for writing only where the host's mapping is already writable. Returns
/// `false` if this KVM cannot: kernels before 6.11 lack the ioctl, and with shadow paging it only allocates what the first guest
/// entry would.
pub(crate) fn pre_fault(vcpu: &VcpuFd, at: GuestAddress, bytes: u64) -> bool {
    let mut range = kvm_pre_fault_memory { gpa: at.0, size: bytes, ..Default::default() };
    // SAFETY: the kernel reads and writes only this structure, whose size is encoded in the ioctl number. The guest sees the same
    // memory either way.
    unsafe { libc::ioctl(vcpu.as_raw_fd(), PRE_FAULT_MEMORY, &raw mut range) == 0 }
}

/// Wraps an inherited file descriptor of `/dev/kvm`.
pub(crate) fn from_descriptor(device: OwnedFd) -> Kvm {
    // SAFETY: the descriptor is owned, and its ownership is transferred.
    unsafe { Kvm::from_raw_fd(device.into_raw_fd()) }
}

/// The page that KVM shares with the process that runs a vCPU.
#[derive(Debug)]
pub(crate) struct RunPage(MmapRaw);

impl RunPage {
    pub(crate) fn of(vcpu: &VcpuFd) -> io::Result<Self> {
        MmapOptions::new().len(RUN_PAGE_SIZE).map_raw(vcpu).map(Self)
    }

    /// Sets whether the next guest entry returns immediately.
    pub(super) fn set_immediate_exit(&self, on: bool) {
        // SAFETY: the mapping lives as long as `self`, and the field lies within its first page.
        let byte = unsafe { &raw mut (*self.0.as_mut_ptr().cast::<kvm_run>()).immediate_exit };
        // SAFETY: the byte needs no alignment and is mapped as long as `self` lives. This process accesses it only atomically.
        let flag = unsafe { AtomicU8::from_ptr(byte) };
        flag.store(u8::from(on), Ordering::SeqCst);
    }
}

pub(crate) fn from_errno(error: kvm_ioctls::Error) -> io::Error {
    io::Error::from_raw_os_error(error.errno())
}

/// Returns the suberror and data of a KVM internal error (for an emulation failure, the opcode bytes). Call it only after such
/// an exit.
pub(crate) fn internal_error(vcpu: &mut VcpuFd) -> (u32, Vec<u64>) {
    let run = vcpu.get_kvm_run();
    assert_eq!(run.exit_reason, kvm_bindings::KVM_EXIT_INTERNAL_ERROR);
    // SAFETY: for this exit reason (asserted) the kernel has filled this member of the union, which is plain numbers.
    let internal = unsafe { run.__bindgen_anon_1.internal };
    let words = internal.data.len().min(internal.ndata as usize);
    (internal.suberror, internal.data[..words].to_vec())
}
