//! Linux guests, as users of a node meet them. Needs root for the control groups, and what `make guest` builds.
//!
//! They run on the software CPU where there is no KVM, or one that emulates guests' kernels: booting one takes half a minute
//! there. Each template is built once, by whichever test needs it first, and kept in the cache for as long as nothing changes
//! that it is made of or by.

mod bad_guests;
mod containers;
mod exec;
mod images;
mod kernels;
mod main_process;
mod nat;
mod network;
mod on_kvm;
mod oracle;
mod programs;
mod python;
mod released;
mod stock;
mod stories;
mod uniqueness;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::{Node, Said};

/// Five times what the slowest thing here takes on a machine that is busy with other tests.
pub(super) const PATIENCE: Duration = Duration::from_secs(240);

/// A template that tests share.
#[derive(Clone, Copy)]
pub(super) struct Shared {
    pub(super) name: &'static str,
    arguments: &'static [&'static str],
}

/// busybox.
pub(super) const BASE: Shared = Shared { name: "base", arguments: &["--rootfs", "base", "--memory", "64MiB"] };
/// Python with modules imported, and a dataset in memory; its root is read-only, so that nothing changes its disk.
pub(super) const PYTHON: Shared = Shared {
    name: "py",
    arguments: &[
        "--rootfs",
        "python",
        "--memory",
        "192MiB",
        "--warm",
        "cat /usr/bin/python3.11 /usr/lib/x86_64-linux-gnu/libcrypto.so.3 > /dev/shm/data && \
         sha256sum < /dev/shm/data > /dev/shm/digest && sync && mount -o remount,ro /",
        "--main",
        "python3 /usr/lib/farfork/main.py random uuid hashlib json socket",
    ],
};

/// Puts a template into a node's store, building it if no test has so far.
pub(super) fn provide(node: &Node, template: Shared) {
    let facts = node.http("GET", "/v1/node", b"").json();
    let cpu = facts["cpu"]["kind"].as_str().unwrap();
    let in_store = node.path().join(format!("data/images/{}.img", template.name));
    let mut is_there = false;
    let kept = kept(template.name, template.arguments, cpu, |new| {
        let arguments = [&["template", "build", template.name][..], template.arguments].concat();
        let built = node.cli(&arguments);
        assert_eq!(built.code, Some(0), "{built:?}");
        println!("{}", built.out);
        copy(&in_store, new);
        is_there = true;
        Ok(())
    });
    let kept = kept.unwrap();
    if !is_there {
        copy(&kept, &in_store);
    }
}

/// The file that a template is kept in. If there is none of what it is made of and by now, `build` writes it, or says why not.
pub(super) fn kept(
    name: &str,
    arguments: &[&str],
    cpu: &str,
    build: impl FnOnce(&Path) -> Result<(), String>,
) -> Result<PathBuf, String> {
    // Beside the guests that it is made of.
    let directory = guests().join("../../test-templates");
    fs::create_dir_all(&directory).unwrap();
    let kept = directory.join(format!("{name}-{}.img", key(arguments, cpu)));
    // Tests are processes: one of them builds, the others wait for it.
    let lock = File::create(directory.join(format!("{name}-{cpu}.lock"))).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).unwrap();
    if !kept.exists() {
        let new = kept.with_extension("new");
        build(&new)?;
        // What has the name is whole, also after a crash.
        File::open(&new).unwrap().sync_all().unwrap();
        fs::rename(&new, &kept).unwrap();
        remove_older(&directory, name);
    }
    Ok(kept)
}

/// With its holes.
fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("--sparse=always").arg(from).arg(to).status().unwrap();
    assert!(copied.success());
}

/// Leaves those of the last few checkouts and changes.
fn remove_older(directory: &Path, name: &str) {
    let files = fs::read_dir(directory).unwrap().flatten().map(|entry| entry.path());
    let mut images: Vec<PathBuf> =
        files.filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with(&format!("{name}-"))).collect();
    images.sort_by_key(|path| std::cmp::Reverse(fs::metadata(path).unwrap().modified().unwrap()));
    images.iter().skip(4).for_each(|path| fs::remove_file(path).unwrap());
}

/// What says how a template is made and saved, from the top of the repository.
const MAKERS: [&str; 7] = [
    "crates/types/src",
    "crates/vm/src",
    "crates/x86/src",
    "crates/agent/src",
    "crates/node/src/guest",
    "crates/node/src/kvm",
    "Cargo.lock",
];

/// Of everything that a template is made by and from, and of the processor, whose features it keeps.
fn key(arguments: &[&str], cpu: &str) -> String {
    let mut all = Vec::new();
    for file in ["vmlinux", "initrd", "base.ext4", "python.ext4"] {
        // Each is in a directory that is named after what it was made from.
        let made =
            fs::canonicalize(guests().join(file)).unwrap_or_else(|error| panic!("run `make guest` first: {file}: {error}"));
        all.extend(made.to_str().unwrap().bytes());
    }
    arguments.iter().for_each(|argument| all.extend(argument.bytes()));
    all.extend(cpu.bytes());
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    MAKERS.iter().for_each(|maker| read_all(&root.join(maker), &mut all));
    let processor = fs::read_to_string("/proc/cpuinfo").unwrap();
    let first = processor.lines().filter(|line| line.starts_with("model") || line.starts_with("flags")).take(3);
    first.for_each(|line| all.extend(line.bytes()));
    types::Digest::of(&all).to_string()[..16].to_owned()
}

/// A file, or every file of a directory in the order of their names.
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

/// What runs Linux guests in tests, as a node is told.
pub(super) fn cpu() -> String {
    format!("--cpu={}", vm::harness::backend_of_kernels())
}

/// A node for Linux guests.
pub(super) fn node(more: &[&str]) -> Node {
    Node::start_in(tempfile::tempdir().unwrap(), &[&[cpu().as_str()], more].concat())
}

/// A node with a template in its store.
pub(super) fn node_with(template: Shared) -> Node {
    let node = node(&[]);
    provide(&node, template);
    node
}

/// Forks children of a template; their ids.
pub(super) fn fork(node: &Node, template: Shared, count: u64) -> Vec<String> {
    let forked = node.json(&["fork", template.name, "-n", &count.to_string()]);
    let children = crate::support::ids(&forked["children"]);
    assert_eq!(children.len() as u64, count, "{forked}");
    assert!(forked["children"].as_array().unwrap().iter().all(|child| child["ready_us"].as_u64().is_some()), "{forked}");
    children
}

/// Runs a shell command in a machine; what it said, without the line's end.
pub(super) fn sh(node: &Node, machine: &str, command: &str) -> String {
    let said = exec(node, machine, command);
    assert_eq!(said.code, Some(0), "{command}: {said:?}");
    said.out.trim_end().to_owned()
}

pub(super) fn exec(node: &Node, machine: &str, command: &str) -> Said {
    node.cli(&["exec", machine, "--", "sh", "-c", command])
}

/// Evaluates Python in a machine's main process; what it says.
pub(super) fn eval(node: &Node, machine: &str, code: &str) -> String {
    let said = node.cli(&["eval", machine, code]);
    if said.code != Some(0) {
        // A guest that breaks off may be on its way to its end.
        std::thread::sleep(Duration::from_secs(5));
        panic!("{code}: {said:?}; {}", node.cli(&["show", machine]).out);
    }
    said.out.trim_end().to_owned()
}

/// As `eventually`, with patience for guests.
pub(super) fn in_time(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
