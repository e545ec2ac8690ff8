//! Placement, the leader's duties and node reconciliation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::Timing;
use control::command::Command;
use control::command::Kept;
use control::leader::{Heard, UNNEEDED_TIMEOUT, UNNEEDED_TIMEOUT_DRAINING, tend};
use control::place::{CPU, DEGREE, FETCHES_FIRST, IN_SOFTWARE, Plan, Tier, Verdict, ZONE, plan, wanted};
use control::reconcile::{Action, Observed, Run, Seen, reconcile};
use control::state::node::open_failed_label;
use control::state::{JobSpec, Outcome, Spread, Task};
use types::NodeId;

use super::{Cluster, job, key, node, node_facts, spec};

fn planned(cluster: &mut Cluster, spec: JobSpec) -> Plan {
    let count = u64::from(spec.count);
    let id = cluster.submit(spec);
    let plan = plan(&cluster.state, &wanted(&cluster.state.jobs[&id], count, None));
    cluster.run(Command::Cancel { job: id }).unwrap();
    cluster.run(Command::Forget { job: id }).unwrap();
    plan
}

fn on(plan: &Plan) -> Vec<(NodeId, u64)> {
    let mut on = plan.on.clone();
    on.sort_unstable();
    on
}

#[test]
fn placement_prefers_nodes_with_the_image() {
    let mut cluster = Cluster::new(4, 10);
    assert_eq!(on(&planned(&mut cluster, spec(10))), [(node(1), 10)]);
    let more = planned(&mut cluster, spec(12));
    assert_eq!(more.on[0], (node(1), 10));
    assert_eq!((more.on.len(), more.opens.len(), more.left), (2, 1, 0), "one new node is enough");
    assert!(matches!(more.verdicts[&more.on[1].0], Verdict::Takes { count: 2, because: Tier::Near }));
    // Placement prefers a node that is fetching the image to a node without it, and even more so once the node has the image's
    // working set.
    cluster.open(3, &[1]).unwrap();
    cluster.open(4, &[1]).unwrap();
    cluster.has(4, 30);
    assert_eq!(on(&planned(&mut cluster, spec(25))), [(node(1), 10), (node(3), 5), (node(4), 10)]);
    let all = planned(&mut cluster, spec(50));
    assert_eq!((all.on.len(), all.left), (4, 10));
    assert!(all.on.iter().all(|(id, _)| matches!(all.verdicts[id], Verdict::Takes { .. })));
}

#[test]
fn spread_pack_and_avoid_the_failed_node() {
    let mut cluster = Cluster::new(3, 10);
    for other in [2, 3] {
        cluster.open(other, &[1]).unwrap();
        cluster.has(other, 100);
    }
    assert_eq!(on(&planned(&mut cluster, spec(9))), [(node(1), 3), (node(2), 3), (node(3), 3)]);
    assert_eq!(on(&planned(&mut cluster, JobSpec { spread: Spread::Pack, ..spec(9) })), [(node(1), 9)]);
    cluster.register(4, 1, 3, &[1]).unwrap();
    assert_eq!(
        on(&planned(&mut cluster, JobSpec { spread: Spread::Pack, ..spec(9) })),
        [(node(1), 9)],
        "a node that fits all tasks"
    );
    assert_eq!(
        on(&planned(&mut cluster, JobSpec { spread: Spread::Pack, ..spec(2) })),
        [(node(4), 2)],
        "the fullest node that fits all tasks"
    );
    assert_eq!(planned(&mut cluster, JobSpec { spread: Spread::Pack, ..spec(20) }).on.len(), 2);
    cluster.run(Command::Cordon { node: node(4), is_cordoned: true }).unwrap();
    let id = cluster.submit(spec(3));
    let others = plan(&cluster.state, &wanted(&cluster.state.jobs[&id], 3, Some(node(2))));
    assert!(others.on.iter().all(|(id, _)| *id != node(2)));
    assert_eq!(others.verdicts[&node(2)], Verdict::FailedLast);
    let alone = plan(&cluster.state, &wanted(&cluster.state.jobs[&id], 25, Some(node(2))));
    assert!(alone.on.iter().all(|(id, _)| *id != node(2)), "the node is avoided even if tasks remain unplaced");
}

#[test]
fn every_rejected_node_has_a_verdict() {
    let mut cluster = Cluster::new(6, 10);
    let foreign = super::NodeFacts { profile: super::profile(2), ..node_facts(7, 10) };
    cluster.run(Command::Register { node: node(7), incarnation: 1, facts: foreign, images: vec![] }).unwrap();
    cluster.run(Command::Cordon { node: node(2), is_cordoned: true }).unwrap();
    cluster.run(Command::Suspect { node: node(3), incarnation: 1 }).unwrap();
    let id = cluster.submit(spec(10));
    cluster.place(id, &[(1, 0..10)]);
    cluster.open(5, &[1]).unwrap();
    cluster.has(5, 100);
    cluster.let_go(5).unwrap();
    let labels = BTreeMap::from([("disk".to_owned(), "fast".to_owned())]);
    let labelled = planned(&mut cluster, JobSpec { labels, ..spec(1) });
    assert_eq!(labelled.verdicts[&node(4)], Verdict::Label("disk=fast".into()));
    assert_eq!(labelled.left, 1);
    let plain = planned(&mut cluster, spec(1));
    assert!(matches!(plain.verdicts[&node(1)], Verdict::Full { .. }));
    assert!(
        matches!(plain.verdicts[&node(2)], Verdict::Closed { .. })
            && matches!(plain.verdicts[&node(3)], Verdict::Closed { .. })
    );
    assert_eq!(&plain.verdicts[&node(5)], &Verdict::LetsGo);
    assert!(matches!(&plain.verdicts[&node(7)], Verdict::ForeignCpu(foreign) if foreign.host.model == 2));
    assert!(plain.verdicts.values().all(|verdict| !verdict.to_string().is_empty()));
}

#[test]
fn nodes_that_fetch_first_come_last_and_those_that_failed_get_nothing() {
    let mut cluster = Cluster::new(1, 10);
    let image = spec(1).image.digest;
    for (number, label) in [(2, FETCHES_FIRST.to_owned()), (3, open_failed_label(image)), (4, "plain".to_owned())] {
        let mut facts = node_facts(number, 10);
        facts.labels.insert(label, "the disk is full".to_owned());
        cluster.run(Command::Register { node: node(number), incarnation: 1, facts, images: vec![] }).unwrap();
    }
    assert_eq!(on(&planned(&mut cluster, spec(20))), [(node(1), 10), (node(4), 10)]);
    let all = planned(&mut cluster, spec(40));
    assert_eq!((all.left, &all.verdicts[&node(2)]), (10, &Verdict::Takes { count: 10, because: Tier::FetchesFirst }));
    assert!(all.verdicts[&node(3)].to_string().ends_with(": the disk is full"), "{all:?}");
}

#[test]
fn nodes_with_kvm_come_before_those_that_run_machines_in_software() {
    let mut cluster = Cluster::new(1, 10);
    cluster.run(Command::Cordon { node: node(1), is_cordoned: true }).unwrap();
    for (number, cpu) in [(2, Some(IN_SOFTWARE)), (3, Some("kvm")), (4, None)] {
        let mut facts = node_facts(number, 10);
        facts.labels.extend(cpu.map(|cpu| (CPU.to_owned(), cpu.to_owned())));
        cluster.run(Command::Register { node: node(number), incarnation: 1, facts, images: vec![] }).unwrap();
    }
    // KVM nodes are preferred even though they must fetch the image first.
    cluster.open(2, &[1]).unwrap();
    cluster.has(2, 100);
    let few = planned(&mut cluster, spec(12));
    assert_eq!(few.on.iter().map(|(id, _)| *id).collect::<BTreeSet<_>>(), [node(3), node(4)].into());
    let Verdict::NotNeeded { room: 10, in_software: true, .. } = few.verdicts[&node(2)] else { panic!("{few:?}") };
    assert!(few.verdicts[&node(2)].to_string().contains("software CPU"));
    // The node with the software CPU gets the tasks that do not fit on KVM nodes, and those that request it by label.
    assert_eq!(on(&planned(&mut cluster, spec(25))), [(node(2), 5), (node(3), 10), (node(4), 10)]);
    let asked = |cpu: &str| JobSpec { labels: [(CPU.to_owned(), cpu.to_owned())].into(), ..spec(3) };
    assert_eq!(on(&planned(&mut cluster, asked(IN_SOFTWARE))), [(node(2), 3)]);
    assert_eq!(on(&planned(&mut cluster, asked("kvm"))), [(node(3), 3)]);
}

#[test]
fn image_is_distributed_down_a_tree() {
    let mut cluster = Cluster::new(1, 1);
    for number in 2..=40 {
        let mut facts = node_facts(number, 1);
        facts.labels.insert(ZONE.into(), if number <= 20 { "a" } else { "b" }.into());
        cluster.run(Command::Register { node: node(number), incarnation: 1, facts, images: vec![] }).unwrap();
    }
    let id = cluster.submit(spec(40));
    let heard = Heard::since(cluster.now());
    for command in tend(&cluster.state, &heard, cluster.now()) {
        cluster.run(command).unwrap();
    }
    assert!(cluster.state.jobs[&id].tasks.iter().all(|(_, task)| matches!(task, Task::Placed { .. })));
    let image = &cluster.state.images[&key(1)];
    let mut readers: BTreeMap<NodeId, usize> = BTreeMap::new();
    for first in image.holders.values().filter_map(|holder| holder.sources.first()) {
        *readers.entry(*first).or_default() += 1;
    }
    assert!(readers.values().all(|readers| *readers <= DEGREE), "{readers:?}");
    assert_eq!(readers.values().sum::<usize>(), 39);
    // A request for a missing page may travel the whole way up the tree, so the tree must be shallow.
    let source = |id: &NodeId| image.holders[id].sources.first();
    let hops = |id: &NodeId| std::iter::successors(source(id), |id| source(id)).count();
    let most = image.holders.keys().map(hops).max().unwrap();
    assert!(most <= 8, "{most} hops from the deepest reader to a complete copy");
}

#[test]
fn leader_suspects_then_declares_silent_nodes_lost() {
    for (timing, suspect_after, lost_after) in [(Timing::default(), 5, 15), (timing_of(20), 20, 60), (timing_of(1), 1, 3)] {
        let mut cluster = Cluster::new(2, 10);
        let began = cluster.now();
        let mut heard = Heard::since(began).with(timing);
        let at = |time: Duration| began + time;
        let (suspect_after, lost_after) = (Duration::from_secs(suspect_after), Duration::from_secs(lost_after));
        assert!(tend(&cluster.state, &heard, at(suspect_after - Duration::from_millis(1))).is_empty());
        heard.hear(node(1), at(suspect_after));
        let suspects = tend(&cluster.state, &heard, at(suspect_after));
        assert_eq!(suspects, [Command::Suspect { node: node(2), incarnation: 1 }]);
        suspects.into_iter().for_each(|command| drop(cluster.run(command).unwrap()));
        heard.hear(node(1), at(lost_after));
        assert!(tend(&cluster.state, &heard, at(lost_after - Duration::from_millis(1))).is_empty());
        let lost = tend(&cluster.state, &heard, at(lost_after));
        assert_eq!(lost, [Command::GiveUp { node: node(2), incarnation: 1 }]);
        // A new leader restarts the heartbeat timeouts of all nodes.
        assert!(tend(&cluster.state, &Heard::since(at(lost_after)).with(timing), at(lost_after)).is_empty());
        heard.hear(node(2), at(lost_after));
        assert_eq!(tend(&cluster.state, &heard, at(lost_after)), [Command::Heard { node: node(2), incarnation: 1 }]);
    }
}

fn timing_of(seconds: u64) -> Timing {
    Timing::suspecting_after(Duration::from_secs(seconds)).unwrap()
}

#[test]
fn leader_moves_images_off_draining_nodes_and_releases_unneeded_ones() {
    let mut cluster = Cluster::new(2, 10);
    cluster.run(Command::Drain { node: node(1), is_draining: true }).unwrap();
    let tend_at =
        |cluster: &Cluster, after: Duration| tend(&cluster.state, &Heard::since(cluster.now() + after), cluster.now() + after);
    let saves = tend_at(&cluster, Duration::ZERO);
    assert_eq!(saves, [Command::Open { key: key(1), node: node(2), sources: vec![node(1)] }]);
    saves.into_iter().for_each(|command| drop(cluster.run(command).unwrap()));
    assert!(tend_at(&cluster, Duration::ZERO).is_empty(), "the copy is in progress");
    cluster.has(2, 100);
    let goes = tend_at(&cluster, Duration::ZERO);
    assert_eq!(goes, [Command::LetGo { key: key(1), node: node(1) }]);
    goes.into_iter().for_each(|command| drop(cluster.run(command).unwrap()));
    let (tenant, name) = cluster.state.templates.keys().next().unwrap().clone();
    cluster.run(Command::RemoveTemplate { tenant, name }).unwrap();
    assert!(tend_at(&cluster, UNNEEDED_TIMEOUT - Duration::from_millis(1)).iter().all(|command| *command == Command::Note));
    assert_eq!(tend_at(&cluster, UNNEEDED_TIMEOUT), [Command::LetGo { key: key(1), node: node(2) }]);
}

#[test]
fn draining_node_keeps_an_image_that_is_about_to_get_its_name() {
    let mut cluster = Cluster::new(2, 10);
    let (tenant, name) = cluster.state.templates.keys().next().unwrap().clone();
    cluster.run(Command::RemoveTemplate { tenant, name }).unwrap();
    cluster.run(Command::Drain { node: node(1), is_draining: true }).unwrap();
    let tend_at = |after: Duration| tend(&cluster.state, &Heard::since(cluster.now() + after), cluster.now() + after);
    assert_eq!(tend_at(Duration::from_secs(1)), []);
    assert_eq!(tend_at(UNNEEDED_TIMEOUT_DRAINING), [Command::LetGo { key: key(1), node: node(1) }]);
}

#[test]
fn reader_gets_new_sources_when_its_source_is_lost() {
    let mut cluster = Cluster::new(3, 10);
    cluster.open(2, &[1]).unwrap();
    cluster.has(2, 100);
    cluster.open(3, &[2]).unwrap();
    cluster.lose(2);
    assert!(cluster.holder(3).unwrap().sources.is_empty());
    let orders = tend(&cluster.state, &Heard::since(cluster.now()), cluster.now());
    assert_eq!(orders, [Command::Open { key: key(1), node: node(3), sources: vec![node(1)] }]);
    orders.into_iter().for_each(|command| drop(cluster.run(command).unwrap()));
    // Node 3, which is still reading the image from node 2, switches to its new source, node 1.
    let reading = Seen { percent: 10, sources: vec![node(2)] };
    let observed = Observed { incarnation: 1, images: BTreeMap::from([(key(1), reading)]), ..Observed::default() };
    let actions = reconcile(&cluster.state, node(3), &observed);
    assert!(
        actions.iter().any(|action| matches!(action, Action::Open { sources, .. } if *sources == [node(1)])),
        "{actions:?}"
    );
}

#[test]
fn node_reconciles_with_the_state() {
    let mut cluster = Cluster::new(2, 10);
    let at_first = Observed { incarnation: 1, ..Observed::default() };
    let unknown = Observed { incarnation: 2, ..Observed::default() };
    assert_eq!(reconcile(&cluster.state, node(2), &at_first), []);
    assert_eq!(reconcile(&cluster.state, node(2), &unknown), [Action::Register { above: 1 }]);
    assert_eq!(reconcile(&cluster.state, node(9), &at_first), [Action::Register { above: 0 }]);

    cluster.open(2, &[1]).unwrap();
    let id = cluster.submit(spec(3));
    cluster.place(id, &[(2, 0..2)]);
    let epoch = cluster.holder(2).unwrap().epoch;
    let open = Action::Open { key: key(1), epoch, sources: vec![node(1)] };
    assert_eq!(reconcile(&cluster.state, node(2), &at_first), [open], "no child before the image is opened");
    let mut observed = at_first.clone();
    observed.images.insert(key(1), Seen { percent: 50, sources: vec![node(1)] });
    let Task::Placed { epoch: order, .. } = cluster.task(id, 0) else { panic!() };
    let actions = reconcile(&cluster.state, node(2), &observed);
    let starts = |task| Action::Start { job: id, task, epoch: order };
    assert!(actions.contains(&starts(0)) && actions.contains(&starts(1)) && actions.len() == 3, "{actions:?}");

    // The node now has a child with a stale epoch, a finished task, a result of an unknown job, and an unassigned image.
    observed.tasks.insert((id, 0), Run { epoch: types::Epoch(order.0 - 1), ended: None });
    observed.tasks.insert((id, 1), Run { epoch: order, ended: Some((Outcome::Exited(3), Kept::Nowhere)) });
    observed.tasks.insert((job(9), 0), Run { epoch: order, ended: Some((Outcome::Exited(3), Kept::Nowhere)) });
    observed.images.insert(key(7), Seen { percent: 100, sources: vec![] });
    let actions = reconcile(&cluster.state, node(2), &observed);
    assert!(actions.contains(&Action::End { job: id, task: 0 }), "{actions:?}");
    assert!(actions.contains(&Action::Forget { job: job(9), task: 0 }) && actions.contains(&Action::Drop { key: key(7) }));
    let Some(Action::Report(report)) = actions.last() else { panic!("{actions:?}") };
    cluster.run((**report).clone()).unwrap();
    assert_eq!(cluster.task(id, 1), Task::ended(Outcome::Exited(3)));
    assert_eq!(cluster.holder(2).unwrap().percent, 50);

    // Node 2 reports that it failed to fetch the image, and is removed from the image's holders.
    let failed = Observed { failed: [(key(1), epoch)].into(), ..at_first.clone() };
    let Some(Action::Report(report)) = reconcile(&cluster.state, node(2), &failed).pop() else { panic!() };
    cluster.run(*report).unwrap();
    assert!(cluster.holder(2).is_none());
    assert!(matches!(cluster.task(id, 0), Task::Waiting { attempt: 1, .. }));
    // A node that has lost a complete copy reports it and is no longer a holder.
    let lost = Observed { missing: [key(1)].into(), ..at_first };
    let Some(Action::Report(report)) = reconcile(&cluster.state, node(1), &lost).pop() else { panic!() };
    cluster.run(*report).unwrap();
    assert!(cluster.holder(1).is_none());
}

#[test]
fn redundant_copy_is_released_to_make_room() {
    let mut cluster = Cluster::new(2, 10);
    cluster.open(2, &[1]).unwrap();
    cluster.has(2, 100);
    // A second image fills node 1's memory, so the job that uses this image cannot be placed.
    cluster.add_image(2, 1).unwrap();
    let id = cluster.submit(JobSpec { image: key(2), ..spec(1) });
    let orders = tend(&cluster.state, &Heard::since(cluster.now()), cluster.now());
    let spared = |on| Command::LetGo { key: key(1), node: node(on) };
    assert!(orders == [spared(1)] || orders == [spared(2)], "{orders:?}");
    orders.into_iter().for_each(|command| drop(cluster.run(command).unwrap()));
    assert!(cluster.state.jobs[&id].ended.is_none());
}
