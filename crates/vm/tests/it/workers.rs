//! Machines in workers: the state of a child, the ways it can stop, and isolation between workers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use types::{MachineId, Reason};
use vm::harness::{Crash, class, held, host, new_id, vector_bytes};
use vm::image::Image;
use vm::pool::{ForkOptions, Jailed, PoolError, Settings};
use vm::probe::{self, Command, Fault};
use vm::{Class, Pool};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn settings() -> Settings {
    Settings { groups: groups(), ..Settings::new(env!("CARGO_BIN_EXE_zygote"), []) }
}

/// Returns a cgroup name for this test, if cgroups can be created.
fn groups() -> Option<String> {
    if rustix::process::geteuid().is_root() {
        return Some(format!("test-{}", std::process::id()));
    }
    println!("SKIPPED: control groups: this user is not root");
    None
}

pub(crate) fn pool() -> Pool {
    Pool::open(host(), settings()).unwrap_or_else(|error| panic!("{error}; {}", error.remedy()))
}

/// Returns an image whose first `count` work pages hold the pattern of epoch 7.
pub(crate) fn image(pool: &Pool, class: Class, count: u64) -> Arc<Image> {
    let parent = pool.boot_probe(class, new_id()).unwrap();
    parent.call(0, Command::Fill { first: probe::first_work_page(), count, epoch: 7 }).unwrap();
    parent.freeze().unwrap().image
}

pub(crate) fn fork(pool: &Pool, image: &Arc<Image>, count: usize) -> Vec<Jailed> {
    let ids: Vec<MachineId> = (0..count).map(|_| new_id()).collect();
    let forked = pool.fork(image, &ids, ForkOptions::default());
    forked.into_iter().map(|forked| forked.unwrap_or_else(|error| panic!("{error}; {}", error.remedy())).0).collect()
}

pub(crate) fn check(child: &Jailed, count: u64, epoch: u64) {
    let [differ, _, compared, _] = child.call(0, Command::Verify { first: probe::first_work_page(), count, epoch }).unwrap();
    assert_eq!((differ, compared), (0, count), "{}", child.id());
}

/// Returns the machine ID that the guest reports.
pub(crate) fn who(child: &Jailed) -> MachineId {
    let [low, high, ..] = child.call(0, Command::Who).unwrap();
    let bytes = [low.to_le_bytes(), high.to_le_bytes()].concat();
    MachineId::from_uuid(uuid::Uuid::from_slice(&bytes).unwrap())
}

/// On KVM, the portable CPU's TSC is slower than the host's, for which KVM has computed its offset.
#[test]
fn the_tsc_of_a_portable_cpu_starts_near_zero() {
    let pool = pool();
    let cpu = pool.host().portable().unwrap_or(vm::class::CpuModel::Host);
    let machine = pool.boot_probe(class(64, 2).with_cpu(cpu), new_id()).unwrap();

    let [tsc, ..] = machine.call(0, Command::Clock).unwrap();
    assert!(tsc < 1 << 63, "{tsc:#x}");
}

/// The shell is built less than a second after the parent boots, so the image's TSC is close to the shell's own.
#[test]
fn child_clocks_continue_from_the_image() {
    let pool = pool();
    let clock = |machine: &Jailed| {
        let [tsc, nanoseconds, ..] = machine.call(0, Command::Clock).unwrap();
        (tsc, nanoseconds)
    };
    let khz = u128::from(pool.host().cpu().tsc_khz);
    let class = class(2, 1);
    let parent = pool.boot_probe(class, new_id()).unwrap();
    std::thread::sleep(Duration::from_millis(300));
    pool.expect(class, 1);
    assert!(pool.wait_for_shells(class, 1, TIMEOUT));
    std::thread::sleep(Duration::from_millis(100));
    let asked = Instant::now();
    let before = clock(&parent);
    let image = parent.freeze().unwrap().image;
    let after = clock(&fork(&pool, &image, 1)[0]);
    // Allow an extra 1/16, since clock rates are rounded.
    let most = asked.elapsed().as_nanos() * 17 / 16;
    assert!(after.0 > before.0 && after.1 > before.1, "{before:?} to {after:?}");
    assert!(u128::from(after.0 - before.0) < most * khz / 1_000_000, "the TSC went from {before:?} to {after:?} in {most} ns");
    assert!(u128::from(after.1 - before.1) < most, "kvmclock went from {before:?} to {after:?} in {most} ns");
}

fn ended(child: &Jailed) -> Reason {
    let ended = child.wait_for_end(TIMEOUT).unwrap_or_else(|| panic!("{} has not ended", child.id()));
    println!("{ended}");
    ended.reason
}

#[test]
fn children_have_the_images_memory_and_their_own_id() {
    let pool = pool();
    for (mib, vcpus) in [(2, 1), (64, 1), (64, 4), (4096, 1)] {
        let class = class(mib, vcpus);
        let pages = probe::work_pages(class.memory()).min(1000);
        let image = image(&pool, class, pages);
        for child in fork(&pool, &image, 4) {
            assert_eq!(who(&child), child.id());
            check(&child, pages, 7);
            for vcpu in 1..vcpus {
                assert!(child.call(vcpu, Command::Ping).is_ok());
            }
        }
    }
}

#[test]
fn branch_of_a_writing_child_is_consistent() {
    let pool = pool();
    let image = image(&pool, class(64, 1), 2000);
    let child = fork(&pool, &image, 1).remove(0);
    let pages = Command::Epochs { first: probe::first_work_page(), count: 500 };
    child.post(0, pages).unwrap();
    for _ in 0..5 {
        let frozen = child.freeze().unwrap();
        assert!(frozen.report.dirty_pages >= 1 && frozen.report.copied_extents >= 1, "{:?}", frozen.report);
        // The branch continues its parent's write loop until it is told to stop, and its memory stays consistent.
        let branch = fork(&pool, &frozen.image, 1).remove(0);
        assert!(branch.stop(0).is_ok());
        let verify = Command::Verify { first: types::PageIndex(probe::first_work_page().0 + 500), count: 1500, epoch: 7 };
        assert_eq!(branch.call(0, verify).unwrap()[0], 0);
    }
    assert!(child.stop(0).unwrap()[0] > 0);
}

#[test]
fn machine_without_exits_is_reported_as_running() {
    let pool = pool();
    let image = image(&pool, class(64, 1), 10);
    let child = fork(&pool, &image, 1).remove(0);
    child.post(0, Command::Spin { rounds: None }).unwrap();
    let spinning = child.freeze().unwrap().image;
    let branch = fork(&pool, &spinning, 1).remove(0);
    branch.set_running(false).unwrap();
    branch.set_running(true).unwrap();
    assert!(branch.stop(0).is_ok());
    assert!(child.stop(0).is_ok());
}

#[test]
fn an_image_of_many_layers_is_forked() {
    let pool = pool();
    let mut image = image(&pool, class(64, 1), 4000);
    // Each branch writes an extent that no earlier branch wrote, so the final image needs one layer per branch.
    let depth = 260;
    for round in 0..depth {
        let child = fork(&pool, &image, 1).remove(0);
        let first = types::PageIndex(probe::first_work_page().0 + 32 * (round % 250));
        child.call(0, Command::Fill { first, count: 1, epoch: 100 + round }).unwrap();
        image = child.freeze().unwrap().image;
    }
    let child = fork(&pool, &image, 1).remove(0);
    for round in 10..depth {
        let first = types::PageIndex(probe::first_work_page().0 + 32 * (round % 250));
        let verify = Command::Verify { first, count: 1, epoch: 100 + round };
        assert_eq!(child.call(0, verify).unwrap()[0], 0, "what branch {round} wrote");
    }
    held("branches of branches, each in a worker", depth);
}

#[test]
fn one_machine_stopping_does_not_affect_others() {
    let pool = pool();
    let ends = pool.ends();
    let image = image(&pool, class(64, 1), 100);
    let children = fork(&pool, &image, 11);
    // The guest stops its machine with a triple fault.
    children[0].post(0, Command::Fault(Fault::Triple)).unwrap();
    assert_eq!(ended(&children[0]), Reason::GuestTripleFault);
    // The worker process crashes.
    let crashes = [
        (Crash::Panic, Reason::WorkerCrashed),
        (Crash::Fault, Reason::WorkerCrashed),
        (Crash::Exit, Reason::WorkerCrashed),
        (Crash::ForbiddenCall, Reason::JailViolation),
        (Crash::Lie, Reason::WorkerCrashed),
        (Crash::Garbage, Reason::WorkerCrashed),
    ];
    for (child, (crash, reason)) in children[1..].iter().zip(crashes) {
        child.crash(crash).unwrap();
        assert_eq!(ended(child), reason);
    }
    // Killed by a process other than the node.
    kill_process(Pid::from_raw(children[7].pid().unwrap()).unwrap(), Signal::KILL).unwrap();
    assert_eq!(ended(&children[7]), Reason::WorkerCrashed);
    // Killed by the node.
    children[8].kill();
    assert_eq!(ended(&children[8]), Reason::Killed);
    let error = children[8].call(0, Command::Ping).unwrap_err();
    assert!(matches!(error, PoolError::Ended(_)), "{error}");
    assert!(!error.remedy().is_empty());
    for child in &children[9..] {
        assert_eq!(who(child), child.id());
        check(child, 100, 7);
    }
    let told: Vec<(MachineId, Reason)> = ends.try_iter().map(|(id, ended)| (id, ended.reason)).collect();
    let reasons =
        [Reason::GuestTripleFault].into_iter().chain(crashes.map(|(_, reason)| reason)).chain([Reason::WorkerCrashed]);
    let due: Vec<_> = children.iter().map(Jailed::id).zip(reasons).collect();
    assert_eq!(told, due, "only unrequested exits are reported, in order");
}

#[test]
fn a_child_over_its_limit_ends_and_its_siblings_do_not() {
    if groups().is_none() {
        return;
    }
    let pool = pool();
    let image = image(&pool, class(256, 1), 100);
    let limited = ForkOptions { limit_bytes: Some(16 << 20), ..ForkOptions::default() };
    let greedy = pool.fork(&image, &[new_id()], limited).remove(0).unwrap().0;
    let sibling = fork(&pool, &image, 1).remove(0);
    let all = Command::Fill { first: probe::first_work_page(), count: probe::work_pages(class(256, 1).memory()), epoch: 3 };
    greedy.post(0, all).unwrap();
    assert_eq!(ended(&greedy), Reason::Oom);
    // Without an explicit memory limit, the sibling can write all of its memory and be branched repeatedly.
    sibling.call(0, all).unwrap();
    for _ in 0..3 {
        sibling.freeze().unwrap();
        sibling.call(0, all).unwrap();
    }
    // Branching also works while the child keeps overwriting all memory, when every page exists three times.
    let count = probe::work_pages(class(256, 1).memory());
    sibling.post(0, Command::Epochs { first: probe::first_work_page(), count }).unwrap();
    for _ in 0..3 {
        sibling.freeze().unwrap();
    }
    sibling.stop(0).unwrap();
    assert_eq!(sibling.ended(), None);
    let error = pool
        .fork(&image, &[new_id()], ForkOptions { limit_bytes: Some(4096), ..ForkOptions::default() })
        .remove(0)
        .unwrap_err();
    assert!(matches!(error, PoolError::Limit { .. }), "{error}");
}

#[test]
fn killed_zygote_kills_its_workers_and_is_restarted() {
    let pool = pool();
    let image = image(&pool, class(64, 1), 100);
    for _ in 0..3 {
        let children = fork(&pool, &image, 3);
        kill_process(zygote_of(&pool), Signal::KILL).unwrap();
        for child in &children {
            assert_eq!(ended(child), Reason::WorkerCrashed);
        }
        assert!(pool.wait_for_workers(0, Duration::from_millis(100)) || pool.wait_for_shells(class(64, 1), 1, TIMEOUT));
        // A fork during the restart waits for the new zygote.
        check(&fork(&pool, &image, 1)[0], 100, 7);
    }
}

#[test]
fn restrictions_are_in_the_manifest_of_only_the_image_that_was_frozen_with_them() {
    let pool = pool();
    let parent = fork(&pool, &image(&pool, class(64, 1), 100), 1).remove(0);
    let restricted = parent.freeze_with(b"lists".to_vec()).unwrap().image;
    assert_eq!(vm::image::restrictions_of(restricted.manifest().unwrap().head()), b"lists");

    let child = fork(&pool, &restricted, 1).remove(0);
    check(&child, 100, 7);
    assert!(child.freeze().unwrap().image.restrictions().is_empty());
}

#[test]
fn workers_do_not_inherit_ksm() {
    let has_mergeable_memory = |process: &str| {
        let maps = std::fs::read_to_string(format!("/proc/{process}/smaps")).unwrap();
        maps.lines().filter(|line| line.starts_with("VmFlags:")).any(|line| line.split(' ').any(|flag| flag == "mg"))
    };
    if vm::harness::allow_page_merging().is_err() {
        println!("SKIPPED: KSM for a whole process: this kernel has it not");
        return;
    }
    if !rustix::process::geteuid().is_root() {
        println!("SKIPPED: the mappings of workers: this user is not root");
        return;
    }
    assert!(has_mergeable_memory("self"));

    let pool = pool();
    let _children = fork(&pool, &image(&pool, class(64, 1), 100), 1);
    let zygote = zygote_of(&pool).as_raw_nonzero();
    let workers = std::fs::read_to_string(format!("/proc/{zygote}/task/{zygote}/children")).unwrap();

    // The parent's worker may be exiting, so only the newest is sure to exist.
    assert!(!has_mergeable_memory(workers.split_whitespace().last().unwrap()));
}

/// This test process has one pool, and so one child: the zygote.
pub(crate) fn zygote_of(_pool: &Pool) -> Pid {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    let children = tasks.filter_map(|task| std::fs::read_to_string(task.unwrap().path().join("children")).ok());
    let children: String = children.collect();
    let pids: Vec<i32> = children.split_whitespace().map(|pid| pid.parse().unwrap()).collect();
    assert_eq!(pids.len(), 1, "{pids:?}");
    Pid::from_raw(pids[0]).unwrap()
}

#[test]
fn zygote_start_failure_is_reported() {
    let missing = Settings { zygote: ("/nonexistent/farfork".into(), Vec::new()), ..settings() };
    let error = Pool::open(host(), missing).unwrap_err();
    assert!(error.to_string().contains("zygote"), "{error}");
    assert!(!error.remedy().is_empty());
    // A program that is not a zygote.
    let wrong = Settings { zygote: ("/bin/true".into(), Vec::new()), ..settings() };
    let error = Pool::open(host(), wrong).unwrap_err();
    assert!(error.to_string().contains("zygote"), "{error}");
}

#[test]
fn a_stopped_pool_refuses_and_leaves_no_worker() {
    let pool = pool();
    let image = image(&pool, class(64, 1), 10);
    let child = fork(&pool, &image, 1).remove(0);
    pool.stop();
    assert_eq!(pool.worker_count(), 0);
    assert_eq!(ended(&child), Reason::Killed);
    let error = pool.fork(&image, &[new_id()], ForkOptions::default()).remove(0).unwrap_err();
    assert!(matches!(error, PoolError::Stopping), "{error}");
}

/// A worker restores only the registers that differ from its shell's initial state. This checks that none is missed.
#[test]
fn a_child_has_every_register_of_its_image() {
    let pool = pool();
    for vcpus in [1, 4] {
        let parent = pool.boot_probe(class(64, vcpus), new_id()).unwrap();
        // Non-default general and vector registers. No timer, since a tick temporarily changes the segment registers.
        for vcpu in 0..vcpus {
            parent.post(vcpu, Command::Hold { vector_bytes: vector_bytes() }).unwrap();
        }
        std::thread::sleep(Duration::from_millis(50));
        let image = parent.freeze().unwrap().image;
        parent.call(0, Command::Ping).unwrap_err();
        let child = fork(&pool, &image, 1).remove(0);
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

#[test]
fn concurrent_requests_to_one_machine_succeed() {
    let pool = pool();
    let image = image(&pool, class(64, 1), 10);
    let child = fork(&pool, &image, 1).remove(0);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..100 {
                    child.console().unwrap();
                    child.call(0, Command::Ping).unwrap();
                    child.set_running(true).unwrap();
                }
            });
        }
    });
    assert_eq!(child.ended(), None);
    check(&child, 10, 7);
}

#[test]
fn first_parent_keeps_running_and_can_be_branched() {
    let pool = pool();
    let parent = pool.boot_probe(class(16, 1), new_id()).unwrap();
    let count = probe::work_pages(class(16, 1).memory());
    for epoch in 1..4 {
        parent.call(0, Command::Fill { first: probe::first_work_page(), count, epoch }).unwrap();
        let image = parent.freeze().unwrap().image;
        // The parent overwrites all of its memory, which now belongs to the image.
        parent.call(0, Command::Fill { first: probe::first_work_page(), count, epoch: 100 + epoch }).unwrap();
        check(&fork(&pool, &image, 1)[0], count, epoch);
    }
}

#[test]
fn failed_shell_build_fails_only_one_fork() {
    let with = Settings { shells_max: 0, ..settings() };
    let pool = Pool::open(host(), with).unwrap();
    let image = image(&pool, class(16, 1), 10);
    let ids: Vec<MachineId> = (0..6).map(|_| new_id()).collect();
    let armed = vm::failpoint::arm("pool.bear", 2, 12);
    let forked = pool.fork(&image, &ids, ForkOptions::default());
    drop(armed);
    let failures: Vec<&PoolError> = forked.iter().filter_map(|forked| forked.as_ref().err()).collect();
    assert_eq!(failures.len(), 1, "{failures:?}");
    assert_eq!(failures[0].errno(), Some(12), "{}", failures[0]);
    for (child, _) in forked.into_iter().flatten() {
        check(&child, 10, 7);
    }
}
