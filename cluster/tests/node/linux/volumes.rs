//! Volumes in Linux guests, on clusters of real nodes.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::disks::only_child;
use super::{BASE, exec, in_time, provide, sh};
use crate::builds::Images;
use crate::cluster::stage::Cluster;
use crate::stored::Stored;
use crate::support::Node;

const MIB: u64 = 1 << 20;

fn mount(node: &Node, volume: &str, on: usize) -> String {
    only_child(&node.json(&["fork", BASE.name, "--volume", volume, "--on", &format!("node-{on}")]))
}

fn refused(node: &Node, arguments: &[&str], cause: &str) {
    let said = node.cli(&[&["--output", "json"], arguments].concat());
    assert!(said.code != Some(0) && said.err.contains(cause), "{arguments:?}: {said:?}");
}

fn listed(node: &Node) -> Value {
    node.json(&["volume", "ls"])["volumes"][0].clone()
}

/// Waits for the second copy, and returns the hosts that have one.
fn copies(node: &Node) -> Vec<usize> {
    in_time("the volume has two copies", || listed(node)["copies"].as_array().unwrap().len() == 2);
    listed(node)["copies"].as_array().unwrap().iter().map(|name| name.as_str().unwrap()[5..].parse().unwrap()).collect()
}

fn has_volume_files(cluster: &Cluster, host: usize) -> bool {
    Stored::of(cluster.node(host).path()).names().iter().any(|name| name.starts_with("volume."))
}

fn data_set(directory: &Path) {
    fs::create_dir(directory.join("sub dir")).unwrap();
    fs::write(directory.join("sub dir/ü.txt"), "original").unwrap();
    std::os::unix::fs::symlink("sub dir/ü.txt", directory.join("link")).unwrap();
    let mut large = vec![0; 48 << 20];
    fastrand::Rng::with_seed(1).fill(&mut large);
    large[40 << 20..][..6].copy_from_slice(b"needle");
    fs::write(directory.join("large"), large).unwrap();
}

#[test]
fn real_volumes_are_read_on_demand_and_fork_with_their_machine() {
    let (cluster, files) = (Cluster::for_linux("volumes", 3, 1), tempfile::tempdir().unwrap());
    let node = cluster.node(0);
    provide(node, BASE);
    data_set(files.path());
    node.json(&["volume", "create", "data", "--from", files.path().to_str().unwrap(), "--size", "100GiB"]);
    let holders = copies(node);
    let far = (0..3).find(|host| !holders.contains(host)).unwrap();
    let needle = "dd if=/d/large bs=4096 skip=10240 count=1 status=none | head -c 6";

    let reader = mount(node, "data:/d:ro", far);
    assert_eq!(sh(node, &reader, &format!("cat /d/link; {needle}; ls /d")), "originalneedlelarge\nlink\nsub dir");
    assert!(exec(node, &reader, "echo >/d/new").err.contains("Read-only file system"));
    assert_ne!(exec(node, &reader, "dd if=/dev/zero of=/dev/vdb1 count=1 conv=fsync").code, Some(0));
    assert!(Stored::of(cluster.node(far).path()).bytes() < 24 * MIB, "the node has fetched the whole volume");

    // While a read waits for the nodes with the volume, the guest goes on. A branch waits for the read, and has its result.
    let (own, stopped) = (cluster.node(far), |signal| holders.iter().for_each(|host| cluster.signal(*host, signal)));
    stopped(Signal::STOP);
    sh(own, &reader, "dd if=/d/large bs=4096 skip=5000 count=1 >/tmp/block 2>/tmp/done </dev/null &");
    let is_reading = "awk '$3 ~ /^vdb/ && $12 > 0' /proc/diskstats";
    in_time("the read is in progress", || !sh(own, &reader, is_reading).is_empty());
    stopped(Signal::CONT);
    let branch = only_child(&own.json(&["branch", &reader]));
    let result = "until grep -q out /tmp/done; do sleep 0.1; done; dd if=/d/large bs=4096 skip=5000 count=1 iflag=direct | cmp /tmp/block";
    [&reader, &branch].into_iter().for_each(|machine| drop(sh(own, machine, result)));

    let parent = mount(node, "data:/d:cow", 0);
    sh(node, &parent, "echo parent >/d/link; printf thread | dd of=/d/large bs=4096 seek=10240 conv=notrunc; sync");
    node.json(&["snapshot", &parent, "of-parent"]);
    let child = only_child(&node.json(&["branch", &parent, "--on", &format!("node-{far}"), "--volume", "data:/e:ro"]));
    sh(node, &parent, "echo later >/d/link; sync");
    let state = format!("echo 3 >/proc/sys/vm/drop_caches; cat /d/link /e/link; {needle}");
    assert_eq!(sh(node, &child, &state), "parent\noriginalthread");
    let mounts = json!([{ "name": "data", "path": "/d", "mode": "cow" }, { "name": "data", "path": "/e", "mode": "ro" }]);
    assert_eq!(node.json(&["show", &child])["machine"]["volumes"], mounts);
    refused(node, &["branch", &parent, "--volume", "data:/d:ro"], "would hide a volume");

    // The inner volume is named first, and both are behind a link to a directory that does not exist yet.
    sh(node, &parent, "ln -s /made/here /dangling && ln -s d /alias");
    let nested = ["branch", &parent, "--volume", "data:/dangling/inner:ro", "--volume", "data:/dangling:cow"];
    let nested = only_child(&node.json(&nested));
    assert_eq!(sh(node, &nested, "cat /made/here/link /made/here/inner/link"), "originaloriginal");
    node.json(&["kill", &nested]);
    refused(node, &["branch", &parent, "--volume", "data:/alias:ro"], "would hide another volume");

    let job = node.cli(&[
        "run",
        BASE.name,
        "-n",
        "4",
        "--volume",
        "data:/d:cow",
        "--",
        "sh",
        "-c",
        "echo {index} >>/d/link; cat /d/link",
    ]);
    assert!(job.code == Some(0) && (0..4).all(|index| job.out.contains(&format!("original{index}"))), "{job:?}");

    // Snapshots and paused machines keep the data of a volume that is removed.
    node.json(&["snapshot", &child, "kept"]);
    node.json(&["pause", &child]);
    node.json(&["volume", "rm", "data"]);
    refused(node, &["fork", BASE.name, "--volume", "data:/d:ro"], "UNKNOWN_VOLUME");
    node.json(&["resume", &child, "--on", &format!("node-{}", holders[1])]);
    for machine in [child, only_child(&node.json(&["fork", "kept"]))] {
        assert_eq!(sh(node, &machine, &state), "parent\noriginalthread");
    }
    assert!(Stored::of(cluster.node(far).path()).bytes() < 48 * MIB, "a branch or a snapshot has copied the volume");
}

#[test]
fn real_persistent_volume_has_one_writer_and_survives_a_crash() {
    let mut cluster = Cluster::for_linux("writers", 2, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    node.json(&["volume", "create", "home"]);
    refused(node, &["volume", "create", "home"], "NAME_TAKEN");
    refused(node, &["fork", BASE.name, "-n", "2", "--volume", "home:/h"], "only one machine at a time");
    refused(node, &["run", BASE.name, "-n", "2", "--volume", "home:/h", "--", "true"], "only one machine at a time");
    refused(node, &["fork", "--guest", "probe", "--volume", "home:/h"], "no device for volumes");
    refused(node, &["fork", BASE.name, "--volume", "home:/bin/sh/h"], "creating /bin/sh/h");

    // A kill flushes what the guest has not.
    let first = mount(node, "home:/h", 0);
    sh(node, &first, "echo one >/h/log");
    for arguments in [&["fork", BASE.name, "--volume", "home:/h"][..], &["volume", "rm", "home"]] {
        refused(node, arguments, "VOLUME_IN_USE");
    }
    let in_use = format!("volume home is in use: machine {first} on node node-0 writes to it");
    refused(node, &["volume", "rm", "home"], &in_use);
    refused(node, &["fork", BASE.name, "--volume", "home:/h", "--on", "node-1"], &format!("node node-1: {in_use}"));
    let said = node.cli(&["fork", BASE.name, "--volume", "home:/h"]);
    assert!(said.err.contains(&in_use) && !said.err.contains(" 1 on node "), "{said:?}");
    assert_eq!(listed(node)["writer"]["machine"], first);
    node.json(&["kill", &first]);
    let job = node.cli(&["run", BASE.name, "-n", "1", "--volume", "home:/h", "--", "sh", "-c", "echo two >>/h/log"]);
    assert_eq!(job.code, Some(0), "{job:?}");

    // A task that may have written to it is not repeated.
    let crashed = node.cli(&["run", BASE.name, "-n", "1", "--volume", "home:/h", "--", "sh", "-c", "sync; poweroff -f"]);
    assert!(crashed.code == Some(5) && crashed.out.contains("is not retried"), "{crashed:?}");
    assert!(crashed.out.contains(r#""attempt":0"#), "{crashed:?}");
    super::in_time("the volume is free", || listed(node)["writer"].is_null());

    // A reader gets what has been flushed, by replaying the journal for itself.
    let second = mount(node, "home:/h", 1);
    let append = |text: &str| format!("echo {text} | dd of=/h/{text} conv=fsync; echo {text} >>/h/log; sync /h/log");
    sh(node, &second, &append("three"));
    let reader = mount(node, "home:/h:ro", 0);
    assert_eq!(sh(node, &reader, "cat /h/log /h/three"), "one\ntwo\nthree\nthree");
    sh(node, &second, &append("four"));

    cluster.crash(1);
    refused(cluster.node(0), &["fork", BASE.name, "--volume", "home:/h", "--on", "node-0"], "is on node node-1");
    cluster.start(1);
    cluster.wait_for_nodes(2, 1);
    let node = cluster.node(0);
    assert_eq!(listed(node)["writer"], Value::Null, "the writer has died with its node");
    let third = mount(node, "home:/h", 0);
    assert_eq!(
        sh(node, &third, "cat /h/log /h/four; dmesg | grep -c 'EXT4-fs error' || true"),
        "one\ntwo\nthree\nfour\nfour\n0"
    );
    assert_eq!(sh(node, &reader, "echo 3 >/proc/sys/vm/drop_caches; tail -n 1 /h/log"), "three");

    // Every way to shut a guest down frees the volume, but a program that quotes the kernel ends nothing.
    let mut last = third;
    sh(node, &last, "echo 'reboot: System halted' >/dev/console; sleep 0.2");
    for command in ["poweroff -n", "poweroff -f", "halt"] {
        sh(node, &last, &format!("echo {command} >/h/end"));
        exec(node, &last, command);
        in_time("the lock ends with the guest", || listed(node)["writer"].is_null());
        assert_eq!(node.json(&["show", &last])["machine"]["ended"]["reason"], "GUEST_SHUTDOWN");
        last = mount(node, "home:/h", 0);
        assert_eq!(sh(node, &last, "cat /h/end"), command);
    }

    sh(node, &last, "echo five >/h/log");
    node.json(&["lifetime", &last, "1ms"]);
    in_time("the lock ends with the lifetime", || listed(node)["writer"].is_null());

    // A node that shuts down hands its volumes on.
    sh(node, &mount(node, "home:/h", 1), "echo six >>/h/log");
    cluster.signal(1, rustix::process::Signal::TERM);
    cluster.wait(1);
    assert_eq!(sh(cluster.node(0), &mount(cluster.node(0), "home:/h", 0), "cat /h/log"), "five\nsix");
    cluster.start(1);
    cluster.wait_for_nodes(2, 1);
    let node = cluster.node(0);
    node.json(&["kill", "--all"]);
    node.json(&["volume", "rm", "home"]);
    in_time("all versions are deleted", || !has_volume_files(&cluster, 0) && !has_volume_files(&cluster, 1));
}

/// Returns the mounts of a machine, each as `NAME:/PATH:MODE`.
fn mounts_of(node: &Node, machine: &str) -> Vec<String> {
    let shown = node.json(&["show", machine]);
    let text = |mount: &Value| ["name", "path", "mode"].map(|field| mount[field].as_str().unwrap()).join(":");
    shown["machine"]["volumes"].as_array().into_iter().flatten().map(text).collect()
}

#[test]
fn real_volumes_are_attached_and_detached_while_their_machine_runs() {
    let cluster = Cluster::for_linux("attach", 2, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    for name in ["a", "b"] {
        node.json(&["volume", "create", name, "--size", "16MiB"]);
    }
    let [machine, other] = ["node-1", "node-0"].map(|on| only_child(&node.json(&["fork", BASE.name, "--on", on])));
    let attach = |machine: &str, more: &[&str]| node.json(&[&["volume", "attach", machine], more].concat());
    sh(node, &machine, "mount --make-rshared / && mkdir -m 700 /d && echo image >/d/file && chown -R 1000 /d");

    for (mounts, cause) in [
        (["a:/d", "absent:/e"], "UNKNOWN_VOLUME"),
        (["a:/d", "b:/bin/sh/e"], "creating /bin/sh/e"),
        (["a:/d", "b:/d/"], "hide another volume"),
    ] {
        refused(node, &[&["volume", "attach", machine.as_str()], &mounts[..]].concat(), cause);
        assert!(mounts_of(node, &machine).is_empty(), "{mounts:?}");
    }

    // The second request finds its mounts, and changes nothing.
    for _ in 0..2 {
        attach(&machine, &["b:/d/inner", "a:/d", "--fill"]);
    }
    assert_eq!(mounts_of(node, &machine), ["a:/d:rw", "b:/d/inner:rw"]);
    let filled = "stat -c '%a %u' /d /d/inner; cat /d/file; ls /d/inner; echo cached >>/d/file";
    assert_eq!(sh(node, &machine, filled), "700 1000\n755 0\nimage");
    refused(node, &["volume", "attach", &other, "a:/d"], "VOLUME_IN_USE");
    refused(node, &["volume", "detach", &machine, "/absent"], "has no volume at");
    refused(node, &["volume", "detach", &machine, "/d"], "another volume is mounted at /d/inner");

    // A busy volume keeps the mounts within it.
    sh(node, &machine, "cd /d/inner; mkdir t; mount -t tmpfs none t; touch t/kept; sleep 1000 >/dev/null 2>&1 </dev/null &");
    refused(node, &["volume", "detach", &machine], "REFUSED");
    sh(node, &machine, "test -e /d/inner/t/kept && killall sleep");
    node.json(&["volume", "detach", &machine]);
    assert_eq!(listed(node)["writer"], Value::Null);
    assert_eq!(sh(node, &machine, "cat /d/file; grep -c vdb /proc/mounts || true"), "image\n0");

    // One slot is used more often than there are slots, and the machine sees each write of another node.
    for round in 0..5 {
        for (id, before) in [(&other, round * 2), (&machine, round * 2 + 1)] {
            attach(id, &["a:/d"]);
            assert_eq!(sh(node, id, "wc -l </d/file; echo more >>/d/file"), (2 + before).to_string());
            node.json(&["volume", "detach", id, "/d/"]);
        }
    }

    // The image of this machine has gaps before its slot and its overlay, which its child fills with another volume.
    attach(&machine, &["a:/first:cow", "b:/second:cow"]);
    sh(node, &machine, "echo first >/first/file; echo second >/second/file; sync");
    node.json(&["volume", "detach", &machine, "/first"]);
    let child = only_child(&node.json(&["branch", &machine, "--on", "node-0", "--volume", "a:/first:cow"]));
    let read = "echo 3 >/proc/sys/vm/drop_caches; head -n 1 /first/file; cat /second/file";
    assert_eq!(sh(node, &child, read), "image\nsecond");
    node.json(&["volume", "detach", &child]);
    assert!(mounts_of(node, &child).is_empty());
    sh(node, &machine, "! dmesg | grep -E 'EXT4-fs error|I/O error'");
}

#[test]
fn real_writer_is_copied_paused_and_rolled_back_with_its_volume() {
    let cluster = Cluster::for_linux("copies", 2, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    node.json(&["volume", "create", "home", "--size", "16MiB"]);
    let writer = only_child(&node.json(&["fork", BASE.name, "-v", "home:/h", "--on", "node-0", "--at-end", "pause"]));
    let on_disk = |machine: &str| sh(node, machine, "sync; echo 3 >/proc/sys/vm/drop_caches; cat /h/flushed /h/cached");
    let write = |text: &str| sh(node, &writer, &format!("echo {text} >/h/flushed; sync; echo {text} >/h/cached"));

    // Each copy has the volume of its instant, and its writes are its own.
    write("copied");
    node.json(&["snapshot", &writer, "saved"]);
    let branches = ["node-0", "node-1"].map(|on| only_child(&node.json(&["branch", &writer, "--on", on])));
    write("later");
    for copy in branches.into_iter().chain([only_child(&node.json(&["fork", "saved", "--on", "node-1"]))]) {
        assert_eq!(mounts_of(node, &copy), ["home:/h:cow"]);
        sh(node, &copy, "echo own >>/h/cached; sync /h/cached");
        assert_eq!(on_disk(&copy), "copied\ncopied\nown");
        sh(node, &copy, "! dmesg | grep -E 'EXT4-fs error|I/O error'");
        node.json(&["kill", &copy]);
    }
    assert_eq!(on_disk(&writer), "later\nlater");

    // The volume returns with its machine, also after that has detached it.
    write("checkpoint");
    node.json(&["checkpoint", &writer]);
    for is_detached in [false, true] {
        write("undone");
        if is_detached {
            node.json(&["volume", "detach", &writer]);
        }
        node.json(&["rollback", &writer]);
        assert_eq!(mounts_of(node, &writer), ["home:/h:rw"]);
        assert_eq!(on_disk(&writer), "checkpoint\ncheckpoint");
    }

    // The first pause is at the end of a lifetime.
    write("resumed");
    node.json(&["lifetime", &writer, "1ms"]);
    in_time("the writer is paused", || listed(node)["writer"]["is_paused"] == true);
    assert!(node.cli(&["volume", "ls"]).out.contains("(paused)"));
    for arguments in [&["volume", "rm", "home"][..], &["fork", BASE.name, "-v", "home:/h"]] {
        refused(node, arguments, &format!("paused machine {writer} holds it"));
    }
    in_time("the writer is resumed", || node.cli(&["resume", &writer, "--on", "node-1", "--lifetime", "1h"]).code == Some(0));
    assert_eq!(on_disk(&writer), "resumed\nresumed");
    write("killed");
    sh(node, &writer, "! dmesg | grep -E 'EXT4-fs error|I/O error'");
    node.json(&["pause", &writer]);
    refused(node, &["volume", "detach", &writer], "NOT_READY");
    node.json(&["kill", &writer]);

    // A rollback does not undo the writes of another machine.
    let next = mount(node, "home:/h", 0);
    assert_eq!(on_disk(&next), "killed\nkilled");
    refused(node, &["rollback", &writer], "VOLUME_IN_USE");
    node.json(&["kill", &next]);
    refused(node, &["rollback", &writer], "writes of another machine");
}

/// A server like a database: it refuses a directory that others can read, keeps its log open, and runs in a session of its own.
const SERVER: &str = r#"FROM {base}
RUN mkdir -m 700 /data && echo image >/data/log && chown -R nobody /data
VOLUME /data
USER nobody
HEALTHCHECK CMD test -e /dev/shm/ready
CMD setsid sh -ec 'test "$(stat -c %a%U /data)" = 700nobody; exec 3>>/data/log; echo start >&3; \
    trap "rm /dev/shm/ready; echo stop >>/data/log; exit" TERM; touch /dev/shm/ready; while :; do sleep 1 & wait; done' & wait
"#;

#[test]
fn real_command_of_an_image_works_on_its_volume() {
    let images = Images::start(false);
    let mut cluster = Cluster::for_linux("command", 1, 1);
    if cluster.is_isolated() {
        cluster.run_in(0, || images.registry.listen_here());
    }
    let context = tempfile::tempdir().unwrap();
    fs::write(context.path().join("Dockerfile"), SERVER.replace("{base}", &images.push("base", "1", json!({})))).unwrap();
    let node = cluster.node(0);
    let mut build = node.command(&["template", "build", "server", "-f", "Dockerfile", ".", "--ram", "128MiB"]);
    let built = build.current_dir(context.path()).output().unwrap();
    assert!(built.status.success(), "{built:?}");
    node.json(&["volume", "create", "data"]);
    let fork = |node: &Node, volume: &str| only_child(&node.json(&["fork", "server", "--volume", volume]));
    let state = "cat /data/log /proc/sys/vm/dirty_writeback_centisecs";

    // A volume elsewhere leaves the command warm. Other programs are not restarted, so they must not write beneath a volume.
    let warm = fork(node, "data:/elsewhere:cow");
    assert_eq!(sh(node, &warm, state), "image\nstart\n0");
    sh(node, &warm, "mkdir /work; cd /work; sleep 1000 >out 2>&1 &");
    refused(node, &["branch", &warm, "--volume", "data:/work"], "writes to /work/out");
    let branched = node.cli(&["branch", &warm, "--volume", "data:/work:cow"]);
    assert!(branched.code == Some(0) && branched.err.contains("still uses /work"), "{branched:?}");
    node.json(&["kill", "--all"]);
    in_time("the refused branch has released the volume", || listed(node)["writer"].is_null());

    // The empty volume gets the directory as the stopped command has left it.
    let first = fork(node, "data:/data");
    assert_eq!(sh(node, &first, &format!("{state}; sync")), "image\nstart\nstop\nstart\n500");
    cluster.crash(0);
    cluster.start(0);
    cluster.wait_for_nodes(1, 1);
    let node = cluster.node(0);
    assert_eq!(listed(node)["writer"], Value::Null, "the writer has died with its node");
    let second = fork(node, "data:/data");
    assert_eq!(sh(node, &second, "cat /data/log"), "image\nstart\nstop\nstart\nstart");

    exec(node, &second, "poweroff -n");
    in_time("the lock ends with the guest", || listed(node)["writer"].is_null());
    let third = fork(node, "data:/data");
    assert_eq!(sh(node, &third, "tail -n 3 /data/log"), "start\nstop\nstart");
    exec(node, &third, "halt -f");
    in_time("the lock ends with the kernel", || listed(node)["writer"].is_null());
}

#[test]
fn real_throttled_writer_keeps_its_id_and_all_its_writes() {
    let cluster = Cluster::for_linux("throttled", 1, 1);
    let node = cluster.node(0);
    provide(node, super::memory::ROOMY);
    node.json(&["volume", "create", "home"]);
    let parent = only_child(&node.json(&["fork", super::memory::ROOMY.name]));
    let writer = only_child(&node.json(&["branch", &parent, "--volume", "home:/h", "--disk-rate", "128KiB"]));
    refused(node, &["adopt", &writer, "--as", &parent], "it writes to a volume");
    // At that rate the data takes twice the timeout of a flush. The guest is already waiting for some of it.
    sh(node, &writer, "dd if=/dev/zero of=/h/file bs=1M count=8; echo end >>/h/file; sync >/dev/null 2>&1 & sleep 0.5");
    node.json(&["kill", &writer]);
    let reader = only_child(&node.json(&["branch", &parent, "--volume", "home:/h:ro"]));
    assert_eq!(sh(node, &reader, "tail -c 4 /h/file"), "end");
}

#[test]
fn real_writes_that_do_not_fit_the_store_fail_their_task_and_their_kill() {
    let mut cluster = Cluster::for_linux("full-volume", 1, 1);
    cluster.crash(0);
    cluster.start_with(0, &["--store-limit", "20MiB"]);
    cluster.wait_for_nodes(1, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    node.json(&["volume", "create", "home"]);
    // The sync ends the transaction of the mount, which would still be committed after 5 s.
    let fill = "mount -o remount,commit=600 /h; sync; head -c 131071 /dev/urandom >/tmp/seed; \
                for _ in $(seq 120); do cat /tmp/seed; done >/h/large";
    let job = node.cli(&["run", BASE.name, "-n", "1", "--retries", "0", "--volume", "home:/h", "--", "sh", "-c", fill]);
    assert!(job.code != Some(0) && job.out.contains("since its last sync"), "{job:?}");
    let machine = mount(node, "home:/h", 0);
    sh(node, &machine, fill);
    refused(node, &["kill", &machine], "since its last sync");
    let machine = mount(node, "home:/h", 0);
    sh(node, &machine, fill);
    node.json(&["lifetime", &machine, "1s"]);
    in_time("the machine has expired", || node.machines().is_empty());
    in_time("its end reports the loss", || node.cli(&["show", &machine]).out.contains("since its last sync"));
    let machine = mount(node, "home:/h", 0);
    assert_ne!(exec(node, &machine, &format!("{fill}; sync")).code, Some(0));
    in_time("the machine ends with the cause", || node.cli(&["show", &machine]).out.contains("size limit of 20 MiB"));
    assert_eq!(sh(node, &mount(node, "home:/h", 0), "rm -f /h/large; echo small >/h/file; sync /h/file; cat /h/file"), "small");
}

#[test]
fn real_invalid_volumes_and_mounts_are_refused_with_their_cause() {
    let (cluster, files) = (Cluster::for_linux("bad-volumes", 1, 1), tempfile::tempdir().unwrap());
    let (node, text) = (cluster.node(0), files.path().join("text"));
    fs::write(&text, "x".repeat(20 << 20)).unwrap();
    let create = |more: &[&str], cause| refused(node, &[&["volume", "create", "a"], more].concat(), cause);
    create(&["--from", "/no/such/directory"], "/no/such/directory");
    create(&["--from", text.to_str().unwrap()], "invalid tar header");
    create(&["--from", files.path().to_str().unwrap(), "--size", "16MiB"], "do not fit");
    create(&["--from", "/dev/null"], "is empty");
    create(&["--size", "257GiB"], "256 GiB");
    assert_eq!(listed(node), Value::Null);

    let with_socket = tempfile::tempdir().unwrap();
    std::os::unix::net::UnixListener::bind(with_socket.path().join("s")).unwrap();
    let partial = node.cli(&["volume", "create", "partial", "--from", with_socket.path().to_str().unwrap()]);
    assert!(partial.code == Some(5) && partial.err.contains("/s: it is a socket"), "{partial:?}");
    node.json(&["volume", "rm", "partial"]);

    let mounts = [
        ("a", "NAME:/PATH"),
        ("./a:/a", "host directory"),
        ("a:a", "absolute"),
        ("a:/x/..", "absolute"),
        ("a:/", "needs that path"),
        ("a:/proc/x", "needs that path"),
    ];
    mounts.into_iter().for_each(|(mount, cause)| refused(node, &["fork", "--guest", "probe", "--volume", mount], cause));
    refused(node, &["fork", "--guest", "probe", "--volume", "a:/a/:ro", "--volume", "a:/a:ro"], "hide another volume");
    node.json(&["volume", "create", "a"]);
    let file = Stored::of(node.path()).names().remove(0);
    refused(node, &["template", "rm", &file], "not found");
    assert!(has_volume_files(&cluster, 0) && node.cli(&["store"]).out.contains("volume"));
}

#[test]
fn real_writer_keeps_its_volume_through_moves_and_restarts() {
    let mut cluster = Cluster::unstarted("writer", 2);
    cluster.node_args = vec![super::cpu(), "--on-stop=preserve".to_owned()];
    let mut cluster = cluster.joined(1);
    let node = cluster.node(0);
    provide(node, BASE);
    node.json(&["volume", "create", "home", "--size", "64MiB"]);
    let writer =
        only_child(&node.json(&["fork", BASE.name, "-v", "home:/h", "--on", "node-0", "--publish", "127.0.0.1:18080:80"]));
    let count =
        "i=0; until [ -e /tmp/stop ]; do i=$((i+1)); echo $i >>/h/count; sync /h/count; sleep 0.05; done; echo $i >/h/last";
    sh(node, &writer, &format!("({count}) >/dev/null 2>&1 </dev/null &"));

    // The destination fails after it has taken the lock.
    if cluster.is_isolated() {
        let _taken = cluster.run_on(1, || std::net::TcpListener::bind("127.0.0.1:18080").unwrap());
        refused(node, &["move", &writer, "--on", "node-1"], "18080");
        assert_eq!(listed(node)["writer"]["node"], cluster.row(0, 0)["id"]);
    }
    for (round, host) in [1, 0, 1].into_iter().enumerate() {
        sh(node, &writer, &format!("echo {round} >/h/flushed; sync; echo {round} >>/h/cached"));
        node.json(&["move", &writer, "--on", &format!("node-{host}")]);
        assert_eq!(listed(node)["writer"], json!({ "machine": writer, "node": cluster.row(0, host)["id"] }));
        let reader = mount(node, "home:/h:ro", 0);
        assert_eq!(sh(node, &reader, "cat /h/flushed; tail -n 1 /h/cached"), format!("{round}\n{round}"));
        node.json(&["kill", &reader]);
    }

    // The first stop moves it, and the second pauses it.
    node.json(&["volume", "create", "other", "--size", "64MiB"]);
    let killed = mount(node, "other:/o", 0);
    for host in [1, 0] {
        if host == 0 {
            sh(cluster.node(0), &killed, "echo unflushed >/o/file");
            cluster.node(0).json(&["node", "cordon", "node-0"]);
        }
        cluster.signal(host, Signal::TERM);
        cluster.wait(host);
    }
    cluster.start(0);
    let node = cluster.node(0);
    in_time("a resume is refused", || node.log().contains("cannot resume a machine"));
    node.json(&["kill", &killed]);
    node.json(&["node", "uncordon", "node-0"]);
    assert_eq!(sh(node, &mount(node, "other:/o", 0), "cat /o/file"), "unflushed");
    in_time("the writer is resumed", || exec(node, &writer, "true").code == Some(0));
    refused(node, &["fork", BASE.name, "-v", "home:/h", "--on", "node-0"], "VOLUME_IN_USE");
    sh(node, &writer, "touch /tmp/stop; until [ -s /h/last ]; do sleep 0.1; done; ! dmesg | grep -E 'EXT4-fs error|I/O error'");
    node.json(&["kill", &writer]);
    assert_eq!(sh(node, &mount(node, "home:/h", 0), "seq $(cat /h/last) | cmp /h/count && cat /h/cached"), "0\n1\n2");
}
