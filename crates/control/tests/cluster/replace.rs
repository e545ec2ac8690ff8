//! Replacement of nodes that have lost their log.

use control::command::{Command, CommandResponse, Refusal};
use control::state::{Role, State, Task};
use control::validate::validate;
use types::{Digest, Name, NodeId};

use super::{Cluster, node, node_facts, spec};

/// Builds the request of node `old` to rejoin as `new`, with the key numbered `key`.
fn replace(old: u128, new: u128, key: u8) -> Command {
    Command::Replace { old: node(old), new: node(new), proven: Digest::of(&[key]) }
}

fn voters(cluster: &mut Cluster, numbers: &[u128]) {
    for number in numbers {
        cluster.run(Command::SetRole { node: node(*number), role: Role::Voter }).unwrap();
    }
}

#[test]
fn a_node_that_lost_its_log_comes_back_once_under_another_id() {
    let mut cluster = Cluster::new(3, 10);
    voters(&mut cluster, &[1, 2, 3]);
    cluster.run(Command::Cordon { node: node(2), is_cordoned: true }).unwrap();
    assert_eq!(cluster.run(replace(2, 12, 7)), Ok(CommandResponse::Admitted(Role::Voter)));
    assert!(cluster.state.revoked.contains(&node(2)) && !cluster.state.nodes.contains_key(&node(2)));
    assert_eq!(cluster.register(2, 9, 10, &[]), Err(Refusal::Revoked(node(2))), "the old id never comes back");
    // Repeating the request, as a node does if the response was lost, succeeds.
    assert_eq!(cluster.run(replace(2, 12, 7)), Ok(CommandResponse::Admitted(Role::Voter)));
    // A second request to replace node 2 is refused if it has a different key or a different new ID.
    let by = Refusal::Replaced { node: node(2), by: node(12) };
    assert_eq!(cluster.run(replace(2, 12, 8)), Err(by.clone()));
    assert_eq!(cluster.run(replace(2, 13, 7)), Err(by));
    // No other node may take the new ID, even before the replacement has registered.
    assert_eq!(cluster.run(replace(3, 12, 7)), Err(Refusal::NodeExists(node(12))));
    let (token, name) = (Digest::of(b"token"), Name::parse("node-4").unwrap());
    cluster.run(Command::AddToken { token, name: name.clone(), role: Role::Learner }).unwrap();
    let show = |by: NodeId| Command::UseToken { token, node: by, proven: Digest::of(&[7]), name: name.clone() };
    assert_eq!(cluster.run(show(node(12))), Err(Refusal::NodeExists(node(12))));
    cluster.run(show(node(4))).unwrap();
    assert_eq!(cluster.run(replace(3, 4, 7)), Err(Refusal::NodeExists(node(4))), "the ID is reserved by a join token");
    // The replacement registers under the old node's name, and inherits its cordon flag.
    let facts = node_facts(2, 10);
    let back = |incarnation| Command::Register { node: node(12), incarnation, facts: facts.clone(), images: vec![] };
    cluster.run(back(1)).unwrap();
    assert!(cluster.state.nodes[&node(12)].is_cordoned && !cluster.state.nodes[&node(12)].is_draining);
    assert_eq!(
        cluster.run(replace(2, 12, 7)),
        Ok(CommandResponse::Admitted(Role::Voter)),
        "a retry succeeds after registration too"
    );
    // The replacement can be replaced in turn.
    voters(&mut cluster, &[12]);
    assert_eq!(cluster.run(replace(12, 22, 9)), Ok(CommandResponse::Admitted(Role::Voter)));
    assert_eq!(cluster.run(replace(2, 12, 7)), Err(Refusal::Revoked(node(12))));
    let again = Command::Register { node: node(22), incarnation: 1, facts: facts.clone(), images: vec![] };
    cluster.run(again).unwrap();
    // A replacement that was removed and then rejoins does not inherit the old node's cordon and drain flags again.
    cluster.run(Command::Remove { node: node(22) }).unwrap();
    assert_eq!(
        cluster.run(replace(12, 22, 9)),
        Err(Refusal::UnknownNode(node(22))),
        "replaying the request does not readmit a removed node"
    );
    cluster.run(Command::Register { node: node(22), incarnation: 2, facts, images: vec![] }).unwrap();
    assert!(!cluster.state.nodes[&node(22)].is_cordoned);
}

#[test]
fn unknown_revoked_or_sole_voter_is_not_replaced() {
    let mut cluster = Cluster::new(3, 10);
    voters(&mut cluster, &[1]);
    assert_eq!(cluster.run(replace(9, 12, 7)), Err(Refusal::UnknownNode(node(9))));
    assert_eq!(cluster.run(replace(2, 2, 7)), Err(Refusal::NodeExists(node(2))));
    assert_eq!(cluster.run(replace(2, 3, 7)), Err(Refusal::NodeExists(node(3))));
    assert_eq!(cluster.run(replace(1, 12, 7)), Err(Refusal::LastVoter(node(1))));
    assert_eq!(cluster.run(replace(2, 12, 7)), Ok(CommandResponse::Admitted(Role::Learner)));
    cluster.run(Command::Revoke { node: node(3) }).unwrap();
    assert_eq!(cluster.run(replace(3, 13, 7)), Err(Refusal::Revoked(node(3))));
    assert_eq!(cluster.run(replace(1, 3, 7)), Err(Refusal::Revoked(node(3))));
    // A removed node can neither be replaced nor have its ID reused.
    cluster.register(4, 1, 10, &[]).unwrap();
    cluster.run(Command::Remove { node: node(4) }).unwrap();
    assert_eq!(cluster.run(replace(4, 14, 7)), Err(Refusal::UnknownNode(node(4))));
    assert_eq!(cluster.run(replace(1, 4, 7)), Err(Refusal::NodeExists(node(4))));
    // A replacement that is revoked before it registers is refused too.
    cluster.run(Command::Revoke { node: node(12) }).unwrap();
    assert_eq!(cluster.run(replace(2, 12, 7)), Err(Refusal::Revoked(node(12))));
    // Only voters may propose membership changes.
    let asked = replace(2, 12, 7);
    assert!(asked.may_be_proposed_by(node(1), true) && !asked.may_be_proposed_by(node(2), false));
}

#[test]
fn tasks_of_a_replaced_node_are_rescheduled() {
    let mut cluster = Cluster::new(3, 10);
    voters(&mut cluster, &[1, 2]);
    cluster.open(2, &[1]).unwrap();
    cluster.has(2, 40);
    cluster.open(3, &[2, 1]).unwrap();
    let id = cluster.submit(spec(2));
    cluster.place(id, &[(2, 0..2)]);
    let before = cluster.state.epoch;
    cluster.run(replace(2, 12, 7)).unwrap();
    assert_eq!(cluster.task(id, 1), Task::Waiting { attempt: 1, not_on: None });
    assert!(cluster.holder(2).is_none());
    assert_eq!(cluster.holder(3).unwrap().sources, [node(1)], "node 2 is no longer a source");
    assert!(cluster.state.epoch > before, "revocation starts a new epoch");
    assert_eq!(cluster.report(2, vec![], vec![], vec![]), Err(Refusal::UnknownNode(node(2))));
    assert_eq!(cluster.place(id, &[(1, 0..2)]), (2, 0), "the tasks are placed on another node");
}

#[test]
fn replaced_node_must_be_revoked() {
    let mut cluster = Cluster::new(2, 10);
    cluster.run(replace(2, 12, 7)).unwrap();
    let good: State = cluster.state.clone();
    let not_revoked = State { revoked: [].into(), ..good.clone() };
    assert!(validate(&not_revoked).unwrap_err().starts_with(&format!("node {} was replaced", node(2))));
    let mut by_itself = good;
    by_itself.replaced.get_mut(&node(2)).unwrap().by = node(2);
    assert!(validate(&by_itself).unwrap_err().starts_with(&format!("node {} was replaced", node(2))));
}
