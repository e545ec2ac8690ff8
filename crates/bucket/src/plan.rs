//! Compares the bucket's entries with a cluster's state. No I/O happens here.
//!
//! The cluster's state decides, and the bucket follows. An item that only the bucket has was either removed from this cluster,
//! or comes from an earlier one. The writer of its entry tells which.
//!
//! | in the cluster | newest entry | step |
//! |---|---|---|
//! | yes | this cluster's, with the same image | delete the other entries |
//! | yes | any other, or none | upload |
//! | yes, a volume | another cluster's, with another image | also adopt it, under another name |
//! | no | this cluster's, cancelled by a tombstone, or adopted before | delete all entries |
//! | no | another cluster's | adopt it, and delete the older ones |

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use types::Digest;

use crate::entry::{ClusterId, Entry, Item, Subject};

/// Age after which the tombstone of a machine that is still paused is deleted. Its resume or kill has failed.
const FAILED_AFTER: Duration = Duration::from_mins(1);
/// Minimum age of other tombstones before they are deleted, so that they outlast a delayed write of the entry.
const TOMBSTONE_AGE_MIN: Duration = Duration::from_mins(10);

/// The cluster's record of an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Known {
    /// The digest of the item's image.
    pub image: Digest,
    /// Whether a node is pausing or resuming the machine.
    pub is_taken: bool,
}

/// A step that brings the bucket and the cluster closer. Steps may be taken in any order, and by several nodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Upload this image, then write an entry for the item.
    Upload(Item, Digest),
    /// Add the entry's item to the cluster.
    Adopt(Entry),
    /// Delete these entries in order.
    Delete(Vec<Entry>),
}

/// Returns the steps to take. `known` must have been read linearizably *after* `entries` were listed, so that an entry of
/// this cluster whose item is unknown is certain to be obsolete. `was_adopted` tells whether the cluster has adopted an entry.
pub fn plan(
    entries: &[Entry],
    cluster: ClusterId,
    known: &BTreeMap<Item, Known>,
    was_adopted: impl Fn(&Entry) -> bool,
    now: SystemTime,
) -> Vec<Step> {
    let mut items: BTreeMap<&Item, Vec<&Entry>> = known.keys().map(|item| (item, Vec::new())).collect();
    entries.iter().for_each(|entry| items.entry(&entry.item).or_default().push(entry));
    let mut steps = Vec::new();
    for (item, entries) in items {
        let known = known.get(item);
        let (mut tombstones, mut obsolete): (Vec<&Entry>, Vec<&Entry>) = entries.iter().partition(|entry| entry.is_tombstone);
        let cancelled: BTreeSet<Digest> = tombstones.iter().map(|tombstone| tombstone.image).collect();
        let is_known = |entry: &Entry| known.is_some_and(|known| known.image == entry.image);
        tombstones.retain(|tombstone| match known {
            Some(known) if is_known(tombstone) => !known.is_taken && tombstone.age(now) > FAILED_AFTER,
            _ => tombstone.age(now) > TOMBSTONE_AGE_MIN && obsolete.iter().all(|entry| entry.image != tombstone.image),
        });
        // Oldest first: if a deletion is interrupted, no older entry takes the place of a newer one.
        obsolete.sort_by_key(|entry| (!cancelled.contains(&entry.image), entry.cluster == cluster, entry.id));
        let is_foreign = |entry: &Entry| entry.cluster != cluster && !cancelled.contains(&entry.image);
        // Nothing tells which of two clusters' volumes has the later writes.
        if let (Some(_), Subject::Volume(_), Some(newest)) =
            (known, &item.subject, obsolete.iter().rposition(|entry| is_foreign(entry)))
            && !is_known(obsolete[newest])
            && !was_adopted(obsolete[newest])
        {
            steps.push(Step::Adopt(obsolete.remove(newest).clone()));
        }
        match (known, obsolete.iter().rposition(|entry| entry.cluster == cluster && is_known(entry))) {
            (Some(_), Some(current)) => drop(obsolete.remove(current)),
            (Some(known), None) => {
                steps.extend((!known.is_taken).then(|| Step::Upload(item.clone(), known.image)));
                // A volume that changes faster than it is uploaded never has an entry for its current version.
                let newest = obsolete.last().map(|entry| entry.id);
                let is_outdated = |entry: &Entry| matches!(item.subject, Subject::Volume(_)) && Some(entry.id) != newest;
                obsolete.retain(|entry| is_outdated(entry) || cancelled.contains(&entry.image) && !is_known(entry));
            }
            (None, _) => {
                let newest = obsolete.pop_if(|entry| is_foreign(entry) && !was_adopted(entry));
                steps.extend(newest.cloned().map(Step::Adopt));
            }
        }
        obsolete.extend(tombstones);
        if !obsolete.is_empty() {
            steps.push(Step::Delete(obsolete.into_iter().cloned().collect()));
        }
    }
    steps
}

/// Returns the items that have an entry which no tombstone cancels, each with its image.
#[must_use]
pub fn stored(entries: &[Entry]) -> BTreeSet<(Item, Digest)> {
    let of_kind = |is_tombstone: bool| -> BTreeSet<(Item, Digest)> {
        entries.iter().filter(|entry| entry.is_tombstone == is_tombstone).map(|of| (of.item.clone(), of.image)).collect()
    };
    &of_kind(false) - &of_kind(true)
}

#[cfg(test)]
mod tests {
    use types::{MachineId, Tenant};
    use uuid::Uuid;

    use super::*;

    const OWN: ClusterId = ClusterId(1);
    const EARLIER: ClusterId = ClusterId(2);

    fn item() -> Item {
        Item { tenant: Tenant::default(), subject: Subject::Paused(MachineId::from_uuid(Uuid::from_u128(1))) }
    }

    fn image(number: u8) -> Digest {
        Digest::of(&[number])
    }

    fn entry(number: u8, cluster: ClusterId) -> Entry {
        Entry::new(item(), image(number), cluster)
    }

    fn tombstone(number: u8, cluster: ClusterId) -> Entry {
        Entry { is_tombstone: true, ..entry(number, cluster) }
    }

    /// Plans for a cluster that knows the item as `(image, is_taken)`, some minutes after the entries were written.
    fn steps(entries: &[&Entry], known: Option<(u8, bool)>, minutes: u64) -> Vec<Step> {
        let known = known.map(|(number, is_taken)| (item(), Known { image: image(number), is_taken })).into_iter().collect();
        let entries: Vec<Entry> = entries.iter().copied().cloned().collect();
        plan(&entries, OWN, &known, |entry| entry.image == image(9), SystemTime::now() + Duration::from_mins(minutes))
    }

    fn delete(entries: &[&Entry]) -> Step {
        Step::Delete(entries.iter().copied().cloned().collect())
    }

    #[test]
    fn earlier_entries_stay_until_the_cluster_has_written_its_own() {
        let (foreign, old, current) = (entry(1, EARLIER), entry(2, OWN), entry(1, OWN));
        assert_eq!(steps(&[], Some((1, true)), 0), []);
        assert_eq!(steps(&[&foreign, &old], Some((1, false)), 0), [Step::Upload(item(), image(1))]);
        assert_eq!(steps(&[&current, &old, &foreign], Some((1, false)), 0), [delete(&[&foreign, &old])]);
        assert_eq!(steps(&[&current], Some((1, false)), 0), []);
    }

    #[test]
    fn only_the_newest_entry_of_another_cluster_is_adopted() {
        let (older, newer) = (entry(1, EARLIER), entry(2, EARLIER));
        assert_eq!(steps(&[&newer, &older], None, 0), [Step::Adopt(newer.clone()), delete(&[&older])]);
        // The clock of the node that wrote the resumed machine's entry was ahead.
        assert_eq!(steps(&[&newer, &older, &tombstone(2, EARLIER)], None, 0), [Step::Adopt(older), delete(&[&newer])]);
    }

    #[test]
    fn volume_keeps_its_last_upload_and_the_version_of_another_cluster() {
        let item = Item { subject: Subject::Volume(types::Name::parse("data").unwrap()), ..item() };
        let [own, foreign, same] =
            [(1, OWN), (2, EARLIER), (1, EARLIER)].map(|(of, by)| Entry::new(item.clone(), image(of), by));
        let later = Entry::new(item.clone(), image(3), OWN);
        let changed = BTreeMap::from([(item.clone(), Known { image: image(4), is_taken: false })]);
        let busy = plan(&[later, own.clone()], OWN, &changed, |_| false, SystemTime::now());
        assert_eq!(busy, [Step::Upload(item.clone(), image(4)), delete(&[&own])], "the last upload stays");
        let known = BTreeMap::from([(item, Known { image: image(1), is_taken: false })]);
        let steps =
            |other: &Entry, was_adopted| plan(&[own.clone(), other.clone()], OWN, &known, |_| was_adopted, SystemTime::now());
        assert_eq!(steps(&foreign, false), [Step::Adopt(foreign.clone())]);
        assert_eq!(steps(&foreign, true), [delete(&[&foreign])]);
        assert_eq!(steps(&same, false), [delete(&[&same])]);
    }

    #[test]
    fn removed_item_is_never_adopted() {
        let (own, foreign, adopted) = (entry(1, OWN), entry(1, EARLIER), entry(9, EARLIER));
        assert_eq!(steps(&[&own], None, 0), [delete(&[&own])]);
        assert_eq!(steps(&[&own, &foreign], None, 0), [delete(&[&foreign, &own])]);
        assert_eq!(steps(&[&adopted, &foreign], None, 0), [delete(&[&foreign, &adopted])]);
        assert_eq!(steps(&[&foreign, &tombstone(1, EARLIER)], None, 0), [delete(&[&foreign])]);
    }

    #[test]
    fn tombstone_outlives_its_entry() {
        let (own, tombstone) = (entry(1, OWN), tombstone(1, OWN));
        assert_eq!(steps(&[&own, &tombstone], None, 60), [delete(&[&own])]);
        assert_eq!(steps(&[&tombstone], None, 5), []);
        assert_eq!(steps(&[&tombstone], None, 60), [delete(&[&tombstone])]);
        assert!(stored(&[own.clone(), tombstone]).is_empty());
        assert_eq!(stored(&[own]), BTreeSet::from([(item(), image(1))]));
    }

    #[test]
    fn tombstone_of_a_failed_resume_is_deleted() {
        let (own, tombstone) = (entry(1, OWN), tombstone(1, OWN));
        assert_eq!(steps(&[&own, &tombstone], Some((1, true)), 60), [], "the resume is in progress");
        assert_eq!(steps(&[&own, &tombstone], Some((1, false)), 0), [], "a kill may be in progress");
        assert_eq!(steps(&[&own, &tombstone], Some((1, false)), 2), [delete(&[&tombstone])]);
    }
}
