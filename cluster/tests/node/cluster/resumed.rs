//! Pause, branch and snapshot of Linux guests in any state, including broken guests.

use super::stage::Cluster;
use crate::linux::{self, PYTHON, eval, sh};
use crate::support::ids;

#[test]
fn real_resume_changes_nothing_and_broken_guests_can_be_resumed_and_branched() {
    let cluster = Cluster::for_linux("resumed", 1, 1);
    let node = cluster.node(0);
    linux::provide(node, PYTHON);
    let id = &linux::fork(node, PYTHON, 1).remove(0);
    let pause_and_resume = || ["pause", "resume"].map(|verb| node.json(&[verb, id]));

    eval(node, id, "random.seed(42)");
    let hook =
        "printf '#!/bin/sh\\necho ran >>/tmp/hook; exit 1' >/etc/farfork/fork.d/fails; chmod +x /etc/farfork/fork.d/fails";
    sh(node, id, &format!("mount -o remount,rw /; {hook}; hostname renamed"));
    pause_and_resume();
    assert_eq!(eval(node, id, "random.random()"), "0.6394267984578837");
    assert_eq!(sh(node, id, "hostname; test ! -e /tmp/hook"), "renamed");

    // Break the guest: a dead interpreter, a failing hook, a full disk, and none of the files that the post-fork steps use.
    sh(node, id, "echo kept >/root/note; killall -9 python3; rm /dev/urandom /etc/machine-id; cat /dev/zero >/full; true");
    pause_and_resume();
    node.json(&["snapshot", id, "broken"]);
    let copies = [node.json(&["branch", id]), node.json(&["fork", "broken"])].map(|made| ids(&made["children"]).remove(0));
    for machine in copies.iter().chain([id]) {
        assert_eq!(sh(node, machine, "cat /root/note"), "kept");
    }
    assert!(node.cli(&["show", &copies[0]]).out.contains("failed: the hook exited with status 1"));
    assert!(node.cli(&["eval", id, "1"]).err.contains("the main process exited on signal 9"));
}
