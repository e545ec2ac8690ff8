//! The owners and the names of machines.

use std::collections::BTreeSet;
use std::time::Duration;

use control::State;
use control::command::{Command, Refusal};
use control::state::format::{LOG_FORMAT, NEWEST};
use control::state::{Cause, HandoverStage, HistoryStep, NAME_LABEL, PauseStep, Place, RecordChange, Target, Transfer};
use types::{Digest, MachineId, Name, Tenant};
use uuid::Uuid;

use crate::{Cluster, key, node, node_facts};

pub(crate) fn machine(number: u128) -> MachineId {
    MachineId::from_uuid(Uuid::from_u128(number))
}

fn name(text: &str) -> Name {
    Name::parse(text).unwrap()
}

fn record_named(name: &str) -> PauseStep {
    let record = format!(r#"{{"terms":{{"labels":{{"{NAME_LABEL}":"{name}"}}}}}}"#);
    PauseStep::Add { copies: vec![node(1)], record: record.into() }
}

impl Cluster {
    pub(crate) fn with_owners() -> Self {
        let mut cluster = Self::new(3, 10);
        (1..=3).for_each(|number| cluster.restart(number));
        cluster
    }

    pub(crate) fn incarnation(&self, number: u128) -> u64 {
        self.state.nodes.get(&node(number)).map_or(0, |node| node.incarnation)
    }

    /// Starts a node of the newest format.
    pub(crate) fn restart(&mut self, number: u128) {
        let mut facts = node_facts(number, 10);
        facts.labels.insert(LOG_FORMAT.to_owned(), NEWEST.to_string());
        let incarnation = self.incarnation(number) + 1;
        self.run(Command::Register { node: node(number), incarnation, facts, images: Vec::new() }).unwrap();
    }

    pub(crate) fn declare_lost(&mut self, number: u128) {
        let incarnation = self.incarnation(number);
        self.run(Command::Suspect { node: node(number), incarnation }).unwrap();
        self.run(Command::GiveUp { node: node(number), incarnation }).unwrap();
    }

    /// Returns the command of a node that has read the present state.
    fn transfer_of(&self, by: u128, number: u128, to: Target, named: Option<&str>) -> Command {
        let from = self.state.owned.get(&machine(number)).map(|listed| listed.epoch);
        let transfer = Transfer {
            machine: machine(number),
            from,
            to,
            tenant: Tenant::default(),
            name: named.map(name),
            networks: BTreeSet::new(),
            description: None,
        };
        Command::Transfer { node: node(by), incarnation: self.incarnation(by), transfers: vec![transfer] }
    }

    pub(crate) fn transfer(&mut self, by: u128, number: u128, to: Target, named: Option<&str>) -> Result<(), Refusal> {
        self.run(self.transfer_of(by, number, to, named)).map(drop)
    }

    fn join(&mut self, by: u128, number: u128) -> Result<(), Refusal> {
        let mut command = self.transfer_of(by, number, Target::Starting, None);
        let Command::Transfer { transfers, .. } = &mut command else { unreachable!() };
        transfers[0].networks.insert("shop".to_owned());
        self.run(command).map(drop)
    }

    fn pause_step(&mut self, by: u128, number: u128, step: PauseStep) -> Result<(), Refusal> {
        self.run(Command::Pause { machine: machine(number), image: key(9), node: node(by), step }).map(drop)
    }

    fn handover_step(&mut self, by: u128, step: HistoryStep) -> Result<(), Refusal> {
        self.run(Command::History { node: node(by), step }).map(drop)
    }

    pub(crate) fn owner(&self, number: u128) -> Option<u128> {
        Some(self.state.owned.get(&machine(number))?.place.owner()?.as_uuid().as_u128())
    }

    pub(crate) fn named(&self, text: &str) -> Option<u128> {
        Some(self.state.owned.named(&Tenant::default(), &name(text))?.as_uuid().as_u128())
    }
}

#[test]
fn name_is_free_once_its_machine_has_ended_or_is_lost() {
    let taken = |by| Err(Refusal::MachineNameTaken { name: name("db"), machine: machine(by) });
    let mut cluster = Cluster::with_owners();
    cluster.transfer(1, 7, Target::Running, Some("db")).unwrap();
    assert_eq!(cluster.transfer(2, 8, Target::Running, Some("db")), taken(7));

    cluster.transfer(1, 7, Target::Ended(Cause::Exit), Some("db")).unwrap();
    cluster.transfer(2, 8, Target::Running, Some("db")).unwrap();
    assert_eq!(cluster.transfer(1, 7, Target::Starting, Some("db")), taken(8));

    cluster.pass(Duration::from_secs(1));
    cluster.declare_lost(2);
    assert_eq!(cluster.state.owned.last_ended(&Tenant::default(), &name("db")), Some(machine(8)));
    cluster.transfer(3, 9, Target::Running, Some("db")).unwrap();

    cluster.restart(2);
    assert_eq!(cluster.transfer(2, 8, Target::Running, Some("db")), taken(9));
    cluster.pause_step(2, 8, record_named("db")).unwrap();
    assert_eq!((cluster.named("db"), &cluster.state.owned[&machine(8)].name), (Some(9), &None));
}

#[test]
fn machine_passes_to_another_node_only_once_its_end_is_certain() {
    type Ending = fn(&mut Cluster);
    let endings: [Ending; 3] = [
        |cluster| {
            cluster.restart(1);
            assert_eq!(cluster.transfer(2, 7, Target::Starting, None), Err(Refusal::OwnedElsewhere(machine(7))));
            cluster.transfer(1, 7, Target::Ended(Cause::Restart), None).unwrap();
        },
        |cluster| _ = cluster.run(Command::Remove { node: node(1) }).unwrap(),
        |cluster| _ = cluster.run(Command::Revoke { node: node(1) }).unwrap(),
    ];

    for end in endings {
        let mut cluster = Cluster::with_owners();
        cluster.transfer(1, 7, Target::Running, None).unwrap();
        assert_eq!(cluster.transfer(2, 7, Target::Starting, None), Err(Refusal::OwnedElsewhere(machine(7))));

        cluster.declare_lost(1);
        cluster.wait(Duration::from_hours(30 * 24));
        assert_eq!(cluster.transfer(2, 7, Target::Starting, None), Err(Refusal::OwnedElsewhere(machine(7))));
        assert_eq!(cluster.pause_step(2, 7, record_named("a")), Err(Refusal::OwnedElsewhere(machine(7))));

        end(&mut cluster);
        cluster.transfer(2, 7, Target::Starting, None).unwrap();
        assert_eq!(cluster.transfer(3, 7, Target::Starting, None), Err(Refusal::OwnedElsewhere(machine(7))));
    }
}

#[test]
fn late_report_is_refused() {
    let mut cluster = Cluster::with_owners();
    cluster.transfer(1, 7, Target::Running, None).unwrap();

    let before_rollback = cluster.transfer_of(1, 7, Target::Ended(Cause::Exit), None);
    cluster.transfer(1, 7, Target::Starting, None).unwrap();
    assert_eq!(cluster.run(before_rollback), Err(Refusal::OwnerChanged(machine(7))));

    let before_restart = cluster.transfer_of(1, 7, Target::Running, None);
    cluster.restart(1);
    assert!(matches!(cluster.run(before_restart), Err(Refusal::OldStart { .. })));
}

#[test]
fn owner_and_name_follow_a_pause_and_a_move() {
    let mut cluster = Cluster::with_owners();
    cluster.transfer(1, 7, Target::Running, Some("db")).unwrap();
    cluster.pause_step(1, 7, record_named("db")).unwrap();
    cluster.pause_step(1, 7, PauseStep::GiveBack).unwrap();
    assert_eq!((cluster.owner(7), cluster.named("db")), (None, Some(7)));
    assert_eq!(cluster.transfer(1, 7, Target::Starting, None), Err(Refusal::OwnedElsewhere(machine(7))));

    cluster.pause_step(2, 7, PauseStep::Take).unwrap();
    cluster.pause_step(2, 7, PauseStep::Resumed).unwrap();
    assert_eq!((cluster.owner(7), cluster.named("db")), (Some(2), Some(7)));

    let [first, second] = [1, 2].map(Uuid::from_u128);
    for id in [first, second] {
        cluster.handover_step(2, HistoryStep::Offer { id, machine: machine(7), to: node(3) }).unwrap();
    }
    cluster.handover_step(3, HistoryStep::Advance(first, HandoverStage::Taken)).unwrap();
    assert_eq!((cluster.owner(7), cluster.named("db")), (Some(3), Some(7)));
    cluster.handover_step(3, HistoryStep::Advance(first, HandoverStage::Cancelled)).unwrap();
    assert_eq!((cluster.owner(7), cluster.named("db")), (Some(2), Some(7)));

    // An offer is worthless once the machine has ended.
    cluster.transfer(2, 7, Target::Ended(Cause::Exit), Some("db")).unwrap();
    assert_eq!(cluster.handover_step(3, HistoryStep::Advance(second, HandoverStage::Taken)), Err(Refusal::HandoverDecided));
}

#[test]
fn machines_that_an_older_version_has_paused_get_their_names() {
    let mut replayed = Cluster::new(3, 10);
    for (number, name) in [(6, "db"), (7, "db"), (8, "web")] {
        replayed.pause_step(1, number, record_named(name)).unwrap();
    }
    assert!(replayed.state.owned.is_empty());

    replayed.restart(1);
    assert_eq!((replayed.named("db"), replayed.named("web")), (Some(7), Some(8)));
    assert_eq!(replayed.state.owned[&machine(6)].place, Place::Paused);

    let decoded: State = postcard::from_bytes(&postcard::to_vec(&replayed.state).unwrap()).unwrap();
    assert_eq!(decoded.owned.named(&Tenant::default(), &name("web")), Some(machine(8)));
}

#[test]
fn members_of_a_network_start_resume_and_move_to_one_node() {
    let on = |home, member| {
        Err(Refusal::NetworkElsewhere { network: "shop".to_owned(), machine: machine(member), node: node(home) })
    };
    let mut cluster = Cluster::with_owners();
    for number in 6..=8 {
        cluster.join(1, number).unwrap();
    }
    assert_eq!(cluster.join(2, 9), on(1, 6));

    let record = r#"{"terms":{"networks":[{"name":"shop"}]}}"#.to_owned().into();
    cluster.pause_step(1, 8, PauseStep::Add { copies: vec![node(1)], record }).unwrap();
    cluster.pause_step(1, 8, PauseStep::GiveBack).unwrap();
    assert_eq!(cluster.pause_step(2, 8, PauseStep::Take), on(1, 6));

    let ids = [6, 7].map(Uuid::from_u128);
    for id in ids {
        cluster.handover_step(1, HistoryStep::Offer { id, machine: MachineId::from_uuid(id), to: node(2) }).unwrap();
    }
    let advance = |stage| Command::MoveGroup { node: node(2), steps: ids.map(|id| HistoryStep::Advance(id, stage)).to_vec() };
    assert_eq!(cluster.handover_step(2, HistoryStep::Advance(ids[0], HandoverStage::Taken)), on(1, 7));
    cluster.run(advance(HandoverStage::Taken)).unwrap();
    for by in 1..=2 {
        assert_eq!(cluster.join(by, 9), Err(Refusal::NetworkInMove("shop".to_owned())));
    }

    cluster.run(advance(HandoverStage::Started)).unwrap();
    assert_eq!(cluster.join(1, 9), on(2, 6));

    // A resume chooses the node from its first step on.
    cluster.declare_lost(2);
    cluster.pause_step(3, 8, PauseStep::Take).unwrap();
    assert_eq!(cluster.join(1, 9), on(3, 8));
}

#[test]
fn network_with_members_is_not_removed() {
    let change =
        |old, new| Command::Records(Tenant::default(), vec![RecordChange { key: "farfork.network/shop".to_owned(), old, new }]);
    let removal = change(Some(Digest::of(b"{}")), None);
    let mut cluster = Cluster::with_owners();
    cluster.run(change(None, Some("{}".to_owned().into()))).unwrap();

    cluster.join(1, 7).unwrap();
    assert_eq!(cluster.run(removal.clone()), Err(Refusal::NetworkInUse("shop".to_owned())));
    cluster.transfer(1, 7, Target::Ended(Cause::Exit), None).unwrap();
    cluster.run(removal).unwrap();
}

#[test]
fn ended_machines_are_listed_for_a_week() {
    let mut cluster = Cluster::with_owners();
    cluster.transfer(1, 7, Target::Ended(Cause::Exit), None).unwrap();
    cluster.transfer(1, 8, Target::Running, None).unwrap();

    cluster.wait(Duration::from_hours(7 * 24 - 1));
    assert_eq!(cluster.state.owned.len(), 2);
    cluster.wait(Duration::from_hours(1));
    assert_eq!(Vec::from_iter(cluster.state.owned.keys().copied()), [machine(8)]);
}

#[test]
fn random_steps_never_give_a_machine_to_a_second_node() {
    for seed in 0..40 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut cluster = Cluster::with_owners();
        let mut delayed: Vec<Command> = Vec::new();

        for _ in 0..200 {
            let by = random.u128(1..=3);
            let number = random.u128(7..=9);
            let named = random.choice([None, Some("a"), Some("b")]).unwrap();
            let targets = [Target::Starting, Target::Running, Target::Ended(Cause::Exit), Target::Forgotten];
            let before = [7, 8, 9].map(|number| cluster.owner(number));

            let mut sender = by;
            match random.u8(..10) {
                0 => cluster.restart(by),
                1 if cluster.state.nodes[&node(by)].is_open() => cluster.declare_lost(by),
                2 => _ = cluster.pause_step(by, number, record_named(named.unwrap_or("c"))),
                3 => _ = cluster.pause_step(by, number, random.choice([PauseStep::Resumed, PauseStep::Remove]).unwrap()),
                4 | 5 if !delayed.is_empty() => {
                    let command = delayed.swap_remove(random.usize(..delayed.len()));
                    let Command::Transfer { node, .. } = command else { unreachable!() };
                    sender = node.as_uuid().as_u128();
                    _ = cluster.run(command);
                }
                6 => delayed.push(cluster.transfer_of(by, number, random.choice(targets).unwrap(), named)),
                _ => _ = cluster.transfer(by, number, random.choice(targets).unwrap(), named),
            }

            control::validate::validate(&cluster.state).unwrap();
            for (number, owner) in (7..).zip(before) {
                assert!(owner.is_none_or(|owner| owner == sender || cluster.owner(number) == Some(owner)), "seed {seed}");
            }
        }
    }
}
