//! Machines that wait for the capacity of tasks.

use std::collections::BTreeMap;

use control::command::Command;
use control::leader::{DEMAND_TERM, Heard, tend};
use control::place::{Headroom, Loads, Wanted, plan_fork_ahead_of_tasks};
use control::state::{Resources, Spread};

use crate::{Cluster, MIB, key, machines, node, spec};

/// Runs a pass of the leader, and returns the number of machines on node 1.
fn pass(cluster: &mut Cluster, heard: &Heard) -> u64 {
    for command in tend(&cluster.state, heard, cluster.now()) {
        cluster.run(command).unwrap();
    }
    cluster.state.in_use()[&node(1)].machines
}

#[test]
fn tasks_leave_room_for_a_demand_until_it_expires() {
    let mut cluster = Cluster::new(1, 4);
    let mut heard = Heard::since(cluster.now());
    cluster.submit(spec(100));

    heard.set_demand(node(1), machines(3), cluster.now());
    assert_eq!(pass(&mut cluster, &heard), 1);

    cluster.pass(DEMAND_TERM);
    assert_eq!(pass(&mut cluster, &heard), 4);
}

#[test]
fn granted_demand_is_counted_once() {
    let mut cluster = Cluster::new(1, 4);
    let mut heard = Heard::since(cluster.now());
    cluster.submit(spec(100));

    heard.set_demand(node(1), machines(1), cluster.now());
    cluster.run(Command::GrantCapacity { node: node(1), incarnation: 1, resources: machines(1), lasts_ms: 1000 }).unwrap();

    assert_eq!(pass(&mut cluster, &heard), 3);
}

#[test]
fn children_take_free_room_first_and_then_wait_where_tasks_are_newest() {
    let mut cluster = Cluster::new(2, 4);
    cluster.add_image(1, 2).unwrap();
    let job = cluster.submit(spec(100));
    cluster.place(job, &[(1, 0..3)]);
    cluster.place(job, &[(2, 3..7)]);

    let image = key(1);
    let labels = BTreeMap::new();
    let cases = [
        (1, vec![(node(1), 1)], 0),
        (2, vec![(node(1), 1), (node(2), 1)], 0),
        (9, vec![(node(1), 1), (node(1), 3), (node(2), 4)], 1),
    ];
    for (count, on, left) in cases {
        let wanted = Wanted { image: &image, count, each: machines(1), spread: Spread::Spread, labels: &labels, not_on: None };
        let plan = plan_fork_ahead_of_tasks(&cluster.state, &Loads::new(), &wanted);
        assert_eq!((plan.on, plan.left), (on, left), "{count} children");
    }
}

#[test]
fn refusal_names_only_the_resources_that_are_short() {
    let headroom = Headroom { now: machines(1), after_tasks: machines(2), last_placed: None };
    let cases = [
        (
            Resources { cpu_millis: 200, ..machines(1) },
            "is short of CPU (100 millicores free, 200 needed) until tasks of jobs end",
        ),
        (Resources { memory_bytes: 21 * MIB, ..machines(2) }, "is short of memory (20 MiB free, 21 needed)"),
        (Resources { machines: 3, ..machines(1) }, "is short of machine slots (2 free, 3 needed)"),
    ];

    for (needed, expected) in cases {
        assert_eq!(headroom.explain(needed), expected);
    }
}
