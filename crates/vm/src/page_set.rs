//! Sparse sets of pages.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use types::{EXTENT_PAGES, ExtentIndex};

const WORD_PAGES: u64 = 64;
const WORD_EXTENTS: u64 = WORD_PAGES / EXTENT_PAGES;

/// A sparse bitmap of page numbers. Its size and the time to walk it follow its members, not the size of RAM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<u64, u64>", into = "BTreeMap<u64, u64>")]
pub(crate) struct PageSet {
    /// The words of the bitmap that are not zero, by their position.
    words: BTreeMap<u64, u64>,
    len: u64,
}

impl PageSet {
    /// Number of pages in the set.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn contains(&self, page: u64) -> bool {
        self.words.get(&(page / WORD_PAGES)).is_some_and(|word| word & (1 << (page % WORD_PAGES)) != 0)
    }

    pub(crate) fn insert(&mut self, pages: Range<u64>) {
        for position in words_of(&pages) {
            let word = self.words.entry(position).or_default();
            let added = mask_of(&pages, position) & !*word;
            *word |= added;
            self.len += u64::from(added.count_ones());
        }
    }

    pub(crate) fn remove(&mut self, pages: Range<u64>) {
        for position in words_of(&pages) {
            let Some(word) = self.words.get_mut(&position) else { continue };
            let removed = mask_of(&pages, position) & *word;
            *word &= !removed;
            self.len -= u64::from(removed.count_ones());
            if *word == 0 {
                self.words.remove(&position);
            }
        }
    }

    /// Whether all members are less than `end`, which is a multiple of 16.
    pub(crate) fn is_below(&self, end: u64) -> bool {
        self.words.last_key_value().is_none_or(|(position, word)| {
            let used = WORD_PAGES - u64::from(word.leading_zeros());
            position.saturating_mul(WORD_PAGES).saturating_add(used) <= end
        })
    }

    /// Returns the members as ascending ranges that do not touch. Does not allocate.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.ranges_within(0..u64::MAX - WORD_PAGES)
    }

    /// Like [`PageSet::ranges`], for the members in `pages`.
    pub(crate) fn ranges_within(&self, pages: Range<u64>) -> impl Iterator<Item = Range<u64>> + '_ {
        let words = self.words.range(words_of(&pages));
        let runs = words.flat_map(move |(position, word)| {
            let first = position * WORD_PAGES;
            bit_runs(word & mask_of(&pages, *position)).map(move |bits| first + bits.start..first + bits.end)
        });

        let mut runs = runs.peekable();
        std::iter::from_fn(move || {
            let mut run = runs.next()?;
            while let Some(next) = runs.next_if(|next| next.start == run.end) {
                run.end = next.end;
            }
            Some(run)
        })
    }

    /// Returns a bit for each page of an extent, which is set if the page is a member.
    pub(crate) fn extent_mask(&self, extent: ExtentIndex) -> u16 {
        let extent = u64::from(extent.0);
        self.words.get(&(extent / WORD_EXTENTS)).map_or(0, |word| part_of(*word, extent % WORD_EXTENTS))
    }

    /// Returns the extents that have members in ascending order, each with its [mask](PageSet::extent_mask). Does not allocate.
    pub(crate) fn extents(&self) -> impl Iterator<Item = (ExtentIndex, u16)> + '_ {
        let all = self.words.iter().flat_map(|(position, word)| {
            (0..WORD_EXTENTS).map(move |part| {
                let extent = u32::try_from(position * WORD_EXTENTS + part).unwrap_or(u32::MAX);
                (ExtentIndex(extent), part_of(*word, part))
            })
        });
        all.filter(|(_, mask)| *mask != 0)
    }
}

impl From<BTreeMap<u64, u64>> for PageSet {
    fn from(mut words: BTreeMap<u64, u64>) -> Self {
        words.retain(|_, word| *word != 0);
        let len = words.values().map(|word| u64::from(word.count_ones())).sum();
        Self { words, len }
    }
}

impl From<PageSet> for BTreeMap<u64, u64> {
    fn from(set: PageSet) -> Self {
        set.words
    }
}

/// Returns the pages of a range of extents.
pub(crate) fn pages_of(extents: &Range<u32>) -> Range<u64> {
    u64::from(extents.start) * EXTENT_PAGES..u64::from(extents.end) * EXTENT_PAGES
}

/// Returns the ranges of consecutive bits that are set, lowest first.
pub(crate) fn bit_runs(mut bits: u64) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        if bits == 0 {
            return None;
        }

        let start = bits.trailing_zeros();
        let end = start + (bits >> start).trailing_ones();
        bits = bits.checked_shr(end).map_or(0, |rest| rest << end);
        Some(u64::from(start)..u64::from(end))
    })
}

/// Joins ascending ranges across their shortest gaps, until at most `count_max` remain.
pub(crate) fn coarsen(ranges: impl Iterator<Item = Range<u64>>, count_max: usize) -> Vec<Range<u64>> {
    let mut joined: Vec<Range<u64>> = Vec::new();
    let mut gap_max = 0;
    for range in ranges {
        join_or_push(&mut joined, range, gap_max);
        while joined.len() > count_max {
            gap_max = (2 * gap_max).max(EXTENT_PAGES);
            for range in std::mem::take(&mut joined) {
                join_or_push(&mut joined, range, gap_max);
            }
        }
    }
    joined
}

fn join_or_push(ranges: &mut Vec<Range<u64>>, next: Range<u64>, gap_max: u64) {
    match ranges.last_mut() {
        Some(last) if next.start - last.end <= gap_max => last.end = next.end,
        _ => ranges.push(next),
    }
}

fn words_of(pages: &Range<u64>) -> Range<u64> {
    if pages.is_empty() { 0..0 } else { pages.start / WORD_PAGES..pages.end.div_ceil(WORD_PAGES) }
}

/// Returns the bits of the word at `position` that stand for `pages`. The two must overlap.
fn mask_of(pages: &Range<u64>, position: u64) -> u64 {
    let first = position * WORD_PAGES;
    let start = pages.start.saturating_sub(first);
    let end = (pages.end - first).min(WORD_PAGES);
    u64::MAX >> (WORD_PAGES - (end - start)) << start
}

/// Returns the bits of one of a word's extents.
fn part_of(word: u64, part: u64) -> u16 {
    (word >> (part * EXTENT_PAGES) & 0xFFFF) as u16
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn page_set_equals_a_model() {
        let seed = fastrand::u64(..);
        println!("seed {seed}");
        let mut random = fastrand::Rng::with_seed(seed);
        let mut set = PageSet::default();
        let mut model = BTreeSet::new();

        for _ in 0..500 {
            let start = random.u64(..300);
            let range = start..start + random.u64(..150);
            if random.bool() {
                set.insert(range.clone());
                model.extend(range);
            } else {
                set.remove(range.clone());
                model.retain(|page| !range.contains(page));
            }

            assert_eq!(set.len(), model.len() as u64);
            assert!(set.ranges().flatten().eq(model.iter().copied()));
            assert!(set.ranges().zip(set.ranges().skip(1)).all(|(one, next)| one.end < next.start));
            assert!(set.ranges_within(70..200).flatten().eq(model.range(70..200).copied()));
            assert_eq!(set.is_below(320), model.last().is_none_or(|last| *last < 320));

            let by_extent = set.extents().flat_map(|(extent, mask)| {
                assert_eq!(set.extent_mask(extent), mask);
                bit_runs(mask.into()).flatten().map(move |page| u64::from(extent.0) * EXTENT_PAGES + page)
            });
            assert!(by_extent.eq(model.iter().copied()));
        }
    }

    #[test]
    fn shortest_gaps_are_joined_first() {
        let ranges = [0..1, 3..4, 100..101, 110..111, 1000..1001];
        assert_eq!(coarsen(ranges.iter().cloned(), 5), ranges);
        assert_eq!(coarsen(ranges.iter().cloned(), 3), [0..4, 100..111, 1000..1001]);
        assert_eq!(coarsen(ranges.iter().cloned(), 2), [0..111, 1000..1001]);
    }
}
