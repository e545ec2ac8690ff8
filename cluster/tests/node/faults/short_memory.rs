//! A host with memory for one large image, but not for two.

use std::time::Duration;

use rustix::process::Signal;

use super::memory_group::MemoryGroup;
use crate::between::{listening, trust_each_other, warm};
use crate::support::{Node, PROGRAM, eventually};

/// The probe fills a quarter of its RAM. Each image has another size, since equal images would share their memory.
const IMAGE_BYTES: u64 = 1 << 30;
/// One image leaves more than the 1 GiB below which a node closes images by itself, but too little for another and the reserve.
const LIMIT: &str = "2280M";

#[test]
fn real_unused_image_makes_room_for_one_that_is_needed() {
    let Some(group) = MemoryGroup::new(LIMIT) else {
        println!("SKIPPED: only root may limit memory, by control groups of version 1");
        return;
    };
    let (source, address) = listening(tempfile::tempdir().unwrap(), &[], "");
    let (_, remote) = warm(&source, "4096MiB");

    let node = Node::start_in(tempfile::tempdir().unwrap(), &[]);
    for (name, ram) in [("one", "4098MiB"), ("other", "4100MiB"), ("small", "64MiB")] {
        node.json(&["image", "save", &warm(&node, ram).0, name]);
    }
    let mut command = group.command();
    command.arg(PROGRAM);
    let mut node = Node::start_by(command, node.crash(), &["--listen=127.0.0.1:0", "--image-idle-timeout=1h", "--no-stream"]);
    trust_each_other(&[&source, &node]);
    node.json(&["image", "load", "one"]);

    // The unused image, the command that needs its memory, and the image that then becomes resident.
    let cases: [(&str, &[&str], Option<&str>); 3] = [
        ("one", &["image", "load", "other"], Some("other")),
        ("other", &["fork", "one", "-n", "2"], Some("one")),
        ("one", &["fork", &remote, "--from", &address], None),
    ];
    for (unused, arguments, needed) in cases {
        // An image that was used just now is closed only to prevent a failure.
        std::thread::sleep(Duration::from_secs(3));
        assert!(is_resident(&node, unused), "before {arguments:?}");

        node.json(arguments);
        assert!(!is_resident(&node, unused), "after {arguments:?}");
        if let Some(needed) = needed {
            eventually("the needed image is resident", || is_resident(&node, needed));
        }
        node.json(&["kill", "--all"]);
    }

    // Nothing is closed for an image or a fork that would not fit anyway.
    node.json(&["image", "load", "one"]);
    node.json(&["image", "load", "small"]);
    node.json(&["fork", "one"]);
    std::thread::sleep(Duration::from_secs(3));
    node.json(&["fork", "other", "-n", "2"]);
    assert!(resident_bytes(&node, "small") > 0);

    let refused = node.cli(&["fork", "other", "-n", "500"]);
    assert!(refused.err.contains("not enough memory"), "{refused:?}");
    assert!(resident_bytes(&node, "small") > 0);

    // The node must remove its own cgroups, which are below that of the test.
    node.signal(Signal::TERM);
    node.wait();
}

fn is_resident(node: &Node, name: &str) -> bool {
    resident_bytes(node, name) >= IMAGE_BYTES
}

fn resident_bytes(node: &Node, name: &str) -> u64 {
    let listed = node.json(&["image", "ls"]);
    let named = listed["images"].as_array().unwrap().iter().filter(|image| image["name"] == name);
    named.filter_map(|image| image["own_bytes"].as_u64()).max().unwrap_or(0)
}
