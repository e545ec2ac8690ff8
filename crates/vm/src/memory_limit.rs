//! The memory limit of the container or service that this process runs in.

use std::fs;
use std::path::{Path, PathBuf};

/// The names of a memory cgroup's files, and of the fields of `memory.stat` that count its page cache.
#[derive(Debug)]
struct Version {
    limit: &'static str,
    usage: &'static str,
    cache: [&'static str; 2],
}

const V1: Version = Version {
    limit: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    cache: ["total_active_file", "total_inactive_file"],
};
const V2: Version = Version { limit: "memory.max", usage: "memory.current", cache: ["active_file", "inactive_file"] };

/// The cgroup with the lowest limit among this process's own and its ancestors.
#[derive(Debug)]
pub(crate) struct MemoryLimit {
    pub(crate) bytes: u64,
    directory: PathBuf,
    version: &'static Version,
}

impl MemoryLimit {
    /// Finds the limit, with the cgroups mounted at `root` and `own` as the content of `/proc/self/cgroup`.
    pub(crate) fn find(root: &Path, own: &str) -> Option<Self> {
        let (mount, path, version) = match own.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, path)) => (root.join("memory"), path, &V1),
            None => (root.to_owned(), own.lines().find_map(|line| line.strip_prefix("0::"))?, &V2),
        };
        // In a container, the mount point itself may be its cgroup, and the longer paths then do not exist.
        let directories = Path::new(path.trim_start_matches('/')).ancestors().map(|path| mount.join(path));
        let limits = directories
            .filter_map(|directory| Some(Self { bytes: number(&directory.join(version.limit))?, directory, version }));
        limits.min_by_key(|limit| limit.bytes)
    }

    /// Returns the bytes that are unused, or are page cache that the kernel can reclaim.
    pub(crate) fn available_bytes(&self) -> Option<u64> {
        let usage = number(&self.directory.join(self.version.usage))?;
        let stat = fs::read_to_string(self.directory.join("memory.stat")).ok()?;
        let fields = stat.lines().filter_map(|line| line.split_once(' ')).filter(|(name, _)| self.version.cache.contains(name));
        let cache: u64 = fields.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum();
        Some(self.bytes.saturating_sub(usage.saturating_sub(cache)))
    }
}

fn number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measure(own: &str, files: &[(&str, &str)]) -> Option<(u64, u64)> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), text).unwrap();
        }
        MemoryLimit::find(root.path(), own).map(|limit| (limit.bytes, limit.available_bytes().unwrap()))
    }

    #[test]
    fn lowest_limit_applies_and_page_cache_is_available() {
        let unified = [
            ("pods/a/node/memory.max", "max\n"),
            ("pods/memory.max", "9000\n"),
            ("pods/a/memory.max", "1000\n"),
            ("pods/a/memory.current", "900\n"),
            ("pods/a/memory.stat", "file 700\nshmem 400\nactive_file 100\ninactive_file 200\n"),
        ];
        assert_eq!(measure("0::/pods/a/node\n", &unified), Some((1000, 400)));
        assert_eq!(measure("0::/pods/a/node\n", &unified[..1]), None);
        let container = [
            ("memory/memory.limit_in_bytes", "1000\n"),
            ("memory/memory.usage_in_bytes", "900\n"),
            ("memory/memory.stat", "active_file 1\ntotal_active_file 100\ntotal_inactive_file 50\n"),
        ];
        assert_eq!(measure("4:memory:/pods/a\n0::/\n", &container), Some((1000, 250)));
    }
}
