//! The maps of the state. A copy shares its entries with the original, so a reader that holds a state costs a later log entry
//! only the entries that it changes.

use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;

use rpds::RedBlackTreeMapSync;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An ordered map that keeps the indexes `I` up to date. It is encoded like a `BTreeMap`, without them.
#[derive(Clone)]
pub struct Table<K: Ord, V, I = ()> {
    entries: RedBlackTreeMapSync<K, V>,
    pub(crate) indexes: I,
}

/// An ordered set that is as cheap to copy.
pub(crate) type Set<K> = Table<K, ()>;

/// Data that is derived from the entries of a [`Table`].
pub trait Indexes<K, V>: Clone + Default {
    /// Accounts for an entry that is added, changed or removed.
    fn update(&mut self, key: &K, old: Option<&V>, new: Option<&V>);

    /// Called once a whole table has been decoded.
    fn loaded(&mut self) {}
}

impl<K, V> Indexes<K, V> for () {
    fn update(&mut self, _: &K, _: Option<&V>, _: Option<&V>) {}
}

impl<K: Ord, V, I> Table<K, V, I> {
    /// Returns the value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.entries.get(key)
    }

    /// Returns whether a key has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.entries.contains_key(key)
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.entries.size()
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the entries, in the order of their keys.
    pub fn iter(&self) -> <&Self as IntoIterator>::IntoIter {
        self.entries.iter()
    }

    /// Returns the keys, in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.entries.keys()
    }

    /// Returns the values, in the order of their keys.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.entries.values()
    }

    /// Returns the entries whose keys are in a range, which must not end before it starts.
    pub fn range(&self, range: impl RangeBounds<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.entries.range(range)
    }

    /// Returns whether one table is a copy of the other, and neither has been changed since.
    fn is_same(&self, other: &Self) -> bool {
        self.entries.ptr_eq(&other.entries)
    }

    /// Returns the entries that this table does not share with an earlier copy, each with its old and its new value, which may be
    /// equal. Takes one pass over both, and no lookups.
    pub fn changes_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
        let [mut before, mut after] =
            [old, self].map(|table| table.iter().take(if self.is_same(old) { 0 } else { usize::MAX }).peekable());
        std::iter::from_fn(move || {
            loop {
                let order = match (before.peek(), after.peek()) {
                    (Some(one), Some(other)) if std::ptr::eq(one.0, other.0) => {
                        (_, _) = (before.next(), after.next());
                        continue;
                    }
                    (Some(one), Some(other)) => one.0.cmp(other.0),
                    (one, other) => other.is_some().cmp(&one.is_some()),
                };
                let (old, new) = (before.next_if(|_| order.is_le()), after.next_if(|_| order.is_ge()));
                return Some((old.or(new)?.0, old.map(|entry| entry.1), new.map(|entry| entry.1)));
            }
        })
    }
}

impl<K: Ord + Clone, V: Clone, I: Indexes<K, V>> Table<K, V, I> {
    /// Adds or replaces an entry.
    pub fn insert(&mut self, key: K, value: V) {
        self.indexes.update(&key, self.entries.get(&key), Some(&value));
        self.entries.insert_mut(key, value);
    }

    /// Removes an entry, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let old = self.entries.get(key)?.clone();
        self.indexes.update(key, Some(&old), None);
        self.entries.remove_mut(key);
        Some(old)
    }

    /// Changes the value of a key. Returns `None` if it has none.
    pub fn change<R>(&mut self, key: &K, change: impl FnOnce(&mut V) -> R) -> Option<R> {
        let mut value = self.entries.get(key)?.clone();
        let result = change(&mut value);
        self.insert(key.clone(), value);
        Some(result)
    }
}

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    /// Returns the value of a key for changing it. Only a table without indexes allows that.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.entries.get_mut(key)
    }
}

impl<K: Ord + Clone> Set<K> {
    /// Adds or removes a key.
    pub(crate) fn set(&mut self, key: K, is_member: bool) {
        match (self.contains_key(&key), is_member) {
            (false, true) => self.insert(key, ()),
            (true, false) => _ = self.remove(&key),
            _ => {}
        }
    }

    /// Replaces the key `old` with `new`.
    pub(crate) fn replace(&mut self, old: Option<K>, new: Option<K>) {
        if old != new {
            old.into_iter().for_each(|old| self.set(old, false));
            new.into_iter().for_each(|new| self.set(new, true));
        }
    }
}

impl<K: Ord + Clone> Table<K, u128> {
    /// Changes a sum. One of zero has no entry.
    pub(crate) fn adjust(&mut self, key: K, less: u64, more: u64) {
        match self.get(&key).copied().unwrap_or(0) + u128::from(more) - u128::from(less) {
            _ if less == more => {}
            0 => _ = self.remove(&key),
            sum => self.insert(key, sum),
        }
    }
}

impl<K: Ord, V, I: Default> Default for Table<K, V, I> {
    fn default() -> Self {
        Self { entries: RedBlackTreeMapSync::new_sync(), indexes: I::default() }
    }
}

impl<K: Ord, V: PartialEq, I> PartialEq for Table<K, V, I> {
    fn eq(&self, other: &Self) -> bool {
        self.is_same(other) || self.iter().eq(other)
    }
}

impl<K: Ord, V: Eq, I> Eq for Table<K, V, I> {}

impl<K: Ord + fmt::Debug, V: fmt::Debug, I> fmt::Debug for Table<K, V, I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Ord, V, I> std::ops::Index<&K> for Table<K, V, I> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        &self.entries[key]
    }
}

impl<'a, K: Ord, V, I> IntoIterator for &'a Table<K, V, I> {
    type Item = (&'a K, &'a V);
    type IntoIter = <&'a RedBlackTreeMapSync<K, V> as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Ord + Clone, V: Clone, I: Indexes<K, V>> FromIterator<(K, V)> for Table<K, V, I> {
    fn from_iter<T: IntoIterator<Item = (K, V)>>(entries: T) -> Self {
        let mut table = Self::default();
        entries.into_iter().for_each(|(key, value)| table.insert(key, value));
        table.indexes.loaded();
        table
    }
}

impl<K: Ord + Serialize, V: Serialize, I> Serialize for Table<K, V, I> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self)
    }
}

impl<'de, K, V, I> Deserialize<'de> for Table<K, V, I>
where
    K: Ord + Clone + Deserialize<'de>,
    V: Clone + Deserialize<'de>,
    I: Indexes<K, V>,
{
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Entries(PhantomData))
    }
}

struct Entries<T>(PhantomData<T>);

impl<'de, K, V, I> Visitor<'de> for Entries<Table<K, V, I>>
where
    K: Ord + Clone + Deserialize<'de>,
    V: Clone + Deserialize<'de>,
    I: Indexes<K, V>,
{
    type Value = Table<K, V, I>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| entries.next_entry().transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_the_entries_that_are_not_shared() {
        let old: Table<u32, u32> = (1..1000).map(|key| (key, 0)).collect();
        let mut new = old.clone();
        assert_eq!(new.changes_since(&old).count(), 0);
        new.insert(0, 1);
        *new.get_mut(&500).unwrap() = 2;
        new.remove(&999);
        let changes: Vec<_> = new.changes_since(&old).collect();
        assert_eq!(changes, [(&0, None, Some(&1)), (&500, Some(&0), Some(&2)), (&999, Some(&0), None)]);
        assert_eq!(old.changes_since(&new).last(), Some((&999, None, Some(&0))));
    }
}
