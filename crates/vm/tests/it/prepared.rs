//! Workers that are prepared for an image: their children behave like any other child, and other forks are not slowed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use types::Reason;
use vm::harness::{backend, class, host, new_id, vector_bytes};
use vm::pool::{BURST_TIME, ForkOptions, ForkTimes, Jailed, Settings};
use vm::probe::{self, Command};
use vm::{Backend, Image, Pool};

use crate::workers::{check, fork, image, pool, settings, who};

const TIMEOUT: Duration = Duration::from_secs(60);

fn fork_one(pool: &Pool, image: &Arc<Image>) -> (Jailed, ForkTimes) {
    pool.fork(image, &[new_id()], ForkOptions::default()).remove(0).unwrap_or_else(|error| panic!("{error}"))
}

/// Forks a template once, or a branch twice, so that a worker is prepared for the next time.
fn prepare(pool: &Pool, image: &Arc<Image>) {
    (0..=image.depth().min(1)).for_each(|_| drop(fork(pool, image, 1)));
    assert!(pool.wait_for_prepared(image, TIMEOUT), "no worker is prepared");
}

#[test]
fn prepared_child_has_the_images_memory_and_its_own_id() {
    let pool = pool();
    for (mib, vcpus) in [(64, 1), (64, 4), (4096, 1)] {
        let image = image(&pool, class(mib, vcpus), 1000);
        prepare(&pool, &image);
        // Of the three workers that this fork uses, one was prepared for the image in advance.
        let forked = pool.fork(&image, &[new_id(), new_id(), new_id()], ForkOptions::default());
        let forked: Vec<_> = forked.into_iter().map(Result::unwrap).collect();
        assert_eq!(forked.iter().filter(|(_, times)| times.was_prepared).count(), 1);
        for (child, _) in &forked {
            assert_eq!(who(child), child.id());
            check(child, 1000, 7);
            for vcpu in 1..vcpus {
                assert!(child.call(vcpu, Command::Ping).is_ok());
            }
            // The child can be branched, and so can its branch.
            child.call(0, Command::Fill { first: probe::first_work_page(), count: 500, epoch: 8 }).unwrap();
            let branch = child.freeze().unwrap().image;
            prepare(&pool, &branch);
            let (grandchild, times) = fork_one(&pool, &branch);
            assert!(times.was_prepared);
            check(&grandchild, 500, 8);
        }
    }
}

#[test]
fn repeated_batch_gets_prepared_workers_up_to_half_of_the_shells() {
    let pool = Pool::open(host(), Settings { shells_min: 1, shells_max: 16, ..settings() }).unwrap();
    let [batched, other] = [10, 20].map(|pages| image(&pool, class(16, 1), pages));
    let batch = |image: &Arc<Image>, pages, count| {
        let ids: Vec<_> = (0..count).map(|_| new_id()).collect();
        let checked = pool.fork(image, &ids, ForkOptions::default()).into_iter().zip(&ids).map(|(forked, id)| {
            let (child, times) = forked.unwrap();
            assert_eq!(who(&child), *id);
            check(&child, pages, 7);
            times
        });
        checked.collect::<Vec<ForkTimes>>()
    };
    for (count, prepared) in [(5, 0), (5, 1), (5, 5), (1, 1), (12, 5), (12, 5), (12, 8)] {
        assert_eq!(batch(&batched, 10, count).iter().filter(|times| times.was_prepared).count(), prepared, "of {count}");
        assert!(pool.wait_for_prepared(&batched, TIMEOUT));
        std::thread::sleep(BURST_TIME);
    }
    pool.expect(class(16, 1), 8);
    assert!(pool.wait_for_shells(class(16, 1), 16, TIMEOUT));
    let refused = pool.fork(&batched, &[new_id(), new_id()], ForkOptions { limit_bytes: Some(4096), ..ForkOptions::default() });
    assert!(
        refused.iter().all(Result::is_err) && pool.wait_for_prepared(&batched, Duration::ZERO),
        "a rejected fork must not use up a prepared worker"
    );
    assert!(batch(&other, 20, 8).iter().all(|times| times.had_shell && !times.was_prepared));
}

#[test]
fn every_template_in_use_has_a_prepared_worker_but_no_branch_that_was_forked_once() {
    let pool = Pool::open(host(), Settings { shells_min: 1, shells_max: 32, ..settings() }).unwrap();
    let images: Vec<_> = (0..10).map(|_| image(&pool, class(16, 1), 10)).collect();
    let branch = fork_one(&pool, &images[0]).0.freeze().unwrap().image;
    drop(fork_one(&pool, &branch));
    images.iter().for_each(|image| prepare(&pool, image));
    assert!(images.iter().all(|image| fork_one(&pool, image).1.was_prepared));
    assert!(!fork_one(&pool, &branch).1.was_prepared);
}

#[test]
fn prepared_child_has_every_register_of_its_image() {
    let pool = pool();
    for vcpus in [1, 4] {
        let parent = pool.boot_probe(class(64, vcpus), new_id()).unwrap();
        for vcpu in 0..vcpus {
            parent.post(vcpu, Command::Hold { vector_bytes: vector_bytes() }).unwrap();
        }
        std::thread::sleep(Duration::from_millis(50));
        let image = parent.freeze().unwrap().image;
        prepare(&pool, &image);
        let (child, times) = fork_one(&pool, &image);
        assert!(times.was_prepared);
        let again = child.freeze().unwrap().image;
        let differences = vm::harness::image_differences(&again, &image);
        // The child has run since, so its program counter, vector registers and timer may have changed.
        let moves = |difference: &String| {
            [": REGS", ": XSAVE", ": VCPU_EVENTS", ": LAPIC"].iter().any(|part| difference.ends_with(part))
        };
        assert!(differences.iter().all(moves), "{differences:?}");
        for vcpu in 0..vcpus {
            assert_eq!(child.stop(vcpu).unwrap()[0], 0, "registers of vCPU {vcpu}");
        }
    }
}

/// The guest's clocks stand still while a worker waits for its fork.
#[test]
fn clocks_do_not_advance_while_a_prepared_worker_waits() {
    let pool = pool();
    let clock = |machine: &Jailed| {
        let [tsc, nanoseconds, ..] = machine.call(0, Command::Clock).unwrap();
        (tsc, nanoseconds)
    };
    let khz = u128::from(pool.host().cpu().tsc_khz);
    let parent = pool.boot_probe(class(2, 1), new_id()).unwrap();
    let began = Instant::now();
    let before = clock(&parent);
    let image = parent.freeze().unwrap().image;
    let frozen = began.elapsed();
    for waits in [0, 100, 1500] {
        prepare(&pool, &image);
        std::thread::sleep(Duration::from_millis(waits));
        let asked = Instant::now();
        let (child, times) = fork_one(&pool, &image);
        assert!(times.was_prepared);
        let after = clock(&child);
        assert!(after.0 > before.0 && after.1 > before.1, "{before:?} to {after:?}");
        // Allow an extra 1/16, since clock rates are rounded.
        let most = (frozen + asked.elapsed()).as_nanos() * 17 / 16;
        assert!(u128::from(after.1 - before.1) < most, "kvmclock went from {before:?} to {after:?} in {most} ns");
        // Under KVM the TSC may keep running for any child, since KVM ignores a written value within a second of the current
        // count.
        let most = if backend() == Backend::Soft { most } else { began.elapsed().as_nanos() * 17 / 16 };
        let passed = u128::from(after.0 - before.0);
        assert!(passed < most * khz / 1_000_000, "the TSC went from {before:?} to {after:?} in {most} ns");
    }
}

#[test]
fn prepared_machine_without_exits_is_reported_as_running() {
    let pool = pool();
    let image = image(&pool, class(64, 1), 10);
    let child = fork(&pool, &image, 1).remove(0);
    child.post(0, Command::Spin { rounds: None }).unwrap();
    let spinning = child.freeze().unwrap().image;
    prepare(&pool, &spinning);
    let (branch, times) = fork_one(&pool, &spinning);
    assert!(times.was_prepared);
    branch.set_running(false).unwrap();
    branch.set_running(true).unwrap();
    assert!(branch.stop(0).is_ok());
}

/// A prepared worker has the image's memory mapped, so it must not outlive the image.
#[test]
fn dropping_an_image_kills_its_prepared_worker() {
    if !rustix::process::geteuid().is_root() {
        return println!("SKIPPED: only root sees what a worker has mapped");
    }
    let pool = pool();
    let maps_an_image = |pid: &i32| {
        std::fs::read_to_string(format!("/proc/{pid}/maps")).is_ok_and(|maps| maps.contains("memfd:farfork-parent"))
    };
    let count = || pool.shell_pids().iter().filter(|pid| maps_an_image(pid)).count();
    let [gone, other] = [0, 1].map(|_| image(&pool, class(64, 1), 10));
    prepare(&pool, &gone);
    prepare(&pool, &other);
    assert_eq!(count(), 2);
    drop(gone);
    let started = Instant::now();
    while count() > 1 {
        assert!(started.elapsed() < TIMEOUT, "its memory is still mapped");
        std::thread::sleep(Duration::from_millis(5));
    }
    let (child, times) = fork_one(&pool, &other);
    assert!(times.was_prepared);
    check(&child, 10, 7);
}

#[test]
fn forking_many_images_keeps_unprepared_shells_available() {
    let pool = Pool::open(host(), Settings { shells_min: 4, shells_max: 8, ..settings() }).unwrap();
    let images: Vec<_> = (0..12).map(|_| image(&pool, class(16, 1), 10)).collect();
    for _ in 0..3 {
        for image in &images {
            check(&fork_one(&pool, image).0, 10, 7);
        }
    }
    // At least half of the shells stay unprepared.
    assert!(pool.wait_for_shells(class(16, 1), 8, TIMEOUT));
    // Children that were dropped may take a moment to end.
    let began = Instant::now();
    while pool.worker_count() > 8 && began.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(pool.worker_count(), 8);
    // An image without a prepared worker does not wait for a shell.
    let (child, times) = fork_one(&pool, &image(&pool, class(16, 1), 20));
    assert!(times.had_shell && !times.was_prepared);
    check(&child, 20, 7);
}

#[test]
fn existing_shell_is_prepared_when_the_pool_is_full() {
    let pool = Pool::open(host(), Settings { shells_min: 1, shells_max: 2, ..settings() }).unwrap();
    let image = image(&pool, class(64, 1), 10);
    pool.expect(class(64, 1), 2);
    assert!(pool.wait_for_shells(class(64, 1), 2, TIMEOUT));
    // Forking zero children leaves the pool full, so the pool must prepare an existing shell instead of building another.
    assert!(pool.fork(&image, &[], ForkOptions::default()).is_empty());
    assert!(pool.wait_for_prepared(&image, TIMEOUT));
    assert!(fork_one(&pool, &image).1.was_prepared);
}

#[test]
fn killed_prepared_worker_does_not_fail_a_fork() {
    let pool = pool();
    let image = image(&pool, class(64, 1), 10);
    for delay in [0, 0, 0, 1, 20] {
        prepare(&pool, &image);
        pool.expect(class(64, 1), 6);
        for pid in pool.shell_pids() {
            kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap_or_default();
        }
        std::thread::sleep(Duration::from_millis(delay));
        check(&fork_one(&pool, &image).0, 10, 7);
    }
}

#[test]
fn fork_succeeds_when_preparation_fails() {
    let pool = pool();
    let image = image(&pool, class(64, 1), 10);
    let armed = vm::failpoint::arm("pool.prepare", 0, 12);
    for _ in 0..3 {
        check(&fork_one(&pool, &image).0, 10, 7);
        std::thread::sleep(Duration::from_millis(20));
    }
    drop(armed);
    prepare(&pool, &image);
    assert!(fork_one(&pool, &image).1.was_prepared);
}

#[test]
fn memory_limit_applies_to_a_prepared_child() {
    if !rustix::process::geteuid().is_root() {
        return println!("SKIPPED: control groups: this user is not root");
    }
    let pool = pool();
    let image = image(&pool, class(256, 1), 100);
    prepare(&pool, &image);
    let limited = ForkOptions { limit_bytes: Some(16 << 20), ..ForkOptions::default() };
    let (greedy, times) = pool.fork(&image, &[new_id()], limited).remove(0).unwrap();
    assert!(times.was_prepared);
    let count = probe::work_pages(class(256, 1).memory());
    greedy.post(0, Command::Fill { first: probe::first_work_page(), count, epoch: 3 }).unwrap();
    assert_eq!(greedy.wait_for_end(TIMEOUT).unwrap().reason, Reason::Oom);
}

#[test]
fn a_pool_that_stops_leaves_no_prepared_worker() {
    let pool = Pool::open(host(), Settings { shells_min: 1, shells_max: 2, ..settings() }).unwrap();
    let image = image(&pool, class(64, 1), 10);
    prepare(&pool, &image);
    pool.stop();
    assert_eq!(pool.worker_count(), 0);
}
