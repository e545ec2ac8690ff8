//! Describes the workload's processes, use of resources, and files.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::time::{ClockId, clock_gettime};

use super::super::freezer::{processes, read_of_process};
use super::super::paths::Names;
use super::unix_ns;
use crate::protocol::workload::{Process, Usage};

/// The unit of the times in /proc.
const TICK_MS: u64 = 10;
const TICK_NS: u64 = TICK_MS * 1_000_000;
const PAGE_BYTES: u64 = 4096;
const SECTOR_BYTES: u64 = 512;
const PSEUDOTERMINAL_MAJOR: u64 = 136;
const COMMAND_BYTES_MAX: usize = 4096;

pub(super) fn list_processes() -> Vec<Process> {
    let users = Names::of("/etc/passwd");
    let uptime = clock_gettime(ClockId::Boottime);
    let uptime_ms = uptime.tv_sec.unsigned_abs() * 1000 + uptime.tv_nsec.unsigned_abs() / 1_000_000;

    let describe = |pid: i32| {
        // The process may have exited.
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        let mut process = parse_stat(&String::from_utf8_lossy(&stat), uptime_ms)?;
        let uid = words_after(&read(&format!("/proc/{pid}/status")), "Uid:").nth(1)?.parse().ok()?;
        process.user = users.name(uid);

        let mut command = read_of_process(pid, "cmdline");
        command.truncate(COMMAND_BYTES_MAX);
        process.command = String::from_utf8_lossy(&command).trim_end_matches('\0').replace('\0', " ");
        Some(process)
    };
    processes().filter_map(|(pid, _)| describe(pid)).collect()
}

/// Parses `/proc/PID/stat`, which proc_pid_stat(5) describes.
fn parse_stat(stat: &str, uptime_ms: u64) -> Option<Process> {
    let (pid, rest) = stat.split_once(" (")?;
    let (name, rest) = rest.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    // The manual numbers the fields from 1, and the state is the third.
    let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();

    let device = number(7)?;
    let minor = u32::try_from(device & 0xFF | (device >> 20) << 8).ok();
    Some(Process {
        pid: pid.parse().ok()?,
        parent: i32::try_from(number(4)?).ok()?,
        state: (*fields.first()?).to_owned(),
        age_ms: uptime_ms.saturating_sub(number(22)? * TICK_MS),
        cpu_ms: (number(14)? + number(15)?) * TICK_MS,
        virtual_bytes: number(23)?,
        resident_bytes: number(24)? * PAGE_BYTES,
        terminal: minor.filter(|_| (device >> 8) & 0xFFF == PSEUDOTERMINAL_MAJOR),
        name: name.to_owned(),
        ..Process::default()
    })
}

pub(super) fn usage() -> Usage {
    let stat = read("/proc/stat");
    let memory = read("/proc/meminfo");
    let network = read("/proc/net/dev");
    let disks = [read("/sys/block/vda/stat"), read("/sys/block/vdb/stat")];

    let ticks = |columns: &[usize]| columns.iter().map(|column| number_after(&stat, "cpu ", *column)).sum::<u64>() * TICK_NS;
    let memory_bytes = |name: &str| number_after(&memory, name, 0) << 10;
    let disk_bytes = |column: usize| disks.iter().map(|disk| number_after(disk, "", column)).sum::<u64>() * SECTOR_BYTES;
    Usage {
        cpus: stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count() as u64,
        user_ns: ticks(&[0, 1]),
        kernel_ns: ticks(&[2, 5, 6]),
        idle_ns: ticks(&[3, 4, 7]),
        memory_limit_bytes: memory_bytes("MemTotal:"),
        memory_bytes: memory_bytes("AnonPages:") + memory_bytes("Shmem:"),
        processes: processes().count() as u64,
        received_bytes: number_after(&network, "eth0:", 0),
        sent_bytes: number_after(&network, "eth0:", 8),
        read_bytes: disk_bytes(2),
        written_bytes: disk_bytes(6),
    }
}

/// Returns the text of a file, which is empty if the kernel lacks it.
fn read(path: &str) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Returns the remaining words of the first line that begins with `prefix`.
fn words_after<'a>(text: &'a str, prefix: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    text.lines().find_map(|line| line.trim_start().strip_prefix(prefix)).unwrap_or_default().split_whitespace()
}

fn number_after(text: &str, prefix: &str, column: usize) -> u64 {
    words_after(text, prefix).nth(column).and_then(|word| word.parse().ok()).unwrap_or(0)
}

/// Hashes the metadata of a tree. Returns `None` if a part cannot be read, or has changed within the resolution of its times.
pub(super) fn fingerprint(root: &Path) -> Option<u64> {
    let settled_ns = i128::from(unix_ns().saturating_sub(2 * TICK_NS));
    let mut hasher = DefaultHasher::new();
    let mut pending = vec![root.to_owned()];

    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata().ok()?;
        let changed_ns = i128::from(metadata.ctime()) * 1_000_000_000 + i128::from(metadata.ctime_nsec());
        if changed_ns > settled_ns {
            return None;
        }
        (&path, metadata.ino(), metadata.len(), changed_ns).hash(&mut hasher);

        if metadata.is_dir() {
            for entry in fs::read_dir(&path).ok()? {
                pending.push(entry.ok()?.path());
            }
        }
    }
    Some(hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_whatever_the_name() {
        let stat = "70 (a) b) S 1 68 68 34819 -1 4194560 11 0 0 0 7 3 0 0 20 0 1 0 250 8192 3 0";
        let process = parse_stat(stat, 4000).unwrap();

        assert_eq!((process.pid, process.parent, process.name.as_str(), process.terminal), (70, 1, "a) b", Some(3)));
        assert_eq!([process.age_ms, process.cpu_ms, process.virtual_bytes, process.resident_bytes], [1500, 100, 8192, 12288]);
    }
}
