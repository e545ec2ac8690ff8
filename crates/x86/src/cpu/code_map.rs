//! Tracks which guest memory has been decoded as code, so that writes to it invalidate the decoded blocks.
//!
//! A CPU checks a write against this map unless its TLB allows the write. So when a page first gets code, the other CPUs are told
//! to flush their TLBs. Until they all have, the map is not [settled](CodeMap::is_settled), and a decoded block may be executed
//! but not cached. No CPU ever blocks on another.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};

use parking_lot::Mutex;

use crate::board::Attention;
use crate::instructions::lines_of;
use crate::sys::memory::Ram;
use crate::sys::pages::Pages;

/// Guest memory, shared by all CPUs and devices of a machine.
#[derive(Debug)]
pub struct Memory {
    ram: Ram,
    code: CodeMap,
    /// For each page, one more than the number of the disk's page that was last read into it, or 0.
    disk_pages: Pages<AtomicU64>,
    /// Whether `disk_pages` is kept. Only a machine that logs its blocks needs it.
    pub(super) tracks_disk: AtomicBool,
    /// Held during a locked instruction that crosses a page boundary.
    pub(super) split_lock: Mutex<()>,
}

impl Memory {
    /// Wraps `ram`. `cpus` has each CPU's attention bits, in CPU order.
    #[must_use]
    pub fn new(ram: Ram, cpus: Vec<Arc<Attention>>) -> Arc<Self> {
        let code = CodeMap::new(ram.pages(), cpus);
        let disk_pages = Pages::new(ram.pages() as usize);
        Arc::new(Self { ram, code, disk_pages, tracks_disk: AtomicBool::new(false), split_lock: Mutex::new(()) })
    }

    /// Returns the guest RAM.
    #[must_use]
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    /// Invalidates code decoded from a range that a device has written. Call this after the write and before notifying the
    /// guest.
    pub fn wrote(&self, at: u64, length: u64) {
        // Order the write before the check, as a CPU orders marking a line before decoding it.
        fence(Ordering::SeqCst);
        let mut page = at & !0xFFF;
        let end = at.saturating_add(length);
        while page < end {
            let (from, to) = (at.max(page), end.min(page + 0x1000));
            if self.code.has(from, to - from) {
                self.code.changed(page, None);
            }
            page += 0x1000;
        }
    }

    /// Notes that a range of memory gets its content from an offset of the root disk, so that its code can be shared too.
    pub fn note_disk_read(&self, at: u64, length: u64, disk_offset: u64) {
        if !self.tracks_disk.load(Ordering::Relaxed) || (at | disk_offset) & 0xFFF != 0 {
            return;
        }

        let pages = self.disk_pages.iter().skip((at >> 12) as usize).take((length >> 12) as usize);
        for (page, number) in pages.zip(disk_offset >> 12..) {
            page.store(number + 1, Ordering::Relaxed);
        }
    }

    /// Returns the offset of the disk from which a guest-physical address was last read.
    pub(crate) fn disk_offset_of(&self, at: u64) -> Option<u64> {
        let number = self.disk_pages.get((at >> 12) as usize)?.load(Ordering::Relaxed).checked_sub(1)?;
        Some(number << 12 | at & 0xFFF)
    }

    pub(crate) fn code(&self) -> &CodeMap {
        &self.code
    }
}

/// Number of modified pages at which a halted CPU is woken to invalidate them, which bounds the list.
const CHANGED_PAGES_MAX: usize = 1024;

/// One word per page, with a bit for each 64-byte line that contains decoded code.
#[derive(Debug)]
pub(crate) struct CodeMap {
    pages: Pages<AtomicU64>,
    cpus: Vec<Arc<Attention>>,
    /// For each CPU, the modified pages that it has yet to invalidate. The lock also makes each change of a page's word atomic
    /// with the requests that announce it.
    changed: Mutex<Vec<Vec<u64>>>,
}

impl CodeMap {
    fn new(pages: u64, cpus: Vec<Arc<Attention>>) -> Self {
        Self { pages: Pages::new(pages as usize), changed: Mutex::new(vec![Vec::new(); cpus.len()]), cpus }
    }

    /// Whether the machine has more than one CPU.
    pub(crate) fn is_multiprocessor(&self) -> bool {
        self.cpus.len() > 1
    }

    fn others(&self, but: Option<usize>) -> impl Iterator<Item = (usize, &Arc<Attention>)> {
        self.cpus.iter().enumerate().filter(move |(index, _)| but != Some(*index))
    }

    fn page(&self, at: u64) -> Option<&AtomicU64> {
        self.pages.get((at >> 12) as usize)
    }

    /// Whether the page that contains guest-physical address `at` holds decoded code.
    pub(crate) fn has_any(&self, at: u64) -> bool {
        self.page(at).is_some_and(|lines| lines.load(Ordering::Relaxed) != 0)
    }

    /// Whether the `length` bytes at `at`, which lie within one page, overlap a 64-byte line that holds decoded code.
    pub(crate) fn has(&self, at: u64, length: u64) -> bool {
        self.page(at).is_some_and(|lines| lines.load(Ordering::Acquire) & lines_of(at, length) != 0)
    }

    /// Marks lines of a page as code, before `cpu` decodes them. Returns whether the page had no code before; the other CPUs have
    /// then been told to flush their TLBs.
    pub(crate) fn mark(&self, page: u64, lines: u64, cpu: usize) -> bool {
        let _changed = self.changed.lock();
        let is_new = self.page(page).is_some_and(|marked| marked.fetch_or(lines, Ordering::SeqCst) == 0);
        if is_new {
            self.others(Some(cpu)).for_each(|(_, other)| other.raise_without_waking(Attention::TRANSLATIONS));
        }
        is_new
    }

    /// Whether every CPU except `cpu` will report its writes to the lines that are marked now.
    pub(crate) fn is_settled(&self, cpu: usize) -> bool {
        !self.others(Some(cpu)).any(|(_, other)| other.runs_despite(Attention::TRANSLATIONS))
    }

    /// Faults in the start of the code map, which every guest uses. Call this only before any code has been marked.
    pub(crate) fn fetch(&self) {
        if let Some(lines) = self.page(0) {
            lines.store(0, Ordering::Relaxed);
        }
    }

    /// Reports a modified page to all CPUs except `but`, so that they invalidate its blocks.
    pub(crate) fn changed(&self, at: u64, but: Option<usize>) {
        let mut changed = self.changed.lock();
        for (index, other) in self.others(but) {
            changed[index].push(at & !0xFFF);
            if changed[index].len() < CHANGED_PAGES_MAX {
                other.raise_without_waking(Attention::CODE);
            } else {
                other.raise(Attention::CODE);
            }
        }
        // Last, because further writes to the page are not reported.
        if let Some(lines) = self.page(at) {
            lines.store(0, Ordering::Release);
        }
    }

    /// Takes the list of pages that a CPU must invalidate.
    pub(crate) fn take_changed(&self, cpu: usize) -> Vec<u64> {
        self.changed.lock().get_mut(cpu).map(std::mem::take).unwrap_or_default()
    }
}

/// A hasher with a single multiplication, which is enough for addresses.
#[derive(Debug, Default)]
pub(crate) struct AddressHasher(u64);

pub(crate) type AddressMap<K, V> = HashMap<K, V, BuildHasherDefault<AddressHasher>>;

impl Hasher for AddressHasher {
    fn finish(&self) -> u64 {
        self.0 ^ self.0 >> 32
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }
}
