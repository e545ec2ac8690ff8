//! Random operations on machines in workers. Every image is compared with a model, and with a full copy of its machine.

use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Instant;

use fastrand::Rng;
use types::{EXTENT_LEN, ExtentIndex, PageIndex};
use vm::Pool;
use vm::harness::{class, count, held, host, seed};
use vm::image::{Image, Policy, SentPatch};
use vm::jail::{Jail, Mechanism};
use vm::machine::Frozen;
use vm::planted::Bug;
use vm::pool::PoolError;
use vm::pool::{Jailed, PageOutCause, Settings};
use vm::probe::{self, Command};
use vm::worker::testing::TestCommand;

use crate::workers::{fork, image, settings};

const MIB: u64 = 16;
const PAGES: u64 = MIB * 256;
const PAGE_LEN: usize = 4096;
const VCPUS: u8 = 4;
const TEMPLATE_PAGES: u64 = 2500;
const MACHINES_MAX: usize = 4;

/// Thresholds at which a small machine takes every path.
const POLICY: Policy =
    Policy { slack_bytes: 256 << 10, early_bytes: Some(4 << 20), allows_loose_pages: true, compares_faulted_pages: true };

/// The expected content of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Page {
    Zeros,
    Epoch(u64),
    /// The probe's own page.
    Other,
    Freed,
}

struct Subject {
    jailed: Jailed,
    model: Vec<Page>,
}

#[derive(Debug, Default)]
struct Tally {
    images: u64,
    loose_images: u64,
    early_forks: u64,
    failed_freezes: u64,
    patches: u64,
    folds: u64,
    sent: u64,
    parks: u64,
}

struct Run {
    machines: Vec<Subject>,
    /// Older images, which keep layers alive.
    images: Vec<Arc<Image>>,
    pool: Pool,
    dice: Rng,
    epoch: u64,
    bug: Option<Bug>,
    tally: Tally,
}

/// A description of wrong memory.
type Checked = Result<(), String>;

impl Run {
    fn new(policy: Policy, bug: Option<Bug>) -> Self {
        // Test commands do the work of the disk and the balloon on a thread whose filter would forbid it.
        let settings = Settings { policy, jail: Jail::without([Mechanism::Seccomp]), ..settings() };
        let pool = Pool::open(host(), settings).unwrap();
        let template = image(&pool, class(MIB, VCPUS), TEMPLATE_PAGES);
        let mut model = vec![Page::Zeros; index(PAGES)];
        model[..index(first_page())].fill(Page::Other);
        model[index(first_page())..index(first_page() + TEMPLATE_PAGES)].fill(Page::Epoch(7));

        let dice = Rng::with_seed(seed());
        let mut run = Self { machines: Vec::new(), images: Vec::new(), pool, dice, epoch: 100, bug, tally: Tally::default() };
        run.fork(&template, model);
        run
    }

    fn step(&mut self) -> Checked {
        let at = self.dice.usize(..self.machines.len());
        match self.dice.u32(..100) {
            0..25 => self.write_scattered(at),
            25..33 => self.write_range(at),
            33..41 => self.read_from_disk(at),
            41..49 => self.free(at),
            49..55 => self.page_out(at),
            55..60 => self.release(at),
            60..68 => self.fail_to_freeze(at),
            _ => return self.freeze(at, Jailed::freeze),
        }
        Ok(())
    }

    /// Like [`Self::step`], but most machines stay small, and are rarely rebased.
    fn small_step(&mut self) -> Checked {
        let at = self.dice.usize(..self.machines.len());
        match self.dice.u32(..100) {
            0..20 => self.write_scattered(at),
            20..23 => self.write_range(at),
            23..30 => self.read_from_disk(at),
            30..35 => self.free(at),
            35..36 => self.page_out(at),
            36..60 => self.park_and_wake(at),
            60..68 => return self.freeze(at, Jailed::freeze),
            68..74 => return self.fold(at),
            74..80 => return self.send(at),
            _ => return self.freeze(at, |jailed| jailed.freeze_or_patch(Vec::new())),
        }
        Ok(())
    }

    /// Forks so many children of a patch at once that it is folded, and continues with one of them.
    fn fold(&mut self, at: usize) -> Checked {
        let image = self.machines[at].jailed.freeze_or_patch(Vec::new()).unwrap().image;
        let jailed = fork(&self.pool, &image, 9).remove(0);

        self.tally.folds += u64::from(image.is_patch() && !jailed.image().unwrap().is_patch());
        self.replace(at, jailed)
    }

    /// Replaces a machine by a child of its patch, as another node would open that.
    fn send(&mut self, at: usize) -> Checked {
        let base = self.machines[at].jailed.image().unwrap();
        if base.is_patch() {
            return Ok(());
        }
        base.manifest().unwrap();

        let image = self.machines[at].jailed.freeze_or_patch(Vec::new()).unwrap().image;
        let Some(bytes) = SentPatch::encode(&image).unwrap() else { return Ok(()) };
        let opened = self.pool.open_patch(SentPatch::decode(&bytes).unwrap(), &base).unwrap();
        assert!(memory_of(&opened)? == memory_of(&image)?);

        self.tally.sent += 1;
        self.replace(at, fork(&self.pool, &opened, 1).remove(0))
    }

    fn replace(&mut self, at: usize, jailed: Jailed) -> Checked {
        self.machines[at].jailed = jailed;
        self.freeze(at, |jailed| jailed.freeze_or_patch(Vec::new()))
    }

    fn park_and_wake(&mut self, at: usize) {
        let jailed = &mut self.machines[at].jailed;
        jailed.wait_for_rebase();
        if let Some(parked) = jailed.park(Instant::now()).unwrap() {
            let id = jailed.id();
            *jailed = self.pool.wake(&parked, None).unwrap();
            assert_eq!(crate::workers::who(jailed), id);
            self.tally.parks += 1;
        }
    }

    fn some_pages(&mut self, within: Range<u64>, count_max: u64) -> Range<u64> {
        let count = self.dice.u64(1..=count_max);
        let start = self.dice.u64(within.start..=within.end - count);
        start..start + count
    }

    /// Records that pages get a new pattern, and returns its epoch.
    fn next_epoch(&mut self, at: usize, pages: &Range<u64>) -> u64 {
        self.epoch += 1;
        self.machines[at].model[index(pages.start)..index(pages.end)].fill(Page::Epoch(self.epoch));
        self.epoch
    }

    fn start_fill(&mut self, at: usize, vcpu: u8, pages: Range<u64>) {
        let epoch = self.next_epoch(at, &pages);
        let fill = Command::Fill { first: PageIndex(pages.start), count: pages.end - pages.start, epoch };
        self.machines[at].jailed.post(vcpu, fill).unwrap();
    }

    fn write_scattered(&mut self, at: usize) {
        for _ in 0..self.dice.u32(1..80) {
            let pages = self.some_pages(first_page()..PAGES, 2);
            self.start_fill(at, 0, pages);
            self.machines[at].jailed.answer(0).unwrap();
        }
    }

    fn write_range(&mut self, at: usize) {
        let pages = self.some_pages(first_page()..PAGES, 2000);
        self.start_fill(at, 1, pages);
        self.machines[at].jailed.answer(1).unwrap();
    }

    fn read_from_disk(&mut self, at: usize) {
        let pages = self.some_pages(first_page()..PAGES, 20);
        let epoch = self.next_epoch(at, &pages);
        // Only a cache in memory could be mistaken for a layer, and only one on disk cannot be unregistered.
        let cache = if self.dice.bool() { tempfile::tempfile_in("/dev/shm") } else { tempfile::tempfile() }.unwrap();
        let bytes: Vec<u8> = pages.clone().flat_map(|page| probe::fill_page(PageIndex(page), epoch)).collect();
        cache.write_all_at(&bytes, 0).unwrap();
        assert_eq!(self.machines[at].jailed.request_for_test(TestCommand::MapFile(pages), &[cache.as_fd()]).unwrap(), 0);
    }

    fn free(&mut self, at: usize) {
        let pages = self.some_pages(first_page()..PAGES, 1200);
        let Subject { jailed, model } = &mut self.machines[at];
        model[index(pages.start)..index(pages.end)].fill(Page::Freed);
        assert_eq!(jailed.request_for_test(TestCommand::Free(pages), &[]).unwrap(), 0);
    }

    fn page_out(&mut self, at: usize) {
        // Paging out releases layers, which is a rebase, and so may hit the failpoint that was meant for the next freeze.
        if let Err(error) = self.machines[at].jailed.page_out(PageOutCause::Shortage) {
            assert!(error.to_string().contains("reading the pagemap failed: Cannot allocate memory"), "{error}");
        }
    }

    fn release(&mut self, at: usize) {
        self.images.clear();
        self.machines[at].jailed.wait_for_rebase();
        self.machines[at].jailed.release_unused_layers();
    }

    fn fail_to_freeze(&mut self, at: usize) {
        let jailed = &self.machines[at].jailed;
        let arm_in_worker =
            |name: &str| assert_eq!(jailed.request_for_test(TestCommand::Fail(name.to_owned()), &[]).unwrap(), 0);
        // The failpoints of the node apply to all its threads.
        for machine in &self.machines {
            machine.jailed.wait_for_rebase();
        }

        let armed = match self.dice.u8(..4) {
            0 => Some(vm::failpoint::arm("freeze.copy", 0, libc::ENOMEM)),
            1 => Some(vm::failpoint::arm("memfd.seal", 0, libc::ENOMEM)),
            2 => {
                arm_in_worker("freeze.copier");
                None
            }
            _ => return arm_in_worker("rebase.scan"),
        };
        // The failure of a large copy shows only when its image is used.
        let has_failed = jailed.freeze().map_or(true, |frozen| frozen.image.manifest().is_err());
        drop(armed);
        assert!(has_failed && jailed.ended().is_none());
        self.tally.failed_freezes += 1;
    }

    /// Freezes a machine, usually while all its vCPUs write, and sometimes forks the image at once.
    fn freeze(&mut self, at: usize, freeze: fn(&Jailed) -> Result<Frozen, PoolError>) -> Checked {
        // A full copy touches all memory. Without it, loose pages stay unplaced across the freeze.
        let full_copy = (self.dice.u8(..4) > 0).then(|| tempfile::tempfile_in("/dev/shm").unwrap());
        let writers = if full_copy.is_some() { 0..VCPUS } else { 0..0 };
        let settled_model = self.machines[at].model.clone();
        let share = (PAGES - first_page()) / u64::from(VCPUS);
        let count_max = [1, 20, 400][self.dice.usize(..3)];
        if let Some(file) = &full_copy {
            self.machines[at].jailed.request_for_test(TestCommand::FullCopy, &[file.as_fd()]).unwrap();
        }
        for vcpu in writers.clone() {
            let start = first_page() + u64::from(vcpu) * share;
            let pages = self.some_pages(start..start + share, count_max);
            self.start_fill(at, vcpu, pages);
        }

        let image = freeze(&self.machines[at].jailed).unwrap().image;
        let model = self.machines[at].model.clone();
        for vcpu in writers.clone() {
            self.machines[at].jailed.answer(vcpu).unwrap();
        }
        if self.dice.u8(..3) == 0 {
            self.fork(&image, model.clone());
            for vcpu in writers {
                self.machines.last().unwrap().jailed.stop(vcpu).unwrap();
            }
        }

        let memory = memory_of(&image)?;
        let is_settled = |page: usize| settled_model[page] == model[page];
        compare_with_model("image", &memory, &settled_model, is_settled)?;
        if let Some(file) = full_copy {
            let mut copy = vec![0; memory.len()];
            file.read_exact_at(&mut copy, 0).unwrap();
            compare_with_model("machine", &copy, &settled_model, is_settled)?;

            let pairs = memory.chunks(PAGE_LEN).zip(copy.chunks(PAGE_LEN)).zip(&settled_model);
            if let Some(page) = pairs.into_iter().position(|((one, other), page)| one != other && *page != Page::Freed) {
                return Err(format!("page {page} of the image differs from the full copy"));
            }
        }

        self.tally.images += 1;
        self.tally.patches += u64::from(image.is_patch());
        self.tally.loose_images += u64::from(image.regions()[0].loose_page_count() > 0);
        self.images.truncate(2);
        self.images.insert(0, image);
        Ok(())
    }

    fn fork(&mut self, image: &Arc<Image>, model: Vec<Page>) {
        if self.machines.len() == MACHINES_MAX {
            self.machines.swap_remove(self.dice.usize(..MACHINES_MAX));
        }

        self.tally.early_forks += u64::from(!image.is_plain() && image.regions()[0].loose_page_count() == 0);
        let jailed = fork(&self.pool, image, 1).remove(0);
        if let Some(bug) = self.bug {
            jailed.request_for_test(TestCommand::Plant(bug), &[]).unwrap();
        }
        self.machines.push(Subject { jailed, model });
    }
}

/// Reads all memory of an image, and checks it against the image's digests.
fn memory_of(image: &Image) -> Result<Vec<u8>, String> {
    let manifest = image.manifest().unwrap();
    let mut memory = Vec::with_capacity(index(PAGES) * PAGE_LEN);
    for extent in (0..image.regions()[0].map().extent_count()).map(ExtentIndex) {
        let bytes: Box<[u8; EXTENT_LEN]> = image.resident_extent(0, extent).unwrap();
        if store::extent_digest(&bytes[..]) != manifest.extent_digest(0, extent) {
            return Err(format!("extent {extent} of the image has another digest than its content"));
        }
        memory.extend_from_slice(&bytes[..]);
    }
    Ok(memory)
}

fn compare_with_model(what: &str, memory: &[u8], model: &[Page], is_settled: impl Fn(usize) -> bool) -> Checked {
    for (page, (bytes, expected)) in (0..).zip(memory.chunks(PAGE_LEN).zip(model)) {
        // Every word of a pattern depends on the epoch, so three of them identify it.
        let has_pattern = |epoch| {
            let word = |number: u64| u64::from_le_bytes(bytes[index(number) * 8..][..8].try_into().unwrap());
            [0, 255, 511].into_iter().all(|number| word(number) == probe::page_word(PageIndex(page), epoch, number))
        };
        let is_right = match *expected {
            Page::Zeros => store::is_zero(bytes),
            Page::Epoch(epoch) => has_pattern(epoch),
            Page::Other | Page::Freed => true,
        };
        if !is_right && is_settled(index(page)) {
            return Err(format!("page {page} of the {what} is not {expected:?}"));
        }
    }
    Ok(())
}

fn first_page() -> u64 {
    probe::first_work_page().0
}

fn index(number: u64) -> usize {
    usize::try_from(number).unwrap()
}

#[test]
fn incremental_images_equal_full_copies() {
    let mut run = Run::new(POLICY, None);
    let has_loose_pages = run.pool.host().can_track_writes();
    let starts_early = run.pool.host().can_start_early();
    let has_covered_all = |tally: &Tally| {
        tally.failed_freezes > 0 && (tally.loose_images > 0 || !has_loose_pages) && (tally.early_forks > 0 || !starts_early)
    };

    let images = count(100, 5000);
    while run.tally.images < images || !has_covered_all(&run.tally) {
        run.step().unwrap();
        assert!(run.tally.images < images + 2000, "some paths were never taken: {:?}", run.tally);
    }
    println!("{:?}", run.tally);
    held("incremental images", run.tally.images);
}

#[test]
fn incremental_images_equal_full_copies_without_userfaultfd() {
    let mut run = Run::new(Policy { slack_bytes: POLICY.slack_bytes, ..Policy::PLAIN }, None);
    while run.tally.images < count(30, 2000) {
        run.step().unwrap();
    }
    assert_eq!((run.tally.loose_images, run.tally.early_forks), (0, 0));
}

#[test]
fn patches_and_parked_machines_equal_full_copies() {
    // With this much slack, an ordinary freeze makes an image that patches can build on.
    let mut run = Run::new(Policy::default(), None);
    let has_patches = run.pool.policy().allows_loose_pages;

    let wanted = count(20, 2000);
    let has_all_patches = |tally: &Tally| tally.patches >= wanted && tally.folds > 0 && tally.sent > 0;
    while run.tally.parks < wanted || has_patches && !has_all_patches(&run.tally) {
        run.small_step().unwrap();
        assert!(run.tally.images < 100 * wanted, "some paths were never taken: {:?}", run.tally);
    }
    held("patches and parked machines", run.tally.patches + run.tally.parks);
}

#[test]
fn patch_is_folded_only_if_that_copies_little() {
    let pool = Pool::open(host(), settings()).unwrap();
    if !pool.policy().allows_loose_pages {
        return println!("SKIPPED: patches need userfaultfd");
    }
    let template = image(&pool, class(64, 1), 12_000);

    // With one page in each of 700 extents, the layer would take 44 MiB.
    for (page_count, is_folded) in [(100, true), (700, false)] {
        let parent = fork(&pool, &template, 1).remove(0);
        for page in (first_page()..).step_by(16).take(page_count) {
            parent.call(0, Command::Fill { first: PageIndex(page), count: 1, epoch: 9 }).unwrap();
        }

        let patch = parent.freeze_or_patch(Vec::new()).unwrap().image;
        let is_patched = |child: &Jailed| child.image().unwrap().is_patch();
        assert!(fork(&pool, &patch, 8).iter().all(is_patched));
        assert_eq!(is_patched(&fork(&pool, &patch, 1)[0]), !is_folded);
    }
}

#[test]
fn planted_bugs_are_caught() {
    let mut bugs = vec![Bug::RebaseDropsWrites, Bug::FailedFreezeForgetsPages, Bug::WrittenPagesStayFree];
    bugs.extend(host().can_track_writes().then_some(Bug::LoosePagesAreNotPlaced));

    for bug in bugs {
        bug.plant();
        let mut run = Run::new(POLICY, Some(bug));
        let found = (0..5000).find_map(|_| run.step().err());
        println!("{bug:?}, after {} images: {found:?}", run.tally.images);
        assert!(found.is_some(), "{bug:?} was not noticed");
    }
}
