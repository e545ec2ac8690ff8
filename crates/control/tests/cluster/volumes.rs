//! Volumes: their lock, their versions and their copies.

use control::State;
use control::catalog::plan::awaited_copies;
use control::command::{Command, CommandResponse, Refusal};
use control::state::VolumeStep::{self, Copied, Uses};
use control::state::format::NEWEST;
use control::state::node::STORE_FREE;
use control::state::{HandoverStage, HistoryStep, PauseStep, Role, Volume};
use types::{Digest, DiskSize, FullName, MachineId, Name, Tenant};
use uuid::Uuid;

use super::{Cluster, node};

fn name() -> Name {
    Name::parse("data").unwrap()
}

fn version(number: u8) -> Digest {
    Digest::of(&[number])
}

fn machine(number: u128) -> MachineId {
    MachineId::from_uuid(Uuid::from_u128(number))
}

fn lock(by: u128, number: u8) -> VolumeStep {
    VolumeStep::Lock { name: name(), machine: machine(by), digest: version(number) }
}

fn commit(by: u128, number: u8) -> VolumeStep {
    VolumeStep::Commit { name: name(), machine: machine(by), digest: version(number), data_bytes: 1 }
}

fn unlock(by: u128) -> VolumeStep {
    VolumeStep::Unlock { name: name(), machine: machine(by) }
}

fn remove() -> VolumeStep {
    VolumeStep::Remove { name: name(), id: Uuid::from_u128(9) }
}

fn step(cluster: &mut Cluster, by: u128, step: VolumeStep) -> Result<CommandResponse, Refusal> {
    cluster.run(Command::Volume { tenant: Tenant::default(), node: node(by), step })
}

fn volume(cluster: &Cluster) -> &Volume {
    &cluster.state.volumes.named[&(Tenant::default(), name())]
}

fn versions(cluster: &Cluster) -> Vec<u8> {
    (0..10).filter(|number| cluster.state.volumes.version(&Tenant::default(), version(*number)).is_some()).collect()
}

/// Returns a cluster of four in which nodes 2 and 3 have version 1.
fn with_volume() -> Cluster {
    let (mut cluster, size) = (Cluster::new(4, 10), DiskSize::from_bytes(1 << 30).unwrap());
    let token = "its token".to_owned().into();
    let create = VolumeStep::Create { name: name(), id: Uuid::from_u128(9), size, digest: version(1), data_bytes: 1, token };
    step(&mut cluster, 2, create.clone()).unwrap();
    assert_eq!(step(&mut cluster, 3, create), Err(Refusal::VolumeExists(name())));
    step(&mut cluster, 3, Copied(version(1))).unwrap();
    cluster
}

fn versions_to_copy(cluster: &Cluster, number: u128) -> usize {
    cluster.state.volumes.versions.keys().filter(|key| cluster.copiers_of(key).contains(&node(number))).count()
}

#[test]
fn lock_is_exclusive_and_outlasts_its_node_being_lost() {
    let mut cluster = with_volume();
    assert_eq!(step(&mut cluster, 1, lock(7, 1)), Err(Refusal::VolumeChanged), "node 1 has no copy");
    step(&mut cluster, 2, lock(7, 1)).unwrap();
    cluster.lose(2);
    for refused in [lock(8, 1), remove()] {
        assert_eq!(
            step(&mut cluster, 3, refused),
            Err(Refusal::VolumeLocked { name: name(), machine: machine(7), node: node(2) })
        );
    }
    for (by, refused) in [(3, commit(7, 2)), (3, unlock(7)), (2, commit(8, 2)), (2, unlock(8))] {
        assert_eq!(step(&mut cluster, by, refused), Err(Refusal::VolumeChanged));
    }
    assert_eq!(cluster.run(Command::Remove { node: node(2) }), Err(Refusal::HasVolume { node: node(2), name: Some(name()) }));
    cluster.register(2, 2, 10, &[]).unwrap();
    step(&mut cluster, 2, commit(7, 2)).unwrap();
    step(&mut cluster, 2, unlock(7)).unwrap();
    assert_eq!(step(&mut cluster, 2, commit(7, 3)), Err(Refusal::VolumeChanged), "a late commit");
    assert_eq!(step(&mut cluster, 3, lock(8, 1)), Err(Refusal::VolumeChanged), "node 3 would lose the last writer's changes");
}

#[test]
fn versions_stay_while_they_are_used_or_are_the_last_with_two_copies() {
    let mut cluster = with_volume();
    step(&mut cluster, 4, Uses(version(1), true)).unwrap();
    for next in [lock(7, 1), commit(7, 2)] {
        step(&mut cluster, 2, next).unwrap();
    }
    let copiers = |cluster: &Cluster| Vec::from_iter((1..=4).filter(|id| versions_to_copy(cluster, *id) > 0));
    assert_eq!(copiers(&cluster), [3], "it has the previous version");
    step(&mut cluster, 3, Copied(version(2))).unwrap();
    assert_eq!(copiers(&cluster), [0; 0]);
    for next in [commit(7, 3), commit(7, 4), unlock(7)] {
        step(&mut cluster, 2, next).unwrap();
    }
    assert_eq!(versions(&cluster), [1, 2, 3, 4]);
    step(&mut cluster, 1, remove()).unwrap();
    assert_eq!(versions(&cluster), [1]);
    cluster.run(Command::Drain { node: node(3), is_draining: true }).unwrap();
    assert_eq!(copiers(&cluster).len(), 1);
    step(&mut cluster, 4, Uses(version(1), false)).unwrap();
    assert_eq!(cluster.state.volumes, Default::default());
}

#[test]
fn a_revoked_writer_loses_its_changes_and_a_repaired_one_keeps_them() {
    let mut cluster = with_volume();
    for next in [lock(7, 1), commit(7, 2)] {
        step(&mut cluster, 2, next).unwrap();
    }
    cluster.run(Command::SetRole { node: node(1), role: Role::Voter }).unwrap();
    cluster.run(Command::Replace { old: node(2), new: node(12), proven: version(0) }).unwrap();
    assert_eq!((volume(&cluster).digest, volume(&cluster).writer.unwrap().node), (version(2), node(12)));
    cluster.run(Command::Revoke { node: node(12) }).unwrap();
    assert_eq!((volume(&cluster).digest, volume(&cluster).writer), (version(1), None));
    step(&mut cluster, 3, lock(8, 1)).unwrap();
}

#[test]
fn fallback_follows_a_writer_that_is_faster_than_the_copies() {
    let mut cluster = with_volume();
    for next in [lock(7, 1), commit(7, 2), commit(7, 3), commit(7, 4)] {
        step(&mut cluster, 2, next).unwrap();
    }
    assert_eq!(versions(&cluster), [1, 2, 4]);
    step(&mut cluster, 3, Copied(version(2))).unwrap();
    step(&mut cluster, 2, commit(7, 5)).unwrap();
    assert_eq!(versions(&cluster), [2, 4, 5]);
    assert_eq!(versions_to_copy(&cluster, 3), 2, "one node gets all versions");
    cluster.run(Command::SetRole { node: node(1), role: Role::Voter }).unwrap();
    cluster.run(Command::Revoke { node: node(2) }).unwrap();
    assert_eq!((volume(&cluster).digest, versions(&cluster)), (version(2), vec![2]));
}

#[test]
fn a_full_node_gets_no_copy_even_if_it_has_the_previous_version() {
    let mut cluster = with_volume();
    cluster.state.nodes.get_mut(&node(3)).unwrap().facts.labels.insert(STORE_FREE.to_owned(), "0".to_owned());
    for next in [lock(7, 1), commit(7, 2)] {
        step(&mut cluster, 2, next).unwrap();
    }
    let [first, full, last] = [1, 3, 4].map(|id| versions_to_copy(&cluster, id));
    assert_eq!((full, first + last), (0, 1));
}

#[test]
fn tokens_of_volumes_are_redacted() {
    assert!(!format!("{:?}", with_volume().state).contains("its token"));
}

fn relock(by: u128, number: u8) -> VolumeStep {
    VolumeStep::Relock { name: name(), machine: machine(by), digest: version(number) }
}

#[test]
fn lock_follows_a_move_and_returns_if_that_is_cancelled() {
    let mut cluster = with_volume();
    let id = Uuid::from_u128(1);
    let history = |cluster: &mut Cluster, by, step| cluster.run(Command::History { node: node(by), step }).unwrap();
    step(&mut cluster, 2, lock(7, 1)).unwrap();
    history(&mut cluster, 2, HistoryStep::Offer { id, machine: machine(7), to: node(3) });
    assert!(step(&mut cluster, 3, relock(7, 1)).is_err(), "the source may still run the machine");
    step(&mut cluster, 2, commit(7, 2)).unwrap();
    history(&mut cluster, 3, HistoryStep::Advance(id, HandoverStage::Taken));
    for refused in [relock(7, 1), relock(7, 2), relock(8, 1)] {
        assert!(step(&mut cluster, 3, refused).is_err());
    }
    step(&mut cluster, 3, Copied(version(2))).unwrap();
    step(&mut cluster, 3, relock(7, 2)).unwrap();
    assert!(step(&mut cluster, 2, unlock(7)).is_err());
    history(&mut cluster, 3, HistoryStep::Advance(id, HandoverStage::Cancelled));
    assert!(step(&mut cluster, 3, commit(7, 3)).is_err() && step(&mut cluster, 3, relock(7, 2)).is_err());
    step(&mut cluster, 2, commit(7, 4)).unwrap();
}

#[test]
fn volume_of_a_paused_machine_stays_locked_and_unchanged() {
    let mut cluster = with_volume();
    let pause = |cluster: &mut Cluster, by, step| {
        cluster.run(Command::Pause { machine: machine(7), image: super::key(9), node: node(by), step }).unwrap()
    };
    step(&mut cluster, 2, lock(7, 1)).unwrap();
    pause(&mut cluster, 2, PauseStep::Add { copies: vec![node(2)], record: String::new().into() });
    pause(&mut cluster, 2, PauseStep::GiveBack);
    for refused in [commit(7, 2), unlock(7), lock(8, 1), relock(7, 1)] {
        assert!(step(&mut cluster, 2, refused).is_err());
    }
    pause(&mut cluster, 3, PauseStep::Take);
    step(&mut cluster, 3, relock(7, 1)).unwrap();
    assert!(step(&mut cluster, 3, commit(7, 2)).is_err(), "the resume may still fail");
    // The resume finishes after its claim has lapsed.
    cluster.lose(3);
    cluster.register(3, 2, 10, &[]).unwrap();
    pause(&mut cluster, 3, PauseStep::Remove);
    step(&mut cluster, 3, commit(7, 2)).unwrap();

    pause(&mut cluster, 3, PauseStep::Add { copies: vec![node(3)], record: String::new().into() });
    cluster.lose(3);
    pause(&mut cluster, 1, PauseStep::Remove);
    assert_eq!(volume(&cluster).writer, None, "a kill ends the lock without its node");
}

#[test]
fn lock_of_a_paused_machine_outlasts_its_node_unless_the_writes_are_lost() {
    for (format, is_copied, is_kept) in [(NEWEST, true, true), (NEWEST, false, false), (6, true, false)] {
        let mut cluster = with_volume();
        cluster.upgrade_to(format);
        step(&mut cluster, 2, lock(7, 1)).unwrap();
        step(&mut cluster, 2, commit(7, 2)).unwrap();
        if is_copied {
            step(&mut cluster, 3, Copied(version(2))).unwrap();
        }
        let pause = |node, step| Command::Pause { machine: machine(7), image: super::key(9), node, step };
        cluster.run(pause(node(2), PauseStep::Add { copies: vec![node(2), node(3)], record: String::new().into() })).unwrap();
        cluster.run(pause(node(2), PauseStep::GiveBack)).unwrap();

        cluster.run(Command::Revoke { node: node(2) }).unwrap();
        assert_eq!(volume(&cluster).writer.is_some(), is_kept, "format {format}, copied: {is_copied}");
        cluster.run(pause(node(3), PauseStep::Remove)).unwrap();
        assert_eq!(volume(&cluster).writer, None);
    }
}

#[test]
fn volume_may_return_to_a_checkpoint_until_another_machine_locks_it() {
    let mut cluster = with_volume();
    let full_name = FullName { tenant: Tenant::default(), name: name() };
    let checkpoint = |by| VolumeStep::Checkpoint { name: name(), machine: machine(by), digest: version(2) };
    let may_revert = |cluster: &Cluster, by| cluster.state.volumes.may_revert(&full_name, machine(by), version(2));

    step(&mut cluster, 2, lock(7, 1)).unwrap();
    assert!(step(&mut cluster, 2, checkpoint(7)).is_err(), "the version is unknown");
    step(&mut cluster, 2, VolumeStep::Keep { name: name(), digest: version(2), data_bytes: 1 }).unwrap();
    assert_eq!((volume(&cluster).digest, versions(&cluster)), (version(1), vec![1, 2]));
    assert!(step(&mut cluster, 2, checkpoint(8)).is_err() && !may_revert(&cluster, 7));

    for allowed in [checkpoint(7), commit(7, 3), unlock(7), lock(7, 3), unlock(7)] {
        step(&mut cluster, 2, allowed).unwrap();
        assert!(may_revert(&cluster, 7) && !may_revert(&cluster, 8));
    }
    assert_eq!(postcard::from_bytes::<State>(&postcard::to_vec(&cluster.state).unwrap()).unwrap(), cluster.state);

    step(&mut cluster, 2, lock(8, 3)).unwrap();
    assert!(!may_revert(&cluster, 7));
    step(&mut cluster, 2, Uses(version(2), false)).unwrap();
    assert!(!versions(&cluster).contains(&2));
}

#[test]
fn data_is_copied_only_when_its_last_holder_stops() {
    let mut cluster = with_volume();
    cluster.upgrade();
    let awaited = |cluster: &Cluster| [2, 3].map(|number| awaited_copies(&cluster.state, node(number)).len());
    cluster.stop(2);
    assert_eq!((awaited(&cluster), versions_to_copy(&cluster, 4)), ([0, 0], 0));
    cluster.stop(3);
    assert_eq!((awaited(&cluster), versions_to_copy(&cluster, 4)), ([1, 1], 1));
    step(&mut cluster, 4, Copied(version(1))).unwrap();
    assert_eq!(awaited(&cluster), [0, 0]);
    [1, 4].into_iter().for_each(|number| cluster.stop(number));
    assert_eq!(awaited(&cluster), [0, 0], "no node stays");
}
