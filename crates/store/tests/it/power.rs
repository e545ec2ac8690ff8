//! A power cut after any file operation loses nothing that was acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use fastrand::Rng;
use parking_lot::Mutex;
use rustix::io::Errno;
use store::fault::Operation;
use store::{Effort, Limits, Store, StoreError, StoredImage};
use types::{Digest, FullName};

use crate::common::{FakeOrigin, Sample, count, directory, name, open, seed};
use crate::faults;
use crate::journal::{Journal, Survivors};

type Filter = fn(Operation<'_>, &Path) -> bool;

const NAMES: [&str; 5] = ["a", "b", "c", "other/a", "other/b"];

/// What a name may hold after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Absent,
    Incomplete(Digest),
    Complete(Digest),
}

/// The promises that the store has made. An operation that is running or has failed leaves a name with several possible states.
#[derive(Clone)]
struct Promises {
    names: BTreeMap<FullName, BTreeSet<State>>,
    /// The two names of a rename in progress, of which one must exist.
    renaming: Option<[FullName; 2]>,
}

struct Recorder {
    journal: Journal,
    promises: Promises,
    /// The file system and the promises after each event.
    moments: Vec<(String, Journal, Promises)>,
    /// Decides which operations fail, if any do.
    faults: Option<Rng>,
    /// Whether the process counts as killed, so that no operation has an effect.
    is_killed: bool,
    is_opening: bool,
    /// Selects the operations that the journal does not learn of.
    is_ignored: Filter,
}

impl Recorder {
    fn before(&mut self, operation: Operation<'_>, path: &Path) -> io::Result<()> {
        // The real files keep the data of a failed sync, so a later process would rely on it unless the pack was truncated.
        let may_fail = match operation {
            Operation::Truncate { .. } => false,
            Operation::Sync => !self.is_opening,
            _ => true,
        };
        let roll = self.faults.as_mut().filter(|_| may_fail).map(|dice| dice.u8(0..60));
        self.is_killed |= roll == Some(0);
        if self.is_killed {
            return Err(io::Error::other("killed"));
        }
        match (operation, roll) {
            (Operation::Read, _) => return Ok(()),
            _ if (self.is_ignored)(operation, path) => return Ok(()),
            (_, None | Some(4..)) => self.journal.record(operation, path),
            (Operation::Sync, _) => {
                self.journal.record_failed_sync(path);
                return Err(Errno::IO.into());
            }
            _ => return Err(Errno::NOSPC.into()),
        }
        self.remember(format!("{:.40} {}", format!("{operation:?}"), path.display()));
        Ok(())
    }

    fn remember(&mut self, event: String) {
        self.moments.push((event, self.journal.clone(), self.promises.clone()));
    }
}

/// Runs random operations on a store.
struct Workload<'a> {
    store: Arc<Store>,
    recorder: &'a Mutex<Recorder>,
    samples: &'a [Sample],
}

impl Workload<'_> {
    fn step(&self, dice: &mut Rng) -> Result<(), StoreError> {
        let (name, sample) = (name(NAMES[dice.usize(..NAMES.len())]), &self.samples[dice.usize(..self.samples.len())]);
        let Some(entry) = self.store.entry(&name) else {
            if dice.u8(0..4) > 0 {
                return self
                    .change(&[(&name, State::Complete(sample.digest))], || sample.try_save(&self.store, &name).map(drop));
            }
            let origin = FakeOrigin::default();
            origin.add(&name.tenant, sample);
            let image = StoredImage::fetch(self.store.hold(&name.tenant)?, sample.digest, Some(&origin))?;
            self.change(&[(&name, State::Incomplete(sample.digest))], || image.save_incomplete_as(&name, "fake"))?;
            let fetch = || image.fetch_missing(Some(&origin), &mut |_, _| true).map(drop);
            return self.change(&[(&name, State::Complete(sample.digest))], fetch);
        };
        let to =
            NAMES.map(crate::common::name).into_iter().find(|to| to.tenant == name.tenant && self.store.entry(to).is_none());
        match (dice.u8(0..4), to) {
            (0, Some(to)) => {
                let digest = entry.digest.unwrap();
                let state = if entry.origin.is_some() { State::Incomplete(digest) } else { State::Complete(digest) };
                let is_certain = !self.recorder.lock().promises.names[&name].contains(&State::Absent);
                self.recorder.lock().promises.renaming = is_certain.then(|| [name.clone(), to.clone()]);
                let renamed = self.change(&[(&name, State::Absent), (&to, state)], || self.store.rename(&name, &to));
                self.recorder.lock().promises.renaming = None;
                renamed
            }
            _ => {
                self.change(&[(&name, State::Absent)], || self.store.remove(&name))?;
                self.store.collect(None, if dice.bool() { Effort::Full } else { Effort::Routine }).map(drop)
            }
        }
    }

    /// Runs an operation that gives names new states. They are possible once it starts, and promised once it succeeds.
    fn change(&self, states: &[(&FullName, State)], run: impl FnOnce() -> Result<(), StoreError>) -> Result<(), StoreError> {
        for (name, state) in states {
            self.recorder.lock().promises.names.get_mut(*name).unwrap().insert(*state);
        }
        run()?;
        let mut recorder = self.recorder.lock();
        recorder.promises.names.extend(states.iter().map(|(name, state)| ((*name).clone(), BTreeSet::from([*state]))));
        recorder.remember(format!("acknowledging {states:?}"));
        Ok(())
    }
}

/// Checks the store that a power cut has left in `directory`.
fn check(directory: &Path, promises: &Promises, samples: &[Sample], extra: &Sample) -> Result<(), Box<dyn std::error::Error>> {
    let store = Store::open(directory, Limits::default())?;
    // Saving relies on the recovered records, and collecting on the recovered names.
    extra.try_save(&store, &name("extra"))?;
    store.collect(None, Effort::Full)?;
    extra.read_named(&store, &name("extra"))?;
    for (name, possible) in &promises.names {
        let state = match store.entry(name) {
            None => State::Absent,
            Some(entry) => {
                let digest = entry.digest.ok_or_else(|| format!("the file of {name} is corrupt"))?;
                if entry.origin.is_some() { State::Incomplete(digest) } else { State::Complete(digest) }
            }
        };
        let sample = |digest| samples.iter().find(|sample| sample.digest == digest).unwrap();
        match state {
            // Completing an image completes all of its names.
            State::Complete(digest) if possible.contains(&state) || possible.contains(&State::Incomplete(digest)) => {
                sample(digest).read_named(&store, name)?;
            }
            _ if !possible.contains(&state) => return Err(format!("{name} is {state:?}, expected one of {possible:?}").into()),
            State::Incomplete(_) => drop(store.open_image(name)?.manifest()?),
            _ => {}
        }
    }
    if promises.renaming.as_ref().is_some_and(|names| names.iter().all(|name| store.entry(name).is_none())) {
        return Err("a rename lost the image".into());
    }
    Ok(())
}

/// Runs a workload, then checks a power cut at each of its moments. Returns the number of checked states.
fn cut_power_everywhere(dice: &mut Rng, steps: u64, with_faults: bool, is_ignored: Filter) -> Result<u64, String> {
    let samples: Vec<Sample> = (1..8).map(|first| Sample::new([first, first + 1, 0, 20, 30 + first])).collect();
    let root = directory();
    let promises = Promises { names: NAMES.map(|text| (name(text), BTreeSet::from([State::Absent]))).into(), renaming: None };
    let (journal, faults) = (Journal::new(root.path()), with_faults.then(|| dice.fork()));
    let recorder = Arc::new(Mutex::new(Recorder {
        journal,
        promises,
        moments: Vec::new(),
        faults,
        is_killed: false,
        is_opening: false,
        is_ignored,
    }));
    let shared = Arc::clone(&recorder);
    let hook = faults::install(&root, move |operation, path| shared.lock().before(operation, path));
    let mut done = 0;
    while done < steps {
        recorder.lock().is_killed = false;
        recorder.lock().is_opening = true;
        let store = if with_faults { Store::open(root.path(), Limits::default()).ok() } else { Some(open(&root)) };
        let Some(store) = store else { continue };
        recorder.lock().is_opening = false;
        let workload = Workload { store, recorder: &recorder, samples: &samples };
        while done < steps && !recorder.lock().is_killed {
            done += 1;
            if let Err(error) = workload.step(dice) {
                assert!(with_faults, "{error}");
            }
        }
    }
    drop(hook);
    let moments = std::mem::take(&mut recorder.lock().moments);
    for (position, (_, journal, promises)) in moments.iter().enumerate() {
        for survivors in Survivors::ALL {
            let left = directory();
            journal.cut_power(survivors, dice, left.path());
            if let Err(error) = check(left.path(), promises, &samples, &samples[position % samples.len()]) {
                moments[position.saturating_sub(40)..=position].iter().for_each(|(event, ..)| println!("{event}"));
                return Err(format!("after a power cut that keeps {survivors:?}: {error}"));
            }
        }
    }
    Ok((moments.len() * Survivors::ALL.len()) as u64)
}

#[test]
fn power_cut_at_any_write_loses_nothing_acknowledged() {
    let mut dice = Rng::with_seed(seed());
    let states: u64 = (0..count(1, 8)).map(|_| cut_power_everywhere(&mut dice, 25, false, |_, _| false).unwrap()).sum();
    assert!(states > 100, "only {states} states");
    println!("held: {states} states of the store after a power cut");
}

#[test]
fn power_cut_after_failed_writes_and_kills_loses_nothing_acknowledged() {
    let mut dice = Rng::with_seed(seed());
    let states: u64 = (0..count(1, 8)).map(|_| cut_power_everywhere(&mut dice, 35, true, |_, _| false).unwrap()).sum();
    println!("held: {states} states of the store after failed writes, kills and a power cut");
}

/// The control of the tests above: without any one kind of sync, they fail.
#[test]
fn missing_syncs_are_detected() {
    let omissions: [Filter; 5] = [
        |operation, path| matches!(operation, Operation::Sync) && path.extension().is_some_and(|suffix| suffix == "pack"),
        |operation, path| matches!(operation, Operation::Sync) && path.extension().is_some_and(|suffix| suffix == "tmp"),
        |operation, path| matches!(operation, Operation::SyncDirectory) && path.ends_with("packs"),
        |operation, path| matches!(operation, Operation::SyncDirectory) && path.ends_with("names"),
        |operation, path| matches!(operation, Operation::SyncDirectory) && path.ends_with("store"),
    ];
    let mut dice = Rng::with_seed(seed());
    for (number, is_ignored) in omissions.into_iter().enumerate() {
        assert!(cut_power_everywhere(&mut dice, 3, false, is_ignored).is_err(), "omission {number}");
    }
}
