//! A child whose page faults on absent memory are reported through userfaultfd.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use types::{EXTENT_SIZE, ExtentIndex, HostAddress, MachineId};

use super::HostImage;
use crate::ended::Ended;
use crate::sys::uffd::Watch;

/// Interface through which a host image controls the worker process of a child.
pub(crate) trait Keeper: Send + Sync {
    /// Kills the child, and records `ended` as the reason.
    fn end(&self, ended: Ended);

    /// Tells the child to close its userfaultfd, since its memory is permanently resident. This process then holds the last
    /// descriptor; closing it wakes any waiting threads, which find their pages present.
    fn release_userfaultfd(&self);
}

/// A child whose image is still being fetched. Its userfaultfd becomes readable when the child touches a page not yet fetched.
///
/// The pager holds it until the child is gone, or all of its memory is resident: closing the descriptor too early would let the
/// child see zeros.
#[derive(derive_more::Debug)]
#[debug("Watched({machine:?}, faults: {:?})", self.faults())]
pub struct Watched {
    machine: MachineId,
    watch: Watch,
    /// Start address and length of each region in the child.
    regions: Vec<(HostAddress, u64)>,
    host_image: Arc<HostImage>,
    faults: AtomicU64,
    keeper: Box<dyn Keeper>,
    was_released: AtomicBool,
    pagemap: Option<std::fs::File>,
}

impl Watched {
    /// Wraps a child that has registered its memory. `starts` has the address of each region; returns `None` if their number
    /// does not match the image.
    pub(crate) fn new(
        machine: MachineId,
        watch: Watch,
        starts: &[HostAddress],
        host_image: Arc<HostImage>,
        pagemap: Option<std::fs::File>,
        keeper: Box<dyn Keeper>,
    ) -> Option<Self> {
        if starts.len() != host_image.regions.len() {
            return None;
        }
        let regions = starts.iter().copied().zip(host_image.head().regions.iter().map(types::RegionHead::size_bytes)).collect();
        Some(Self {
            machine,
            watch,
            regions,
            host_image,
            faults: AtomicU64::new(0),
            keeper,
            was_released: AtomicBool::new(false),
            pagemap,
        })
    }

    /// The child's machine ID.
    #[must_use]
    pub fn machine(&self) -> MachineId {
        self.machine
    }

    /// Returns the host image that backs the child's memory.
    #[must_use]
    pub fn host_image(&self) -> &Arc<HostImage> {
        &self.host_image
    }

    /// Number of page faults that the child took on memory that had not been fetched yet.
    #[must_use]
    pub fn faults(&self) -> u64 {
        self.faults.load(Ordering::Relaxed)
    }

    /// Calls `each` with region and extent of every new page fault, and returns how many there were; the same extent may come
    /// several times. Does not block. The child waits until [`Watched::wake`].
    ///
    /// # Errors
    /// If the userfaultfd cannot be read: the child cannot be served any more.
    pub fn read_faults(&self, mut each: impl FnMut(usize, ExtentIndex)) -> io::Result<usize> {
        let count = self.watch.read(|address| {
            for (number, (start, len)) in self.regions.iter().enumerate() {
                if let Some(offset) = address.0.checked_sub(start.0).map(|offset| offset as u64).filter(|offset| offset < len) {
                    each(number, ExtentIndex(u32::try_from(offset / EXTENT_SIZE).expect("at most 32 GiB")));
                    return;
                }
            }
        })?;
        self.faults.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }

    /// Wakes the child's threads that wait for a page of this extent. Those whose page is still absent fault again.
    pub fn wake(&self, region: usize, extent: ExtentIndex) {
        let start = self.regions[region].0;
        let at = HostAddress(start.0 + usize::try_from(extent.byte_offset()).expect("64-bit host"));
        // ESRCH: the child is gone. Nothing else can go wrong, since the range is in the child's own memory.
        self.watch.wake(at, usize::try_from(EXTENT_SIZE).expect("64-bit host")).unwrap_or_default();
    }

    /// Kills the child, and records `ended` as the reason.
    pub fn end(&self, ended: Ended) {
        self.keeper.end(ended);
    }

    /// Tells the child to close its userfaultfd once its memory is fully resident. The child is released afterwards.
    pub(super) fn release_userfaultfd(&self) {
        // Send the request only once: both settling and adding the child call this, and they may race.
        if !self.was_released.swap(true, Ordering::AcqRel) {
            // A child that is starting cannot respond while it waits for a page, whose wake-up may have been cancelled.
            for (start, len) in &self.regions {
                self.watch.wake(*start, usize::try_from(*len).expect("64-bit host")).unwrap_or_default();
            }
            self.keeper.release_userfaultfd();
        }
    }

    /// Makes all page faults on absent memory fail. Called after the child's process has exited, since a KVM kernel thread may
    /// still be waiting in such a fault. Closing the last userfaultfd would resolve that fault with a page of zeros, which all
    /// children would see. Costs nothing if the child's memory is already freed.
    pub(super) fn refuse_absent(&self) -> io::Result<()> {
        let usize_of = |bytes| usize::try_from(bytes).expect("64-bit host");
        for (region, (start, _)) in self.regions.iter().enumerate() {
            for run in self.host_image.data_extents(region) {
                let [from, to] = [run.start, run.end].map(|extent| usize_of(ExtentIndex(extent).byte_offset()));
                if !self.watch.refuse(HostAddress(start.0 + from), to - from)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns the child's private pages in each region; `None` if the pagemap cannot be read.
    pub(super) fn private_pages(&self) -> Option<Vec<Vec<std::ops::Range<u64>>>> {
        let pagemap = self.pagemap.as_ref()?;
        let of_region = |(start, len): &(HostAddress, u64)| {
            let mut ranges = Vec::new();
            crate::sys::pagemap::scan_private(pagemap, *start, *len, |pages| ranges.push(pages)).ok()?;
            Some(ranges)
        };
        self.regions.iter().map(of_region).collect()
    }
}

impl AsFd for Watched {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.watch.as_fd()
    }
}
