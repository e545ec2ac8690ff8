//! Incremental freezes: what they copy and hash, what memory they keep, and children that start before the copy is complete.

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::sync::Arc;
use std::time::Duration;

use types::{Digest, EXTENT_LEN, EXTENT_SIZE, ExtentIndex, Manifest, PAGE_SIZE, PageIndex, Reason};
use vm::counters::{COPIED_BYTES, HASHED_BYTES};
use vm::harness::{class, host, new_id, seed};
use vm::host_image::{Local, PublishError};
use vm::image::{Image, Nonce, Policy, resident_bytes};
use vm::jail::{Jail, Mechanism};
use vm::pool::{ForkOptions, Jailed, PageOutCause, Settings};
use vm::probe::{self, Command};
use vm::worker::testing::TestCommand;
use vm::{HostImage, PageSource, Pool, Watched};

use crate::save::TestStore;
use crate::workers::{check, fork, image, settings};

const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;
const HEAP_PAGES: u64 = 32 * 256;
const HEAP_BYTES: u64 = HEAP_PAGES * PAGE_SIZE;

fn pool() -> Pool {
    pool_in(Jail::whole())
}

fn pool_in(jail: Jail) -> Pool {
    let policy = Policy { slack_bytes: MIB, early_bytes: Some(8 * MIB), ..Policy::default() };
    Pool::open(host(), Settings { policy, jail, ..settings() }).unwrap()
}

/// Returns a machine that has filled its heap with epoch 8 since its fork.
fn filled_machine(pool: &Pool) -> Jailed {
    let machine = fork(pool, &image(pool, class(64, 1), 10), 1).remove(0);
    fill(&machine, 0, HEAP_PAGES, 8);
    machine
}

fn fill(machine: &Jailed, first: u64, count: u64, epoch: u64) {
    machine.call(0, Command::Fill { first: PageIndex(probe::first_work_page().0 + first), count, epoch }).unwrap();
}

/// Freezes and hashes a machine, and waits for its rebase.
fn freeze(machine: &Jailed) -> Arc<Image> {
    let image = machine.freeze().unwrap().image;
    image.manifest().unwrap();
    machine.wait_for_rebase();
    image
}

/// Returns whether the host has a feature. Tests of features that it lacks are skipped.
fn is_supported(has_feature: bool) -> bool {
    if !has_feature {
        println!("SKIPPED: minor faults or write tracking of userfaultfd: this kernel has it not");
    }
    has_feature
}

#[test]
fn later_freezes_copy_and_hash_only_what_has_changed() {
    let pool = pool();
    let parent = filled_machine(&pool);
    let mut images = vec![freeze(&parent)];
    assert!(parent.private_bytes().unwrap() < HEAP_BYTES / 2, "the parent shares its memory with the image");

    for step in 0..10 {
        let copied = COPIED_BYTES.get();
        let hashed = HASHED_BYTES.get();
        fill(&parent, step * 700, 64, 100 + step);
        images.push(freeze(&parent));
        assert!(COPIED_BYTES.get() - copied < MIB && HASHED_BYTES.get() - hashed < MIB, "step {step}");
    }

    assert!(resident_bytes(images.iter().map(|image| &**image)) < HEAP_BYTES + 10 * MIB);
    check(&fork(&pool, &images[0], 1)[0], HEAP_PAGES, 8);
    check(&fork(&pool, &images[10], 1)[0], 64, 100);
}

#[test]
fn worker_gets_its_layers_read_only_and_sealed() {
    // Only root may look at the descriptors of a worker.
    let pool = pool();
    if !pool.has_groups() {
        return;
    }
    let parent = filled_machine(&pool);
    freeze(&parent);

    let process = format!("/proc/{}", parent.pid().unwrap());
    assert!(fs::read_link(format!("{process}/fd/1")).unwrap().to_string_lossy().contains("farfork-branch"));
    let mode = fs::symlink_metadata(format!("{process}/fd/1")).unwrap().permissions().mode();
    assert_eq!(mode & 0o200, 0, "the descriptor is not open for writing");

    let reopened = fs::OpenOptions::new().write(true).open(format!("{process}/fd/1")).unwrap();
    assert_eq!(reopened.write_all_at(&[1], 0).unwrap_err().raw_os_error(), Some(libc::EPERM));
}

#[test]
fn scattered_writes_are_copied_at_most_five_times() {
    let pool = pool();
    if !is_supported(pool.host().can_track_writes()) {
        return;
    }
    let parent = filled_machine(&pool);
    freeze(&parent);

    let mut dice = fastrand::Rng::with_seed(seed());
    let copied = COPIED_BYTES.get();
    let mut changed_pages = 0;
    for step in 0..80 {
        for _ in 0..128 {
            fill(&parent, dice.u64(..HEAP_PAGES), 1, 100 + step);
        }
        let frozen = parent.freeze().unwrap();
        changed_pages += 128;
        assert!(frozen.image.regions()[0].loose_page_count() < HEAP_PAGES / 2);
    }

    parent.wait_for_rebase();
    let copied = COPIED_BYTES.get() - copied;
    assert!(copied <= 5 * changed_pages * PAGE_SIZE, "{copied} bytes for {changed_pages} pages");
}

#[test]
fn chain_of_branches_keeps_little_beside_its_tip() {
    let pool = pool();
    let mut tip = filled_machine(&pool);
    // Each step leaves one extent in its layer, and the next overwrites the other eight.
    for step in 0..60 {
        fill(&tip, 0, 128, 100 + step);
        fill(&tip, 200 + step * 64, 1, 100 + step);
        tip = fork(&pool, &freeze(&tip), 1).remove(0);
    }

    let image = freeze(&tip);
    let wasted_bytes = image.stored_bytes().unwrap() - image.ram_data_bytes();
    assert!(wasted_bytes < HEAP_BYTES / 2, "{wasted_bytes} bytes");
    check(&tip, 128, 159);
}

#[test]
fn small_steps_of_a_large_machine_do_not_keep_their_layers() {
    const SCRATCH_PAGES: u64 = 512;
    let pool = pool();
    let machine = filled_machine(&pool);
    let mut image = freeze(&machine);

    // Each step overwrites all of the previous one, except for one page.
    for step in 1..=4 {
        fill(&machine, 0, SCRATCH_PAGES, 100 + step);
        fill(&machine, 1000 * step, 1, 200 + step);
        image = freeze(&machine);
    }

    // The heap's own layer still has the first content of the scratch pages.
    let wasted_bytes = image.stored_bytes().unwrap() - image.ram_data_bytes();
    assert!(wasted_bytes < 2 * SCRATCH_PAGES * PAGE_SIZE, "{wasted_bytes} bytes");
    check(&fork(&pool, &image, 1)[0], SCRATCH_PAGES, 104);
}

#[test]
fn freed_memory_leaves_later_images() {
    // The test frees pages on a thread whose filter would forbid it.
    let pool = pool_in(Jail::without([Mechanism::Seccomp]));
    let parent = filled_machine(&pool);
    let full = freeze(&parent).ram_data_bytes();

    let first = probe::first_work_page().0;
    assert_eq!(parent.request_for_test(TestCommand::Free(first + 256..first + HEAP_PAGES), &[]).unwrap(), 0);
    freeze(&parent);
    let image = freeze(&parent);

    assert!(image.ram_data_bytes() <= full - HEAP_BYTES + MIB + EXTENT_SIZE);
    assert!(image.stored_bytes().unwrap() < HEAP_BYTES / 4, "the layer of the heap is gone");
    check(&fork(&pool, &image, 1)[0], 256, 8);
}

#[test]
fn layers_count_towards_their_last_user_who_can_page_them_out() {
    let pool = pool();
    let parent = filled_machine(&pool);
    let image = freeze(&parent);
    assert!(parent.measure().unwrap().0 < HEAP_BYTES / 2, "the image counts instead");
    assert!(parent.changed_bytes() < HEAP_BYTES / 2 && parent.written_bytes() >= HEAP_BYTES);

    drop(image);
    assert!(parent.measure().unwrap().0 >= HEAP_BYTES);
    while parent.page_out(PageOutCause::Shortage).unwrap() >= MIB {}
    assert!(parent.measure().unwrap().0 < HEAP_BYTES / 2 && parent.paged_out_bytes() >= HEAP_BYTES);

    check(&fork(&pool, &freeze(&parent), 1)[0], HEAP_PAGES, 8);
    assert_eq!(parent.paged_out_bytes(), 0, "the image has replaced the page file");
    check(&parent, HEAP_PAGES, 8);
}

#[test]
fn requested_page_out_waits_for_a_freeze() {
    let pool = pool();
    if !is_supported(pool.host().can_start_early()) {
        return;
    }
    let parent = filled_machine(&pool);

    let held = vm::failpoint::hold("freeze.copy");
    let _image = parent.freeze().unwrap().image;
    fill(&parent, 0, HEAP_PAGES / 4, 9);
    assert_eq!(parent.page_out(PageOutCause::Shortage).unwrap(), 0, "the copy is still in progress");

    drop(held);
    assert!(parent.page_out(PageOutCause::Request).unwrap() >= HEAP_BYTES / 4);
    check(&parent, HEAP_PAGES / 4, 9);
}

#[test]
fn overwritten_layers_are_released_once_no_image_uses_them() {
    let pool = pool();
    let parent = filled_machine(&pool);
    freeze(&parent);

    fill(&parent, 256, HEAP_PAGES - 256, 9);
    assert!(parent.measure().unwrap().0 > 2 * HEAP_BYTES - 2 * MIB);
    parent.release_unused_layers();
    parent.wait_for_background_work();
    assert!(parent.measure().unwrap().0 < HEAP_BYTES * 3 / 2);

    check(&fork(&pool, &freeze(&parent), 1)[0], 256, 8);
}

#[test]
fn freezes_do_not_renew_the_memory_limit() {
    let pool = pool();
    if !pool.has_groups() {
        return;
    }
    let template = image(&pool, class(256, 1), 10);
    let limited = ForkOptions { limit_bytes: Some(16 * MIB), ..ForkOptions::default() };
    let greedy = pool.fork(&template, &[new_id()], limited).remove(0).unwrap().0;

    for step in 0..16 {
        let first = PageIndex(probe::first_work_page().0 + step * 3072);
        if greedy.call(0, Command::Fill { first, count: 3072, epoch: 3 }).is_err() || greedy.freeze().is_err() {
            break;
        }
        greedy.wait_for_rebase();
    }
    assert_eq!(greedy.wait_for_end(TIMEOUT).map(|ended| ended.reason), Some(Reason::Oom));
}

#[test]
fn reading_loose_pages_does_not_count_towards_the_memory_limit() {
    let policy = Policy { slack_bytes: MIB, ..Policy::default() };
    let pool = Pool::open(host(), Settings { policy, ..settings() }).unwrap();
    if !pool.has_groups() || !is_supported(pool.host().can_track_writes()) {
        return;
    }
    let first = probe::first_work_page();
    let count = 240 * 256;
    let parent = fork(&pool, &image(&pool, class(256, 1), count), 1).remove(0);
    parent.call(0, Command::TouchWrite { first, count, stride: 5, shuffle: false, value: 1 }).unwrap();
    let branch = freeze(&parent);
    assert!(branch.regions()[0].loose_page_count() > 40 * 256);

    let limited = ForkOptions { limit_bytes: Some(MIB), ..ForkOptions::default() };
    let child = pool.fork(&branch, &[new_id()], limited).remove(0).unwrap().0;
    child.call(0, Command::TouchRead { first, count, stride: 16, shuffle: None }).unwrap();
}

#[test]
fn faulted_pages_that_are_unchanged_are_not_frozen() {
    let policy = Policy { slack_bytes: MIB, compares_faulted_pages: true, ..Policy::default() };
    let pool = Pool::open(host(), Settings { policy, ..settings() }).unwrap();
    if !is_supported(pool.host().can_track_writes()) {
        return;
    }
    let parent = filled_machine(&pool);
    freeze(&parent);
    for number in 0..HEAP_PAGES / 16 {
        fill(&parent, 16 * number, 1, 9);
    }
    let branch = freeze(&parent);
    assert!(branch.regions()[0].loose_page_count() > 400);

    // Writing the same content leaves what a read leaves on KVM. Every tenth page really changes.
    let child = fork(&pool, &branch, 1).remove(0);
    let epoch_of = |number: u64| if number.is_multiple_of(10) { 10 } else { 9 };
    for number in 0..200 {
        fill(&child, 16 * number, 1, epoch_of(number));
    }
    let first = child.freeze().unwrap();
    assert!((20..120).contains(&first.report.dirty_pages), "{:?}", first.report);

    // A page that was left out is found once it changes.
    child.wait_for_rebase();
    fill(&child, 16 * 5, 1, 11);
    let grandchild = fork(&pool, &freeze(&child), 1).remove(0);
    for number in 0..200 {
        let first = PageIndex(probe::first_work_page().0 + 16 * number);
        let epoch = if number == 5 { 11 } else { epoch_of(number) };
        assert_eq!(grandchild.call(0, Command::Verify { first, count: 1, epoch }).unwrap()[0], 0, "page {number}");
    }
}

#[test]
fn pages_that_a_booted_machine_has_freed_and_reused_are_kept() {
    let pool = pool_in(Jail::without([Mechanism::Seccomp]));
    let parent = pool.boot_probe(class(16, 1), new_id()).unwrap();
    let first = probe::first_work_page().0;
    let free = |pages| assert_eq!(parent.request_for_test(TestCommand::Free(pages), &[]).unwrap(), 0);
    free(first..first + 512);
    fill(&parent, 0, 512, 8);
    freeze(&parent);

    fill(&parent, 512, 1024, 9);
    freeze(&parent);
    free(first + 512..first + 1536);
    check(&fork(&pool, &freeze(&parent), 1)[0], 512, 8);
}

#[test]
fn children_of_a_large_branch_start_early_and_outlive_their_parent() {
    let pool = pool();
    if !is_supported(pool.host().can_start_early()) {
        return;
    }
    let parent = filled_machine(&pool);

    let held = vm::failpoint::hold("freeze.copy");
    let image = parent.freeze().unwrap().image;
    parent.kill();
    let child = fork(&pool, &image, 1).remove(0);
    check(&child, HEAP_PAGES / 2, 8);
    assert!(!image.is_plain() && parent.ended().is_none(), "the copy is still in progress");

    drop(held);
    assert_eq!(parent.wait_for_end(TIMEOUT).unwrap().reason, Reason::Killed);
    check(&child, HEAP_PAGES, 8);
    check(&fork(&pool, &freeze(&child), 1)[0], HEAP_PAGES, 8);
}

struct NoPager;

impl PageSource for NoPager {
    fn watch(&self, _child: Arc<Watched>) {}
    fn forget(&self, _child: &Arc<Watched>) {}
    fn want(&self, _region: usize, _extents: std::ops::Range<u32>) {}
}

/// Opens a manifest as another node would, with all hash pages and without a pager.
fn open_remote(pool: &Pool, manifest: &Manifest, nonce: Nonce) -> (Arc<HostImage>, Arc<Image>) {
    let head = manifest.head().clone();
    let digest = Digest::of(&head.encode().unwrap());
    let local = Local { nonce: Some(nonce), ..Local::default() };
    let (host_image, image) = HostImage::open_remote(pool.host(), (digest, head), local, Arc::new(NoPager)).unwrap();

    let missing: Vec<_> = host_image.missing_hash_pages().collect();
    for (region, page, _) in missing {
        host_image.add_hash_page(region, page, &manifest.pages(region)[page].encode()).unwrap();
    }
    (host_image, image)
}

#[test]
fn pending_extents_are_verified_and_give_the_ordinary_digest() {
    let pool = pool();
    if !is_supported(pool.host().can_start_early()) {
        return;
    }
    let parent = filled_machine(&pool);

    let held = vm::failpoint::hold("freeze.copy");
    let image = parent.freeze().unwrap().image;
    let provisional = image.make_provisional().unwrap().unwrap();
    let (host_image, opened) = open_remote(&pool, &provisional.manifest, provisional.nonce);
    assert!(opened.manifest().is_err() && opened.digest().is_none());

    let extent = PageIndex(probe::first_work_page().0 + HEAP_PAGES / 2).extent();
    let mut bytes = Box::new([0; EXTENT_LEN]);
    image.read_extent(0, extent, &mut bytes).unwrap();
    assert!(matches!(host_image.publish(0, extent, &bytes[..]), Err(PublishError::NoDigest { .. })));
    assert!(matches!(host_image.publish_zeros(0, extent), Err(PublishError::NoDigest { .. })));

    // A source that has sent a digest can neither change it, nor send other bytes.
    let wrong = vec![7; EXTENT_LEN];
    host_image.resolve(0, extent, image.hash_extent(0, extent).unwrap());
    host_image.resolve(0, extent, Digest::of(&wrong));
    assert!(matches!(host_image.publish(0, extent, &wrong), Err(PublishError::Wrong { .. })));
    host_image.publish(0, extent, &bytes[..]).unwrap();
    assert!(!image.is_plain(), "the copy is still in progress");

    drop(held);
    let manifest = image.manifest().unwrap();
    for (extent, _) in provisional.manifest.data(0) {
        host_image.resolve(0, extent, manifest.extent_digest(0, extent));
    }
    opened.manifest().unwrap();
    assert_eq!(opened.digest(), image.digest());
    assert_ne!(opened.digest(), Some(provisional.digest));

    // A holder of an ordinary image gains nothing by calling it provisional.
    let (host_image, _opened) = open_remote(&pool, &manifest, provisional.nonce);
    host_image.resolve(0, extent, Digest::of(&wrong));
    assert!(matches!(host_image.publish(0, extent, &wrong), Err(PublishError::Wrong { .. })));
}

#[test]
fn pending_extents_are_not_read_from_a_stored_template() {
    let pool = pool();
    if !is_supported(pool.host().can_start_early()) {
        return;
    }

    let store = TestStore::new();
    let stored = store.save(&image(&pool, class(64, 1), 10));
    let (host_image, template) = HostImage::open_stored(pool.host(), &stored, None, Arc::new(NoPager)).unwrap();
    for extent in host_image.data_extents(0).flatten() {
        host_image.load(0, ExtentIndex(extent)).unwrap();
    }
    host_image.settle().unwrap();

    let parent = fork(&pool, &template, 1).remove(0);
    fill(&parent, 0, HEAP_PAGES, 8);
    let held = vm::failpoint::hold("freeze.copy");
    let image = parent.freeze().unwrap().image;
    let extent = PageIndex(probe::first_work_page().0 + HEAP_PAGES / 2).extent();
    let early_digest = image.hash_extent(0, extent).unwrap();
    assert!(!image.is_plain(), "the copy is still in progress");

    drop(held);
    assert_eq!(early_digest, image.manifest().unwrap().extent_digest(0, extent));
}

#[test]
fn failed_copy_ends_early_children_and_spares_the_parent() {
    let pool = pool();
    if !is_supported(pool.host().can_start_early()) {
        return;
    }
    let parent = filled_machine(&pool);

    let held = vm::failpoint::hold("freeze.copy");
    let image = parent.freeze().unwrap().image;
    let child = fork(&pool, &image, 1).remove(0);
    let armed = vm::failpoint::arm("freeze.copy", 0, libc::ENOMEM);
    vm::failpoint::release();
    assert_eq!(child.wait_for_end(TIMEOUT).unwrap().reason, Reason::PageSourceLost);
    drop((held, armed));

    let refused = pool.fork(&image, &[new_id()], ForkOptions::default()).remove(0).unwrap_err();
    assert!(refused.to_string().contains("not completely copied"), "{refused}");
    assert!(image.manifest().is_err());
    let extent = PageIndex(probe::first_work_page().0 + HEAP_PAGES / 2).extent();
    assert!(image.hash_extent(0, extent).is_err(), "the emptied layer must not be served as zeros");
    check(&fork(&pool, &freeze(&parent), 1)[0], HEAP_PAGES, 8);
}
