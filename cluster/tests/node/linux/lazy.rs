//! Templates stay in the store until they are forked, share what is equal, and are verified when they are read.

use std::time::Duration;

use types::{Digest, EXTENT_LEN};

use super::disks::{only_child, open_bytes, read, write};
use super::{BASE, PYTHON, cpu, exec, fork, in_time, node, provide, provide_with, sh};
use crate::cluster::stage::Cluster;
use crate::stored::Stored;
use crate::support::{Node, eventually, ids};

/// Returns the memory in bytes that a node's images take.
pub(super) fn image_bytes(node: &Node) -> u64 {
    open_bytes(node, |path| path.starts_with("/memfd:"))
}

fn collect_garbage(node: &Node) {
    node.json(&["store", "gc"]);
}

#[test]
fn real_templates_take_memory_only_while_they_are_used() {
    const UNUSED_BYTES_MAX: u64 = 1 << 20;
    let node = node(&[]);
    provide(&node, BASE);
    let node = Node::start_in(node.crash(), &[&cpu(), "--image-idle-timeout", "1s"]);
    assert!(image_bytes(&node) < UNUSED_BYTES_MAX, "{} bytes after a restart", image_bytes(&node));
    // One child runs on demand. Several children make the template resident.
    for count in [1, 3, 1] {
        for child in fork(&node, BASE, count) {
            assert_eq!(sh(&node, &child, "echo here"), "here");
        }
        assert!(image_bytes(&node) > UNUSED_BYTES_MAX, "{} bytes with {count} children", image_bytes(&node));
        node.json(&["kill", "--all"]);
        eventually("the idle template is closed", || image_bytes(&node) < UNUSED_BYTES_MAX);
    }
}

#[test]
fn real_hot_template_stays_in_memory_longer() {
    let node = node(&[]);
    provide(&node, BASE);
    let node = Node::start_in(node.crash(), &[&cpu()]);
    let is_open = |name: &str| {
        let listed = node.json(&["image", "ls"]);
        listed["images"].as_array().unwrap().iter().any(|image| image["name"] == name && image["own_bytes"] != 0)
    };

    let hot = &fork(&node, BASE, 2)[0];
    node.json(&["snapshot", hot, "once"]);
    let child = only_child(&node.json(&["fork", "once"]));
    assert_eq!(sh(&node, &child, "echo here"), "here");
    node.json(&["kill", "--all"]);
    assert!(is_open("once"));

    std::thread::sleep(Duration::from_mins(1));
    eventually("the image with one child is closed", || !is_open("once"));
    // With the same timeout, the template would follow within a few checks.
    std::thread::sleep(Duration::from_secs(5));
    assert!(is_open(BASE.name));
}

#[test]
fn real_explicit_load_reads_all_ram() {
    let node = node(&[]);
    provide(&node, BASE);
    let node = Node::start_in(node.crash(), &[&cpu()]);
    node.json(&["image", "load", BASE.name]);
    assert!(image_bytes(&node) > 8 << 20, "{} bytes after a load", image_bytes(&node));
    let child = &fork(&node, BASE, 1)[0];
    assert_eq!(sh(&node, child, "echo here"), "here");
    assert_eq!(node.json(&["show", child])["residency"]["faults"], 0);
}

#[test]
fn real_snapshot_stores_only_what_changed() {
    let node = node(&[]);
    provide(&node, BASE);
    let stored = Stored::of(node.path());
    let parent = &fork(&node, BASE, 1)[0];
    let large = write(&node, parent, "/root/large", 12 << 10);
    node.json(&["snapshot", parent, "first"]);
    let before = stored.bytes();

    let child = only_child(&node.json(&["fork", "first"]));
    let small = write(&node, &child, "/root/small", 256);
    node.json(&["snapshot", &child, "second"]);
    let added = stored.bytes() - before;
    assert!((256 << 10..before / 4).contains(&added), "the snapshot added {added} bytes to {before}");

    // The snapshot does not depend on the templates that it shares its extents with.
    node.json(&["kill", "--all"]);
    for name in [BASE.name, "first"] {
        node.json(&["template", "rm", name]);
    }
    collect_garbage(&node);
    let node = Node::start_in(node.crash(), &[&cpu()]);
    let child = only_child(&node.json(&["fork", "second"]));
    assert_eq!(["/root/large", "/root/small"].map(|file| read(&node, &child, file)), [large, small]);
}

#[test]
fn real_paused_and_resumed_machines_survive_the_removal_of_their_template() {
    const READ_ALL: &str = "echo 3 >/proc/sys/vm/drop_caches && cat /usr/bin/busybox /root/file /dev/shm/note | md5sum";
    let cluster = Cluster::for_linux("orphans", 1, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    let stored = Stored::of(node.path());
    let machines = fork(node, BASE, 2);
    let prepare = |machine: &String| {
        write(node, machine, "/root/file", 256);
        let sum = sh(node, machine, &format!("hostname >/dev/shm/note && {READ_ALL}"));
        node.json(&["pause", machine]);
        sum
    };
    let sums: Vec<String> = machines.iter().map(prepare).collect();
    node.json(&["resume", &machines[0]]);
    node.json(&["template", "rm", BASE.name]);
    // The machines keep the template as the base of their diffs, which can be removed too.
    let base = stored.names().into_iter().find(|name| name.starts_with("farfork-checkpoint.")).unwrap();
    node.json(&["template", "rm", &base]);
    in_time("only the paused machine has a name in the store", || stored.names().len() == 1);
    collect_garbage(node);
    node.json(&["resume", &machines[1]]);
    in_time("no name is left in the store", || stored.names().is_empty());
    collect_garbage(node);
    for (machine, sum) in machines.iter().zip(sums) {
        assert_eq!(sh(node, machine, READ_ALL), sum);
    }
    node.json(&["kill", "--all"]);
    in_time("the store is empty", || {
        collect_garbage(node);
        stored.bytes() == 0
    });
}

#[test]
fn real_resumed_machine_does_not_hold_overwritten_memory_twice() {
    const SUM: &str = "md5sum /dev/shm/data";
    let cluster = Cluster::for_linux("overwritten", 1, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    let machine = &fork(node, BASE, 1)[0];
    sh(node, machine, "yes old | head -c 8m >/dev/shm/data");
    node.json(&["pause", machine]);
    node.json(&["resume", machine]);
    let read = sh(node, machine, SUM);
    let before = image_bytes(node);
    let written = sh(node, machine, &format!("yes new | head -c 6m | dd of=/dev/shm/data conv=notrunc 2>/dev/null; {SUM}"));
    assert_ne!(read, written);
    in_time("the overwritten pages are freed", || image_bytes(node) + (5 << 20) < before);
    // A branch needs the rest of each extent that is partly freed.
    let child = only_child(&node.json(&["branch", machine]));
    assert_eq!([sh(node, machine, SUM), sh(node, &child, SUM)], [written.clone(), written]);
}

#[test]
fn real_branch_to_a_node_with_the_template_sends_only_changed_pages() {
    const READ_BOTH: &str = "echo 3 >/proc/sys/vm/drop_caches; cat /dev/shm/token /root/token";
    let mut cluster = Cluster::for_linux("patches", 2, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    let warm = only_child(&node.json(&["fork", BASE.name, "--on", "node-1"]));
    let is_settled = |machine: &str| cluster.node(1).json(&["show", machine])["residency"]["is_settled"] == true;
    in_time("the other node has the template", || is_settled(&warm));
    let fork_parent = || only_child(&node.json(&["fork", BASE.name, "--on", "node-0"]));

    // A small branch comes with its request, once both nodes have all of the template in memory and the log says so.
    let mut sent = None;
    in_time("a branch is sent as a patch", || {
        let parent = fork_parent();
        sh(node, &parent, "echo memory >/dev/shm/token; echo disk >/root/token; sync");
        let branched = node.json(&["branch", &parent, "--on", "node-1"]);
        let child = only_child(&branched);
        if node.json(&["show", &child])["machine"]["image_digest"].is_null() {
            sent = Some((format!("/v1/images/{}", branched["image"]["digest"].as_str().unwrap()), child));
        } else {
            node.json(&["kill", &parent, &child]);
        }
        sent.is_some()
    });

    let (path, patched) = sent.unwrap();
    for holder in [node, cluster.node(1)] {
        let image = holder.http("GET", &path, b"").json();
        assert!(image["id"].is_string() && image["digest"].is_null(), "{image}");
    }
    let digests =
        [node, cluster.node(1)].map(|holder| holder.http("POST", &format!("{path}/digest"), b"").json()["digest"].take());
    assert!(digests[0].is_string() && digests[0] == digests[1], "{digests:?}");

    // One that does not fit into a request is fetched.
    let larger = fork_parent();
    let sum = sh(node, &larger, "head -c 600000 /dev/urandom >/dev/shm/data; md5sum /dev/shm/data");
    let branched = node.json(&["branch", &larger, "--on", "node-1"]);
    let child = only_child(&branched);
    assert_eq!(sh(node, &child, "md5sum /dev/shm/data"), sum);
    in_time("the branch has arrived", || is_settled(&child));
    let sent = cluster.node(1).json(&["show", &child])["residency"]["wire_bytes"].as_u64().unwrap();
    let dirty = branched["freeze"]["dirty_pages"].as_u64().unwrap() * 4096;
    assert!(sent > 0 && sent < dirty * 2, "{sent} bytes were sent for {dirty} dirty bytes: {branched}");

    // The child of a patch can be saved, and needs nothing from its source.
    let checkpoint = node.json(&["checkpoint", &patched]);
    let copy = only_child(&node.json(&["fork", checkpoint["template"].as_str().unwrap(), "--on", "node-0"]));
    assert_eq!(sh(node, &copy, READ_BOTH), "memory\ndisk");
    cluster.crash(0);
    assert_eq!(sh(cluster.node(1), &patched, READ_BOTH), "memory\ndisk");
}

#[test]
fn real_first_branch_to_a_node_that_only_stores_the_template_sends_only_changed_pages() {
    let mut cluster = Cluster::unstarted("stored-base", 2);
    cluster.node_args.extend([cpu(), "--template-copies=2".to_owned()]);
    let cluster = cluster.joined(1);
    let (node, other) = (cluster.node(0), cluster.node(1));
    provide(node, BASE);
    in_time("the other node stores the template", || Stored::of(other.path()).names() == [BASE.name]);
    let parent = only_child(&node.json(&["fork", BASE.name, "--on", "node-0"]));
    sh(node, &parent, "echo token >/dev/shm/token");
    assert!(image_bytes(other) < 1 << 20, "the other node has loaded the template");
    let branched = node.json(&["branch", &parent, "--on", "node-1"]);
    assert_eq!(sh(node, &only_child(&branched), "cat /dev/shm/token"), "token");
    let residency = || other.json(&["show", &only_child(&branched)])["residency"].take();
    in_time("the branch has arrived", || residency()["is_settled"] == true);
    let (sent, dirty) =
        (residency()["wire_bytes"].as_u64().unwrap(), branched["freeze"]["dirty_pages"].as_u64().unwrap() * 4096);
    assert!(sent > 0 && sent < dirty * 2, "{sent} bytes were sent for {dirty} dirty bytes: {branched}");
}

#[test]
fn real_large_branch_opens_by_a_provisional_digest_and_is_the_base_of_the_next() {
    const FILL: &str =
        "head -c 1000000 /dev/urandom >/dev/shm/seed; for i in $(seq 36); do cat /dev/shm/seed; done >/dev/shm/large";
    const SUM: &str = "tail -c 3000000 /dev/shm/large | md5sum";
    let cluster = Cluster::for_linux("provisional", 2, 1);
    let node = cluster.node(0);
    let other = cluster.node(1);
    provide(node, PYTHON);

    // Returns the digest in the response, and the settled image on the other node.
    let branch = |parent: &str| {
        let branched = node.json(&["branch", parent, "--on", "node-1"]);
        let child = only_child(&branched);
        assert_eq!(sh(node, &child, SUM), sh(node, parent, SUM));

        // Requesting the image would make its node look up the digest, so ask for the child first.
        let machine = format!("/v1/machines/{child}");
        in_time("the child has a digest", || other.http("GET", &machine, b"").json()["machine"]["image_digest"].is_string());

        let offered = branched["image"]["digest"].as_str().unwrap().to_owned();
        let image = |holder: &Node| holder.http("GET", &format!("/v1/images/{offered}"), b"").json();
        in_time("the branch has arrived", || {
            let arrived = image(other);
            arrived["residency"]["is_settled"] == true && arrived["digest"].is_string() && image(node)["digest"].is_string()
        });
        let arrived = image(other);
        assert_eq!(arrived["digest"], image(node)["digest"]);
        node.json(&["kill", &child]);
        (offered, arrived)
    };

    // Only a machine of a resident template has a copier, and the template becomes resident after its second child.
    node.json(&["fork", PYTHON.name, "-n", "2", "--on", "node-0"]);
    let can_start_early = vm::harness::host().can_start_early();
    for attempt in 1.. {
        let parent = only_child(&node.json(&["fork", PYTHON.name, "--on", "node-0"]));
        sh(node, &parent, FILL);
        let (offered, first) = branch(&parent);
        if can_start_early && first["digest"] == offered.as_str() {
            assert!(attempt < 3, "no branch was offered by a provisional digest");
            node.json(&["kill", &parent]);
            continue;
        }

        let (_, second) = branch(&parent);
        let [first, second] = [first, second].map(|image| image["residency"]["wire_bytes"].as_u64().unwrap());
        assert!(second < first / 4, "{second} bytes were sent after {first}");
        break;
    }

    if can_start_early {
        let parent = only_child(&node.json(&["fork", PYTHON.name, "--on", "node-0"]));
        sh(node, &parent, FILL);
        failed_copy_ends_the_branch(node, other, &parent);
        branch(&parent);
    }
}

/// Branches `parent` from `node` to `other`, and makes its copy fail after the child has started.
fn failed_copy_ends_the_branch(node: &Node, other: &Node, parent: &str) {
    let signal = |number: &str| {
        let pid = node.pid().as_raw_nonzero().to_string();
        assert!(std::process::Command::new("sh").args(["-c", r#"kill "$@""#, "sh", number, &pid]).status().unwrap().success());
    };
    signal("-42");
    in_time("the fault is armed", || node.log().contains("the next copy will fail"));

    let branched = node.json(&["branch", parent, "--on", "node-1"]);
    signal("-43");

    let child = format!("/v1/machines/{}", only_child(&branched));
    in_time("the child has ended", || {
        other.http("GET", &child, b"").json()["machine"]["ended"]["reason"] == "PAGE_SOURCE_LOST"
    });
    let image = format!("/v1/images/{}", branched["image"]["digest"].as_str().unwrap());
    in_time("the image has stopped arriving", || {
        let response = other.http("GET", &image, b"");
        response.status == 404 || response.json()["residency"]["failed"].is_object()
    });
}

#[test]
fn real_later_branches_of_one_machine_take_only_what_has_changed_since() {
    let mut cluster = Cluster::for_linux("series", 2, 1);
    let (node, other) = (cluster.node(0), cluster.node(1));
    provide(node, BASE);
    // Returns the bytes that were sent, those of the image's own layer, and those of all its layers.
    let branch = |parent: &str, script: &str| {
        let sum = sh(node, parent, &format!("{script}; cat /dev/shm/* | md5sum"));
        let branched = node.json(&["branch", parent, "--on", "node-1"]);
        let (child, digest) = (only_child(&branched), branched["image"]["digest"].as_str().unwrap());
        assert_eq!(sh(node, &child, "cat /dev/shm/* | md5sum"), sum);
        let image = || other.http("GET", &format!("/v1/images/{digest}"), b"").json();
        in_time("the branch has arrived", || image()["residency"]["is_settled"] == true);
        let image = image();
        node.json(&["kill", &child]);

        // The clients remove the image on both nodes.
        for holder in [other, node] {
            let path = format!("/v1/images/{digest}");
            holder.http("DELETE", &path, b"");
            holder.http("GET", &path, b"").refused(404, "UNKNOWN_IMAGE");
        }
        [&image["residency"]["wire_bytes"], &image["own_bytes"], &image["stored_bytes"]].map(|of| of.as_u64().unwrap())
    };
    let [parent, stranger] = [(); 2].map(|()| only_child(&node.json(&["fork", BASE.name, "--on", "node-0"])));
    let [_, whole, _] = branch(&parent, "head -c 1000000 /dev/urandom >/dev/shm/data");
    // Each branch has a file that never changes again.
    let sizes: Vec<_> =
        (0..6).map(|number| branch(&parent, &format!("head -c 70000 /dev/urandom >/dev/shm/{number}"))).collect();
    // On a busy host, a hash page may be too late for sharing.
    let small =
        sizes.iter().filter(|[wire, own, all_layers]| wire * 6 < whole && own * 2 < whole && *all_layers < whole + 3 * own);
    assert!(small.count() >= 5, "{whole} bytes at first, and then {sizes:?}");
    // A pause or a move gives the machine another image, to which its earlier branches are not related.
    for steps in [&[&["pause"][..], &["resume", "--on", "node-0"]], &[&["move", "--on", "node-1"], &["move", "--on", "node-0"]]]
    {
        steps.iter().for_each(|step| drop(node.json(&[*step, &[parent.as_str()]].concat())));
        branch(&parent, "head -c 70000 /dev/urandom >/dev/shm/0");
    }
    let [_, own, all_layers] = branch(&stranger, "echo >/dev/shm/data");
    // The template may have become resident by now.
    let images = other.http("GET", "/v1/images", b"").json();
    let template = images["images"].as_array().unwrap().iter().find(|image| image["depth"] == 0);
    let template_bytes = template.map_or(0, |image| image["stored_bytes"].as_u64().unwrap());
    assert!([0, template_bytes].contains(&(all_layers - own)), "a worker can read the memory of another machine");

    // A settled branch needs neither its source nor the earlier branches, whose memory it shares.
    let sum = sh(node, &parent, "echo last >/dev/shm/1; cat /dev/shm/* | md5sum");
    let last = only_child(&node.json(&["branch", &parent, "--on", "node-1"]));
    assert_eq!(other.cli(&["watch", &last, "--timeout", "60s"]).code, Some(0));
    cluster.crash(0);
    assert_eq!(sh(cluster.node(1), &last, "cat /dev/shm/* | md5sum"), sum);
}

#[test]
fn real_corrupt_disk_extent_ends_its_reader_and_an_import_repairs_the_template() {
    const TEMPLATE: &str = "filled";
    // The writes bypass the page cache, whose freed pages could make up an equal extent of RAM.
    const FILL_DISK: &str = "printf '0123456789abcde\\n%.0s' $(seq 256) >/block && for block in $(seq 0 63); do \
        dd if=/block of=/data bs=4k seek=$block oflag=direct conv=notrunc || exit; done && sync";
    const READ_DISK: &str = "echo 3 >/proc/sys/vm/drop_caches && dd if=/dev/vda of=/dev/null bs=1M";
    let node = node(&[]);
    // Every block of this file is the same, so each extent that it fills has a known digest.
    let filled = ["--rootfs", "base", "--ram", "64MiB", "--warm", FILL_DISK];
    let backup = provide_with(&node, TEMPLATE, &filled);
    let directory = node.crash();
    let stored = Stored::of(directory.path());
    stored.flip(Digest::of(&b"0123456789abcde\n".repeat(EXTENT_LEN / 16)));
    let node = Node::start_in(directory, &[&cpu()]);

    let machines = ids(&node.json(&["fork", TEMPLATE, "-n", "2"])["children"]);
    let said = exec(&node, &machines[0], READ_DISK);
    assert_eq!(said.code, Some(125), "{said:?}");
    let ended = || node.json(&["show", &machines[0]])["machine"]["ended"].take();
    in_time("the reader has ended", || ended().is_object());
    assert!(ended()["reason"] == "PAGE_SOURCE_LOST" && ended().to_string().contains("corrupt"), "{}", ended());
    assert_eq!(sh(&node, &machines[1], "echo here"), "here", "a machine that does not read the extent keeps running");
    let shown = node.json(&["template", "show", TEMPLATE]);
    assert!(shown["damage"].is_string(), "{shown}");
    let refused = node.cli(&["fork", TEMPLATE]);
    assert!(refused.code == Some(4) && refused.err.contains("template filled is damaged"), "{refused:?}");

    let refused = node.cli(&["template", "import", TEMPLATE, "/usr"]);
    assert!(refused.err.contains("/usr: is a directory"), "{refused:?}");
    node.json(&["template", "import", TEMPLATE, backup.to_str().unwrap()]);
    let shown = node.json(&["template", "show", TEMPLATE]);
    assert!(shown["damage"].is_null() && stored.names() == [TEMPLATE], "{shown}, {:?}", stored.names());
    sh(&node, &only_child(&node.json(&["fork", TEMPLATE])), READ_DISK);
}

#[test]
fn real_corrupt_memory_in_the_store_never_reaches_a_guest() {
    let node = node(&[]);
    provide(&node, BASE);
    let parent = &fork(&node, BASE, 1)[0];
    // Every page of this file is the same, so each extent that it fills has a known digest.
    sh(&node, parent, "yes 0123456789abcde | head -c 8m >/dev/shm/data");
    node.json(&["snapshot", parent, "filled"]);
    let directory = node.crash();
    Stored::of(directory.path()).flip(Digest::of(&b"0123456789abcde\n".repeat(EXTENT_LEN / 16)));
    let node = Node::start_in(directory, &[&cpu()]);

    // The fork itself fails if the child needs one of those extents to start.
    let forked = node.cli(&["fork", "filled"]);
    for child in node.machines() {
        let said = exec(&node, &child, "md5sum /dev/shm/data");
        assert_eq!((said.code, said.out.as_str()), (Some(125), ""), "{said:?} after {forked:?}");
    }
    eventually("no machine runs", || node.machines().is_empty());
    let shown = node.json(&["template", "show", "filled"]);
    assert!(shown["damage"].is_string(), "{shown}");
    // The template that does not contain the extent is unaffected.
    assert_eq!(sh(&node, &fork(&node, BASE, 1)[0], "echo here"), "here");
}
