//! Guest disks: what is written survives every way of copying a machine, and takes a limited amount of the host's disk.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;

use serde_json::Value;

use super::{BASE, cpu, exec, fork, in_time, node, node_with, provide, sh};
use crate::cluster::stage::Cluster;
use crate::stored::Stored;
use crate::support::{Node, ids, is_root};

/// Writes a file of random bytes through to the disk, and returns its checksum.
pub(super) fn write(node: &Node, machine: &str, file: &str, kib: u32) -> String {
    sh(node, machine, &format!("head -c {kib}k /dev/urandom | tee {file} | md5sum && sync"))
}

/// Returns the checksum of a file as it is on the disk, not in the guest's page cache.
pub(super) fn read(node: &Node, machine: &str, file: &str) -> String {
    sh(node, machine, &format!("sync && echo 3 >/proc/sys/vm/drop_caches && md5sum <{file}"))
}

/// Returns a command that writes `mib` MiB to `/root/large`, and fails if they do not reach the disk.
fn write_large(mib: u32) -> String {
    format!(
        "head -c 1m /dev/urandom >/dev/shm/block; for _ in $(seq {mib}); do cat /dev/shm/block; done | \
         dd of=/root/large bs=1M iflag=fullblock conv=fsync"
    )
}

pub(super) fn only_child(response: &Value) -> String {
    let mut children = ids(&response["children"]);
    assert_eq!(children.len(), 1, "{response}");
    children.remove(0)
}

/// Returns the space in bytes of the files that a node has open, and whose paths `is_counted` accepts.
pub(super) fn open_bytes(node: &Node, is_counted: impl Fn(&str) -> bool) -> u64 {
    let descriptors =
        fs::read_dir(format!("/proc/{}/fd", node.pid().as_raw_pid())).unwrap().flatten().map(|entry| entry.path());
    let counted = descriptors.filter(|link| fs::read_link(link).is_ok_and(|path| is_counted(&path.to_string_lossy())));
    let files = counted.filter_map(|link| fs::metadata(link).ok());
    files.map(|file| ((file.dev(), file.ino()), file.blocks() * 512)).collect::<BTreeMap<_, _>>().values().sum()
}

/// Returns the space in bytes that the writes of a node's machines take: they are kept in unlinked files.
fn written_bytes(node: &Node) -> u64 {
    let data = node.path().join("data").canonicalize().unwrap();
    open_bytes(node, |path| path.starts_with(data.to_str().unwrap()) && path.ends_with(" (deleted)"))
}

/// Asserts that writing `mib` MiB gives the guest an I/O error, and that the machine keeps running.
fn assert_write_fails(node: &Node, machine: &str, mib: u32) {
    let said = exec(node, machine, &write_large(mib));
    assert!(said.code == Some(1) && said.err.contains("Input/output error"), "{said:?}");
    assert_eq!(sh(node, machine, "echo alive"), "alive");
}

#[test]
fn real_shell_and_small_writes_need_no_disk() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];

    let count_reads = "read -r count rest </sys/block/vda/stat; echo $count";
    let counts = sh(&node, machine, &format!("{count_reads}; md5sum /bin/sh >/dev/null; {count_reads}"));
    let (before, after) = counts.split_once('\n').unwrap();
    assert_eq!(before, after);

    let count_writes = "awk '{ print $5 }' /sys/block/vda/stat";
    let counts = sh(&node, machine, &format!("sync; {count_writes}; echo x >>/etc/hosts; sleep 0.5; {count_writes}"));
    let (before, after) = counts.split_once('\n').unwrap();
    assert_eq!(before, after);
}

#[test]
fn real_disk_writes_survive_every_way_of_copying_a_machine() {
    let cluster = Cluster::for_linux("disks", 2, 1);
    let (here, there) = (cluster.node(0), cluster.node(1));
    provide(here, BASE);
    let mut machine = only_child(&here.json(&["fork", BASE.name, "--on", "node-0"]));
    let work = tempfile::tempdir().unwrap();
    let archive = work.path().join("saved.img").to_str().unwrap().to_owned();
    let alone = node(&[]);

    // Each step adds a file to the previous step's machine, so the last machine has writes from all of its ancestors.
    let (mut at, mut sums) = (here, Vec::new());
    for step in ["branch", "snapshot", "pause", "remote", "pause-remote", "export"] {
        let file = format!("/root/{step}");
        // This size ends in the middle of an extent.
        sums.push((write(at, &machine, &file, 300), file));
        match step {
            "branch" => machine = only_child(&here.json(&["branch", &machine])),
            "snapshot" => {
                here.json(&["snapshot", &machine, "saved"]);
                machine = only_child(&here.json(&["fork", "saved", "--on", "node-0"]));
            }
            "remote" => (machine, at) = (only_child(&here.json(&["fork", &machine, "--on", "node-1"])), there),
            "export" => {
                here.json(&["snapshot", &machine, "exported"]);
                here.export("exported", archive.as_ref());
                alone.json(&["template", "import", "imported", &archive]);
                (machine, at) = (only_child(&alone.json(&["fork", "imported"])), &alone);
            }
            _ => {
                at.json(&["pause", &machine]);
                here.json(&["resume", &machine, "--on", "node-0"]);
                at = here;
            }
        }
        for (sum, file) in &sums {
            assert_eq!(read(at, &machine, file), *sum, "{file} after the step {step}");
        }
    }
}

#[test]
fn real_relatives_do_not_see_each_others_disk_writes() {
    let node = node_with(BASE);
    let mut machines = fork(&node, BASE, 2);
    let shared = write(&node, &machines[0], "/root/shared", 256);
    assert_eq!(exec(&node, &machines[1], "echo 3 >/proc/sys/vm/drop_caches; test -e /root/shared").code, Some(1));
    machines.truncate(1);
    machines.extend(ids(&node.json(&["branch", &machines[0], "-n", "2"])["children"]));
    let [parent, writer, bystander] = &machines[..] else { panic!("{machines:?}") };

    // Overwrite the same block in place, so that the rest of its extent must come from the common ancestor.
    let overwrite = "dd if=/dev/urandom of=/root/shared bs=4k seek=5 count=1 conv=notrunc,fsync && md5sum </root/shared";
    let sums = [parent, writer].map(|machine| sh(&node, machine, overwrite));
    assert!(sums[0] != sums[1] && !sums.contains(&shared), "{sums:?}");
    assert_eq!([parent, writer].map(|machine| read(&node, machine, "/root/shared")), sums);
    node.json(&["kill", parent]);
    assert_eq!(read(&node, bystander, "/root/shared"), shared);
}

#[test]
fn real_deleted_files_give_their_space_back_to_the_host() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    let kept = write(&node, machine, "/root/kept", 100);
    sh(&node, machine, &write_large(16));
    assert!(written_bytes(&node) >= 16 << 20, "{} bytes", written_bytes(&node));
    sh(&node, machine, "rm /root/large && sync");
    in_time("the deleted file takes no space", || written_bytes(&node) < 4 << 20);
    assert_eq!(read(&node, machine, "/root/kept"), kept);
    node.json(&["kill", machine]);
    in_time("the killed machine takes no space", || written_bytes(&node) == 0);
}

#[test]
fn real_machine_over_its_disk_limit_gets_an_io_error() {
    let node = node(&["--machine-disk", "8MiB"]);
    provide(&node, BASE);
    let machines = fork(&node, BASE, 2);
    assert_write_fails(&node, &machines[0], 16);
    assert!(written_bytes(&node) <= 9 << 20, "{} bytes", written_bytes(&node));
    // The limit applies to each machine separately.
    let sum = write(&node, &machines[1], "/root/file", 4096);
    assert_eq!(read(&node, &machines[1], "/root/file"), sum);
}

#[test]
fn real_full_host_disk_gives_an_io_error_and_harms_no_other_machine() {
    if !is_root() {
        return println!("SKIPPED: only root may mount a small file system");
    }
    let mut cluster = Cluster::unstarted("fulldisk", 1);
    let disk = cluster.on_small_disk(0, "512m");
    cluster.node_args.push(cpu());
    let cluster = cluster.joined(1);
    let node = cluster.node(0);
    provide(node, BASE);
    let machines = fork(node, BASE, 2);
    let before = write(node, &machines[1], "/root/before", 256);
    // Machines leave an eighth of the file system free, so the first 8 MiB fit.
    disk.fill_except((64 + 8) << 20);
    assert_write_fails(node, &machines[0], 24);
    assert_eq!(read(node, &machines[1], "/root/before"), before);
    // The node can still write its own state.
    node.json(&["node", "cordon", "node-0"]);
    disk.make_room();
    let after = write(node, &machines[1], "/root/after", 256);
    assert_eq!(read(node, &machines[1], "/root/after"), after);
}

/// Runs only in `make soak`.
#[test]
fn real_largest_disk_is_sparse_and_keeps_its_last_bytes() {
    const LAST_MIB: u32 = (256 << 10) - 1;
    let node = node(&[]);
    node.json(&["template", "build", "huge", "--ram", "256MiB", "--disk", "256GiB"]);
    let machine = only_child(&node.json(&["fork", "huge"]));
    let free_mib: u64 = sh(&node, &machine, "df -m / | awk 'NR == 2 { print $4 }'").parse().unwrap();
    assert!(free_mib > 240 << 10, "{free_mib} MiB");
    let sectors: u64 = sh(&node, &machine, "awk '{ print $7 }' /sys/block/vda/stat").parse().unwrap();
    assert!(sectors * 512 < 1 << 30, "growing the file system must not write its inode tables, but wrote {sectors} sectors");
    // Write more than the machine's memory holds, and write to the end of the disk, which the file system has not used.
    sh(&node, &machine, &write_large(512));
    let large = read(&node, &machine, "/root/large");
    let end = sh(
        &node,
        &machine,
        &format!("dd if=/dev/shm/block of=/dev/vda bs=1M seek={LAST_MIB} conv=fsync && md5sum </dev/shm/block"),
    );
    node.json(&["snapshot", &machine, "written"]);

    let node = Node::start_in(node.crash(), &[&cpu()]);
    let stored = Stored::of(node.path()).bytes();
    assert!(stored < 1 << 30, "{stored} bytes are stored");
    let machine = only_child(&node.json(&["fork", "written"]));
    assert_eq!(read(&node, &machine, "/root/large"), large);
    assert_eq!(sh(&node, &machine, &format!("dd if=/dev/vda bs=1M skip={LAST_MIB} | md5sum")), end);
}
