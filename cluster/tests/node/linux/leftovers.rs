//! Memory use of nodes: shared templates, and the budget for unused checkpoints.

use super::disks::only_child;
use super::lazy::image_bytes;
use super::{BASE, cpu, fork, in_time, provide, sh};
use crate::cluster::stage::Cluster;
use crate::stored::Stored;

#[test]
fn real_machines_share_their_template_on_nodes_that_never_forked_it() {
    let mut cluster = Cluster::unstarted("ancestors", 3);
    cluster.node_args.extend([cpu(), "--template-copies=2".to_owned()]);
    let cluster = cluster.joined(1);
    let node = cluster.node(0);
    provide(node, BASE);

    // One of the other nodes has the template in its store, and one must fetch it.
    let stores_template = |index: usize| Stored::of(cluster.node(index).path()).names() == [BASE.name];
    in_time("the template has its second copy", || stores_template(1) != stores_template(2));

    for index in [1, 2] {
        // Each branch is of a new machine, so that it cannot share an earlier branch.
        let branch_is_shared = || {
            let parent = only_child(&node.json(&["fork", BASE.name, "--on", "node-0"]));
            let branched = node.json(&["branch", &parent, "--on", &format!("node-{index}")]);
            assert_eq!(sh(node, &only_child(&branched), "echo here"), "here");
            node.json(&["kill", &parent]);

            let path = format!("/v1/images/{}", branched["image"]["digest"].as_str().unwrap());
            let image = || cluster.node(index).http("GET", &path, b"").json();
            in_time("the branch has arrived", || image()["residency"]["is_settled"] == true);
            let image = image();
            image["own_bytes"].as_u64() < image["stored_bytes"].as_u64()
        };
        assert!(!branch_is_shared() && !branch_is_shared(), "one branch has made the template resident");

        let is_shared = (0..20).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(500));
            branch_is_shared()
        });
        assert!(is_shared, "each branch on node-{index} holds its own copy of the template");
        node.json(&["kill", "--all"]);
    }
}

#[test]
fn real_old_checkpoints_leave_memory_and_can_still_be_restored() {
    const SUM: &str = "md5sum /dev/shm/data";
    let mut cluster = Cluster::unstarted("old-checkpoints", 1);
    cluster.node_args.extend([cpu(), "--image-idle-timeout=1h".to_owned()]);
    let cluster = cluster.joined(1);
    let node = cluster.node(0);
    provide(node, BASE);
    let machine = &fork(node, BASE, 2)[0];

    let step = |number: u32| {
        sh(node, machine, &format!("cd /usr/bin; (echo {number}; cat busybox busybox busybox) 1<>/dev/shm/data"));
        node.json(&["checkpoint", machine])["id"].as_str().unwrap().to_owned()
    };
    let first = step(0);
    let sum = sh(node, machine, SUM);
    assert!(sh(node, machine, "wc -c </dev/shm/data").parse::<u64>().unwrap() > 5 << 20);
    let first_bytes = image_bytes(node);

    for number in 1..=10 {
        step(number);
    }
    // Each has more than 5 MiB. The last one stays, and others within a budget of 16 MiB.
    in_time("the old checkpoints are closed", || image_bytes(node) < first_bytes + (36 << 20));

    assert_ne!(sh(node, machine, SUM), sum);
    node.json(&["rollback", machine, &first]);
    assert_eq!(sh(node, machine, SUM), sum);
}
