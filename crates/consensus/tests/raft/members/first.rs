//! The first member of a new cluster.

use std::sync::Arc;
use std::time::Duration;

use consensus::{Consensus, Disk, Executor, Member};
use control::Timing;
use control::command::Command;
use control::place::Load;
use control::state::format::{LOG_FORMAT, NEWEST};
use control::state::{NodeFacts, Resources, Role};

use super::clients::cpu;
use super::world::Tcp;
use crate::fickle::VolatileDisk;

const ADDRESS: &str = "192.0.2.1:7117";
const TIMEOUT: Duration = Duration::from_secs(10);

/// A leader that took itself for a learner would give up its vote as soon as a second voter had joined.
#[tokio::test(start_paused = true)]
async fn heartbeat_from_before_the_bootstrap_is_that_of_a_voter() {
    let node = Member::from(1).0;
    let disk = Disk::open_on(VolatileDisk::default()).unwrap().on(Executor::Caller);
    let consensus = Consensus::start(node, disk, Arc::new(Tcp { own: node }), Timing::default()).await.unwrap();

    let (heard, begun) = tokio::join!(biased; consensus.alive(1, Load::default(), TIMEOUT), consensus.begin(ADDRESS));
    heard.unwrap();
    begun.unwrap();

    let facts = NodeFacts {
        name: types::Name::parse("first").unwrap(),
        address: ADDRESS.parse().unwrap(),
        profile: cpu(),
        labels: [(LOG_FORMAT.to_owned(), NEWEST.to_string())].into(),
        capacity: Resources { memory_bytes: 1 << 30, cpu_millis: 1000, machines: 1 },
    };
    consensus.propose(None, Command::Register { node, incarnation: 1, facts, images: Vec::new() }, TIMEOUT).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;

    assert_eq!(consensus.stale().nodes[&node].role, Role::Voter);
}
