//! Measures the host's processors, memory and disk, and handles the files of stores.

use std::fs::{DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use procfs::{Current, CurrentSI, KernelStats, Meminfo};
use rustix::fs::Advice;
use walkdir::WalkDir;

/// Time for a node to release what it no longer needs. It checks once a second.
const RELEASE_DELAY: Duration = Duration::from_millis(1200);

pub(crate) fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Returns the host's anonymous, shared and unreclaimable kernel memory in MiB. The page cache of files is not included.
pub(crate) fn memory_mib() -> Result<f64> {
    let of = Meminfo::current()?;
    Ok(mib([of.anon_pages, of.shmem, of.s_unreclaim, of.page_tables, of.kernel_stack].into_iter().flatten().sum()))
}

/// Like [`memory_mib`], after nodes have had time to release memory.
pub(crate) fn settled_memory_mib() -> Result<f64> {
    std::thread::sleep(RELEASE_DELAY);
    memory_mib()
}

/// Returns the size in MiB of the file pages that any process maps. This includes shared memory.
pub(crate) fn mapped_files_mib() -> Result<f64> {
    Ok(mib(Meminfo::current()?.mapped))
}

/// Returns the time for which the host's processors have been busy since it started, summed over all of them.
pub(crate) fn busy_time() -> Result<Duration> {
    let of = KernelStats::current()?.total;
    Ok(Duration::from_millis(
        of.user_ms() + of.nice_ms() + of.system_ms() + of.irq_ms().unwrap_or(0) + of.softirq_ms().unwrap_or(0),
    ))
}

/// Whether the temporary directory, which holds the nodes' data, is in memory.
pub(crate) fn is_disk_in_memory() -> Result<bool> {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    Ok(rustix::fs::statfs(std::env::temp_dir())?.f_type == TMPFS_MAGIC)
}

/// Returns the size in bytes of all files of the store in a data directory.
pub(crate) fn store_bytes(data: &Path) -> Result<u64> {
    store_files(data)?.iter().map(|file| Ok(file.metadata()?.len())).sum()
}

/// Removes a store's files from the page cache. Other files stay cached.
pub(crate) fn drop_cache(data: &Path) -> Result<()> {
    for path in store_files(data)? {
        let file = File::open(path)?;
        // Only clean pages can be dropped.
        file.sync_all()?;
        rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}

/// Gives the data directory `to` the store of `from`, as hard links. A node never changes the files that it finds at its start.
pub(crate) fn link_store(from: &Path, to: &Path) -> Result<()> {
    for file in store_files(from)? {
        let link = to.join(file.strip_prefix(from)?);
        DirBuilder::new().recursive(true).mode(0o700).create(link.parent().context("a file has no directory")?)?;
        std::fs::hard_link(file, link)?;
    }
    Ok(())
}

/// Times writing and syncing a new file of `bytes` bytes, on the disk of the nodes' data.
pub(crate) fn write_and_sync(bytes: u64) -> Result<Duration> {
    let mut content = vec![0; usize::try_from(bytes)?];
    fastrand::fill(&mut content);
    let started = Instant::now();
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(&content)?;
    file.as_file().sync_all()?;
    Ok(started.elapsed())
}

/// Lists the files of the store in a data directory, except those that are being written.
fn store_files(data: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in WalkDir::new(data.join("store")) {
        let entry = entry?;
        if !entry.file_type().is_dir() && entry.path().extension().is_none_or(|extension| extension != "tmp") {
            files.push(entry.into_path());
        }
    }
    Ok(files)
}
