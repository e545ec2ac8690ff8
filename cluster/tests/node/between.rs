//! Remote forks of real machines between standalone nodes, as a user sees them. Needs KVM, and root for cgroups.

use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::{Node, eventually};

/// Starts nodes on loopback that trust one another. Returns each node with its address.
pub(crate) fn nodes(count: usize, more: &[&str]) -> Vec<(Node, String)> {
    let nodes: Vec<_> = (0..count).map(|_| listening(tempfile::tempdir().unwrap(), more, "")).collect();
    trust_each_other(&nodes.iter().map(|(node, _)| node).collect::<Vec<_>>());
    nodes
}

/// Starts a node on loopback with the guards in `without` disabled. Returns the node and its address.
pub(crate) fn listening(directory: TempDir, more: &[&str], without: &str) -> (Node, String) {
    let node = Node::start_without(directory, &[&["--listen", "127.0.0.1:0"], more].concat(), without);
    let log = node.log();
    let address = log.split("listening=").nth(1).unwrap().split_whitespace().next().unwrap().to_owned();
    (node, address)
}

/// Makes every node trust all the others.
pub(crate) fn trust_each_other(nodes: &[&Node]) {
    for node in nodes {
        let file = node.path().join("certificate.pem");
        std::fs::write(&file, node.cli(&["trust", "show"]).out).unwrap();
        for other in nodes.iter().filter(|other| other.socket != node.socket) {
            let added = other.cli(&["trust", "add", file.to_str().unwrap()]);
            assert_eq!(added.code, Some(0), "{added:?}");
        }
    }
}

/// Creates a warm image on a node. Returns its local ID and its digest.
pub(crate) fn warm(node: &Node, memory: &str) -> (String, String) {
    let forked = node.json(&["fork", "--guest", "probe", "-n", "1", "--ram", memory]);
    let image = forked["image"]["id"].as_str().unwrap().to_owned();
    let digest = node.json(&["image", "digest", &image])["digest"].as_str().unwrap().to_owned();
    (image, digest)
}

#[test]
fn real_remote_children_start_before_their_memory_arrives_and_settle() {
    let nodes = nodes(2, &[]);
    let [(a, _), (b, b_address)] = &nodes[..] else { unreachable!() };
    let (image, digest) = warm(a, "64MiB");
    let forked = a.json(&["fork", "--from", &image, "-n", "3", "--on", b_address, "--verify"]);
    let children = forked["children"].as_array().unwrap();
    assert_eq!(children.len(), 3, "{forked}");
    assert!(children.iter().all(|child| child["verified_pages"].as_u64() == Some(4096)), "{forked}");
    // The three children run on node `b`, and node `a` runs only the machine that it had before.
    assert_eq!((a.machines().len(), b.machines().len()), (1, 3));
    let images = b.json(&["image", "ls"]);
    let there = images["images"].as_array().unwrap()[0].clone();
    assert_eq!(there["digest"].as_str(), Some(&*digest), "{images}");
    let watched = b.cli(&["watch", there["id"].as_str().unwrap(), "--timeout", "60s"]);
    assert_eq!(watched.code, Some(0), "{watched:?}");
    let shown = b.json(&["show", there["id"].as_str().unwrap()]);
    println!("{shown}");
    // Forks on `b` are now local and do not need the source.
    a.signal(Signal::KILL);
    let again = b.json(&["fork", "--from", there["id"].as_str().unwrap(), "-n", "2", "--verify"]);
    assert_eq!(again["children"].as_array().unwrap().len(), 2);
    assert_eq!(b.machines().len(), 5);
}

/// A fork onto a node that does not trust the sender fails with NOT_TRUSTED, although that node rejects the sender's
/// certificate only after the connection is established.
#[test]
fn real_untrusted_fork_is_rejected_and_leaves_nothing() {
    let [(a, _), (b, b_address)] = &[0, 1].map(|_| listening(tempfile::tempdir().unwrap(), &[], ""));
    let file = a.path().join("certificate.pem");
    std::fs::write(&file, b.cli(&["trust", "show"]).out).unwrap();
    assert_eq!(a.cli(&["trust", "add", file.to_str().unwrap()]).code, Some(0));
    let said = a.cli(&["fork", "--guest", "probe", "--on", b_address, "--output", "json"]);
    assert_eq!((said.code, &*said.error_code()), (Some(4), "NOT_TRUSTED"), "{said:?}");
    assert!(said.err.contains("farfork trust add"), "{said:?}");
    assert_eq!(a.json(&["image", "ls"])["images"], serde_json::json!([]));
}

#[test]
fn real_unused_images_release_their_lease() {
    // Without streaming, most of the image's memory is never fetched.
    let nodes = nodes(2, &["--no-stream"]);
    let [(a, _), (b, b_address)] = &nodes[..] else { unreachable!() };
    let (image, _) = warm(a, "256MiB");
    let is_held = || b.http("GET", "/metrics", b"").body.contains("farfork_read_leases{state=\"held\"} 1");
    for _ in 0..3 {
        a.json(&["fork", "--from", &image, "-n", "3", "--on", b_address]);
        eventually("the reader holds a lease", is_held);
        let there = b.json(&["image", "ls"])["images"][0]["id"].as_str().unwrap().to_owned();
        let children = b.machines();
        let killed = b.cli(&[&["kill"][..], &children.iter().map(String::as_str).collect::<Vec<_>>()].concat());
        assert_eq!(killed.code, Some(0), "{killed:?}");
        assert_eq!(b.cli(&["image", "rm", &there]).code, Some(0));
        eventually("the lease is released", || !is_held());
    }
}

/// Touched pages are recorded even if the reading node finishes before its first periodic report.
#[test]
fn real_holders_record_touched_pages_for_the_next_host_to_prefetch() {
    // Streaming is off: a page that arrives before a child needs it is not recorded as touched.
    let nodes = nodes(3, &["--no-stream"]);
    let [(a, a_address), (b, _), (c, _)] = &nodes[..] else { unreachable!() };
    let (_, digest) = warm(a, "64MiB");
    let opened = b.json(&["fork", &digest, "--from", a_address, "--verify"]);
    let [child, there] = [&opened["children"][0]["id"], &opened["image"]["id"]].map(|id| id.as_str().unwrap());
    assert_eq!(b.cli(&["kill", child]).code, Some(0));
    assert_eq!(b.cli(&["image", "rm", there]).code, Some(0));
    eventually("the lease is released", || {
        b.http("GET", "/metrics", b"").body.contains("farfork_read_leases{state=\"held\"} 0")
    });
    // This is the first time `c` opens the image. A later open would also replay the pages that `c` itself reported.
    c.json(&["fork", &digest, "--from", a_address]);
    eventually("the next host prefetches", || {
        let metrics = c.http("GET", "/metrics", b"").body;
        let replayed = metrics.lines().find_map(|line| line.strip_prefix("farfork_page_bytes_total{kind=\"replay\"} "));
        // The prefetched bytes must exceed the few extents that every child touches at startup.
        replayed.unwrap().trim().parse::<u64>().unwrap() > 32 << 16
    });
}

#[test]
fn real_image_is_found_by_the_digest_that_the_list_shows() {
    let (node, _) = listening(tempfile::tempdir().unwrap(), &[], "");
    node.json(&["fork", "--guest", "probe", "--ram", "16MiB"]);
    let listed = || node.json(&["image", "ls"])["images"][0]["digest"].take();
    eventually("the image is hashed in the background", || listed().is_string());
    node.json(&["fork", listed().as_str().unwrap()]);
}
