//! Three hosts: what the second has of an image, and what only the first has, as the third needs it.

use rustix::process::Signal;
use vm::harness::{count, held, seed};

use super::stage::answer_of;
use super::{CHILDREN, only};
use crate::between::{introduce, listening, warm};
use crate::support::{Node, eventually};

/// What the second host has of the image when the third asks it, and whether the first still lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Chain {
    /// Little; the rest is fetched in turn.
    PartAndAlive,
    /// Little, and that is all there is.
    PartAndDead,
    /// All of it.
    AllAndDead,
}

#[test]
fn real_chains_of_hosts_give_what_they_have_and_fetch_the_rest_in_turn() {
    let mut dice = fastrand::Rng::with_seed(seed());
    let chains = [Chain::PartAndAlive, Chain::PartAndDead, Chain::AllAndDead];
    let rounds = count(3, 60);
    for round in 0..rounds {
        let chain = chains[usize::try_from(round % 3).unwrap()];
        // Of a branch of a child there, or of the image that came.
        let is_of_branch = round == 0 || dice.bool();
        let outcomes = run(chain, is_of_branch);
        println!("{chain:?}, {}: {outcomes:?}", if is_of_branch { "of a branch" } else { "of the image" });
        match chain {
            Chain::PartAndAlive | Chain::AllAndDead => only(&outcomes, &["complete"]),
            Chain::PartAndDead => only(&outcomes, &["PAGE_SOURCE_LOST"]),
        }
    }
    held("chains of three hosts", rounds);
}

fn run(chain: Chain, is_of_branch: bool) -> Vec<String> {
    let node = |flags: &[&str]| listening(tempfile::tempdir().unwrap(), &[&["--page-deadline", "2s"], flags].concat(), "");
    let ((first, at_first), (second, at_second), (third, _)) = (node(&[]), node(&["--no-stream"]), node(&[]));
    introduce(&[&first, &second, &third]);
    let (_, digest) = warm(&first, "16MiB");
    let verify: &[&str] = if chain == Chain::AllAndDead { &["--verify"] } else { &[] };
    let forked = second.json(&[&["fork", &digest, "--from", &at_first], verify].concat());
    if chain == Chain::AllAndDead {
        eventually("it has all of it", || is_settled(&second, &digest));
    } else {
        assert!(!is_settled(&second, &digest), "it has all of it already");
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
    answer_of(&third, &["fork", &digest, "-n", &count, "--verify", "--from", &at_second], CHILDREN)
}

fn is_settled(node: &Node, image: &str) -> bool {
    node.json(&["show", image])["residency"]["is_settled"].as_bool().unwrap()
}

/// The third has a lease on what failed at the second, and reads what the second has opened in its place.
#[test]
fn real_hosts_give_what_they_have_opened_anew_after_it_failed() {
    let node = || listening(tempfile::tempdir().unwrap(), &["--page-deadline", "2s", "--no-stream"], "");
    let ((first, at_first), (second, at_second), (third, _)) = (node(), node(), node());
    introduce(&[&first, &second, &third]);
    let (_, digest) = warm(&first, "16MiB");
    second.json(&["fork", &digest, "--from", &at_first]);
    third.json(&["fork", &digest, "--from", &at_second]);
    second.signal(Signal::USR2);
    eventually("its pager's children have ended", || second.machines().is_empty());
    second.json(&["fork", &digest, "--from", &at_first]);
    let outcomes = answer_of(&third, &["fork", &digest, "-n", "3", "--verify", "--from", &at_second], CHILDREN);
    only(&outcomes, &["complete"]);
    // Its own users get that one by the digest, too.
    assert_eq!(second.json(&["show", &digest])["residency"]["failed"], serde_json::Value::Null);
    only(&answer_of(&second, &["fork", "--from", &digest, "-n", "3", "--verify"], CHILDREN), &["complete"]);
}

/// All of its memory is there, so that nobody needs the pager.
#[test]
fn real_images_that_are_all_there_outlive_their_pager() {
    let node = || listening(tempfile::tempdir().unwrap(), &[], "");
    let ((first, at_first), (second, _)) = (node(), node());
    introduce(&[&first, &second]);
    let (_, digest) = warm(&first, "16MiB");
    second.json(&["fork", &digest, "--from", &at_first]);
    eventually("it has all of it", || is_settled(&second, &digest));
    second.signal(Signal::USR2);
    eventually("its pager has panicked", || second.log().contains("a test asked for it"));
    first.signal(Signal::KILL);
    assert_eq!(second.json(&["show", &digest])["residency"]["failed"], serde_json::Value::Null);
    let forked = second.json(&["fork", "--from", &digest, "-n", "2", "--verify"]);
    assert_eq!((forked["children"].as_array().unwrap().len(), second.machines().len()), (2, 3), "{forked}");
}

#[test]
fn real_images_whose_holder_is_gone_are_completed_from_a_copy_in_the_store() {
    let (node, fetched) = with_a_copy_and_no_holder(&["--no-stream"]);
    eventually("what was being fetched is complete", || is_settled(&node, &fetched));
    only(&answer_of(&node, &["fork", "--from", &fetched, "-n", "3", "--verify"], CHILDREN), &["complete"]);
}

#[test]
fn real_images_get_what_was_evicted_from_a_copy_again() {
    let (node, fetched) = with_a_copy_and_no_holder(&["--no-stream", "--host-image-memory", "1MiB"]);
    for _ in 0..2 {
        only(&answer_of(&node, &["fork", "--from", &fetched, "-n", "3", "--verify"], CHILDREN), &["complete"]);
    }
    assert!(!is_settled(&node, &fetched), "it has taken more memory than it may");
}

/// A node that has lost the holder of an image and loaded it from its store, and the id of the copy that it was fetching.
fn with_a_copy_and_no_holder(flags: &[&str]) -> (Node, String) {
    let node = || listening(tempfile::tempdir().unwrap(), flags, "");
    let ((first, at_first), (second, _)) = (node(), node());
    introduce(&[&first, &second]);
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
