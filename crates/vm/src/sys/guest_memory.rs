//! Guest memory as the VMM sees it: volatile access only, since the guest may write at any time.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::mm::{Advice, MapFlags, ProtFlags};
use types::{GuestAddress, HostAddress, PAGE_SIZE, RegionKind};
use vm_memory::bitmap::Bitmap;
use vm_memory::mmap::MmapRegionBuilder;
use vm_memory::{Bytes, GuestMemoryBackend, GuestMemoryMmap, GuestRegionMmap, VolatileSlice};

use super::slot::Slot;
use super::writes::{Writes, WritesFrom};

/// The file descriptor number of a worker's disk cache: the last one that needs no larger descriptor table.
pub(crate) const DISK_CACHE_FD: u8 = 63;

/// A machine's RAM, as its devices see it.
pub(crate) type Ram = GuestMemoryMmap<Writes>;

/// The mapped regions of one machine.
#[derive(Debug)]
pub struct GuestMemory {
    // Declared before `slots`, so that the view, which points into the slots, is dropped first.
    view: Ram,
    slots: Vec<(RegionKind, Slot)>,
}

/// An access outside the guest's RAM.
#[derive(Debug, thiserror::Error)]
#[error("cannot access guest memory at {at}: {source}")]
pub struct GuestMemoryError {
    at: GuestAddress,
    source: vm_memory::GuestMemoryError,
}

impl GuestMemory {
    /// Takes ownership of mapped slots. `listener` is the software CPU's memory, which must be notified of every write to RAM.
    pub(crate) fn over(slots: Vec<(RegionKind, Slot)>, listener: Option<Arc<x86::Memory>>) -> Self {
        let ram = slots.iter().filter_map(|(kind, slot)| match kind {
            RegionKind::Ram(start) => Some(region_at(*start, slot, Writes::to(listener.clone(), *start))),
            RegionKind::Disk(_) => None,
        });
        let view = GuestMemoryMmap::from_regions(ram.collect()).expect("regions are sorted and do not overlap");
        Self { view, slots }
    }

    /// Returns a view of the RAM for the machine's devices, which must drop it before `self` is dropped: see `Frame`'s `Drop`.
    pub(crate) fn for_devices(&self) -> Ram {
        self.view.clone()
    }

    pub(crate) fn slots(&self) -> &[(RegionKind, Slot)] {
        &self.slots
    }

    /// Returns the guest address and the slot of the RAM region that begins at address 0. Every machine has this region.
    #[cfg(feature = "testing")]
    pub(crate) fn low_ram(&self) -> (GuestAddress, &Slot) {
        (GuestAddress(0), &self.slots[0].1)
    }

    pub(crate) fn slots_mut(&mut self) -> &mut [(RegionKind, Slot)] {
        &mut self.slots
    }

    /// Whether the guest address is RAM.
    #[must_use]
    pub fn contains(&self, at: GuestAddress) -> bool {
        self.view.address_in_range(vm_memory::GuestAddress(at.0))
    }

    /// Copies RAM from `at` on into `buffer`.
    ///
    /// # Errors
    /// If any part of the range is not RAM.
    pub fn read(&self, at: GuestAddress, buffer: &mut [u8]) -> Result<(), GuestMemoryError> {
        self.view.read_slice(buffer, vm_memory::GuestAddress(at.0)).map_err(|source| GuestMemoryError { at, source })
    }

    /// Copies `bytes` into RAM from `at` on.
    ///
    /// # Errors
    /// If any part of the range is not RAM. Some bytes may have been written.
    pub fn write(&self, at: GuestAddress, bytes: &[u8]) -> Result<(), GuestMemoryError> {
        write(&self.view, at, bytes)
    }

    /// Reads an aligned word atomically with acquire ordering, so later reads see the guest's earlier writes.
    ///
    /// # Errors
    /// If the address is not RAM or not aligned to 8 bytes.
    pub fn load_u64(&self, at: GuestAddress) -> Result<u64, GuestMemoryError> {
        let address = vm_memory::GuestAddress(at.0);
        self.view.load(address, Ordering::Acquire).map_err(|source| GuestMemoryError { at, source })
    }

    /// Writes an aligned word atomically with release ordering, so a guest that sees it also sees earlier writes.
    ///
    /// # Errors
    /// If the address is not RAM or not aligned to 8 bytes.
    pub fn store_u64(&self, at: GuestAddress, value: u64) -> Result<(), GuestMemoryError> {
        let address = vm_memory::GuestAddress(at.0);
        self.view.store(value, address, Ordering::Release).map_err(|source| GuestMemoryError { at, source })
    }

    /// Returns the host address of an offset in a slot.
    pub(crate) fn slot_address(&self, slot: usize, offset: u64) -> HostAddress {
        let start = self.slots[slot].1.start().0;
        HostAddress(start + usize::try_from(offset).expect("64-bit host"))
    }
}

/// Copies `bytes` into RAM from `at` on, as [`GuestMemory::write`] does.
pub(crate) fn write(ram: &Ram, at: GuestAddress, bytes: &[u8]) -> Result<(), GuestMemoryError> {
    ram.write_slice(bytes, vm_memory::GuestAddress(at.0)).map_err(|source| GuestMemoryError { at, source })
}

/// Frees the machine's own copies of whole pages. They then show the content of the file that is mapped there, or zeros.
///
/// # Errors
/// If the range is not page-aligned, or not within one region of RAM.
pub(crate) fn discard(ram: &Ram, at: GuestAddress, len: u64) -> io::Result<()> {
    let pages = whole_pages(ram, at, len)?;
    let len = pages.len();
    // SAFETY: the pages are guest RAM, which is only accessed as volatile memory whose content may change at any time.
    unsafe { rustix::mm::madvise(pages.ptr_guard_mut().as_ptr().cast(), len, Advice::LinuxDontNeed) }?;
    pages.bitmap().mark_dirty(0, len);
    Ok(())
}

/// Replaces whole pages with a copy-on-write mapping of `file` from `offset` on. The RAM must be a private mapping.
///
/// # Errors
/// If the range is not page-aligned or not within one region of RAM, or the kernel refuses the mapping.
pub(crate) fn map_file(ram: &Ram, at: GuestAddress, len: u64, file: BorrowedFd<'_>, offset: u64) -> io::Result<()> {
    let pages = whole_pages(ram, at, len)?;
    let (access, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED);
    // SAFETY: the pages are guest RAM, which is only accessed as volatile memory whose content may change at any time.
    unsafe { rustix::mm::mmap(pages.ptr_guard_mut().as_ptr().cast(), pages.len(), access, flags, file, offset) }?;
    pages.bitmap().mark_dirty(0, pages.len());
    Ok(())
}

/// Gives this process its own copy of whole pages, as writing to them would.
pub(crate) fn make_private(ram: &Ram, at: GuestAddress, len: u64) -> io::Result<()> {
    let pages = whole_pages(ram, at, len)?;
    // SAFETY: the range is guest RAM, and the advice changes no content.
    Ok(unsafe { rustix::mm::madvise(pages.ptr_guard_mut().as_ptr().cast(), pages.len(), Advice::LinuxPopulateWrite) }?)
}

fn whole_pages(ram: &Ram, at: GuestAddress, len: u64) -> io::Result<VolatileSlice<'_, WritesFrom<'_>>> {
    let len =
        usize::try_from(len).ok().filter(|_| (at.0 | len).is_multiple_of(PAGE_SIZE)).ok_or(io::ErrorKind::InvalidInput)?;
    ram.get_slice(vm_memory::GuestAddress(at.0), len).map_err(io::Error::other)
}

/// Creates a `vm-memory` region over a slot. The caller must keep the slot alive for as long as the region.
fn region_at<B: Bitmap>(guest: GuestAddress, slot: &Slot, writes: B) -> GuestRegionMmap<B> {
    assert!(slot.is_mapped());
    let region = MmapRegionBuilder::new_with_bitmap(slot.len(), writes)
        .with_mmap_prot(libc::PROT_READ | libc::PROT_WRITE)
        .with_mmap_flags(libc::MAP_PRIVATE | libc::MAP_NORESERVE);
    // SAFETY: the slot is mapped over its whole length (asserted) and owned by the `GuestMemory` being built, which drops its
    // views first. Clones of them go to the machine's devices alone (`for_devices`), which are dropped before.
    let region = unsafe { region.with_raw_mmap_pointer(slot.start().0 as *mut u8) };
    let region = region.build().expect("a slot is page-aligned");
    GuestRegionMmap::new(region, vm_memory::GuestAddress(guest.0)).expect("a region ends within 2^46")
}
