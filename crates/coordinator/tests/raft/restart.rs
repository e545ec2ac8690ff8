//! A leader that starts again.

use std::sync::Arc;
use std::time::Duration;

use control::Timing;
use coordinator::raft::{Carrier, CarryError, Consensus, Disk, Executor, Lane, Member};
use futures_util::future::BoxFuture;

use crate::fickle::Fickle;
use crate::runtime;

struct Nobody;

impl Carrier for Nobody {
    fn ask(
        &self,
        _: Option<Member>,
        _: &str,
        _: Lane,
        _: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, CarryError>> {
        Box::pin(std::future::pending())
    }
}

/// Starts the only member of a cluster, and returns how far the log is in its first read.
fn first_read(disk: &Fickle) -> u64 {
    runtime().block_on(async {
        let disk = Disk::open_on(disk.clone()).unwrap().on(Executor::Caller);
        let consensus = Consensus::start(Member::from(1).0, disk, Arc::new(Nobody), Timing::default()).await.unwrap();
        consensus.begin("127.0.0.1:7117").await.unwrap();
        consensus.read(Duration::from_secs(30)).await.unwrap();
        consensus.stale_and_index().1.unwrap()
    })
}

/// What its disk says was committed may be less than what it had told others.
#[test]
fn a_leader_that_starts_again_commits_an_entry_before_it_answers_a_read() {
    let disk = Fickle::default();
    let before = first_read(&disk);
    let after = first_read(&disk.after_power(&mut fastrand::Rng::with_seed(1)));
    assert!(after > before, "read at entry {before}, and at {after} after the restart");
}
