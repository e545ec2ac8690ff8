//! Children of one image share the memory of the files that they read from its disk.

use super::disks::only_child;
use super::{Shared, fork, node, provide, sh};
use crate::support::Node;

const MIB: u64 = 1 << 20;
const WRITE: &str = "head -c 131071 /dev/urandom >/seed; for _ in $(seq 256); do cat /seed; done >/data; md5sum </data >/sum; \
                     sync; echo 1 >/proc/sys/vm/drop_caches";
const WITH_FILE: Shared =
    Shared { name: "with-file", arguments: &["--rootfs", "base", "--ram", "256MiB", "--disk", "128MiB", "--warm", WRITE] };
const SUM: &str = "md5sum </data";

fn private_bytes(node: &Node, machine: &str) -> u64 {
    node.json(&["show", machine])["usage"]["private_bytes"].as_u64().unwrap()
}

#[test]
fn real_children_share_what_they_read_and_keep_what_they_write() {
    let node = node(&["--machine-memory", "900MiB"]);
    provide(&node, WITH_FILE);
    let machines = fork(&node, WITH_FILE, 3);
    let sum = sh(&node, &machines[0], "cat /sum");
    let before = private_bytes(&node, &machines[0]);
    assert_eq!([sh(&node, &machines[0], SUM), sh(&node, &machines[1], SUM)], [sum.as_str(); 2]);
    let grown = private_bytes(&node, &machines[0]).saturating_sub(before);
    assert!(grown < 16 * MIB, "reading 32 MiB took {grown} bytes");
    // A branch would copy the file, so it counts when one is admitted, beside 1 MiB for each child.
    let refusal = node.cli(&["branch", &machines[0], "-n", "1000"]).err;
    let needed_mib = refusal.split_once("needs ").and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
    assert!(needed_mib > Some(1000 + 32), "{refusal}");

    let change = format!("echo changed | dd of=/data bs=1 seek=5000000 conv=notrunc 2>&-; sync; {SUM}");
    let changed = sh(&node, &machines[0], &change);
    assert_ne!(changed, sum);
    assert_eq!([sh(&node, &machines[1], SUM), sh(&node, &machines[2], SUM)], [sum.as_str(); 2]);

    // A branch and a machine that was paged out find the file in their memory, where it must have been copied.
    let branch = only_child(&node.json(&["branch", &machines[0]]));
    node.http("POST", &format!("/v1/machines/{}/page-out", machines[0]), b"").json();
    let again = format!("{SUM}; echo 1 >/proc/sys/vm/drop_caches; {SUM}");
    for machine in [&branch, &machines[0]] {
        assert_eq!(sh(&node, machine, &again), format!("{changed}\n{changed}"));
    }
}
