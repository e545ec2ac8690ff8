//! Checkpoints, claims and handovers.

use std::sync::Arc;
use std::time::Duration;

use control::catalog::names;
use control::command::{Command, CommandResponse, NewCheckpoint, Refusal};
use control::state::HandoverStage::{Cancelled, Settled, Started, Taken};
use control::state::{Checkpoint, ClaimKey, HandoverStage, Histories, HistoryStep};
use types::{MachineId, Tenant};
use uuid::Uuid;

use super::{Cluster, image_facts, key, node};

const DAY: Duration = Duration::from_secs(24 * 3600);
const MOVE: Uuid = Uuid::from_u128(9);

fn machine(number: u128) -> MachineId {
    MachineId::from_uuid(Uuid::from_u128(number))
}

fn step(cluster: &mut Cluster, by: u128, step: HistoryStep) -> Result<CommandResponse, Refusal> {
    cluster.run(Command::History { node: node(by), step })
}

fn offered() -> Cluster {
    let mut cluster = Cluster::new(3, 10);
    step(&mut cluster, 1, HistoryStep::Offer { id: MOVE, machine: machine(1), to: node(2) }).unwrap();
    cluster
}

fn advance(cluster: &mut Cluster, by: u128, stage: HandoverStage) -> bool {
    step(cluster, by, HistoryStep::Advance(MOVE, stage)).is_ok()
}

fn checkpoint(cluster: &mut Cluster, id: u128, tenant: &str, of: u128) {
    let (tenant, history) = (tenant.parse().unwrap(), "its history".to_owned().into());
    step(cluster, 1, HistoryStep::AddCheckpoint { id: Uuid::from_u128(id), tenant, machine: Some(machine(of)), history })
        .unwrap();
}

#[test]
fn a_checkpoint_is_recorded_with_its_image_or_not_at_all() {
    let mut cluster = Cluster::new(2, 10);
    let tenant = key(2).tenant;
    checkpoint(&mut cluster, 1, tenant.as_str(), 1);

    let [old, id] = [1, 2].map(Uuid::from_u128);
    let command = |incarnation| {
        let checkpoint = NewCheckpoint { id, machine: machine(1), history: String::new().into(), dropped: vec![old] };
        Command::Checkpoint { node: node(1), incarnation, key: key(2), facts: image_facts(), checkpoint }
    };
    let recorded = |cluster: &Cluster| {
        let name = (tenant.clone(), names::checkpoint(&tenant, id).name);
        let checkpoints = Vec::from_iter(cluster.state.histories.checkpoints.keys().copied());
        (cluster.state.images.contains_key(&key(2)), cluster.state.templates.get(&name).copied(), checkpoints)
    };

    let incarnation = cluster.state.nodes[&node(1)].incarnation;
    cluster.run(command(incarnation + 1)).unwrap_err();
    assert_eq!(recorded(&cluster), (false, None, vec![old]));

    cluster.run(command(incarnation)).unwrap();
    assert_eq!(recorded(&cluster), (true, Some(key(2).digest), vec![id]));
    assert!(!command(incarnation).may_be_proposed_by(node(2), true));
}

#[test]
fn either_the_source_cancels_or_the_destination_takes() {
    let mut cancelled = offered();
    assert!(
        !advance(&mut cancelled, 3, Cancelled) && !advance(&mut cancelled, 3, Taken) && !advance(&mut cancelled, 2, Started)
    );
    assert!(advance(&mut cancelled, 1, Cancelled) && !advance(&mut cancelled, 2, Taken));
    assert_eq!(cancelled.state.may_source_resume(MOVE), Some(true));
    assert!(!advance(&mut cancelled, 2, Settled) && advance(&mut cancelled, 1, Settled) && !advance(&mut cancelled, 2, Taken));

    let mut taken = offered();
    assert!(advance(&mut taken, 2, Taken) && !advance(&mut taken, 1, Cancelled));
    assert_eq!((taken.state.may_source_resume(MOVE), taken.state.moves_from(node(1))), (None, 1));
    assert!(advance(&mut taken, 2, Started) && !advance(&mut taken, 2, Cancelled) && !advance(&mut taken, 2, Taken));
    assert!(advance(&mut taken, 2, Settled));
    assert_eq!((taken.state.may_source_resume(MOVE), taken.state.moves_from(node(1))), (Some(false), 0));
}

#[test]
fn a_restart_of_the_destination_or_the_expiry_of_the_entry_never_gives_two_machines() {
    let mut early = offered();
    early.register(2, 2, 10, &[]).unwrap();
    assert!(!advance(&mut early, 2, Taken) && advance(&mut early, 1, Cancelled));
    early.wait(DAY);
    assert!(!advance(&mut early, 2, Taken) && early.state.histories == Histories::default());

    let mut late = offered();
    assert!(advance(&mut late, 2, Taken));
    late.register(2, 2, 10, &[]).unwrap();
    assert_eq!((late.state.may_source_resume(MOVE), late.state.moves_from(node(1))), (Some(false), 0));
}

#[test]
fn the_first_claim_and_its_first_result_stand() {
    let mut cluster = Cluster::new(2, 10);
    let key = |root: u128| ClaimKey { tenant: Tenant::default(), root: machine(root), key: "mail".to_owned() };
    for (root, by) in [(1, 1), (1, 2), (3, 3)] {
        step(&mut cluster, 1, HistoryStep::Claim { key: key(root), request: Uuid::from_u128(by), machine: machine(by) })
            .unwrap();
    }
    assert!(cluster.state.histories.claims.values().map(|claim| claim.machine).eq([machine(1), machine(3)]));
    let mut resolve = |by: u128, result: &str| {
        step(
            &mut cluster,
            2,
            HistoryStep::Resolve { key: key(1), request: Uuid::from_u128(by), result: result.to_owned().into() },
        )
    };
    assert_eq!(resolve(2, "lost"), Err(Refusal::NotClaimed));
    assert_eq!(
        [resolve(1, "sent"), resolve(1, "sent"), resolve(1, "other")],
        [Ok(CommandResponse::Done), Ok(CommandResponse::Done), Err(Refusal::OtherResult)]
    );
    cluster.wait(DAY * 29);
    assert_eq!(cluster.state.histories.claims.len(), 2);
    cluster.wait(DAY);
    assert!(cluster.state.histories.claims.is_empty());
    let mut claim = |root: u128, number: u32| {
        let key = ClaimKey { key: number.to_string(), ..key(root) };
        step(&mut cluster, 1, HistoryStep::Claim { key, request: Uuid::nil(), machine: machine(root) })
    };
    assert_eq!((0..2000).position(|number| claim(1, number).is_err()), Some(1000));
    claim(2, 0).unwrap();
}

#[test]
fn checkpoints_are_bounded_for_each_machine_and_tenant_and_in_time() {
    let mut cluster = Cluster::new(1, 10);
    checkpoint(&mut cluster, 0, "other", 0);
    (1..=40).for_each(|id| checkpoint(&mut cluster, id, "default", 1));
    assert!(cluster.state.histories.checkpoints.keys().map(Uuid::as_u128).eq([0].into_iter().chain(9..=40)));
    cluster.wait(DAY);
    (100..4200).for_each(|id| checkpoint(&mut cluster, id, "default", id / 20));
    assert!(cluster.state.histories.checkpoints.keys().map(Uuid::as_u128).eq([0].into_iter().chain(104..4200)));
    cluster.wait(DAY * 6);
    assert_eq!(cluster.state.histories.checkpoints.len(), 4096);
}

#[test]
fn merge_states_are_dropped_before_other_checkpoints() {
    let tenant = Tenant::default();
    // The oldest entries are checkpoints and states at branches; the rest are states of merges.
    let histories = |others: u128, total: u128| {
        let entry = |id: u128| {
            let is_branch = id == 0;
            let history = if is_branch || id >= others { "" } else { "its history" };
            let checkpoint = Checkpoint {
                tenant: tenant.clone(),
                machine: (!is_branch).then_some(machine(id)),
                history: history.to_owned().into(),
                at: control::Tick::default(),
            };
            (Uuid::from_u128(id), Arc::new(checkpoint))
        };
        Histories { checkpoints: Arc::new((0..total).map(entry).collect()), ..Histories::default() }
    };
    assert!(histories(10, 3839).merge_states_to_drop(&tenant).is_empty());
    let full = histories(10, 3841);
    assert_eq!(full.merge_states_to_drop(&tenant), [10, 11].map(Uuid::from_u128));
    assert!(full.has_room_for_merge_state(&tenant));
    assert!(full.merge_states_to_drop(&"other".parse().unwrap()).is_empty());
    let crowded = histories(3840, 3841);
    assert_eq!(crowded.merge_states_to_drop(&tenant), [Uuid::from_u128(3840)]);
    assert!(!crowded.has_room_for_merge_state(&tenant));
}
