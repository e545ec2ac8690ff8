//! Restart and failure of a leader.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use consensus::wire::{self, Response};
use consensus::{Consensus, ConsensusError, Disk, Executor, Lane, Member, Transport, TransportError};
use control::{Command, Timing};
use futures_util::future::BoxFuture;

use crate::fickle::VolatileDisk;
use crate::runtime;

struct NoNetwork;

impl Transport for NoNetwork {
    fn ask(
        &self,
        _: Option<Member>,
        _: &str,
        _: Lane,
        _: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        Box::pin(std::future::pending())
    }
}

/// Starts the only member of a cluster, and returns the applied index at its first read.
fn first_read(disk: &VolatileDisk) -> u64 {
    runtime().block_on(async {
        let disk = Disk::open_on(disk.clone()).unwrap().on(Executor::Caller);
        let consensus = Consensus::start(Member::from(1).0, disk, Arc::new(NoNetwork), Timing::default()).await.unwrap();
        consensus.begin("127.0.0.1:7117").await.unwrap();
        consensus.read(Duration::from_secs(30)).await.unwrap();
        consensus.stale_and_index().1.unwrap()
    })
}

/// After a restart, the leader's commit index on disk may be lower than the commit index that it had already sent to followers.
#[test]
fn restarted_leader_commits_an_entry_before_serving_a_read() {
    let disk = VolatileDisk::default();
    let before = first_read(&disk);
    let after = first_read(&disk.after_power_failure(&mut fastrand::Rng::with_seed(1)));
    assert!(after > before, "read at entry {before}, and at {after} after the restart");
}

/// A leader whose disk fails after it has replicated an entry.
struct StoppedLeader;

impl Transport for StoppedLeader {
    fn ask(
        &self,
        _: Option<Member>,
        _: &str,
        _: Lane,
        _: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        Box::pin(async { Ok(wire::encode(&Response::Stopped("the disk is full".to_owned()))) })
    }
}

#[tokio::test(start_paused = true)]
async fn proposal_to_a_leader_that_stops_has_an_unknown_outcome() {
    let disk = Disk::open_on(VolatileDisk::default()).unwrap().on(Executor::Caller);
    let consensus = Consensus::start(Member::from(1).0, disk, Arc::new(StoppedLeader), Timing::default()).await.unwrap();
    consensus.seed(vec!["127.0.0.1:7117".to_owned()]);
    let proposed = consensus.propose(None, Command::Note, Duration::from_secs(3)).await;
    assert_matches!(proposed, Err(ConsensusError::Unknown { .. }));
    assert!(matches!(consensus.read(Duration::from_secs(3)).await, Err(ConsensusError::NoQuorum { .. })));
}
