//! The range of addresses that holds a CPU's TLBs, and its translated code with the tables that it uses: see [`crate::layout`].

use std::io;
use std::ops::Range;
use std::ptr;

use crate::layout::{CODE, Mode, TLB_ENTRY_LEN, WORKSPACE_LEN, context, context_of};

/// The mapping. Its data is zero at first, and takes memory only where it is used. The rest is reserved for code.
#[derive(Debug)]
pub(crate) struct Workspace {
    start: usize,
}

impl Workspace {
    /// # Panics
    /// If the mapping fails.
    pub(crate) fn new() -> Self {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: the kernel chooses the address of this new mapping, so no existing memory is replaced.
        let start = unsafe { libc::mmap(ptr::null_mut(), WORKSPACE_LEN, libc::PROT_NONE, flags, -1, 0) };
        assert_ne!(start, libc::MAP_FAILED, "failed to reserve addresses for a CPU: {}", io::Error::last_os_error());
        let workspace = Self { start: start.expose_provenance() };

        // SAFETY: the range is the start of the new mapping.
        let result = unsafe { libc::mprotect(start, CODE, libc::PROT_READ | libc::PROT_WRITE) };
        assert_eq!(result, 0, "failed to map memory for a CPU: {}", io::Error::last_os_error());

        // The tables are sparse, and a branch's copier does not use them. Both hints only save time and memory.
        for advice in [libc::MADV_NOHUGEPAGE, libc::MADV_DONTFORK] {
            // SAFETY: neither advice changes the content of this process's memory.
            unsafe { libc::madvise(start, CODE, advice) };
        }
        workspace
    }

    /// Returns the host address of an offset.
    #[inline(always)]
    pub(super) fn at<T>(&self, offset: usize) -> *mut T {
        ptr::with_exposed_provenance_mut(self.start + offset)
    }

    /// Allocates the tables that a Linux guest uses all over: the kernel's TLB and both jump tables. Each of their pages would
    /// otherwise cost two faults, since it is read before it is written.
    pub(crate) fn populate_dense_tables(&self) {
        let tlb = (Mode::Kernel, 0..Mode::Kernel.tlb_entries() * TLB_ENTRY_LEN);
        let jump_tables = Mode::ALL.map(|mode| (mode, context::JUMP_TABLE as usize..context::RETURN_TABLE as usize));

        for (mode, table) in jump_tables.into_iter().chain([tlb]) {
            // SAFETY: the advice changes no content. The pages are still allocated on demand if it fails.
            unsafe { libc::madvise(self.at(context_of(mode) + table.start), table.len(), libc::MADV_POPULATE_WRITE) };
        }
    }

    /// Frees the pages in a range of offsets. Data is zero afterwards.
    ///
    /// # Safety
    /// The caller owns that part of the workspace, and has no reference into it.
    pub(super) unsafe fn release(&self, range: Range<usize>) {
        assert!(range.end <= WORKSPACE_LEN);
        // SAFETY: the range is within the mapping, and the caller guarantees that nothing refers to it.
        let result = unsafe { libc::madvise(self.at(range.start), range.len(), libc::MADV_DONTNEED) };
        assert_eq!(result, 0, "MADV_DONTNEED failed on an owned mapping");
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped this range. Whatever points into it keeps the workspace alive.
        unsafe { libc::munmap(self.at(0), WORKSPACE_LEN) };
    }
}
