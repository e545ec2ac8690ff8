//! The standbys of machines.

use control::command::{Command, Refusal};
use control::state::{Cause, ImageKey, Place, Promotion, Target, VolumeStep};
use types::{DiskSize, Epoch, FullName, Tenant};
use uuid::Uuid;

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

#[test]
fn a_lock_waits_for_the_standby_and_passes_to_it_with_the_saved_version() {
    let name = FullName::parse("home").unwrap();
    let [first, saved, later] = [1, 2, 3].map(|number| key(number).digest);
    let with_writer = || {
        let mut cluster = Cluster::with_protected_machine();
        let name = name.name.clone();
        let size = DiskSize::from_bytes(16 << 20).unwrap();
        let token = String::new().into();
        let steps = [
            (OWNER, VolumeStep::Create { name: name.clone(), id: Uuid::max(), size, digest: first, data_bytes: 0, token }),
            (OWNER, VolumeStep::Lock { name: name.clone(), machine: machine(MACHINE), digest: first }),
            (STANDBY, VolumeStep::Keep { name: name.clone(), digest: saved, data_bytes: 0 }),
            (OWNER, VolumeStep::Commit { name, machine: machine(MACHINE), digest: later, data_bytes: 0 }),
        ];
        for (by, step) in steps {
            cluster.run(Command::Volume { tenant: Tenant::default(), node: node(by), step }).unwrap();
        }
        cluster
    };
    let promote = |cluster: &mut Cluster| {
        let promotion = Promotion {
            machine: machine(MACHINE),
            epoch: cluster.epoch(),
            image: ImageKey { tenant: Tenant::default(), digest: key(9).digest },
            record: "{}".to_owned().into(),
            volumes: vec![(name.name.clone(), saved)],
        };
        let incarnation = cluster.incarnation(STANDBY);
        cluster.run(Command::Promote { node: node(STANDBY), incarnation, promotions: vec![promotion] }).unwrap();
    };
    let volume = |cluster: &Cluster| {
        let volume = cluster.state.volumes.get(&name).unwrap();
        (volume.digest, volume.writer.map(|writer| writer.node))
    };

    // The later version stays until the lost node has settled.
    let mut cluster = with_writer();
    cluster.declare_lost(OWNER);
    promote(&mut cluster);
    assert_eq!(volume(&cluster), (saved, Some(node(STANDBY))));
    assert!(cluster.state.volumes.version(&name.tenant, later).is_some());

    let step = VolumeStep::Settle { volume: Uuid::max(), machine: machine(MACHINE) };
    cluster.run(Command::Volume { tenant: Tenant::default(), node: node(OWNER), step }).unwrap();
    assert!(cluster.state.volumes.displaced.is_empty() && cluster.state.volumes.version(&name.tenant, later).is_none());

    // The lock outlasts a node that has left, but only for the standby.
    for is_promoted in [true, false] {
        let mut cluster = with_writer();
        cluster.run(Command::Revoke { node: node(OWNER) }).unwrap();
        assert_eq!(volume(&cluster).1, Some(node(OWNER)));

        if is_promoted {
            promote(&mut cluster)
        } else {
            cluster.unprotect(STANDBY)
        }
        assert_eq!(volume(&cluster).1, is_promoted.then_some(node(STANDBY)));
        assert!(cluster.state.volumes.displaced.is_empty());
    }
}
