//! The standbys of machines.

use control::command::{Command, Refusal};
use control::state::{Cause, Place, Promotion, Target};
use types::Epoch;

use crate::owned::machine;
use crate::{Cluster, key, node};

const OWNER: u128 = 1;
const STANDBY: u128 = 2;
const OTHER: u128 = 3;
const MACHINE: u128 = 7;

impl Cluster {
    fn with_protected_machine() -> Self {
        let mut cluster = Self::with_owners();
        cluster.transfer(OWNER, MACHINE, Target::Running, Some("db")).unwrap();
        cluster.protect(OWNER, STANDBY, cluster.epoch()).unwrap();
        cluster
    }

    fn epoch(&self) -> Epoch {
        self.state.owned[&machine(MACHINE)].epoch
    }

    fn protect(&mut self, by: u128, standby: u128, epoch: Epoch) -> Result<(), Refusal> {
        let machines = vec![(machine(MACHINE), epoch)];
        self.run(Command::Protect { node: node(by), incarnation: self.incarnation(by), standby: node(standby), machines })
            .map(drop)
    }

    fn unprotect(&mut self, by: u128) {
        self.run(Command::Unprotect { node: node(by), machines: vec![(machine(MACHINE), self.epoch())] }).unwrap();
    }

    fn promote(&mut self, by: u128, epoch: Epoch) -> Result<(), Refusal> {
        let promotion =
            Promotion { machine: machine(MACHINE), epoch, image: key(9), record: "{}".to_owned().into(), volumes: Vec::new() };
        self.run(Command::Promote { node: node(by), incarnation: self.incarnation(by), promotions: vec![promotion] }).map(drop)
    }
}

#[test]
fn only_the_standby_takes_a_machine_and_only_from_an_owner_that_has_lost_it() {
    type Loss = fn(&mut Cluster);
    let losses: [Loss; 3] = [
        |cluster| cluster.declare_lost(OWNER),
        |cluster| _ = cluster.run(Command::Revoke { node: node(OWNER) }).unwrap(),
        |cluster| {
            cluster.restart(OWNER);
            cluster.transfer(OWNER, MACHINE, Target::Ended(Cause::Restart), Some("db")).unwrap();
        },
    ];

    for lose in losses {
        let mut cluster = Cluster::with_protected_machine();
        cluster.promote(STANDBY, cluster.epoch()).unwrap_err();

        lose(&mut cluster);
        assert_eq!(cluster.named("db"), Some(MACHINE), "the machine keeps its name");
        cluster.promote(OTHER, cluster.epoch()).unwrap_err();
        cluster.transfer(OTHER, MACHINE, Target::Starting, None).unwrap_err();

        let epoch = cluster.epoch();
        cluster.promote(STANDBY, epoch).unwrap();
        assert_eq!(cluster.state.paused[&machine(MACHINE)].copies, [node(STANDBY)]);
        cluster.promote(STANDBY, epoch).unwrap_err();
    }
}

#[test]
fn owner_that_returns_first_keeps_its_machine() {
    let mut cluster = Cluster::with_protected_machine();
    cluster.declare_lost(OWNER);
    let epoch = cluster.epoch();

    cluster.restart(OWNER);
    cluster.promote(STANDBY, epoch).unwrap_err();
    assert_eq!(cluster.owner(MACHINE), Some(OWNER));
}

#[test]
fn late_request_gives_a_machine_no_standby() {
    let mut cluster = Cluster::with_protected_machine();
    let epoch = cluster.epoch();
    cluster.protect(OTHER, OTHER, epoch).unwrap_err();

    cluster.unprotect(OTHER);
    assert_eq!(cluster.state.standby_of(machine(MACHINE)), Some(node(STANDBY)), "another node has no say");

    cluster.unprotect(OWNER);
    cluster.protect(OWNER, OTHER, epoch).unwrap_err();
    assert_eq!(cluster.state.standby_of(machine(MACHINE)), None);
}

#[test]
fn machine_without_a_save_is_lost_and_an_ended_one_has_no_standby() {
    let mut orphaned = Cluster::with_protected_machine();
    orphaned.declare_lost(OWNER);
    orphaned.unprotect(STANDBY);
    let place = orphaned.state.owned[&machine(MACHINE)].place;
    assert!(matches!(place, Place::Ended(end) if end.cause == Cause::Silence && end.certain_since.is_none()), "{place:?}");

    let mut killed = Cluster::with_protected_machine();
    killed.transfer(OWNER, MACHINE, Target::Ended(Cause::Exit), None).unwrap();
    killed.declare_lost(OWNER);
    killed.promote(STANDBY, killed.epoch()).unwrap_err();
    assert!(killed.state.protections.is_empty());
}
