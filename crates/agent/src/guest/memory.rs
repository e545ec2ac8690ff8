//! Returns memory to the host: free page reporting, and dropping the page cache of an idle machine.

use std::fs;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

const REPORTING: &str = "/sys/module/page_reporting/parameters";
/// Free blocks of 2^4 pages are reported. With the default of 4 MiB, fragmentation would keep much free memory from the host.
const REPORTING_ORDER: &str = "4";
/// The page cache is dropped only if it has grown by this many bytes. What the template had cached is shared with other children,
/// and is lost too.
const GROWTH_MIN: u64 = 16 << 20;

/// Tracks how much of the page cache this machine has added itself.
#[derive(Default)]
pub(super) struct PageCache {
    inherited_bytes: AtomicU64,
}

/// Does nothing on a kernel without free page reporting.
pub(super) fn configure_reporting() {
    fs::write(format!("{REPORTING}/page_reporting_order"), REPORTING_ORDER).unwrap_or_default();
}

/// Reports free pages now, which the kernel would otherwise do after two seconds. Only farfork's kernel can.
pub(super) fn report_free_pages() {
    fs::write(format!("{REPORTING}/flush"), "1").unwrap_or_default();
}

impl PageCache {
    /// Records that the children of this machine will share what is cached now.
    pub(super) fn mark_inherited(&self) {
        self.inherited_bytes.store(cached_bytes(), Ordering::Relaxed);
    }

    pub(super) fn drop_if_grown(&self) -> io::Result<()> {
        if cached_bytes() >= self.inherited_bytes.load(Ordering::Relaxed) + GROWTH_MIN {
            rustix::fs::sync();
            // 1 drops the content of files, and 4 keeps that out of the kernel's log.
            ["4", "1"].into_iter().try_for_each(|value| fs::write("/proc/sys/vm/drop_caches", value))?;
            self.mark_inherited();
            report_free_pages();
        }
        Ok(())
    }
}

fn cached_bytes() -> u64 {
    file_bytes_in(&fs::read_to_string("/proc/meminfo").unwrap_or_default())
}

fn file_bytes_in(meminfo: &str) -> u64 {
    let kib = |line: &str| {
        let value = line.strip_prefix("Active(file):").or_else(|| line.strip_prefix("Inactive(file):"))?;
        value.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    };
    meminfo.lines().filter_map(kib).sum::<u64>() << 10
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_cached_files_count() {
        let meminfo = "Cached:  900 kB\nActive(anon):  70 kB\nActive(file):    5 kB\nInactive(file):  2 kB\n";
        assert_eq!(super::file_bytes_in(meminfo), 7 << 10);
    }
}
