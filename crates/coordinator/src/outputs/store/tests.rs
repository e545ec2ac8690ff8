//! Tests of the store of outputs and payloads.

use control::state::Outcome;

use super::*;
use crate::outputs::Printed;

fn of(job: u128, task: u32, epoch: u64) -> Attempt {
    let node = NodeId::from_uuid(Uuid::from_u128(1));
    Attempt { job: JobId(Uuid::from_u128(job)), task, epoch: Epoch(epoch), node }
}

fn record(text: &str) -> Record {
    let printed = Printed { stdout: text.as_bytes().to_vec(), ..Printed::default() };
    Record { printed, ..Record::ended(Outcome::Exited(0), None, 0, 7) }
}

#[test]
fn outputs_survive_a_restart_and_are_removed_with_their_job() {
    let directory = tempfile::tempdir().unwrap();
    let payload = vec![7; 100_000];
    let digest = {
        let store = Store::open(directory.path()).unwrap();
        store.put(&[(of(1, 0, 1), record("a")), (of(1, 1, 1), record("b")), (of(2, 0, 1), record("c"))]).unwrap();
        // An existing record is not overwritten, but a record with a different epoch is stored as a separate attempt.
        store.put(&[(of(1, 0, 1), record("z")), (of(1, 0, 2), record("y"))]).unwrap();
        store.put_payload(&payload).unwrap()
    };
    let store = Store::open(directory.path()).unwrap();
    let wanted = [of(1, 0, 1), of(1, 0, 2), of(1, 7, 1), of(2, 0, 1)];
    let found = store.get(&wanted, true, usize::MAX).unwrap().records;
    let texts: Vec<_> = found.iter().map(|(_, record)| String::from_utf8_lossy(&record.printed.stdout)).collect();
    assert_eq!(texts, ["a", "y", "c"]);
    let cut = store.get(&wanted, true, 1).unwrap();
    assert!(cut.records.len() == 1 && cut.is_cut, "at least one record is returned, and the response is marked as truncated");
    assert_eq!(store.payload(digest).unwrap(), Some(payload));
    assert_eq!(store.payload(Digest::of(b"other")).unwrap(), None);
    assert_eq!(store.count(JobId(Uuid::from_u128(1))).unwrap(), 3);
    // The outputs of a job that has only just gone missing from the cluster's state are kept.
    let (known, now) = (BTreeSet::from([JobId(Uuid::from_u128(2))]), Instant::now());
    assert_eq!(store.clear(&known, &BTreeSet::from([digest]), now).unwrap(), 0);
    assert_eq!(store.clear(&known, &BTreeSet::from([digest]), now + UNKNOWN_RETENTION).unwrap(), 1);
    assert_eq!(store.count(JobId(Uuid::from_u128(1))).unwrap(), 0);
    assert_eq!(store.count(JobId(Uuid::from_u128(2))).unwrap(), 1);
    store.clear(&BTreeSet::new(), &BTreeSet::new(), now).unwrap();
    assert_eq!(store.clear(&BTreeSet::new(), &BTreeSet::new(), now + UNKNOWN_RETENTION).unwrap(), 2);
    assert!(store.is_empty().unwrap());
}

#[test]
fn storing_a_payload_again_cancels_its_removal() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let (no_payloads, now) = (BTreeSet::new(), Instant::now());
    let digest = store.put_payload(b"what its tasks do").unwrap();
    store.clear(&BTreeSet::new(), &no_payloads, now).unwrap();
    // The payload was found to be unused ten minutes ago, and is stored again before its removal.
    store.put_payload(b"what its tasks do").unwrap();
    store.remove_payload(digest.as_bytes()).unwrap();
    assert_eq!(
        store.clear(&BTreeSet::new(), &no_payloads, now + UNKNOWN_RETENTION).unwrap(),
        0,
        "the retention time starts again"
    );
    assert!(store.payload(digest).unwrap().is_some());
    assert_eq!(store.clear(&BTreeSet::new(), &no_payloads, now + 2 * UNKNOWN_RETENTION).unwrap(), 1);
    assert!(store.is_empty().unwrap());
}

#[test]
fn a_damaged_file_is_set_aside() {
    let directory = tempfile::tempdir().unwrap();
    drop(Store::open(directory.path()).unwrap());
    let file = directory.path().join(FILE);
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[..4096].fill(0x5A);
    std::fs::write(&file, bytes).unwrap();
    let store = Store::open(directory.path()).unwrap();
    store.put(&[(of(1, 0, 1), record("a"))]).unwrap();
    assert!(directory.path().join("jobs.redb.damaged").exists());
}

#[test]
fn removing_outputs_shrinks_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let on_disk = || directory.path().join(FILE).metadata().unwrap().blocks() * 512;
    let large: Vec<_> = (0..32).map(|task| (of(1, task, 5), record(&"x".repeat(200_000)))).collect();
    store.put(&large).unwrap();
    // These records are written last, so that the end of the file stays in use. Job 3 is newer than the cluster state.
    store.put(&[(of(2, 0, 6), record(&"y".repeat(200_000))), (of(3, 0, 8), record("new"))]).unwrap();
    let before = on_disk();
    let job = |number| JobId(Uuid::from_u128(number));
    assert_eq!(store.remove_outputs(&BTreeSet::from([job(2)]), Epoch(7)).unwrap(), 1);
    assert_eq!([1, 2, 3].map(|number| store.count(job(number)).unwrap()), [0, 1, 1]);
    assert!(on_disk() < before / 2, "{} of {before} bytes", on_disk());
}

#[test]
fn released_payload_is_removed_within_a_minute() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let (digest, now) = (store.put_payload(b"inputs").unwrap(), Instant::now());
    store.release_payload(digest, now);
    assert_eq!(store.clear(&BTreeSet::new(), &BTreeSet::new(), now).unwrap(), 0);
    assert_eq!(store.clear(&BTreeSet::new(), &BTreeSet::new(), now + Duration::from_mins(1)).unwrap(), 1);
    assert!(store.is_empty().unwrap());
}
