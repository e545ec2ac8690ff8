//! Gives the programs that a template has left running their own random numbers in each fork. The main process does that itself.
//!
//! | generator | when the program starts | when the gate closes | in each fork |
//! |---|---|---|---|
//! | OpenSSL's | | set to reseed for every request | |
//! | Python's and Node.js's | a hook is preloaded | the process is noted | SIGURG runs the hook |
//!
//! OpenSSL reseeds a generator only if the PID has changed, its interval in seconds or requests has passed, or its parent has been
//! reseeded. A fork changes none of these, OpenSSL's configuration file cannot set the intervals, and many programs link it
//! statically. So the generators are found in each process's memory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::process::{Pid, Signal};

use super::freezer::{processes, read_of_process};
use super::main_process::MainProcess;
use super::{Guest, log, variables};
use crate::build::BUILD_MODE;
use crate::protocol::Exec;

const RUNTIME: &str = "/usr/lib/farfork";
const PAGE_BYTES: usize = 4096;
/// Number of pages whose presence is looked up at once.
const BATCH_PAGES: usize = 512;

/// These fields follow each other in the generator of OpenSSL 1.1.1 and 3 (`struct prov_drbg_st`):
///
/// | bytes | field |
/// |---|---|
/// | 0..16 | `max_perslen` and `max_adinlen`, both `INT32_MAX` |
/// | 16..20 | `generate_counter`, at least 1 |
/// | 20..24 | `reseed_interval`: it reseeds once the counter has reached this |
/// | 24..32 | `reseed_time` |
/// | 32..40 | `reseed_time_interval` |
const FIELDS_BYTES: usize = 40;
const INTERVAL_OFFSET: usize = 20;
const LENGTH_MAX: u64 = 0x7FFF_FFFF;
/// The intervals in requests and in seconds of the primary generator, and of those of each thread.
const INTERVALS: [(u64, u64); 2] = [(1 << 8, 3600), (1 << 16, 420)];

/// Adds the variables with which Python and Node.js load their hooks.
pub(super) fn with_hooks(mut program: Exec) -> Exec {
    let given = [variables::of_image(), variables::of_machine(), program.environment.clone()].concat();
    let hooks = [
        ("PYTHONPATH", "sitecustomize.py", RUNTIME.to_owned(), ':'),
        ("NODE_OPTIONS", "reseed.js", format!("--require={RUNTIME}/reseed.js"), ' '),
    ];

    for (name, file, mut value, separator) in hooks {
        // A full or read-only disk has no hooks, and Node.js would not start.
        if !Path::new(RUNTIME).join(file).exists() {
            continue;
        }
        if let Some((_, own)) = given.iter().rfind(|(other, _)| other == name).filter(|(_, own)| !own.is_empty()) {
            value.push(separator);
            value.push_str(own);
        }
        program.environment.push((name.to_owned(), value));
    }
    program
}

/// Like [`with_hooks`], but only while a template warms up, whose command may leave a daemon behind.
pub(super) fn with_hooks_in_template(guest: &Guest, program: Exec) -> Exec {
    let is_warming_up = guest.machine.lock().is_none() && std::env::var_os(BUILD_MODE).is_none();
    if is_warming_up { with_hooks(program) } else { program }
}

/// Prepares the processes, which must be stopped, for forks. Returns the process groups that have a hook.
pub(super) fn prepare(guest: &Guest) -> Vec<Pid> {
    let main = guest.main.get().map(MainProcess::group).map(Pid::as_raw_pid);
    let mut groups = BTreeSet::new();

    for (pid, group) in processes().filter(|(pid, _)| Some(*pid) != main) {
        if let Err(error) = make_openssl_reseed(pid) {
            log(&format!("process {pid} may share OpenSSL's random numbers with its copies: {error}"));
        }
        if Some(group) != main && has_hook(pid) {
            groups.insert(group);
        }
    }
    groups.into_iter().filter_map(Pid::from_raw).collect()
}

fn has_hook(pid: i32) -> bool {
    let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    if !["python", "pypy", "node"].iter().any(|interpreter| name.starts_with(interpreter)) {
        return false;
    }

    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let caught = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
    caught.is_some_and(|mask| mask & (1 << (Signal::URG.as_raw() - 1)) != 0)
}

/// Sets the reseed interval of each of a process's OpenSSL generators to one request.
fn make_openssl_reseed(pid: i32) -> io::Result<()> {
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
    let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
    let maps = read_of_process(pid, "maps");

    for range in String::from_utf8_lossy(&maps).lines().filter_map(heap_range) {
        for start in range.clone().step_by(BATCH_PAGES * PAGE_BYTES) {
            let batch = start..range.end.min(start + BATCH_PAGES * PAGE_BYTES);
            for page in used_pages(&pagemap, batch)? {
                // The fields may continue on the next page.
                let mut buffer = [0; PAGE_BYTES + FIELDS_BYTES - 8];
                let length = buffer.len().min(range.end - page);
                memory.read_exact_at(&mut buffer[..length], page as u64)?;

                for offset in generators_in(&buffer[..length]) {
                    memory.write_all_at(&1_u32.to_le_bytes(), (page + offset + INTERVAL_OFFSET) as u64)?;
                }
            }
        }
    }
    Ok(())
}

/// Returns the addresses in a line of `/proc/PID/maps`, if it describes private writable memory without a file.
fn heap_range(line: &str) -> Option<Range<usize>> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [addresses, "rw-p", _, _, "0", ..] = fields[..] else { return None };
    let (start, end) = addresses.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

/// Returns the pages that are present or swapped. Reading the others would allocate page tables for them.
fn used_pages(pagemap: &File, range: Range<usize>) -> io::Result<Vec<usize>> {
    let mut entries = vec![0_u8; range.len() / PAGE_BYTES * 8];
    pagemap.read_exact_at(&mut entries, (range.start / PAGE_BYTES * 8) as u64)?;

    let pages = range.step_by(PAGE_BYTES).zip(entries.as_chunks::<8>().0);
    Ok(pages.filter(|(_, entry)| u64::from_le_bytes(**entry) >> 62 != 0).map(|(page, _)| page).collect())
}

/// Returns the offsets of the generators' fields in memory that begins at an aligned address.
fn generators_in(memory: &[u8]) -> Vec<usize> {
    let mut offsets = Vec::new();
    for (index, words) in memory.as_chunks::<8>().0.windows(FIELDS_BYTES / 8).enumerate() {
        let word = |at: usize| u64::from_le_bytes(words[at]);
        if word(0) == LENGTH_MAX && word(1) == LENGTH_MAX && INTERVALS.contains(&(word(2) >> 32, word(4))) {
            offsets.push(index * 8);
        }
    }
    offsets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generators_match() {
        let fields = |requests: u64, seconds: u64| [LENGTH_MAX, LENGTH_MAX, (requests << 32) | 3, 1_800_000_000, seconds];
        let words = [fields(256, 3600), fields(256, 420), [LENGTH_MAX; 5], fields(1, 420), fields(65_536, 420)].concat();
        let memory: Vec<u8> = words.into_iter().flat_map(u64::to_le_bytes).collect();
        assert_eq!(generators_in(&memory), [0, 4 * FIELDS_BYTES]);

        assert_eq!(heap_range("1000-3000 rw-p 00000000 00:00 0    [heap]"), Some(0x1000..0x3000));
        assert_eq!(heap_range("1000-3000 rw-p 00000000 fe:00 17   /data"), None);
    }
}
