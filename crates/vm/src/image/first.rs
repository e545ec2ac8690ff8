//! Predicts from an image's registers and page tables which extents a child touches first. Prefetching them saves the first
//! child a series of page faults. This is only a hint: other extents are fetched on demand.

use types::{ExtentIndex, GuestAddress, PAGE_SIZE, PageIndex};

use super::Image;
use crate::state::translation::{ADDRESS, Translation};

/// Bits of page table entries: present, and a page larger than 4 KiB.
const PRESENT: u64 = 1;
const LARGE: u64 = 1 << 7;
/// MSRs that point to a page that KVM writes on restore: wall clock and system time (old and new MSRs), and steal time.
const PAGES_OF_KVM: [u32; 5] = [0x11, 0x12, 0x4B56_4D00, 0x4B56_4D01, 0x4B56_4D03];

impl Image {
    /// Returns the guest addresses of the pages to which KVM writes clock data when a child's state is restored.
    pub(crate) fn clock_pages(&self) -> impl Iterator<Item = GuestAddress> {
        let msrs = self.state.vcpus.iter().flat_map(|vcpu| &vcpu.msrs);
        let enabled = msrs.filter(|(index, value)| PAGES_OF_KVM.contains(index) && value & 1 == 1);
        enabled.map(|(_, value)| GuestAddress(value & !(PAGE_SIZE - 1)))
    }

    /// Returns the region and index of each extent that a child is expected to touch first, in order.
    #[must_use]
    pub fn first_touches(&self) -> Vec<(usize, ExtentIndex)> {
        let mut touched = Touched { image: self, extents: Vec::new() };
        if let Some(page) = self.identity_page {
            touched.physical(page.0);
        }
        self.clock_pages().for_each(|page| touched.physical(page.0));
        for vcpu in &self.state.vcpus {
            for address in vcpu.first_addresses() {
                touched.translated(vcpu.translation(), address);
            }
        }
        touched.extents
    }
}

struct Touched<'a> {
    image: &'a Image,
    extents: Vec<(usize, ExtentIndex)>,
}

impl Touched<'_> {
    fn physical(&mut self, address: u64) {
        if let Some((region, offset)) = self.image.locate(GuestAddress(address)) {
            let extent = PageIndex(offset / PAGE_SIZE).extent();
            if !self.extents.contains(&(region, extent)) {
                self.extents.push((region, extent));
            }
        }
    }

    fn translated(&mut self, translation: Translation, address: u64) {
        let mut table = match translation {
            Translation::None => return self.physical(address),
            Translation::FourLevels(table) => table,
            Translation::Other => return,
        };
        for shift in [39, 30, 21, 12] {
            let entry_at = table + (address >> shift & 511) * 8;
            self.physical(entry_at);
            let Some(entry) = self.read(entry_at).filter(|entry| entry & PRESENT != 0) else { return };
            let is_leaf = shift == 12 || (entry & LARGE != 0 && shift < 39);
            if is_leaf {
                let within = (1 << shift) - 1;
                return self.physical((entry & ADDRESS & !within) | (address & within));
            }
            table = entry & ADDRESS;
        }
    }

    /// Reads an 8-byte word of guest memory, if it is resident.
    fn read(&self, address: u64) -> Option<u64> {
        let mut bytes = [0; 8];
        self.image.read_ram(GuestAddress(address), &mut bytes).then(|| u64::from_le_bytes(bytes))
    }
}
