//! Linux guests, tested through a node's command line. Needs root for cgroups, and the output of `make guest`.
//!
//! The guests run on the software CPU if there is no KVM, or if KVM emulates guest kernels (a boot then takes a minute).
//! Each template is built by the first test that needs it, and is cached until one of its inputs changes.

mod backups;
mod bad_guests;
mod combinations;
mod connections;
mod containers;
mod diffs;
mod disk_cache;
mod disks;
mod exec;
mod groups;
mod history;
mod http;
mod images;
mod incremental;
mod kernels;
mod lazy;
mod leftovers;
mod links;
mod main_process;
mod memory;
mod nat;
mod network;
mod on_kvm;
mod oracle;
mod packages;
mod parking;
mod policy;
mod ports;
mod private;
mod programs;
mod python;
mod released;
pub(super) mod restarts;
mod router;
mod secrets;
mod shared_code;
pub(super) mod sleep;
mod spares;
mod stock;
mod stories;
mod translator;
mod uniqueness;
mod vcpus;
mod volumes;
mod world;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::{CliOutput, Node};

/// Timeout for guest operations: five times the slowest one on a host that is busy with other tests.
pub(super) const GUEST_TIMEOUT: Duration = Duration::from_secs(240);

/// A template that tests share.
#[derive(Clone, Copy)]
pub(super) struct Shared {
    pub(super) name: &'static str,
    arguments: &'static [&'static str],
}

/// A minimal busybox guest.
pub(super) const BASE: Shared = Shared { name: "base", arguments: &["--rootfs", "base", "--ram", "64MiB"] };
/// Python with imported modules and a dataset in memory. The root is read-only, so the disk never changes.
pub(super) const PYTHON: Shared = Shared {
    name: "py",
    arguments: &[
        "--rootfs",
        "python",
        "--ram",
        "192MiB",
        "--warm",
        "cat /usr/bin/python3.11 /usr/lib/x86_64-linux-gnu/libcrypto.so.3 > /dev/shm/data && \
         sha256sum < /dev/shm/data > /dev/shm/digest && sync && mount -o remount,ro /",
        "--main",
        "python3 /usr/lib/farfork/main.py random uuid hashlib json socket",
    ],
};

/// Imports a template into a node, or builds it there if it is not cached. Returns the path of the cached file.
pub(super) fn provide(node: &Node, template: Shared) -> PathBuf {
    provide_with(node, template.name, template.arguments)
}

/// Like [`provide`], for arguments of `template build` that are known only at run time.
fn provide_with(node: &Node, name: &str, arguments: &[&str]) -> PathBuf {
    let facts = node.http("GET", "/v1/node", b"").json();
    let cpu = facts["cpu"]["kind"].as_str().unwrap();

    // Standalone nodes and new clusters differ in their default model, but share the cache.
    let needs_model = cpu == "soft" && !arguments.iter().any(|word| word.starts_with("--cpu-model") || *word == "--from");
    let model: &[&str] = if needs_model { &["--cpu-model=x86-64-v2"] } else { &[] };
    let arguments = &[arguments, model].concat()[..];

    let mut is_there = false;
    let kept = kept(name, arguments, cpu, |new| {
        let arguments = [&["template", "build", name][..], arguments].concat();
        let built = node.cli(&arguments);
        assert_eq!(built.code, Some(0), "{built:?}");
        println!("{}", built.out);
        node.export(name, new);
        is_there = true;
        Ok(())
    });
    let kept = kept.unwrap();
    if !is_there {
        node.json(&["template", "import", name, kept.to_str().unwrap()]);
    }
    kept
}

/// Returns the path of a cached template. If no file matches the current inputs, calls `build` to write it.
pub(super) fn kept(
    name: &str,
    arguments: &[&str],
    cpu: &str,
    build: impl FnOnce(&Path) -> Result<(), String>,
) -> Result<PathBuf, String> {
    // The cache is next to the guest files.
    let directory = guests().join("../../test-templates");
    fs::create_dir_all(&directory).unwrap();
    let kept = directory.join(format!("{name}-{}.img", key(arguments, cpu)));
    // Each test runs in its own process. A file lock lets one test build the template while the others wait.
    let lock = File::create(directory.join(format!("{name}-{cpu}.lock"))).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).unwrap();
    if !kept.exists() {
        let new = kept.with_extension("new");
        // An interrupted test may have left this file, and an export never overwrites one.
        let _ = fs::remove_file(&new);
        build(&new)?;
        // Sync before the rename, so that a cached file is complete even after a crash.
        File::open(&new).unwrap().sync_all().unwrap();
        fs::rename(&new, &kept).unwrap();
        remove_older(&directory, name);
    }
    Ok(kept)
}

/// Removes all but the newest few versions of a template.
fn remove_older(directory: &Path, name: &str) {
    let files = fs::read_dir(directory).unwrap().flatten().map(|entry| entry.path());
    let mut images: Vec<PathBuf> =
        files.filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with(&format!("{name}-"))).collect();
    images.sort_by_key(|path| std::cmp::Reverse(fs::metadata(path).unwrap().modified().unwrap()));
    images.iter().skip(4).for_each(|path| fs::remove_file(path).unwrap());
}

/// Sources that determine how a template is built and saved, relative to the repository root.
const TEMPLATE_SOURCES: [&str; 7] = [
    "crates/types/src",
    "crates/vm/src",
    "crates/x86/src",
    "crates/agent/src",
    "crates/node/src/guest",
    "crates/node/src/kvm",
    "Cargo.lock",
];

/// Returns the cache key: a hash of all inputs of a template, and of the host CPU, whose features the template records.
fn key(arguments: &[&str], cpu: &str) -> String {
    let mut all = Vec::new();
    let others = ["initrd", "base.ext4", "python.ext4"].map(|file| guests().join(file));
    for file in [kernel()].iter().chain(&others) {
        // Hash the file's resolved path instead of its contents: the directory name already identifies the file's build inputs.
        let made = fs::canonicalize(file).unwrap_or_else(|error| panic!("run `make guest` first: {}: {error}", file.display()));
        all.extend(made.to_str().unwrap().bytes());
    }
    arguments.iter().for_each(|argument| all.extend(argument.bytes()));
    all.extend(cpu.bytes());
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    TEMPLATE_SOURCES.iter().for_each(|source| read_all(&root.join(source), &mut all));
    let processor = fs::read_to_string("/proc/cpuinfo").unwrap();
    let first = processor.lines().filter(|line| line.starts_with("model") || line.starts_with("flags")).take(3);
    first.for_each(|line| all.extend(line.bytes()));
    types::Digest::of(&all).to_string()[..16].to_owned()
}

/// Appends a file, or all files below a directory in name order, to `all`.
fn read_all(path: &Path, all: &mut Vec<u8>) {
    if path.is_dir() {
        let mut inside: Vec<PathBuf> = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()).collect();
        inside.sort();
        inside.iter().for_each(|path| read_all(path, all));
    } else {
        all.extend(fs::read(path).unwrap());
    }
}

pub(super) fn guests() -> PathBuf {
    farfork::cli::paths::guests().unwrap()
}

/// Returns the kernel that templates get on this host. After `make wheel`, that is `vmlinux-pvm` on a PVM host.
fn kernel() -> PathBuf {
    rootfs::boot_files::BootFiles::find(&guests(), None, None).expect("run `make guest` first").kernel
}

/// Returns the archive of a stock Debian. Its path changes with its content.
fn stock_debian() -> PathBuf {
    guests().join("test-debian.tar").canonicalize().expect("run `deploy/guest/build.sh test-debian` first")
}

/// Returns the `--cpu` flag for nodes that run Linux guests.
pub(super) fn cpu() -> String {
    format!("--cpu={}", vm::harness::backend_of_kernels())
}

/// Starts a node for Linux guests.
pub(super) fn node(more: &[&str]) -> Node {
    Node::start_in(tempfile::tempdir().unwrap(), &[&[cpu().as_str()], more].concat())
}

/// Starts a node with a template in its store.
pub(super) fn node_with(template: Shared) -> Node {
    let node = node(&[]);
    provide(&node, template);
    node
}

/// Forks children of a template and returns their IDs.
pub(super) fn fork(node: &Node, template: Shared, count: u64) -> Vec<String> {
    let forked = node.json(&["fork", template.name, "-n", &count.to_string()]);
    let children = crate::support::ids(&forked["children"]);
    assert_eq!(children.len() as u64, count, "{forked}");
    assert!(forked["children"].as_array().unwrap().iter().all(|child| child["ready_us"].as_u64().is_some()), "{forked}");
    children
}

/// Runs a shell command in a machine, asserts success, and returns stdout without trailing whitespace.
pub(super) fn sh(node: &Node, machine: &str, command: &str) -> String {
    let said = exec(node, machine, command);
    assert_eq!(said.code, Some(0), "{command}: {said:?}");
    said.out.trim_end().to_owned()
}

pub(super) fn exec(node: &Node, machine: &str, command: &str) -> CliOutput {
    node.cli(&["exec", machine, "--", "sh", "-c", command])
}

/// Evaluates Python in a machine's main process and returns the output.
pub(super) fn eval(node: &Node, machine: &str, code: &str) -> String {
    let said = node.cli(&["eval", machine, code]);
    if said.code != Some(0) {
        // The guest may be crashing. Wait, so that `show` can report the reason.
        std::thread::sleep(Duration::from_secs(5));
        panic!("{code}: {said:?}; {}", node.cli(&["show", machine]).out);
    }
    said.out.trim_end().to_owned()
}

/// Like `eventually`, with the longer timeout for Linux guests.
pub(super) fn in_time(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < GUEST_TIMEOUT, "timed out after {GUEST_TIMEOUT:?} waiting until: {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
