//! Leak checks for file descriptors, threads, mappings and processes.

use std::fs;
use std::time::{Duration, Instant};

use vm::harness::{child, class, count, held, host, parent};
use vm::probe::{self, Probe};

#[derive(Debug, PartialEq, Eq)]
struct Resources {
    descriptors: usize,
    threads: usize,
    guest_mappings: usize,
    processes: usize,
}

fn resources() -> Resources {
    let entries = |path: &str| fs::read_dir(path).unwrap().count();
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    // The kernel lists children by the thread that made them.
    let children: String = fs::read_dir("/proc/self/task")
        .unwrap()
        .filter_map(|task| fs::read_to_string(task.unwrap().path().join("children")).ok())
        .collect();
    Resources {
        descriptors: entries("/proc/self/fd"),
        threads: entries("/proc/self/task"),
        guest_mappings: maps.lines().filter(|line| line.contains("memfd:") || line.contains("kvm-vcpu")).count(),
        processes: children.split_whitespace().count(),
    }
}

/// Waits for the expected counts, since the kernel and the copier reaper thread release resources asynchronously.
fn wait_for(expected: &Resources) {
    let started = Instant::now();
    while resources() != *expected {
        assert!(started.elapsed() < Duration::from_secs(30), "{:?} are left, not {expected:?}", resources());
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn machines_and_images_leave_nothing_behind() {
    let host = host();
    let one_life = || {
        let mut parent = parent(&host, class(8, 2));
        Probe::of(&parent).fill(probe::first_work_page(), 100, 1).unwrap();
        let image = parent.freeze(&host).unwrap().image;
        let mut first = child(&host, &image);
        Probe::of(&first).fill(probe::first_work_page(), 10, 2).unwrap();
        let branch = first.freeze(&host).unwrap().image;
        let second = child(&host, &branch);
        assert_eq!(Probe::of(&second).verify(probe::first_work_page(), 10, 2).unwrap(), None);
    };
    one_life();
    wait_for(&Resources { processes: 0, ..resources() });
    let before = resources();
    let rounds = count(10, 300);
    for _ in 0..rounds {
        one_life();
    }
    wait_for(&before);
    held("machine lifecycles without leaks", rounds);
}

#[test]
fn failures_leave_nothing_behind() {
    let host = host();
    let (directory, limits) = (tempfile::tempdir().unwrap(), store::Limits { size_bytes: Some(0), reserve_bytes: 0 });
    let full = store::Store::open(directory.path(), limits).unwrap();
    let saved = crate::save::TestStore::new();
    let mut parent = parent(&host, class(8, 1));
    let image = parent.freeze(&host).unwrap().image;
    let mut machine = child(&host, &image);
    let mut failing = || {
        for point in ["memfd.create", "freeze.copier", "freeze.copy", "memfd.seal"] {
            let armed = vm::failpoint::arm(point, 0, 12);
            machine.freeze(&host).unwrap_err();
            drop(armed);
        }
        vm::image::save(&image, full.hold(&types::Tenant::default()).unwrap(), |_, _| {}).unwrap_err();
        for point in ["memfd.create", "memfd.seal"] {
            let stored = saved.save(&image);
            let armed = vm::failpoint::arm(point, 0, 12);
            vm::image::load(&host, &stored).unwrap_err();
            drop(armed);
        }
        Probe::of(&machine).fill(probe::first_work_page(), 10, 3).unwrap();
    };
    failing();
    wait_for(&Resources { processes: 0, ..resources() });
    let before = resources();
    for _ in 0..5 {
        failing();
    }
    wait_for(&before);
    assert_eq!(full.used_bytes(), 0);
}
