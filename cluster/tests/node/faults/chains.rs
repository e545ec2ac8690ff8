//! Chains of three hosts: the third reads an image from the second, which may have to fetch it from the first.

use rustix::process::Signal;
use vm::harness::{count, held, seed};

use super::stage::fork_outcomes;
use super::{CHILDREN, assert_only};
use crate::between::{listening, trust_each_other, warm};
use crate::support::{Node, PROGRAM, eventually};

/// How much of the image the second host has when the third reads it, and whether the first host is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Chain {
    /// The second host has part of the image and fetches the rest from the first.
    PartAndAlive,
    /// The second host has part of the image, and the first is dead.
    PartAndDead,
    /// The second host has the whole image, and the first is dead.
    AllAndDead,
}

#[test]
fn real_intermediate_host_serves_its_pages_and_fetches_the_rest() {
    let mut rng = fastrand::Rng::with_seed(seed());
    let chains = [Chain::PartAndAlive, Chain::PartAndDead, Chain::AllAndDead];
    let rounds = count(3, 15);
    for round in 0..rounds {
        let chain = chains[usize::try_from(round % 3).unwrap()];
        // The third host forks either a branch of a child on the second host, or the original image.
        let is_of_branch = round == 0 || rng.bool();
        let outcomes = run(chain, is_of_branch);
        println!("{chain:?}, {}: {outcomes:?}", if is_of_branch { "of a branch" } else { "of the image" });
        match chain {
            Chain::PartAndAlive | Chain::AllAndDead => assert_only(&outcomes, &["complete"]),
            Chain::PartAndDead => assert_only(&outcomes, &["PAGE_SOURCE_LOST"]),
        }
    }
    held("chains of three hosts", rounds);
}

fn run(chain: Chain, is_of_branch: bool) -> Vec<String> {
    let node = |flags: &[&str]| listening(tempfile::tempdir().unwrap(), &[&["--page-deadline", "2s"], flags].concat(), "");
    let ((first, at_first), (second, at_second), (third, _)) = (node(&[]), node(&["--no-stream"]), node(&[]));
    trust_each_other(&[&first, &second, &third]);
    let (_, digest) = warm(&first, "16MiB");
    let verify: &[&str] = if chain == Chain::AllAndDead { &["--verify"] } else { &[] };
    let forked = second.json(&[&["fork", &digest, "--from", &at_first], verify].concat());
    if chain == Chain::AllAndDead {
        eventually("the image has settled", || is_settled(&second, &digest));
    } else {
        assert!(!is_settled(&second, &digest), "the image settled too early");
    }
    let digest = if is_of_branch {
        let child = forked["children"][0]["id"].as_str().unwrap();
        let branched = second.json(&["branch", child]);
        second.json(&["image", "digest", branched["image"]["id"].as_str().unwrap()])["digest"].as_str().unwrap().to_owned()
    } else {
        digest
    };
    if chain != Chain::PartAndAlive {
        first.signal(Signal::KILL);
    }
    let count = CHILDREN.to_string();
    fork_outcomes(&third, &["fork", &digest, "-n", &count, "--verify", "--from", &at_second], CHILDREN)
}

fn is_settled(node: &Node, image: &str) -> bool {
    node.json(&["show", image])["residency"]["is_settled"].as_bool().unwrap()
}

/// The third host reads an image through the second host, where fetching the image then fails. After the second host has
/// reopened the image, it must serve the image to the third host again.
#[test]
fn real_host_serves_an_image_that_it_reopened_after_a_failure() {
    let node = || listening(tempfile::tempdir().unwrap(), &["--page-deadline", "2s", "--no-stream"], "");
    let ((first, at_first), (second, at_second), (third, _)) = (node(), node(), node());
    trust_each_other(&[&first, &second, &third]);
    let (_, digest) = warm(&first, "16MiB");
    second.json(&["fork", &digest, "--from", &at_first]);
    third.json(&["fork", &digest, "--from", &at_second]);
    second.signal(Signal::USR2);
    eventually("the children of the failed pager have exited", || second.machines().is_empty());
    second.json(&["fork", &digest, "--from", &at_first]);
    let outcomes = fork_outcomes(&third, &["fork", &digest, "-n", "3", "--verify", "--from", &at_second], CHILDREN);
    assert_only(&outcomes, &["complete"]);
    // Local lookups by digest also find the reopened image.
    assert_eq!(second.json(&["show", &digest])["residency"]["failed"], serde_json::Value::Null);
    assert_only(&fork_outcomes(&second, &["fork", "--from", &digest, "-n", "3", "--verify"], CHILDREN), &["complete"]);
}

/// A settled image has all its memory, so it no longer needs the pager.
#[test]
fn real_settled_images_outlive_their_pager() {
    let node = || listening(tempfile::tempdir().unwrap(), &[], "");
    let ((first, at_first), (second, _)) = (node(), node());
    trust_each_other(&[&first, &second]);
    let (_, digest) = warm(&first, "16MiB");
    second.json(&["fork", &digest, "--from", &at_first]);
    eventually("the image has settled", || is_settled(&second, &digest));
    second.signal(Signal::USR2);
    eventually("the pager has panicked", || second.log().contains("a test asked for it"));
    first.signal(Signal::KILL);
    assert_eq!(second.json(&["show", &digest])["residency"]["failed"], serde_json::Value::Null);
    let forked = second.json(&["fork", "--from", &digest, "-n", "2", "--verify"]);
    assert_eq!((forked["children"].as_array().unwrap().len(), second.machines().len()), (2, 3), "{forked}");
}

/// A worker writes the identity page, and so may wait for it, before it can respond to its node.
#[test]
fn real_child_starts_if_its_image_settles_before_its_first_fault_is_read() {
    let (first, at_first) = listening(tempfile::tempdir().unwrap(), &[], "");
    let mut command = std::process::Command::new(PROGRAM);
    command.env("FARFORK_TEST_LATE_FAULTS", "1");
    let second = Node::start_by(command, tempfile::tempdir().unwrap(), &["--listen", "127.0.0.1:0", "--no-replay"]);
    trust_each_other(&[&first, &second]);
    let (_, digest) = warm(&first, "16MiB");
    assert_only(
        &fork_outcomes(&second, &["fork", &digest, "--from", &at_first, "-n", "3", "--verify"], CHILDREN),
        &["complete"],
    );
}

#[test]
fn real_image_without_a_holder_is_completed_from_the_store() {
    let (node, fetched) = with_a_copy_and_no_holder(&["--no-stream"]);
    eventually("the partly fetched image has settled", || is_settled(&node, &fetched));
    assert_only(&fork_outcomes(&node, &["fork", "--from", &fetched, "-n", "3", "--verify"], CHILDREN), &["complete"]);
}

#[test]
fn real_evicted_pages_are_reloaded_from_the_store() {
    // Eviction pauses for a second if all pages are in use, and the image can settle meanwhile. Such a run proves nothing.
    let has_evicted = (0..3).any(|_| {
        let (node, fetched) = with_a_copy_and_no_holder(&["--no-stream", "--host-image-memory", "1MiB"]);
        for _ in 0..2 {
            assert_only(&fork_outcomes(&node, &["fork", "--from", &fetched, "-n", "3", "--verify"], CHILDREN), &["complete"]);
        }
        !is_settled(&node, &fetched)
    });
    assert!(has_evicted, "the image exceeds the memory limit");
}

/// Starts a node that fetches an image, loses its holder, and loads the same image from its store. Returns the node and the ID
/// of the partly fetched image.
fn with_a_copy_and_no_holder(flags: &[&str]) -> (Node, String) {
    let node = || listening(tempfile::tempdir().unwrap(), flags, "");
    let ((first, at_first), (second, _)) = (node(), node());
    trust_each_other(&[&first, &second]);
    let (image, digest) = warm(&first, "16MiB");
    let file = first.path().join("exported").to_string_lossy().into_owned();
    first.json(&["image", "save", &image, "warm"]);
    assert_eq!(first.cli(&["template", "export", "warm", &file]).code, Some(0));
    let fetched = second.json(&["fork", &digest, "--from", &at_first])["image"]["id"].as_str().unwrap().to_owned();
    first.signal(Signal::KILL);
    assert!(!is_settled(&second, &fetched));
    assert_eq!(second.cli(&["template", "import", "warm", &file]).code, Some(0));
    second.json(&["image", "load", "warm"]);
    (second, fetched)
}
