//! Chooses the blocks of an image's [shared code](super::code) from what its children have logged.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use serde_bytes::ByteArray;
use types::{EXTENT_SIZE, ExtentIndex, GuestAddress, PAGE_SIZE};
use x86::LoggedBlock;

use crate::image::Image;
use crate::worker::code::DecodeRequest;

/// Limits on the shared code of one image. Its pages are also at most a fraction of its RAM, since the worker that translates
/// them has the memory limit of such a machine.
const PAGES_MAX: usize = 8 << 10;
const RAM_DIVISOR: u64 = 16;
const BLOCKS_PER_PAGE: usize = 80;
/// Code is decoded again when this many blocks are new, and at least 1/`GROWTH_DIVISOR` of the old number. Running children
/// keep the older files alive, so their number must stay small.
pub(super) const NEW_BLOCKS_MIN: usize = 256;
const GROWTH_DIVISOR: usize = 16;
/// Less growth is enough once children have repeated the work for new blocks as often as this fraction of the old number, and use
/// fewer than this many versions that were replaced for that reason.
const REPEATS_DIVISOR: usize = 4;
const EARLY_VERSIONS_MAX: usize = 2;
/// Full code no longer grows, so its programs could displace each other for ever. It is replaced at most this often, and only
/// while children use fewer than this many of its older versions.
const FULL_INTERVAL: Duration = Duration::from_secs(30);
const FULL_VERSIONS_MAX: usize = 4;

/// The blocks that a file of shared code was made from.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    /// In the order of their first execution.
    in_order: Vec<LoggedBlock>,
    sorted: Vec<LoggedBlock>,
    /// When they were chosen, if the limits have left others out.
    full_since: Option<Instant>,
    /// Each worker that maps the code has a clone of this.
    pub(super) users: Arc<()>,
}

/// The blocks that an image's shared code lacks, and the last use of each of its pages.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// Blocks that the code lacks, in the order of their first execution.
    missing: Vec<LoggedBlock>,
    missing_set: HashSet<LoggedBlock>,
    /// Number of times that a missing block has been logged again.
    repeats: usize,
    /// For each page, the number of the latest child that has logged one of its blocks.
    last_uses: HashMap<u64, u64>,
    /// The [users](Blocks::users) of full code that has been replaced.
    replaced: Vec<Weak<()>>,
    /// The same for code that has been replaced although it had grown little.
    replaced_early: Vec<Weak<()>>,
}

fn page_of(block: &LoggedBlock) -> u64 {
    block.address() & !(PAGE_SIZE - 1)
}

pub(super) fn pages_max(image: &Image) -> usize {
    let pages = image.class().memory().bytes() / PAGE_SIZE / RAM_DIVISOR;
    usize::try_from(pages).map_or(PAGES_MAX, |pages| pages.min(PAGES_MAX))
}

impl Demand {
    /// Adds entries of a child's log. `keep_present` removes the new blocks that are not in the image. Returns the number of the
    /// others.
    pub(super) fn add(
        &mut self,
        shared: &Blocks,
        child: u64,
        logged: Vec<LoggedBlock>,
        keep_present: impl FnOnce(&mut Vec<LoggedBlock>),
    ) -> usize {
        let (used, mut new): (Vec<_>, Vec<_>) =
            logged.into_iter().partition(|block| shared.sorted.binary_search(block).is_ok());
        self.repeats += new.extract_if(.., |block| self.missing_set.contains(block)).count();
        keep_present(&mut new);
        new.truncate(BLOCKS_PER_PAGE * PAGES_MAX - self.missing.len());
        new.retain(|block| self.missing_set.insert(*block));

        for page in used.iter().chain(&new).map(page_of) {
            let last_use = self.last_uses.entry(page).or_default();
            *last_use = child.max(*last_use);
        }
        self.missing.extend(&new);
        new.len()
    }

    pub(super) fn may_replace(&mut self, shared: &Blocks, now: Instant) -> bool {
        self.replaced.retain(|users| users.strong_count() > 0);
        shared.full_since.is_none_or(|since| now >= since + FULL_INTERVAL && self.replaced.len() < FULL_VERSIONS_MAX)
    }

    /// Whether the code lacks enough to be decoded again.
    pub(super) fn is_worth_decoding(&self, shared: &Blocks) -> bool {
        let early_versions = self.replaced_early.iter().filter(|users| users.strong_count() > 0).count();
        let is_repeated = self.repeats >= shared.in_order.len() / REPEATS_DIVISOR && early_versions < EARLY_VERSIONS_MAX;
        self.missing.len() >= NEW_BLOCKS_MIN && (self.has_grown(shared) || is_repeated)
    }

    fn has_grown(&self, shared: &Blocks) -> bool {
        self.missing.len() >= shared.in_order.len() / GROWTH_DIVISOR
    }

    /// Returns the blocks of the next code. Beyond the limits, the least recently used pages are left out.
    pub(super) fn take_blocks(&mut self, shared: &Blocks, pages_max: usize) -> Blocks {
        self.replaced.extend(shared.full_since.map(|_| Arc::downgrade(&shared.users)));
        if !self.has_grown(shared) {
            self.replaced_early.retain(|users| users.strong_count() > 0);
            self.replaced_early.push(Arc::downgrade(&shared.users));
        }

        self.repeats = 0;
        let mut blocks = [&shared.in_order[..], &std::mem::take(&mut self.missing)].concat();
        self.missing_set = HashSet::new();

        // Among pages with the same last use, those that ran first are kept.
        let mut pages = Vec::new();
        let mut counts = HashMap::new();
        for page in blocks.iter().map(page_of) {
            *counts.entry(page).or_insert_with(|| {
                pages.push(page);
                0
            }) += 1;
        }
        pages.sort_by_key(|page| Reverse(self.last_uses.get(page)));

        let mut kept = HashSet::new();
        let mut room = BLOCKS_PER_PAGE * pages_max;
        for page in pages.into_iter().take(pages_max) {
            let Some(rest) = room.checked_sub(counts[&page]) else { break };
            room = rest;
            kept.insert(page);
        }

        self.last_uses.retain(|page, _| kept.contains(page));
        blocks.retain(|block| kept.contains(&page_of(block)));
        Blocks { full_since: (kept.len() < counts.len()).then(Instant::now), ..Blocks::new(blocks) }
    }
}

impl Blocks {
    pub(super) fn new(in_order: Vec<LoggedBlock>) -> Self {
        let mut sorted = in_order.clone();
        sorted.sort_unstable();
        Self { in_order, sorted, ..Self::default() }
    }

    pub(super) fn in_order(&self) -> &[LoggedBlock] {
        &self.in_order
    }

    /// Returns a request to decode the blocks.
    pub(super) fn request(&self, image: &Image) -> DecodeRequest {
        let pages = read_pages(image, &self.in_order);
        DecodeRequest { blocks: self.in_order.iter().map(|block| block.0).collect(), pages }
    }
}

/// Reads pages of an image by the addresses of logged blocks.
struct PageReader<'a> {
    image: &'a Image,
    /// The extent of the disk that was read last, and its content unless it is absent or zero.
    extent: Option<(ExtentIndex, Option<Vec<u8>>)>,
}

impl PageReader<'_> {
    /// Returns `None` if the page is not on this node.
    fn read(&mut self, address: u64) -> Option<ByteArray<4096>> {
        let mut page = ByteArray::new([0; _]);
        let Some(offset) = address.checked_sub(LoggedBlock::ON_DISK) else {
            return self.image.read_ram(GuestAddress(address), &mut page[..]).then_some(page);
        };

        let index = ExtentIndex(u32::try_from(offset / EXTENT_SIZE).ok()?);
        if self.extent.as_ref().is_none_or(|(last, _)| *last != index) {
            // A child that needs a damaged extent reports it.
            self.extent = Some((index, self.image.disk()?.read_extent(index).unwrap_or_default()));
        }
        let (_, extent) = self.extent.as_ref()?;
        page.copy_from_slice(extent.as_ref()?.get(usize::try_from(offset % EXTENT_SIZE).ok()?..)?.first_chunk::<4096>()?);
        Some(page)
    }
}

/// Keeps the blocks that are in an image's resident memory or on its disk.
pub(super) fn keep_present(image: &Image, blocks: &mut Vec<LoggedBlock>) {
    let pages = read_pages(image, blocks);
    blocks.retain(|block| pages.get(&page_of(block)).is_some_and(|page| block.is_in(page)));
}

/// Returns the pages of the first blocks, within the limit, as far as they are on this node.
fn read_pages(image: &Image, blocks: &[LoggedBlock]) -> BTreeMap<u64, ByteArray<4096>> {
    // The pages are read in the order of their addresses, so that each extent is read once.
    let mut addresses = BTreeSet::new();
    for block in blocks {
        if addresses.len() < pages_max(image) {
            addresses.insert(page_of(block));
        }
    }

    let mut reader = PageReader { image, extent: None };
    addresses.into_iter().filter_map(|address| Some((address, reader.read(address)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(pages: &[u64], count: u64) -> Vec<LoggedBlock> {
        pages.iter().flat_map(|page| (0..count).map(move |offset| LoggedBlock(page * PAGE_SIZE + offset))).collect()
    }

    #[test]
    fn only_blocks_of_the_image_that_are_not_known_yet_are_new() {
        let shared = Blocks::new(blocks(&[1], 10));
        let mut demand = Demand::default();
        let without_page_3 = |new: &mut Vec<LoggedBlock>| new.retain(|block| page_of(block) != 3 * PAGE_SIZE);

        assert_eq!(demand.add(&shared, 1, blocks(&[1, 2, 2, 3], 100), without_page_3), 190);
        assert_eq!(demand.add(&shared, 2, blocks(&[1, 2, 3], 100), without_page_3), 0);
        assert!(!demand.is_worth_decoding(&shared));

        assert_eq!(demand.add(&shared, 2, blocks(&[4], 66), without_page_3), 66);
        assert!(demand.is_worth_decoding(&shared));
        assert!(!demand.is_worth_decoding(&Blocks::new(blocks(&[5, 6], 4000))));
    }

    #[test]
    fn few_blocks_that_many_children_lack_are_shared_while_few_versions_are_in_use() {
        let mut demand = Demand::default();
        let mut shared = Blocks::new(blocks(&[1, 2, 3], 4000));
        let mut workers = Vec::new();
        let children_until_worthwhile = |demand: &mut Demand, shared: &Blocks, page| {
            (1..100).find(|child| {
                demand.add(shared, *child, blocks(&[page], 300), |_| ());
                demand.is_worth_decoding(shared)
            })
        };

        for (page, children) in [(4, 11), (5, 12)] {
            assert_eq!(children_until_worthwhile(&mut demand, &shared, page), Some(children));
            workers.push(Arc::clone(&shared.users));
            shared = demand.take_blocks(&shared, PAGES_MAX);
        }

        assert_eq!(children_until_worthwhile(&mut demand, &shared, 6), None);
        workers.pop();
        assert!(demand.is_worth_decoding(&shared));
    }

    #[test]
    fn full_code_drops_the_pages_that_were_used_least_recently() {
        let mut demand = Demand::default();
        demand.add(&Blocks::default(), 1, blocks(&[9, 2, 3, 4], 10), |_| ());
        let shared = demand.take_blocks(&Blocks::default(), 4);

        // The log of an older child may be read later.
        demand.add(&shared, 3, [blocks(&[9], 1), blocks(&[5, 6], 10)].concat(), |_| ());
        demand.add(&shared, 2, blocks(&[9, 3], 1), |_| ());
        let shared = demand.take_blocks(&shared, 4);
        assert_eq!(shared.in_order, blocks(&[9, 3, 5, 6], 10));

        // The limit on blocks leaves room for one more page. Of a child's pages, the first is kept.
        demand.add(&shared, 4, blocks(&[7], 4 * BLOCKS_PER_PAGE as u64 - 15), |_| ());
        let shared = demand.take_blocks(&shared, 4);
        assert_eq!(shared.in_order, [blocks(&[9], 10), blocks(&[7], 305)].concat());
        assert_eq!(demand.last_uses.len(), 2);
    }

    #[test]
    fn full_code_is_replaced_rarely_and_leaves_few_versions() {
        let mut demand = Demand::default();
        let mut shared = Blocks::default();
        let mut workers = Vec::new();
        let later = || Instant::now() + FULL_INTERVAL;

        for child in 0..=FULL_VERSIONS_MAX as u64 {
            assert_eq!(demand.may_replace(&shared, Instant::now()), child == 0);
            assert!(demand.may_replace(&shared, later()));

            demand.add(&shared, child, blocks(&[2 * child, 2 * child + 1], 1), |_| ());
            shared = demand.take_blocks(&shared, 1);
            workers.push(Arc::clone(&shared.users));
        }

        assert!(!demand.may_replace(&shared, later()));
        workers.remove(0);
        assert!(demand.may_replace(&shared, later()));
    }
}
