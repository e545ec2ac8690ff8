//! The paths that have changed since the guest booted. A fork inherits the journal with the guest's memory.
//!
//! Changes are recorded in numbered batches, each with a random ID. Two machines have the same batches up to their common
//! ancestor, so their files can differ only at the paths of later batches.

use std::collections::{BTreeMap, VecDeque};

use super::tree::{Batch, Changed, TreePath};

/// Limits on the journal's memory. Beyond them it forgets the oldest changes, and a diff that needs those scans the tree.
const PATHS_MAX: usize = 32_768;
const BATCHES_MAX: usize = 65_536;

/// The changes of one file system.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    /// The last batch in which each path has changed; with `true`, everything below it.
    paths: BTreeMap<(TreePath, bool), u64>,
    /// The IDs of the batches from `first` on. All changes after batch `first` are known.
    ids: VecDeque<u64>,
    first: u64,
    /// The ID of batch 0, which is never forgotten: it identifies the boot.
    boot: Option<u64>,
}

impl Journal {
    /// Records a batch. `id` must be chosen after its changes have happened. Without `is_complete`, changes were missed.
    pub(crate) fn record(&mut self, id: u64, paths: impl IntoIterator<Item = (TreePath, bool)>, is_complete: bool) {
        let number = self.first + self.ids.len() as u64;
        self.ids.push_back(id);
        self.boot.get_or_insert(id);
        self.paths.extend(paths.into_iter().map(|path| (path, number)));
        if !is_complete {
            self.forget_until(number);
        } else if self.paths.len() > PATHS_MAX {
            let mut numbers: Vec<u64> = self.paths.values().copied().collect();
            self.forget_until(*numbers.select_nth_unstable(PATHS_MAX / 2).1);
        } else if self.ids.len() > BATCHES_MAX {
            self.forget_until(self.first + BATCHES_MAX as u64 / 2);
        }
    }

    fn forget_until(&mut self, number: u64) {
        self.paths.retain(|_, changed| *changed > number);
        while self.first < number {
            self.ids.pop_front();
            self.first += 1;
        }
    }

    /// Returns the newest batches, and ever fewer of the older ones.
    pub(super) fn sample(&self) -> Vec<Batch> {
        let count = self.ids.len();
        let ages = (0..16).chain((4..usize::BITS).map(|power| 1 << power)).take_while(|age| *age < count);
        let indexes = ages.map(|age| count - 1 - age).chain((count > 0).then_some(0));
        indexes.map(|index| (self.first + index as u64, self.ids[index])).chain(self.boot.map(|id| (0, id))).collect()
    }

    /// Returns the number of the newest of another journal's batches that this one has too.
    pub(super) fn newest_of(&self, batches: &[Batch]) -> Option<u64> {
        let id_of = |number: u64| match number {
            0 => self.boot.as_ref(),
            _ => self.ids.get(usize::try_from(number.checked_sub(self.first)?).ok()?),
        };
        batches.iter().filter(|(number, id)| id_of(*number) == Some(id)).map(|(number, _)| *number).max()
    }

    /// Returns the changes after a batch of this journal.
    pub(super) fn changed_after(&self, batch: Option<u64>) -> Changed {
        let Some(batch) = batch.filter(|batch| *batch >= self.first) else { return Changed::default() };
        let newer = self.paths.iter().filter(|(_, number)| **number > batch);
        Changed { paths: newer.map(|(path, _)| path.clone()).collect(), is_complete: true }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(journal: &mut Journal, id: u64, path: &str) {
        journal.record(id, [(path.into(), false)], true);
    }

    #[test]
    fn forks_find_the_changes_after_their_common_ancestor() {
        let mut parent = Journal::default();
        (0..1000).for_each(|id| add(&mut parent, id, "/before"));
        let mut child = parent.clone();
        add(&mut parent, 5000, "/parent");
        (6000..9000).for_each(|id| add(&mut child, id, "/child"));
        let common = child.newest_of(&parent.sample()).max(parent.newest_of(&child.sample()));
        assert_eq!(child.changed_after(common).paths, [(b"/child".to_vec(), false)]);
        assert_eq!(parent.changed_after(common).paths, [(b"/parent".to_vec(), false)]);
        assert!(child.changed_after(common).is_complete);
    }

    #[test]
    fn forgotten_changes_are_never_reported_as_complete() {
        let mut base = Journal::default();
        add(&mut base, 0, "/base");
        let [mut missed, mut wide, mut long] = [(); 3].map(|()| base.clone());
        missed.record(1, [], false);
        wide.record(1, (0..=PATHS_MAX).map(|number| (format!("/{number}").into(), false)), true);
        (1..=BATCHES_MAX as u64).for_each(|id| add(&mut long, id, "/log"));
        for journal in [missed, wide, long] {
            assert!(journal.paths.len() <= PATHS_MAX && journal.ids.len() <= BATCHES_MAX);
            assert_eq!(journal.newest_of(&base.sample()), Some(0));
            assert!(!journal.changed_after(Some(0)).is_complete);
            assert!(journal.changed_after(journal.newest_of(&journal.sample())).is_complete);
        }
    }
}
