//! Which guest memory instructions were decoded from, so that whoever writes there can say so.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::board::Attention;
use crate::sys::memory::Ram;
use crate::sys::pages::Pages;

/// Guest memory as all CPUs and devices of a machine share it.
#[derive(Debug)]
pub struct Memory {
    ram: Ram,
    code: CodeMap,
}

impl Memory {
    /// Guest memory for CPUs with these attentions, in the order of the CPUs.
    #[must_use]
    pub fn new(ram: Ram, cpus: Vec<Arc<Attention>>) -> Arc<Self> {
        let code = CodeMap::new(ram.pages(), cpus);
        Arc::new(Self { ram, code })
    }

    /// The memory itself.
    #[must_use]
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    /// A device has written there: what was decoded from it is forgotten. To be called after the write, before the guest hears
    /// of it.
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

/// One word for each page, with a bit for each 64 bytes of it that have code.
#[derive(Debug)]
pub(crate) struct CodeMap {
    pages: Pages<AtomicU64>,
    watchers: Vec<Watcher>,
}

/// A CPU, and the pages that it has not yet looked at again.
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

    /// Whether there is code in the page.
    pub(crate) fn has_any(&self, at: u64) -> bool {
        self.page(at).is_some_and(|lines| lines.load(Ordering::Relaxed) != 0)
    }

    /// Whether there is code in these bytes of a page.
    pub(crate) fn has(&self, at: u64, length: u64) -> bool {
        self.page(at).is_some_and(|lines| lines.load(Ordering::Acquire) & mask(at, length) != 0)
    }

    /// Instructions are about to be decoded from these bytes of a page. Returns whether they are the page's first.
    pub(crate) fn mark(&self, at: u64, length: u64) -> bool {
        self.page(at).is_some_and(|lines| lines.fetch_or(mask(at, length), Ordering::SeqCst) == 0)
    }

    /// Touches the part of the map that all guests use, so that it is in memory. Nothing is marked yet.
    pub(crate) fn fetch(&self) {
        if let Some(lines) = self.page(0) {
            lines.store(0, Ordering::Relaxed);
        }
    }

    /// Bytes of the page have changed: all CPUs but one forget what they made of it.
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

    /// The pages that a CPU is to look at again.
    pub(crate) fn take_changed(&self, cpu: usize) -> Vec<u64> {
        let watcher = self.watchers.get(cpu);
        watcher.map(|watcher| std::mem::take(&mut *watcher.changed.lock())).unwrap_or_default()
    }

    /// All CPUs but one ask again which pages they may write.
    pub(crate) fn forbid_writes(&self, but: usize) {
        for (_, watcher) in self.watchers.iter().enumerate().filter(|(index, _)| *index != but) {
            watcher.attention.raise(Attention::TRANSLATIONS);
        }
    }
}

/// The bits of bytes that lie in one page.
fn mask(at: u64, length: u64) -> u64 {
    let first = (at & 0xFFF) >> 6;
    let last = ((at & 0xFFF) + length.max(1) - 1).min(0xFFF) >> 6;
    (u64::MAX >> (63 - last)) & (u64::MAX << first)
}

#[cfg(test)]
mod tests {
    use super::mask;

    #[test]
    fn lines_are_those_that_bytes_touch() {
        assert_eq!(mask(0, 1), 1);
        assert_eq!(mask(63, 2), 3);
        assert_eq!(mask(0x1FC0, 64), 1 << 63);
        assert_eq!(mask(0, 4096), u64::MAX);
    }
}
