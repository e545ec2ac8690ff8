//! Damaged log files: each is either refused with an error or read unchanged. Wrong data and panics are failures.

use std::fs;

use consensus::{Disk, DiskError, Log, Member, StateMachine, Types};
use openraft::storage::{IOFlushed, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::{EntryOf, VoteOf};
use vm::harness::{count, held, seed};

use super::{entry, runtime};

const ENTRIES: u64 = 200;

/// Offset of redb's byte that selects the newer of two commits. Flipping one of its bits undetectably drops a commit.
const COMMIT_SELECTOR: usize = 9;

/// Writes a log, and returns two versions of its file's bytes: after a clean shutdown, and as a killed process would leave
/// them.
fn written() -> [Vec<u8>; 2] {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("raft.redb");
    let disk = Disk::create(&path).unwrap();
    runtime().block_on(async {
        let mut log = Log::on(disk.clone());
        for index in 0..ENTRIES {
            log.append([entry(index)], IOFlushed::noop()).await.unwrap();
        }
        log.save_vote(&VoteOf::<Types>::new(7, Member::from(1))).await.unwrap();
        let mut machine = StateMachine::open(disk.clone()).unwrap();
        machine.apply(futures_util::stream::iter([Ok((entry(3), None))])).await.unwrap();
        machine.build_snapshot().await.unwrap();
        drop((log, machine));
    });
    let killed = fs::read(&path).unwrap();
    drop(disk);
    [fs::read(&path).unwrap(), killed]
}

/// The contents of a log file: its entries, its vote, and the cluster time in its snapshot.
type Contents = (Vec<EntryOf<Types>>, Option<VoteOf<Types>>, u64);

/// Reads everything in the file.
fn read(path: &std::path::Path) -> Result<Contents, DiskError> {
    let disk = Disk::open(path)?;
    let entries = disk.entries(0, u64::MAX, usize::MAX)?;
    let vote = disk.record("vote")?;
    let machine = StateMachine::open(disk)?;
    Ok((entries, vote, machine.state().time.0))
}

#[test]
fn damaged_file_is_refused_or_read_unchanged() {
    let good = written();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("damaged.redb");
    let expected = good.clone().map(|bytes| {
        fs::write(&path, bytes).unwrap();
        read(&path).unwrap()
    });
    assert_eq!((expected[0].0.len() as u64, expected[0].2), (ENTRIES, 3));
    assert_eq!(expected[0], expected[1]);
    let mut rng = fastrand::Rng::with_seed(seed());
    let (mut refused, mut unchanged) = (0, 0);
    let rounds = count(300, 3000);
    for round in 0..rounds {
        let good = &good[usize::from(rng.bool())];
        let mut bytes = good.clone();
        match rng.u8(0..4) {
            0 => bytes.truncate(rng.usize(..bytes.len())),
            1 => {
                let from = rng.usize(..bytes.len());
                let to = (from + rng.usize(1..5000)).min(bytes.len());
                bytes[from..to].fill(0);
            }
            _ => {
                for _ in 0..rng.u8(1..4) {
                    let at = rng.usize(..bytes.len());
                    bytes[at] ^= 1 << rng.u8(0..8);
                }
            }
        }
        if let (Some(byte), Some(good)) = (bytes.get_mut(COMMIT_SELECTOR), good.get(COMMIT_SELECTOR)) {
            *byte = *good;
        }
        fs::write(&path, &bytes).unwrap();
        match std::panic::catch_unwind(|| read(&path)) {
            Ok(Ok(found)) => {
                assert!(found == expected[0], "round {round}: wrong data was read");
                unchanged += 1;
            }
            Ok(Err(error)) => {
                assert!(!error.to_string().is_empty() && !error.remedy().is_empty());
                refused += 1;
            }
            Err(_) => panic!("round {round}: a panic was not caught"),
        }
    }
    println!("{refused} refused, {unchanged} read unchanged");
    assert!(refused > 0);
    held("damaged logs that were refused or read unchanged", rounds);
}

/// Zeroed keys in a B-tree branch page leave a full scan intact, but send lookups to the wrong leaf.
#[test]
fn zeros_in_any_page_are_refused_or_harmless() {
    let [good, _] = written();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("damaged.redb");
    fs::write(&path, &good).unwrap();
    let expected = read(&path).unwrap();
    for page in (4096..good.len()).step_by(4096) {
        for from in (8..256).step_by(32) {
            let mut bytes = good.clone();
            bytes[page + from..page + 2048].fill(0);
            fs::write(&path, &bytes).unwrap();
            assert!(read(&path).ok().is_none_or(|found| found == expected), "zeros from {} give wrong data", page + from);
        }
    }
}

#[test]
fn other_files_are_refused_and_left_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    for (name, bytes) in [("text", b"not a log".repeat(1000)), ("zeros", vec![0; 1 << 16]), ("empty", Vec::new())] {
        let path = directory.path().join(name);
        fs::write(&path, &bytes).unwrap();
        let error = Disk::open(&path).err().unwrap_or_else(|| panic!("{name} was accepted as a log"));
        assert!(matches!(error, DiskError::Damaged { .. } | DiskError::Open { .. }), "{name}: {error}");
        assert_eq!(fs::read(&path).unwrap(), bytes, "{name} was changed");
    }
    let missing = Disk::open(&directory.path().join("raft.redb")).err().unwrap();
    assert!(
        matches!(missing, DiskError::Damaged { .. }),
        "a member whose log is missing must not start with an empty one: {missing}"
    );
    assert!(matches!(Disk::create(&directory.path().join("none/raft.redb")), Err(DiskError::Open { .. })));
}
