//! Tracks which guest memory has been decoded as code, so that writes to it invalidate the decoded blocks.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::board::Attention;
use crate::sys::memory::Ram;
use crate::sys::pages::Pages;

/// Guest memory, shared by all CPUs and devices of a machine.
#[derive(Debug)]
pub struct Memory {
    ram: Ram,
    code: CodeMap,
}

impl Memory {
    /// Wraps `ram`. `cpus` has each CPU's attention bits, in CPU order.
    #[must_use]
    pub fn new(ram: Ram, cpus: Vec<Arc<Attention>>) -> Arc<Self> {
        let code = CodeMap::new(ram.pages(), cpus);
        Arc::new(Self { ram, code })
    }

    /// Returns the guest RAM.
    #[must_use]
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    /// Invalidates code decoded from a range that a device has written. Call this after the write and before notifying the
    /// guest.
    pub fn wrote(&self, at: u64, length: u64) {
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

    pub(crate) fn code(&self) -> &CodeMap {
        &self.code
    }
}

/// One word per page, with a bit for each 64-byte line that contains decoded code.
#[derive(Debug)]
pub(crate) struct CodeMap {
    pages: Pages<AtomicU64>,
    watchers: Vec<Watcher>,
}

/// A CPU and the modified pages that it has yet to invalidate.
#[derive(Debug)]
struct Watcher {
    attention: Arc<Attention>,
    changed: Mutex<Vec<u64>>,
}

impl CodeMap {
    fn new(pages: u64, cpus: Vec<Arc<Attention>>) -> Self {
        let watchers = cpus.into_iter().map(|attention| Watcher { attention, changed: Mutex::default() });
        Self { pages: Pages::new(pages as usize), watchers: watchers.collect() }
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

    /// Marks lines of a page as code, before they are decoded. Returns whether the page had no code before.
    pub(crate) fn mark(&self, page: u64, lines: u64) -> bool {
        self.page(page).is_some_and(|marked| marked.fetch_or(lines, Ordering::SeqCst) == 0)
    }

    /// Faults in the start of the code map, which every guest uses. Call this only before any code has been marked.
    pub(crate) fn fetch(&self) {
        if let Some(lines) = self.page(0) {
            lines.store(0, Ordering::Relaxed);
        }
    }

    /// Reports a modified page to all CPUs except `but`, so that they invalidate its blocks.
    pub(crate) fn changed(&self, at: u64, but: Option<usize>) {
        if let Some(lines) = self.page(at) {
            lines.store(0, Ordering::Release);
        }
        for (index, watcher) in self.watchers.iter().enumerate() {
            if but != Some(index) {
                watcher.changed.lock().push(at & !0xFFF);
                watcher.attention.raise(Attention::CODE);
            }
        }
    }

    /// Takes the list of pages that a CPU must invalidate.
    pub(crate) fn take_changed(&self, cpu: usize) -> Vec<u64> {
        let watcher = self.watchers.get(cpu);
        watcher.map(|watcher| std::mem::take(&mut *watcher.changed.lock())).unwrap_or_default()
    }

    /// Invalidates write permissions in the TLBs of all CPUs except `but`, by requesting a flush.
    pub(crate) fn revoke_write_access(&self, but: usize) {
        for (_, watcher) in self.watchers.iter().enumerate().filter(|(index, _)| *index != but) {
            watcher.attention.raise(Attention::TRANSLATIONS);
        }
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

/// Returns a bitmask of the 64-byte lines that a byte range within one page overlaps.
pub(crate) fn lines_of(at: u64, length: u64) -> u64 {
    let first = (at & 0xFFF) >> 6;
    let last = ((at & 0xFFF) + length.max(1) - 1).min(0xFFF) >> 6;
    (u64::MAX >> (63 - last)) & (u64::MAX << first)
}

#[cfg(test)]
mod tests {
    use super::lines_of;

    #[test]
    fn mask_covers_the_touched_lines() {
        assert_eq!(lines_of(0, 1), 1);
        assert_eq!(lines_of(63, 2), 3);
        assert_eq!(lines_of(0x1FC0, 64), 1 << 63);
        assert_eq!(lines_of(0, 4096), u64::MAX);
    }
}
