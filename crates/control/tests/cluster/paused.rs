//! Machines that are paused.

use control::command::{Command, CommandResponse, Refusal};
use control::state::PauseStep::{self, Copied, GiveBack, Remove, Take};
use types::{Digest, MachineId};
use uuid::Uuid;

use super::{Cluster, key, node};

fn machine() -> MachineId {
    MachineId::from_uuid(Uuid::from_u128(7))
}

fn step(cluster: &mut Cluster, by: u128, step: PauseStep) -> Result<CommandResponse, Refusal> {
    cluster.run(Command::Pause { machine: machine(), image: key(9), node: node(by), step })
}

fn paused_on_node_2() -> Cluster {
    let mut cluster = Cluster::new(3, 10);
    step(&mut cluster, 2, PauseStep::Add { copies: vec![node(2)], record: "its secret".to_owned().into() }).unwrap();
    cluster
}

#[test]
fn claim_is_exclusive_and_lapses_with_its_node() {
    let mut cluster = paused_on_node_2();
    let taken = |by| Err(Refusal::Taken { machine: machine(), node: node(by) });
    assert_eq!(step(&mut cluster, 3, Take), taken(2), "the machine is still in memory on node 2");
    step(&mut cluster, 2, GiveBack).unwrap();
    let of_earlier_pause = Command::Pause { machine: machine(), image: key(8), node: node(3), step: Remove };
    assert_eq!(cluster.run(of_earlier_pause), Err(Refusal::NotPaused(machine())));
    step(&mut cluster, 3, Take).unwrap();
    for refused in [Take, GiveBack, Remove] {
        assert_eq!(step(&mut cluster, 2, refused), taken(3));
    }
    cluster.register(3, 2, 10, &[]).unwrap();
    step(&mut cluster, 2, Take).unwrap();
    cluster.lose(2);
    assert_eq!(step(&mut cluster, 2, Remove), Err(Refusal::GivenUp(node(2))));
    step(&mut cluster, 3, Take).unwrap();
    step(&mut cluster, 3, Remove).unwrap();
    assert_eq!(step(&mut cluster, 1, Take), Err(Refusal::NotPaused(machine())));
}

#[test]
fn steps_of_a_group_are_applied_all_or_none() {
    let mut cluster = paused_on_node_2();
    let other = MachineId::from_uuid(Uuid::from_u128(6));
    let add = PauseStep::Add { copies: vec![node(3)], record: String::new().into() };
    cluster.run(Command::of_pause_steps(node(3), vec![(other, key(8), add)])).unwrap();

    let remove_both = || Command::of_pause_steps(node(3), vec![(other, key(8), Remove), (machine(), key(9), Remove)]);
    assert_eq!(cluster.run(remove_both()), Err(Refusal::Taken { machine: machine(), node: node(2) }));
    assert_eq!(cluster.state.paused.len(), 2);

    step(&mut cluster, 2, GiveBack).unwrap();
    cluster.run(remove_both()).unwrap();
    assert!(cluster.state.paused.is_empty());
}

#[test]
fn the_node_with_the_last_copy_is_not_removed() {
    let mut cluster = paused_on_node_2();
    assert_eq!(cluster.run(Command::Remove { node: node(2) }), Err(Refusal::HasPaused { node: node(2), machine: machine() }));
    step(&mut cluster, 2, Copied(node(3))).unwrap();
    cluster.run(Command::Remove { node: node(2) }).unwrap();
}

#[test]
fn copy_follows_its_node_through_repairs() {
    let mut cluster = paused_on_node_2();
    for (old, new) in [(2, 12), (12, 22)] {
        cluster.run(Command::Replace { old: node(old), new: node(new), proven: Digest::of(b"key") }).unwrap();
        cluster.register(new, 1, 10, &[]).unwrap();
        assert_eq!(cluster.state.copies_of(&cluster.state.paused[&machine()]), [node(new)]);
    }
    assert_eq!(cluster.state.current_id(node(3)), node(3));
}

#[test]
fn records_of_paused_machines_are_redacted() {
    assert!(!format!("{:?}", paused_on_node_2().state).contains("its secret"));
}
