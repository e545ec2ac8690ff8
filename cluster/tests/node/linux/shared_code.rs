//! Decoded and translated code that children share on the software CPU.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

use rustix::process::{Pid, Signal};

use super::{BASE, PYTHON, fork, in_time, provide, sh};
use crate::cluster::stage::Cluster;
use crate::real::family;
use crate::support::{Node, eventually, ids};

const CODE: &str = "/memfd:farfork-code";
/// Runs much code of the kernel and of BusyBox that a template build does not.
const WORK: &str =
    "mkdir /tmp/d && seq 100 | awk '{ sum += $1 } END { print sum }' > /tmp/d/f && gzip /tmp/d/f && zcat /tmp/d/*";

fn node(more: &[&str]) -> Node {
    Node::start_in(tempfile::tempdir().unwrap(), &[&["--cpu=soft"], more].concat())
}

/// The node's memfds whose names start with `name`.
fn metadata(node: &Node, name: &str) -> Vec<fs::Metadata> {
    let descriptors =
        fs::read_dir(format!("/proc/{}/fd", node.pid().as_raw_pid())).unwrap().flatten().map(|entry| entry.path());
    let named = descriptors.filter(|path| fs::read_link(path).is_ok_and(|target| target.to_string_lossy().starts_with(name)));
    named.filter_map(|path| fs::metadata(path).ok()).collect()
}

/// The inodes of those memfds.
fn files(node: &Node, name: &str) -> BTreeSet<u64> {
    metadata(node, name).iter().map(MetadataExt::ino).collect()
}

/// Checks that the workers' mappings of shared code are private, not both writable and executable, and of sealed files. Returns their inodes.
fn mapped(node: &Node) -> Vec<u64> {
    let mut inodes = Vec::new();
    for pid in family(node.pid().as_raw_pid()) {
        for line in
            fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default().lines().filter(|line| line.contains(CODE))
        {
            let fields: Vec<&str> = line.split_whitespace().collect();
            assert!(["rw-p", "r-xp"].contains(&fields[1]), "{line}");
            // A spare worker may have exited meanwhile.
            let Ok(file) = File::options().write(true).open(format!("/proc/{pid}/map_files/{}", fields[0])) else { continue };
            assert_eq!(file.write_at(&[0], 0).unwrap_err().raw_os_error(), Some(rustix::io::Errno::PERM.raw_os_error()));
            inodes.extend((fields[1] == "rw-p").then(|| fields[4].parse::<u64>().unwrap()));
        }
    }
    inodes
}

fn work_in_a_child(node: &Node) {
    let child = fork(node, BASE, 1).remove(0);
    assert_eq!(sh(node, &child, WORK), "5050");
    node.json(&["kill", &child]);
}

#[test]
fn children_and_branches_share_sealed_code_that_grows_and_ends_with_the_template() {
    let node = node(&["--park-after=none"]);
    node.json(&[&["template", "build", BASE.name], BASE.arguments].concat());
    let first = files(&node, CODE).pop_first().expect("the build leaves shared code");
    let users = |inode| mapped(&node).into_iter().filter(|other| *other == inode).count();
    let children = fork(&node, BASE, 3);
    let branched = node.json(&["branch", &children[0], "-n", "6"]);
    let branches = ids(&branched["children"]);
    // The first child's log may have led to newer code by now.
    assert!(users(first) >= 2 && mapped(&node).len() >= 8, "{:?}", mapped(&node));
    assert_eq!(sh(&node, &branches[5], WORK), "5050");
    node.json(&["kill", "--all"]);
    node.json(&["image", "rm", branched["image"]["id"].as_str().unwrap()]);

    in_time("the code of the work is shared", || {
        work_in_a_child(&node);
        !files(&node, CODE).contains(&first)
    });
    work_in_a_child(&node);

    node.json(&["template", "rm", BASE.name]);
    eventually("the code and the logs are freed", || {
        files(&node, CODE).is_empty() && files(&node, "/memfd:farfork-block-log").is_empty() && mapped(&node).is_empty()
    });
}

#[test]
fn code_of_an_imported_template_is_shared_and_is_decoded_again_for_a_new_zygote() {
    let node = node(&[]);
    provide(&node, BASE);
    let shares_other_than = |old: &BTreeSet<u64>| {
        in_time("children map new code", || {
            work_in_a_child(&node);
            let child = fork(&node, BASE, 1).remove(0);
            let is_shared = mapped(&node).iter().any(|inode| !old.contains(inode));
            node.json(&["kill", &child]);
            is_shared
        });
    };
    shares_other_than(&BTreeSet::new());
    let (old, own) = (files(&node, CODE), node.pid().as_raw_pid());
    let is_zygote = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains(&format!("\nPPid:\t{own}\n")))
    };
    let zygote = family(own).into_iter().find(is_zygote).unwrap();
    rustix::process::kill_process(Pid::from_raw(zygote).unwrap(), Signal::KILL).unwrap();
    in_time("the old code is freed", || files(&node, CODE).is_disjoint(&old));
    shares_other_than(&old);
}

#[test]
fn translated_code_outlasts_its_node_but_not_its_template_or_damage() {
    let node = node(&["--spare-children=0"]);
    node.json(&[&["template", "build", BASE.name], BASE.arguments].concat());
    let directory = node.path().join("data/code");
    let saved = || fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>();
    let restart = |node: Node| Node::start_in(node.crash(), &["--cpu=soft", "--spare-children=0"]);
    let first_child_has_code = |node: &Node| {
        let child = fork(node, BASE, 1).remove(0);
        let has_code = !mapped(node).is_empty();
        assert_eq!(sh(node, &child, WORK), "5050");
        has_code
    };

    let node = restart(node);
    assert!(first_child_has_code(&node), "{}", node.log());

    let [path] = &saved()[..] else { panic!("{:?}", saved()) };
    let mut bytes = fs::read(path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(path, bytes).unwrap();
    let node = restart(node);
    assert!(!first_child_has_code(&node) && node.log().contains("the file is corrupt"), "{}", node.log());

    node.json(&["kill", "--all"]);
    node.json(&["template", "rm", BASE.name]);
    in_time("the file is removed", || saved().is_empty());
}

#[test]
fn sharing_can_be_turned_off() {
    let node = node(&["--no-shared-code"]);
    provide(&node, BASE);
    (0..4).for_each(|_| work_in_a_child(&node));
    fork(&node, BASE, 1);
    assert_eq!((files(&node, CODE), files(&node, "/memfd:farfork-block-log"), mapped(&node)), Default::default());
}

#[test]
fn branches_that_are_forked_once_extend_the_code_of_their_template() {
    let node = node(&[]);
    node.json(&[&["template", "build", BASE.name], BASE.arguments].concat());
    let parent = fork(&node, BASE, 1).remove(0);
    let size = || metadata(&node, CODE).iter().map(|file| file.blocks() * 512).max().unwrap_or(0);
    let before = size();
    in_time("the template's code has grown by the work", || {
        let branched = node.json(&["branch", &parent]);
        let child = ids(&branched["children"]).remove(0);
        assert_eq!(sh(&node, &child, WORK), "5050");
        node.json(&["kill", &child]);
        node.json(&["image", "rm", branched["image"]["id"].as_str().unwrap()]);
        size() > before + (256 << 10)
    });
}

/// Starts a Python that loads extension modules, which the template has never read from its disk.
const FROM_DISK: &str =
    "python3 -c 'import bz2, decimal, lzma; print(decimal.Decimal(len(lzma.compress(bz2.compress(bytes(9))))).ln())'";

/// Returns the bytes of private translated code in the node's workers.
fn private_code_bytes(node: &Node) -> u64 {
    let mut total = 0;
    for pid in family(node.pid().as_raw_pid()) {
        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
        let ranges = maps.lines().filter(|line| line.contains(" r-xs ")).map(|line| line.split(' ').next().unwrap());
        let files = ranges.filter_map(|range| fs::metadata(format!("/proc/{pid}/map_files/{range}")).ok());
        total += files.map(|file| file.blocks() * 512).sum::<u64>();
    }
    total
}

/// Returns the code that a new child translates for [`FROM_DISK`], and the child, which stays busy so that it keeps the code.
fn translate_in_a_child(node: &Node) -> (u64, String) {
    let child = fork(node, PYTHON, 1).remove(0);
    sh(node, &child, &format!("{FROM_DISK} && {{ while :; do :; done >/dev/null 2>&1 & echo $! >/dev/shm/busy; }}"));
    (private_code_bytes(node), child)
}

#[test]
fn the_next_child_gets_the_code_that_a_running_one_has_read_from_its_disk() {
    // A node that builds the template would share the code of its main process from the start.
    provide(&node(&[]), PYTHON);
    let node = node(&[]);
    provide(&node, PYTHON);

    // The template becomes hot, so that the child with the work and the next one are spare children.
    for _ in 0..4 {
        let child = fork(&node, PYTHON, 1).remove(0);
        node.json(&["kill", &child]);
    }
    let size = || metadata(&node, CODE).iter().map(|file| file.blocks() * 512).max().unwrap_or(0);
    let size_before = size();
    let (cold_bytes, first) = translate_in_a_child(&node);
    assert!(cold_bytes > 2 << 20, "{cold_bytes}");

    // Neither an exit nor a fork causes this.
    in_time("the running child's code is shared", || size() > size_before + cold_bytes);
    node.json(&["kill", &first]);
    in_time("no further code is decoded", || {
        let before = files(&node, CODE);
        std::thread::sleep(Duration::from_secs(2));
        files(&node, CODE) == before
    });

    let (warm_bytes, _) = translate_in_a_child(&node);
    println!("{warm_bytes} of {cold_bytes} bytes");
    assert!(warm_bytes < cold_bytes / 3);
}

#[test]
fn translated_code_counts_towards_the_memory_of_its_machine_until_that_is_idle() {
    let node = node(&["--no-shared-code", "--spare-children=0"]);
    provide(&node, PYTHON);
    let (code_bytes, child) = translate_in_a_child(&node);
    assert!(code_bytes > 4 << 20, "{code_bytes}");

    let anonymous_bytes = |pid: i32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
        kib.map_or(0, |kib| kib.parse::<u64>().unwrap() << 10)
    };
    let other_bytes = || {
        let own = node.pid().as_raw_pid();
        let worker_bytes = family(own).into_iter().filter(|pid| *pid != own).map(anonymous_bytes).max().unwrap();
        let used_bytes = node.http("GET", "/v1/node", b"").json()["memory"]["used_bytes"].as_u64().unwrap();
        used_bytes.saturating_sub(worker_bytes)
    };

    // The node measures once a second.
    std::thread::sleep(Duration::from_secs(3));
    let busy_bytes = other_bytes();

    sh(&node, &child, "kill $(cat /dev/shm/busy)");
    in_time("the code is freed", || private_code_bytes(&node) < 1 << 20);
    in_time("the node no longer counts it", || other_bytes() + code_bytes * 3 / 4 < busy_bytes);
}

#[test]
fn the_first_tasks_of_a_job_run_ahead_until_their_code_is_shared() {
    let mut cluster = Cluster::unstarted("first-tasks", 1);
    cluster.node_args = vec!["--cpu=soft".to_owned(), "--cores=2".to_owned()];
    let cluster = cluster.joined(1);
    let node = cluster.node(0);
    provide(node, BASE);

    // The tasks outlast the wait of the others, and reach no new code while they sleep.
    let job = node.cli(&["run", BASE.name, "-n", "12", "--quiet", "--", "sh", "-c", &format!("{WORK}; sleep 2")]);
    assert_eq!(job.code, Some(0), "{job:?}");

    let results = job.out.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let mut starts: Vec<u64> = results.map(|result| result["run"]["began_ms"].as_u64().unwrap()).collect();
    starts.sort_unstable();
    assert!(starts.len() == 12 && starts[4] >= starts[3] + 200, "{starts:?}");
}
