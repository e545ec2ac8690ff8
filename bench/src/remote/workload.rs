//! The images that children are forked from, and the pages that they touch.
//!
//! An image is the probe guest with the first half of its memory filled with an incompressible pattern. A working set is a
//! tenth of the written pages in 64 runs, plus one in a hundred as single pages in random order. Seeds are fixed, so all hosts
//! and runs use the same data.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, ensure};
use types::{EXTENT_PAGES, MemorySize, PAGE_SIZE, PageIndex};
use vm::pool::Settings;
use vm::probe::{self, Command};
use vm::{Class, Pool};

use crate::{floor, images, proof};

const SEED: u64 = 0xFA4F;
const RUNS: u64 = 64;
const EPOCH: u64 = 1;

/// Image files by size, each created once.
pub(super) struct Images {
    directory: tempfile::TempDir,
}

impl Images {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { directory: tempfile::tempdir()? })
    }

    /// Returns the name of the image of `mib` MiB, and its file.
    pub(super) fn get(&self, mib: u64) -> Result<(String, PathBuf)> {
        let name = format!("half-full-{mib}");
        let file = self.directory.path().join(format!("{name}.img"));
        if !file.exists() {
            crate::report::announce(&format!("an image of {mib} MiB"));
            save(mib, &file)?;
        }
        Ok((name, file))
    }
}

fn save(mib: u64, file: &Path) -> Result<()> {
    let settings = Settings { shells_max: 0, ..Settings::new(std::env::current_exe()?, [OsString::from("zygote")]) };
    let failed = |error: vm::pool::PoolError| anyhow!("{error}; {}", error.remedy());
    let pool = Pool::open(floor::open_host()?, settings).map_err(failed)?;
    let parent = pool.boot_probe(Class::new(MemorySize::from_mib(mib)?, 1)?, proof::new_id()).map_err(failed)?;
    let (first, count) = written(mib)?;
    let [filled, ..] = parent.call(0, Command::Fill { first, count, epoch: EPOCH }).map_err(failed)?;
    ensure!(filled == count, "the parent filled {filled} of {count} pages");
    let image = parent.freeze().map_err(failed)?.image;
    images::export(&image, file)
}

/// Returns the range of an image that is filled with the test pattern, as its first page and its number of pages.
pub(super) fn written(mib: u64) -> Result<(PageIndex, u64)> {
    let memory = MemorySize::from_mib(mib)?;
    Ok((probe::first_work_page(), probe::work_pages(memory).min(memory.bytes() / PAGE_SIZE / 2)))
}

/// The commands that make a child touch a set of pages, and the replies expected from the child.
#[derive(Clone, Default)]
pub(super) struct WorkingSet {
    pub(super) commands: Vec<Command>,
    /// For each command, the sum of the bytes read and the number of pages.
    pub(super) expected: Vec<(u64, u64)>,
    /// Number of distinct pages.
    pub(super) pages: u64,
    /// Number of distinct extents.
    pub(super) extents: u64,
}

impl WorkingSet {
    /// Returns the standard working set for an image of `mib` MiB.
    pub(super) fn of(mib: u64) -> Result<Self> {
        let (first, count) = written(mib)?;
        let mut rng = fastrand::Rng::with_seed(SEED);
        let stripe = count / RUNS;
        let length = count / 10 / RUNS;
        let mut runs: Vec<Touch> =
            (0..RUNS).map(|run| Touch::run(first.0 + run * stripe + rng.u64(0..=stripe - length), length)).collect();
        rng.shuffle(&mut runs);
        let singles = count / 100;
        // Make the stride odd, so that it is not a multiple of the pages per extent and the pages fall at varying offsets
        // within their extents.
        let stride = (count / singles - 1) | 1;
        let offset = rng.u64(0..count - stride * (singles - 1));
        runs.push(Touch { first: first.0 + offset, count: singles, stride, shuffle: Some(SEED) });
        Ok(Self::touching(&runs))
    }

    /// Returns a working set whose one command fills an image of `mib` MiB with the test pattern.
    pub(super) fn written_by(mib: u64) -> Result<Self> {
        let (first, count) = written(mib)?;
        let commands = vec![Command::Fill { first, count, epoch: EPOCH }];
        Ok(Self { commands, expected: vec![(count, 0)], pages: count, extents: count.div_ceil(EXTENT_PAGES) })
    }

    /// Returns single pages in different extents, one command each, from the last written page downwards.
    pub(super) fn singles_from_the_end(mib: u64, count: u64) -> Result<Self> {
        let (first, written) = written(mib)?;
        let last = (first.0 + written - 1) / EXTENT_PAGES;
        let mut rng = fastrand::Rng::with_seed(SEED);
        let touches: Vec<Touch> =
            (0..count).map(|back| Touch::run((last - 2 * back) * EXTENT_PAGES + rng.u64(0..EXTENT_PAGES), 1)).collect();
        ensure!((last - 2 * count) * EXTENT_PAGES > first.0, "the image is too small for {count} faults");
        Ok(Self::touching(&touches))
    }

    fn touching(touches: &[Touch]) -> Self {
        let touched: BTreeSet<u64> = touches.iter().flat_map(Touch::pages).collect();
        let extents: BTreeSet<u64> = touched.iter().map(|page| page / EXTENT_PAGES).collect();
        Self {
            commands: touches.iter().map(Touch::command).collect(),
            expected: touches.iter().map(Touch::expected).collect(),
            pages: touched.len() as u64,
            extents: extents.len() as u64,
        }
    }

    /// Splits the set into one set per command.
    pub(super) fn each(&self) -> impl Iterator<Item = Self> {
        let one = |(command, expected): (&Command, &(u64, u64))| Self {
            commands: vec![*command],
            expected: vec![*expected],
            pages: 1,
            extents: 1,
        };
        self.commands.iter().zip(&self.expected).map(one)
    }
}

struct Touch {
    first: u64,
    count: u64,
    stride: u64,
    shuffle: Option<u64>,
}

impl Touch {
    fn run(first: u64, count: u64) -> Self {
        Self { first, count, stride: 1, shuffle: None }
    }

    fn pages(&self) -> impl Iterator<Item = u64> + use<> {
        let (first, stride) = (self.first, self.stride);
        (0..self.count).map(move |number| first + number * stride)
    }

    fn command(&self) -> Command {
        let Self { first, count, stride, shuffle } = *self;
        Command::TouchRead { first: PageIndex(first), count, stride, shuffle }
    }

    /// Returns the expected reply: the sum of the first byte of each touched page, and the number of pages.
    fn expected(&self) -> (u64, u64) {
        let sum = self.pages().map(|page| probe::page_word(PageIndex(page), EPOCH, 0) & 0xFF).sum();
        (sum, self.count)
    }
}
