//! Power failures: unsynced writes may be lost, torn or reordered, but acknowledged writes must survive.

use std::io;

use consensus::{Disk, Log, Member, Types};
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::alias::VoteOf;
use vm::harness::{count, held, seed};

use super::fickle::VolatileDisk;
use super::{entry_of, log_id, runtime};

/// The acknowledged contents of the log.
#[derive(Clone, Debug, Default, PartialEq)]
struct Acknowledged {
    /// The index of the first entry.
    first: u64,
    /// The term of each entry.
    terms: Vec<u64>,
    vote: u64,
}

impl Acknowledged {
    /// Returns the index that follows the last entry's index.
    fn end(&self) -> u64 {
        self.first + self.terms.len() as u64
    }

    fn id(&self, index: u64) -> openraft::type_config::alias::LogIdOf<Types> {
        log_id(self.terms[usize::try_from(index - self.first).unwrap()], index)
    }
}

/// Repeats several times: write until the power fails, restart, and check the log. An error describes the data that was lost.
fn simulate(seed: u64, skips_sync: bool) -> Result<(), String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut disk = VolatileDisk::default();
    let (mut kept, mut in_flight) = (Acknowledged { first: 1, ..Acknowledged::default() }, None::<Acknowledged>);
    for round in 0..6 {
        disk.skip_sync(skips_sync);
        let opened = Disk::open_on(disk.clone()).map_err(|error| format!("round {round}: {error}"))?;
        let mut log = Log::on(opened);
        runtime().block_on(async {
            let found = read_log(&mut log).await.map_err(|error| format!("round {round}: {error}"))?;
            // The write that was in flight at the power failure must be applied fully or not at all.
            if found != kept && Some(&found) != in_flight.as_ref() {
                return Err(format!(
                    "round {round}: found {found:?}, but {kept:?} was acknowledged and {in_flight:?} was in flight"
                ));
            }
            kept = found;
            disk.cut_after(rng.u64(5..400));
            loop {
                let mut next = kept.clone();
                let done = match rng.u8(0..10) {
                    0..=5 => {
                        let new: Vec<u64> = (0..rng.u64(1..8)).map(|_| kept.vote).collect();
                        next.terms.extend(&new);
                        let entries = (kept.end()..next.end()).map(|index| entry_of(kept.vote, index));
                        log.append(entries, IOFlushed::noop()).await
                    }
                    6 if kept.terms.len() > 1 => {
                        next.terms.truncate(rng.usize(1..kept.terms.len()));
                        log.truncate_after(Some(kept.id(next.end() - 1))).await
                    }
                    7 if kept.terms.len() > 1 => {
                        let gone = rng.usize(1..kept.terms.len());
                        next.terms.drain(..gone);
                        next.first += gone as u64;
                        log.purge(kept.id(next.first - 1)).await
                    }
                    _ => {
                        next.vote += 1;
                        log.save_vote(&VoteOf::<Types>::new(next.vote, Member::from(1))).await
                    }
                };
                match done {
                    Ok(()) => kept = next,
                    Err(_) => {
                        in_flight = Some(next);
                        return Ok(());
                    }
                }
            }
        })?;
        drop(log);
        disk = disk.after_power_failure(&mut rng);
    }
    Ok(())
}

async fn read_log(log: &mut Log) -> io::Result<Acknowledged> {
    let state = log.get_log_state().await?;
    let entries = log.try_get_log_entries(..).await?;
    let first = state.last_purged_log_id.map_or(1, |purged| purged.index + 1);
    let terms: Vec<u64> = entries.iter().map(|read| read.log_id.committed_leader_id().term).collect();
    let expected: Vec<_> = (first..).zip(&terms).map(|(index, term)| entry_of(*term, index)).collect();
    let last = state.last_log_id.map_or(0, |last| last.index);
    if entries != expected || last + 1 != first + terms.len() as u64 {
        return Err(io::Error::other(format!("expected entries {first} to {last}, found {entries:?}")));
    }
    let vote = log.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
    Ok(Acknowledged { first, terms, vote })
}

#[test]
fn acknowledged_writes_survive_power_failures() {
    let first = seed();
    let seeds = count(100, 500);
    for seed in first..first + seeds {
        simulate(seed, false).unwrap_or_else(|lost| panic!("FARFORK_SEED={seed}: {lost}"));
    }
    held("power failures that lost no acknowledged write", seeds * 5);
}

/// With syncing disabled, the simulation must report lost writes. This shows that the test can detect them.
#[test]
fn missing_sync_is_detected() {
    let first = seed();
    let lost = (first..first + 20).find_map(|seed| simulate(seed, true).err());
    println!("found: {}", lost.expect("no loss was detected although syncing was disabled"));
}
