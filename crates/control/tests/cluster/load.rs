//! Placement by the load of the nodes' processors.

use std::collections::BTreeMap;

use control::command::Command;
use control::place::{Load, Loads, Verdict, Wanted, nodes_needed, place_all, plan_fork, workers_wanted};
use control::state::{JobId, JobSpec, NodeFacts, Resources, Spread};

use crate::{Cluster, MIB, key, node, node_facts};

const EACH: Resources = Resources { memory_bytes: MIB, cpu_millis: 10, machines: 1 };
const BUSY: Load = Load { busy_millis: 2000, tasks: 32, ended_tasks: 0 };

/// Registers a node with two cores, or registers it again.
fn add_node(cluster: &mut Cluster, number: u128) {
    let capacity = Resources { memory_bytes: 1 << 40, cpu_millis: 2000, machines: 10_000 };
    let facts = NodeFacts { capacity, ..node_facts(number, 0) };
    cluster.run(Command::Register { node: node(number), incarnation: 2, facts, images: Vec::new() }).unwrap();
}

/// Returns idle nodes, of which the first two have the image.
fn cluster(nodes: u128) -> (Cluster, Loads) {
    let mut cluster = Cluster::new(1, 1);
    (1..=nodes).for_each(|number| add_node(&mut cluster, number));
    (1..=2).for_each(|number| drop(cluster.add_image(1, number).unwrap()));
    (cluster, (1..=nodes).map(|number| (node(number), Load::default())).collect())
}

/// Runs a pass of the leader, and returns the number of a job's tasks on each node that has any.
fn place(cluster: &mut Cluster, loads: &Loads, job: JobId) -> Vec<u64> {
    place_all(&cluster.state, loads).0.into_iter().for_each(|command| drop(cluster.run(command).unwrap()));
    cluster.state.jobs[&job].tasks.placed_by_node().into_values().collect()
}

#[test]
fn tasks_use_the_holders_until_their_processors_are_busy() {
    for (count, expected) in [(4, vec![2; 2]), (6, vec![2; 3]), (42, vec![2; 21]), (210, vec![10; 21])] {
        let (mut cluster, loads) = cluster(21);
        let job = cluster.submit(JobSpec::new(key(1), count, EACH));
        assert_eq!(place(&mut cluster, &loads, job), expected);
    }
}

#[test]
fn tasks_wait_for_a_node_that_joins_or_turns_out_to_be_idle() {
    let (mut cluster, mut loads) = cluster(2);
    let job = cluster.submit(JobSpec::new(key(1), 300, EACH));
    assert_eq!(place(&mut cluster, &loads, job), [32, 32]);
    loads.values_mut().for_each(|load| *load = BUSY);
    assert_eq!((place(&mut cluster, &loads, job), nodes_needed(&cluster.state)), (vec![32, 32], 8));
    assert_eq!(workers_wanted(&cluster.state), 10);
    let other = cluster.submit(JobSpec::new(key(1), 2, EACH));
    assert_eq!(place(&mut cluster, &loads, other), [1, 1], "a later job does not wait for the first");

    add_node(&mut cluster, 3);
    assert_eq!(place(&mut cluster, &loads, job), [32, 32, 32]);
    loads.insert(node(1), Load { busy_millis: 100, ..BUSY });
    loads.insert(node(2), Load { ended_tasks: 20, ..BUSY });
    assert_eq!(place(&mut cluster, &loads, job), [128, 80, 32]);
}

#[test]
fn fork_weighs_the_wait_against_the_fetch_and_says_so() {
    let (cluster, mut loads) = cluster(21);
    let (image, labels) = (key(1), BTreeMap::new());
    let plan = |loads: &Loads, count| {
        let each = Resources { cpu_millis: 1, ..EACH };
        plan_fork(
            &cluster.state,
            loads,
            &Wanted { image: &image, count, each, spread: Spread::Spread, labels: &labels, not_on: None },
        )
    };
    assert_eq!(plan(&loads, 16).on, [(node(1), 8), (node(2), 8)]);
    assert_eq!(plan(&loads, 500).on.len(), 21);
    loads.insert(node(1), BUSY);
    assert_eq!(plan(&loads, 1).on, [(node(2), 1)]);
    loads.insert(node(2), BUSY);
    let verdicts = plan(&loads, 1).verdicts;
    assert!(matches!(verdicts[&node(1)], Verdict::Busy { .. }));
    assert_eq!(verdicts[&node(3)].to_string(), "takes 1: the nodes with the image would be too busy; the image is in its zone");
}
