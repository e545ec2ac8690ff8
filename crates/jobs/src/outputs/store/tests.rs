//! Tests of the store of outputs and payloads.

use control::state::Outcome;

use super::*;
use crate::outputs::record::Printed;

fn of(job: u128, task: u32, epoch: u64) -> Attempt {
    let node = NodeId::from_uuid(Uuid::from_u128(1));
    Attempt { job: JobId(Uuid::from_u128(job)), task, epoch: Epoch(epoch), node }
}

fn open(directory: &Path) -> Store {
    Store::open(directory, "this cluster".to_owned()).unwrap()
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
        let store = open(directory.path());
        store.put(&[(of(1, 0, 1), record("a")), (of(1, 1, 1), record("b")), (of(2, 0, 1), record("c"))]).unwrap();
        // An existing record is not overwritten, but a record with a different epoch is stored as a separate attempt.
        store.put(&[(of(1, 0, 1), record("z")), (of(1, 0, 2), record("y"))]).unwrap();
        store.put_payload(&payload).unwrap()
    };
    let store = open(directory.path());
    let wanted = [of(1, 0, 1), of(1, 0, 2), of(1, 7, 1), of(2, 0, 1)];
    let found = store.get(&wanted, true, usize::MAX).unwrap().records;
    let texts: Vec<_> = found.iter().map(|(_, record)| String::from_utf8_lossy(&record.printed.stdout)).collect();
    assert_eq!(texts, ["a", "y", "c"]);
    let cut = store.get(&wanted, true, 1).unwrap();
    assert!(cut.records.len() == 1 && cut.is_cut, "at least one record is returned, and the response is marked as truncated");
    assert_eq!(store.payload(digest).unwrap(), Some(payload));
    assert_eq!(store.payload(Digest::of(b"other")).unwrap(), None);
    assert_eq!(store.count(JobId(Uuid::from_u128(1))).unwrap(), 3);
    let [first, second] = [1, 2].map(|number| JobId(Uuid::from_u128(number)));
    store.remove_job(first).unwrap();
    assert_eq!((store.count(first).unwrap(), store.count(second).unwrap()), (0, 1));
    assert_eq!(store.jobs(), BTreeMap::from([(second, Some("this cluster".to_owned()))]));
}

#[test]
fn data_of_another_cluster_is_not_owned_until_this_one_lists_it() {
    let (directory, now) = (tempfile::tempdir().unwrap(), Instant::now());
    let other = Store::open(directory.path(), "another cluster".to_owned()).unwrap();
    other.put(&[(of(1, 0, 1), record("a"))]).unwrap();
    let (digest, job) = (other.put_payload(b"inputs").unwrap(), JobId(Uuid::from_u128(1)));
    drop(other);
    let store = open(directory.path());
    let cleared = || [now, now + UNKNOWN_RETENTION].map(|at| store.clear_payloads(&BTreeSet::new(), at).unwrap()).concat();
    assert_eq!((store.jobs()[&job].as_deref(), cleared()), (Some("another cluster"), vec![]));
    store.adopt_job(job).unwrap();
    store.clear_payloads(&BTreeSet::from([digest]), now).unwrap();
    assert_eq!((store.jobs()[&job].as_deref(), cleared()), (Some("this cluster"), vec![digest]));
}

#[test]
fn storing_a_payload_again_cancels_its_removal() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let (no_payloads, now) = (BTreeSet::new(), Instant::now());
    let digest = store.put_payload(b"what its tasks do").unwrap();
    store.clear_payloads(&no_payloads, now).unwrap();
    // The payload was found to be unused ten minutes ago, and is stored again before its removal.
    store.put_payload(b"what its tasks do").unwrap();
    store.remove_payload(digest).unwrap();
    assert_eq!(
        store.clear_payloads(&no_payloads, now + UNKNOWN_RETENTION).unwrap().len(),
        0,
        "the retention time starts again"
    );
    assert!(store.payload(digest).unwrap().is_some());
    assert_eq!(store.clear_payloads(&no_payloads, now + 2 * UNKNOWN_RETENTION).unwrap().len(), 1);
    assert!(store.is_empty().unwrap());
}

#[test]
fn a_damaged_file_is_set_aside() {
    let directory = tempfile::tempdir().unwrap();
    drop(open(directory.path()));
    let file = directory.path().join(FILE);
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[..4096].fill(0x5A);
    std::fs::write(&file, bytes).unwrap();
    let store = open(directory.path());
    store.put(&[(of(1, 0, 1), record("a"))]).unwrap();
    assert!(directory.path().join("jobs.redb.damaged").exists());
}

#[test]
fn removing_outputs_shrinks_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let on_disk = || directory.path().join(FILE).metadata().unwrap().blocks() * 512;
    let large: Vec<_> = (0..32).map(|task| (of(1, task, 5), record(&"x".repeat(200_000)))).collect();
    store.put(&large).unwrap();
    // These records are written last, so that the end of the file stays in use.
    store.put(&[(of(2, 0, 6), record(&"y".repeat(200_000))), (of(3, 0, 8), record("new"))]).unwrap();
    let before = on_disk();
    store.put(&large).unwrap();
    let bytes = || store.bytes_of(|job| job.0.as_u128() != 2);
    assert!((6_400_000..6_410_000).contains(&bytes()), "each record counts once: {}", bytes());
    let job = |number| JobId(Uuid::from_u128(number));
    store.remove_job(job(1)).unwrap();
    assert!((1..100).contains(&bytes()), "{}", bytes());
    assert_eq!([1, 2, 3].map(|number| store.count(job(number)).unwrap()), [0, 1, 1]);
    assert!(on_disk() < before / 2, "{} of {before} bytes", on_disk());
}

#[test]
fn released_payload_is_removed_within_a_minute() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let (digest, now) = (store.put_payload(b"inputs").unwrap(), Instant::now());
    store.release_payload(digest, now);
    assert_eq!(store.clear_payloads(&BTreeSet::new(), now).unwrap().len(), 0);
    assert_eq!(store.clear_payloads(&BTreeSet::new(), now + Duration::from_mins(1)).unwrap().len(), 1);
    assert!(store.is_empty().unwrap());
}

#[test]
fn outputs_of_stopped_tasks_are_checked_after_each_write_and_restart() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let stopped = |task| of(1, task, Job::STOP_EPOCH_MIN.0);
    let job = stopped(0).job;
    store.put(&[(of(1, 1, 1), record("a"))]).unwrap();
    assert!(store.unchecked_jobs().is_empty());
    store.put(&[0, 1, 2].map(|task| (stopped(task), record("b")))).unwrap();
    let before = store.unchecked_jobs()[&job];
    store.put(&[(stopped(5), record("c"))]).unwrap();
    store.mark_checked(job, before);
    store.mark_checked(job, store.unchecked_jobs()[&job]);
    assert!(store.unchecked_jobs().is_empty());
    drop(store);
    let store = open(directory.path());
    assert!(store.unchecked_jobs().contains_key(&job));
    assert_eq!(store.attempts(job, &[1..2, 3..9], Job::STOP_EPOCH_MIN).unwrap(), [1, 5].map(stopped));
}

#[test]
fn payload_sizes_are_known_again_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    store.put_payload(&[1; 30]).unwrap();
    let listed = BTreeSet::from([store.put_payload(&[2; 500]).unwrap()]);
    assert_eq!(store.payload_bytes(&listed), 500);
    drop(store);

    let store = open(directory.path());
    store.clear_payloads(&listed, Instant::now()).unwrap();
    assert_eq!(store.payload_bytes(&listed), 500);
}
