//! Post-copy children, whose memory arrives while they run. They read exactly the image in any order of arrival, and are killed
//! if a page is missing or wrong.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use types::{Digest, ExtentIndex, GuestAddress, Manifest};
use vm::harness::{class, count, held, seed};
use vm::host_image::{Delta, EXTENT_LEN, Local, PublishError};
use vm::image::manifest::Content;
use vm::image::{Image, Policy};
use vm::jail::{Jail, Mechanism};
use vm::machine::Ended;
use vm::pool::Jailed;
use vm::probe::{self, Command, Fault};
use vm::worker::testing::TestCommand;
use vm::{HostImage, PageSource, Pool, Watched};

use crate::workers::{check, fork, image, pool, who};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const MIB: u64 = 16;
pub(crate) const PAGES: u64 = 2000;

/// A minimal pager: one thread that serves every fault from an image in this process.
pub(crate) struct Pager {
    pub(crate) inner: Arc<Inner>,
    thread: Option<std::thread::JoinHandle<()>>,
}

pub(crate) struct Inner {
    pub(crate) source: Arc<Image>,
    manifest: Arc<Manifest>,
    state: Mutex<State>,
    changed: Condvar,
    /// Held while faults are read and resolved.
    round: Mutex<()>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) children: Vec<Arc<Watched>>,
    wanted: VecDeque<(usize, u32)>,
    /// Whether the pager leaves faults unresolved.
    is_dead: bool,
    is_stopping: bool,
    /// Log of the extents that the pager has made resident, as (region, extent). An extent published twice appears twice.
    published: Vec<(usize, ExtentIndex)>,
    pub(crate) refused: Vec<PublishError>,
    /// Corrupts the data that is served.
    pub(crate) liar: Option<fn(&mut [u8; EXTENT_LEN])>,
}

impl Pager {
    pub(crate) fn of(source: &Arc<Image>) -> Self {
        let manifest = source.manifest().unwrap();
        let inner = Inner {
            source: Arc::clone(source),
            manifest,
            state: Mutex::default(),
            changed: Condvar::new(),
            round: Mutex::default(),
        };
        let inner = Arc::new(inner);
        let life = Arc::clone(&inner);
        Self { inner, thread: Some(std::thread::spawn(move || life.serve())) }
    }

    pub(crate) fn open(&self, pool: &Pool) -> (Arc<HostImage>, Arc<Image>) {
        let head = self.inner.manifest.head().clone();
        let digest = Digest::of(&head.encode().unwrap());
        let source = Arc::clone(&self.inner) as Arc<dyn PageSource>;
        let (host_image, image) = HostImage::open(pool.host(), digest, head, source).unwrap();
        let missing: Vec<_> = host_image.missing_hash_pages().collect();
        for (region, page, _) in missing {
            host_image.add_hash_page(region, page, &self.inner.manifest.pages(region)[page].encode()).unwrap();
        }
        (host_image, image)
    }

    pub(crate) fn state<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        let looked = look(&mut self.inner.state.lock().unwrap());
        self.inner.changed.notify_all();
        looked
    }

    /// Stops or resumes the handling of faults.
    pub(crate) fn is_dead(&self, is_dead: bool) {
        let _between_rounds = self.inner.round.lock().unwrap();
        self.state(|state| state.is_dead = is_dead);
    }

    fn published(&self) -> usize {
        self.state(|state| state.published.len())
    }
}

impl Drop for Pager {
    fn drop(&mut self) {
        self.state(|state| state.is_stopping = true);
        self.thread.take().unwrap().join().unwrap();
    }
}

impl PageSource for Inner {
    fn watch(&self, child: Arc<Watched>) {
        self.state.lock().unwrap().children.push(child);
        self.changed.notify_all();
    }

    fn forget(&self, child: &Arc<Watched>) {
        self.state.lock().unwrap().children.retain(|other| !Arc::ptr_eq(other, child));
    }

    fn want(&self, region: usize, extents: std::ops::Range<u32>) {
        self.state.lock().unwrap().wanted.extend(extents.map(|extent| (region, extent)));
        self.changed.notify_all();
    }
}

impl Inner {
    fn serve(&self) {
        loop {
            let (children, wanted) = {
                let idle = |state: &mut State| {
                    !state.is_stopping && (state.is_dead || state.children.is_empty()) && state.wanted.is_empty()
                };
                let mut state = self.changed.wait_while(self.state.lock().unwrap(), idle).unwrap();
                if state.is_stopping {
                    return;
                }
                if state.is_dead {
                    state.wanted.clear();
                    continue;
                }
                (state.children.clone(), std::mem::take(&mut state.wanted))
            };
            if let Some(child) = children.first() {
                for (region, extent) in wanted {
                    self.answer(child.host_image(), region, ExtentIndex(extent));
                }
            }
            let mut fds: Vec<_> = children.iter().map(|child| PollFd::from_borrowed_fd(child.as_fd(), PollFlags::IN)).collect();
            let timeout = rustix::time::Timespec { tv_sec: 0, tv_nsec: 2_000_000 };
            poll(&mut fds, Some(&timeout)).unwrap();
            let _round = self.round.lock().unwrap();
            if self.state.lock().unwrap().is_dead {
                continue;
            }
            for child in &children {
                let mut touched = BTreeSet::new();
                let note = |region, extent| {
                    touched.insert((region, extent));
                };
                child.read_faults(note).unwrap();
                for (region, extent) in touched {
                    self.answer(child.host_image(), region, extent);
                    child.wake(region, extent);
                }
            }
        }
    }

    fn answer(&self, host_image: &HostImage, region: usize, extent: ExtentIndex) {
        if host_image.has(region, extent) {
            return;
        }
        let mut bytes = Box::new([0; EXTENT_LEN]);
        assert_ne!(self.source.read_extent(region, extent, &mut bytes).unwrap(), Content::Absent);
        let liar = self.state.lock().unwrap().liar;
        if let Some(liar) = liar {
            liar(&mut bytes);
        }
        let published = host_image.publish(region, extent, &bytes[..]);
        let mut state = self.state.lock().unwrap();
        match published {
            Ok(_) => state.published.push((region, extent)),
            Err(error) => state.refused.push(error),
        }
    }
}

pub(crate) fn ended(child: &Jailed) -> Ended {
    child.wait_for_end(TIMEOUT).unwrap_or_else(|| panic!("{} has not ended", child.id()))
}

#[test]
fn child_runs_before_its_memory_arrives_and_siblings_share_it() {
    let pool = pool();
    let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
    let (host_image, image) = pager.open(&pool);
    let foreseen = pager.inner.source.first_touches();
    let first = fork(&pool, &image, 1).remove(0);
    let unforeseen = pager.state(|state| state.published.iter().filter(|at| !foreseen.contains(at)).count());
    assert!(foreseen.len() < 12 && unforeseen <= 1, "{foreseen:?}, and {unforeseen} others");
    let at_first = pager.published();
    assert!(at_first < 10, "{at_first} extents before the first instruction");
    assert_eq!(who(&first), first.id());
    check(&first, PAGES, 7);
    let all = pager.published();
    assert!(first.faults() >= all as u64 / 2 && all > 100, "{} faults, {all} extents", first.faults());
    for child in fork(&pool, &image, 3) {
        assert_eq!(who(&child), child.id());
        check(&child, PAGES, 7);
        assert_eq!(child.faults(), 0, "pages fetched for the first child must be resident for all");
        // The child's writes are private.
        let fill = Command::Fill { first: probe::first_work_page(), count: 100, epoch: 9 };
        child.call(0, fill).unwrap();
    }
    check(&first, PAGES, 7);
    assert_eq!(pager.published(), all);
    let started = std::time::Instant::now();
    while host_image.resident().children > 1 {
        assert!(started.elapsed() < TIMEOUT, "the other children were not released");
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(pager.state(|state| state.refused.is_empty()));
}

/// Checks guest memory against the image while 32 children run with random reads, writes, branches and evictions.
#[test]
fn memory_equals_the_image_under_streaming_eviction_and_branching() {
    let mut dice = fastrand::Rng::with_seed(seed());
    let pool = pool();
    let mut pages_checked = 0;
    for _ in 0..count(1, 10) {
        let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
        let (host_image, image) = pager.open(&pool);
        let mut images = vec![image];
        let mut children: Vec<Jailed> = fork(&pool, &images[0], 32);
        for _ in 0..count(60, 400) {
            let at = dice.usize(..children.len());
            match dice.u32(..10) {
                0..6 => {
                    let child = &children[at];
                    let touch = dice.u64(1..200);
                    let from = dice.u64(..PAGES - touch);
                    let first = types::PageIndex(probe::first_work_page().0 + from);
                    let [differ, _, compared, _] = child.call(0, Command::Verify { first, count: touch, epoch: 7 }).unwrap();
                    assert_eq!((differ, compared), (0, touch));
                    pages_checked += touch;
                }
                6 => {
                    let first = types::PageIndex(probe::first_work_page().0 + dice.u64(..PAGES));
                    // Overwrite with the same content.
                    children[at].call(0, Command::Fill { first, count: 1, epoch: 7 }).unwrap();
                }
                7 => {
                    host_image.check_pages();
                    let from = dice.u32(16..100);
                    let extents: Vec<u32> = (from..from + dice.u32(1..100)).collect();
                    host_image.evict(0, &extents).unwrap();
                }
                8 if images.len() < 6 => images.push(children[at].freeze().unwrap().image),
                _ => {
                    drop(children.swap_remove(at));
                    let image = &images[dice.usize(..images.len())];
                    children.extend(fork(&pool, image, 1));
                }
            }
        }
        for child in &children {
            assert_eq!(who(child), child.id());
            check(child, PAGES, 7);
            pages_checked += PAGES;
        }
        assert!(pager.state(|state| state.refused.is_empty()));
    }
    held("pages compared by 32 children while they arrived", pages_checked);
}

#[test]
fn a_settled_host_image_is_an_ordinary_image() {
    let pool = pool();
    let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
    let (host_image, image) = pager.open(&pool);
    let before = fork(&pool, &image, 1).remove(0);
    assert!(host_image.settle().is_err(), "most of it is absent");
    // Stop the pager, so that the child's page fault stays unread while all extents arrive.
    pager.is_dead(true);
    before.post(0, Command::Verify { first: probe::first_work_page(), count: 100, epoch: 7 }).unwrap();
    std::thread::sleep(Duration::from_millis(20));
    for extent in host_image.data_extents(0).flatten().map(ExtentIndex) {
        pager.inner.answer(&host_image, 0, extent);
    }
    host_image.settle().unwrap();
    assert_eq!(before.answer(0).unwrap()[0], 0, "the child must continue once its host image has settled");
    let resident = host_image.resident();
    assert!(resident.is_settled && resident.resident_bytes == resident.data_bytes, "{resident:?}");
    assert!(image.unsettled().is_none());
    drop(pager);
    let after = fork(&pool, &image, 3);
    for child in after.iter().chain([&before]) {
        check(child, PAGES, 7);
    }
    assert!(after.iter().all(|child| child.faults() == 0));
    // The child is no longer watched, but its earlier fault is still counted.
    let started = std::time::Instant::now();
    while host_image.resident().children > 0 {
        assert!(started.elapsed() < TIMEOUT, "the child was not released");
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(before.faults() > 0 && host_image.resident().faults >= before.faults());
    // The child can be branched, and saved with the original digest.
    let branch = before.freeze().unwrap().image;
    check(&fork(&pool, &branch, 1)[0], PAGES, 7);
    // With all memory resident, the worker may fork again, so a freeze copies dirty pages in a forked copier process.
    let fill = Command::Fill { first: probe::first_work_page(), count: 1, epoch: 7 };
    before.call(0, fill).unwrap();
    let frozen = before.freeze().unwrap();
    assert!(frozen.report.copied_extents >= 1 && frozen.report.copy > Duration::ZERO, "{:?}", frozen.report);
    assert_eq!(crate::save::TestStore::new().save(&image).digest(), host_image.digest());
    assert!(host_image.evict(0, &[0, 1, 63]).unwrap().is_empty(), "a settled image must not be evicted in part");
}

#[test]
fn worker_without_cgroups_may_fork_again_once_its_memory_has_arrived() {
    let pool = Pool::open(vm::harness::host(), vm::pool::Settings { groups: None, ..crate::workers::settings() }).unwrap();
    let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
    let (host_image, image) = pager.open(&pool);
    let child = fork(&pool, &image, 1).remove(0);
    assert_eq!(child.read_hole(0, true).unwrap(), libc::EAGAIN);

    for extent in host_image.data_extents(0).flatten().map(ExtentIndex) {
        pager.inner.answer(&host_image, 0, extent);
    }
    host_image.settle().unwrap();
    let started = std::time::Instant::now();
    while host_image.resident().children > 0 {
        assert!(started.elapsed() < TIMEOUT, "the child was not released");
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(child.read_hole(0, true).unwrap(), 0);
}

#[test]
fn freezes_are_incremental_while_memory_is_arriving() {
    let pool = pool();
    let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
    let (_host_image, image) = pager.open(&pool);
    let child = fork(&pool, &image, 1).remove(0);

    child.call(0, Command::Fill { first: probe::first_work_page(), count: 1000, epoch: 8 }).unwrap();
    assert!(child.freeze().unwrap().report.dirty_pages >= 1000);
    let second = child.freeze().unwrap();
    assert!(second.report.dirty_pages < 50 && second.image.unsettled().is_some(), "{:?}", second.report);
    check(&fork(&pool, &second.image, 1)[0], 1000, 8);
}

#[test]
fn unchanged_private_pages_of_arriving_memory_are_not_frozen() {
    let pool = pool();
    let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
    let (host_image, image) = pager.open(&pool);
    let child = fork(&pool, &image, 1).remove(0);

    // Writing the same content leaves what a read leaves on KVM. Every tenth page really changes.
    let pages = || (0..100).map(|number| (number, types::PageIndex(probe::first_work_page().0 + 16 * number)));
    let epoch_of = |number: u64| if number.is_multiple_of(10) { 8 } else { 7 };
    for (number, first) in pages() {
        child.call(0, Command::Fill { first, count: 1, epoch: epoch_of(number) }).unwrap();
    }
    assert!(host_image.free_overwritten(usize::MAX).len() < 20, "the freeze needs the pages beneath");

    let first = child.freeze().unwrap();
    assert!((10..60).contains(&first.report.dirty_pages), "{:?}", first.report);

    // A page that was freed is found again once it changes.
    let late = types::PageIndex(probe::first_work_page().0 + 16 * 5);
    child.call(0, Command::Fill { first: late, count: 1, epoch: 9 }).unwrap();
    let second = child.freeze().unwrap();
    assert!(second.report.dirty_pages < 50, "{:?}", second.report);

    let branch = fork(&pool, &second.image, 1).remove(0);
    for (number, first) in pages() {
        let epoch = if first == late { 9 } else { epoch_of(number) };
        for machine in [&child, &branch] {
            assert_eq!(machine.call(0, Command::Verify { first, count: 1, epoch }).unwrap()[0], 0, "page {number}");
        }
    }
}

#[test]
fn pages_are_not_compared_with_a_disk_cache_beneath_them() {
    // The test maps and frees pages on a thread whose filter would forbid it.
    let jail = Jail::without([Mechanism::Seccomp]);
    let pool = Pool::open(vm::harness::host(), vm::pool::Settings { jail, ..crate::workers::settings() }).unwrap();
    let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
    let (_host_image, image) = pager.open(&pool);
    let child = fork(&pool, &image, 1).remove(0);

    let first = types::PageIndex((probe::first_work_page().0 + 64).next_multiple_of(16));
    let cache = tempfile::tempfile().unwrap();
    cache.set_len(types::EXTENT_SIZE).unwrap();
    assert_eq!(child.request_for_test(TestCommand::MapFile(first.0..first.0 + 16), &[cache.as_fd()]).unwrap(), 0);
    assert_eq!(child.request_for_test(TestCommand::Free(first.0..first.0 + 16), &[]).unwrap(), 0);

    // The guest reuses a page, and writes what the cache has there.
    child.call(0, Command::TouchWrite { first, count: 1, stride: 1, shuffle: false, value: 0 }).unwrap();

    let branch = fork(&pool, &child.freeze().unwrap().image, 1).remove(0);
    let checksum = |machine: &Jailed| machine.call(0, Command::Checksum { first, count: 1 }).unwrap()[0];
    assert_eq!(checksum(&branch), checksum(&child));
}

#[test]
fn scattered_changes_are_verified_and_applied_to_their_base() {
    let pool = pool();
    if !pool.policy().allows_loose_pages {
        return println!("SKIPPED: write tracking of userfaultfd: this kernel has it not");
    }
    let base = image(&pool, class(64, 1), 8000);
    let parent = fork(&pool, &base, 1).remove(0);
    let pages = || (0..8000).step_by(32).map(|page| types::PageIndex(probe::first_work_page().0 + page));
    for first in pages() {
        parent.call(0, Command::Fill { first, count: 1, epoch: 8 }).unwrap();
    }
    let branch = parent.freeze().unwrap().image;
    let manifest = branch.manifest().unwrap();
    let known: HashMap<_, _> = manifest.pages(0).iter().map(|page| (page.digest(), Arc::clone(page))).collect();

    // With this many runs, a layer would take the extents between the changed ones too.
    let policy = Policy { slack_bytes: 0, ..pool.policy() };
    let delta = Delta::if_scattered(&base, manifest.head(), &known, policy).unwrap();
    for (region, extent) in delta.missing() {
        assert!(delta.add(region, extent, &[1; EXTENT_LEN]).is_err(), "wrong data is refused");
        delta.add(region, extent, &branch.resident_extent(region, extent).unwrap()[..]).unwrap();
    }

    let pager = Pager::of(&branch);
    let local = Local { base: Some(&base), pages: known, patched: Some(delta.finish().unwrap()), ..Local::default() };
    let opened = (branch.digest().unwrap(), manifest.head().clone());
    let (host_image, image) = HostImage::open_remote(pool.host(), opened, local, Arc::clone(&pager.inner) as _).unwrap();
    assert_eq!(host_image.data_bytes(), 0, "nothing is left to fetch");
    assert!(image.regions()[0].loose_page_count() >= pages().count() as u64 / 2);

    let child = fork(&pool, &image, 1).remove(0);
    for first in pages() {
        assert_eq!(child.call(0, Command::Verify { first, count: 1, epoch: 8 }).unwrap()[0], 0);
        assert_eq!(child.call(0, Command::Verify { first: types::PageIndex(first.0 + 1), count: 15, epoch: 7 }).unwrap()[0], 0);
    }
}

#[test]
fn a_child_is_paused_branched_and_killed_while_its_source_is_dead() {
    let pool = pool();
    let pager = Pager::of(&image(&pool, class(MIB, 2), PAGES));
    let (host_image, image) = pager.open(&pool);
    let child = fork(&pool, &image, 1).remove(0);
    let fill =
        |first: u64, count| Command::Fill { first: types::PageIndex(probe::first_work_page().0 + first), count, epoch: 7 };
    child.call(0, fill(0, 400)).unwrap();
    // Write every other page, so that extents must be completed from the base image.
    for page in (400..600).step_by(2) {
        child.call(0, fill(page, 1)).unwrap();
    }
    pager.is_dead(true);
    let resident = host_image.resident();
    assert!(resident.resident_bytes < resident.data_bytes);
    // One vCPU waits for a page that does not come.
    child.post(1, Command::Verify { first: types::PageIndex(probe::first_work_page().0 + 1500), count: 10, epoch: 7 }).unwrap();
    let frozen = child.freeze().unwrap();
    assert!(frozen.report.dirty_pages >= 400 && frozen.report.copied_extents >= 18, "{:?}", frozen.report);
    // The freeze fetched no pages, so the branch's image still depends on memory that has not arrived.
    assert_eq!(host_image.resident().resident_bytes, resident.resident_bytes);
    assert!(frozen.image.unsettled().is_some());
    let branches = fork(&pool, &frozen.image, 2);
    let written = |child: &Jailed| {
        let [differ, _, compared, _] =
            child.call(0, Command::Verify { first: probe::first_work_page(), count: 600, epoch: 7 }).unwrap();
        assert_eq!((differ, compared), (0, 600));
    };
    branches.iter().for_each(written);
    child.set_running(false).unwrap();
    drop(child);
    // The remaining pages arrive once the pager resumes.
    pager.is_dead(false);
    branches.iter().for_each(|branch| check(branch, PAGES, 7));
    assert_eq!(branches[0].stop(1).unwrap()[0], 0, "the branch must finish the command that its parent was waiting in");
    // The digest is the same as if the memory had always been resident.
    let manifest = frozen.image.manifest().unwrap();
    assert_eq!(frozen.image.digest(), Some(Digest::of(&manifest.head().encode().unwrap())));
}

#[test]
fn write_across_a_page_boundary_waits_for_the_second_page() {
    let pool = pool();
    let original = image(&pool, class(MIB, 1), PAGES);
    let pager = Pager::of(&original);
    let (host_image, image) = pager.open(&pool);
    let (child, local) = (fork(&pool, &image, 1).remove(0), fork(&pool, &original, 1).remove(0));
    let second = ExtentIndex(100);
    let at = |offset| GuestAddress(second.byte_offset().wrapping_add_signed(offset));
    let read = |child: &Jailed, offset| child.call(0, Command::Fault(Fault::Read(at(offset)))).unwrap()[0];
    let write = Command::Fault(Fault::Write(at(-3)));
    let before = read(&child, -8);
    // Make everything that the command itself touches resident.
    child.call(0, Command::Fault(Fault::Write(at(-64)))).unwrap();
    pager.is_dead(true);
    child.post(0, write).unwrap();
    std::thread::sleep(Duration::from_millis(50));
    // The freeze interrupts the vCPU's wait for the page.
    let branch = fork(&pool, &child.freeze().unwrap().image, 1).remove(0);
    assert!(!host_image.has(0, second));
    pager.is_dead(false);
    local.call(0, write).unwrap();
    assert_ne!(read(&local, -8), before);
    child.answer(0).unwrap();
    branch.stop(0).unwrap();
    for machine in [&child, &branch] {
        assert_eq!([-8, 0].map(|offset| read(machine, offset)), [-8, 0].map(|offset| read(&local, offset)));
    }
}
