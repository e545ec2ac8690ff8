//! Guest memory for fuzzing: two regions between guard areas, so that an out-of-bounds access crashes the process.

use std::fs::File;
use std::os::fd::FromRawFd;
use std::ptr;

use super::memory::Ram;
use crate::{Cpu, LoggedBlock, SHARED_CODE_FILE_LEN};

/// Size of each region in bytes.
pub(crate) const REGION: usize = 32 << 12;
/// Guest-physical addresses of the regions.
pub(crate) const REGIONS: [u64; 2] = [0, 1 << 20];
/// Distance between the regions in the host's address space.
const GAP: usize = 1 << 24;

/// Host addresses of the regions, which are never unmapped.
#[derive(Debug)]
pub(crate) struct Guarded([usize; 2]);

impl Guarded {
    pub(crate) fn new() -> Self {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: the kernel chooses the address of this new mapping, so no existing memory is replaced.
        let all = unsafe { libc::mmap(ptr::null_mut(), 3 * GAP, libc::PROT_NONE, flags, -1, 0) };
        assert_ne!(all, libc::MAP_FAILED, "failed to reserve address space for the guest");
        let regions = [all.wrapping_byte_add(GAP), all.wrapping_byte_add(2 * GAP)];
        for region in regions {
            // SAFETY: the range is inside the new mapping and not yet in use.
            let result = unsafe { libc::mprotect(region, REGION, libc::PROT_READ | libc::PROT_WRITE) };
            assert_eq!(result, 0, "failed to make guest memory accessible");
        }
        Self(regions.map(|region| region.expose_provenance()))
    }

    pub(crate) fn ram(&self) -> Ram {
        let regions = REGIONS.into_iter().zip(self.0).map(|(guest, host)| (guest, REGION as u64, host));
        // SAFETY: both regions stay mapped forever, and this type accesses them only while no CPU runs.
        unsafe { Ram::new(regions) }
    }

    /// Fills both regions. No CPU may be running.
    pub(crate) fn fill(&mut self, contents: [&[u8; REGION]; 2]) {
        for (region, bytes) in self.0.into_iter().zip(contents) {
            let region = ptr::with_exposed_provenance_mut::<[u8; REGION]>(region);
            // SAFETY: the region stays mapped forever, and the only CPU runs on the thread that owns `self`.
            unsafe { region.copy_from_nonoverlapping(bytes, 1) };
        }
    }
}

/// Makes a CPU use blocks of the first region as shared code.
pub(crate) fn share_code(cpu: &mut Cpu, blocks: &[LoggedBlock], low: &[u8; REGION]) {
    // SAFETY: the name is a C string.
    let descriptor = unsafe { libc::memfd_create(c"shared-code".as_ptr(), libc::MFD_CLOEXEC) };
    assert!(descriptor >= 0, "failed to create a memfd");
    // SAFETY: the descriptor is new.
    let file = unsafe { File::from_raw_fd(descriptor) };
    file.set_len(SHARED_CODE_FILE_LEN as u64).expect("a memfd can grow");

    cpu.write_shared_code(blocks, |page| low.as_chunks().0.get(page as usize >> 12), &file).expect("a memfd can be written");
    // SAFETY: the file has just been written, and its only descriptor is closed on return.
    let is_used = unsafe { cpu.use_shared_code(&file) }.expect("a memfd can be mapped");
    assert!(is_used, "this CPU has written the file");
}
