//! A guest forked from an image sees the CPU features recorded in the image, on any host that has at least those features.

use types::profile::{CpuidEntry, Difference};
use vm::harness::{host, other_cpu};
use vm::image::LoadError;
use vm::pool::Jailed;
use vm::probe::Command;

use crate::bad_input::{Saved, rejection};
use crate::save::reloaded;
use crate::workers::{check, fork, pool};

/// The POPCNT bit in ECX of CPUID leaf 1. Every host that runs these tests has this feature.
const POPCNT: u32 = 1 << 23;

/// Changes a CPUID table to that of an older host: fewer features and different caches.
fn less(told: &mut Vec<CpuidEntry>) {
    for answer in told {
        match answer.leaf {
            1 => answer.registers[2] &= !POPCNT,
            4 => answer.registers[1] ^= 1 << 22,
            _ => {}
        }
    }
}

fn has_popcnt(child: &Jailed) -> bool {
    let [_, _, ecx, _] = child.call(0, Command::Cpuid { leaf: 1, subleaf: 0 }).unwrap();
    ecx & u64::from(POPCNT) != 0
}

#[test]
fn children_and_branches_keep_the_images_cpu() {
    let pool = pool();
    let host = pool.host();
    if host.emulates_ring_0() {
        println!("skipped: guests of this KVM see the host's CPU whatever they are told");
        return;
    }
    let saved = Saved::new(host);
    let (cpu, told) = other_cpu(host, less);
    assert_ne!(&cpu, host.cpu());
    let own = saved.load_with(host, |_| {}).unwrap();
    let given = saved.load_with(host, |head| (head.cpu, head.cpuid) = (cpu.clone(), told)).unwrap();
    assert_ne!(own.class(), given.class(), "a shell for one does not fit the other");

    let children = fork(&pool, &given, 2);
    for child in &children {
        check(child, 40, 1);
        assert!(!has_popcnt(child));
    }
    assert!(has_popcnt(&fork(&pool, &own, 1)[0]));

    // A branch of a child keeps the same CPU, even after save and load.
    let branch = children[0].freeze().unwrap().image;
    assert_eq!(branch.cpu(), &cpu);
    let again = reloaded(host, &branch);
    assert_eq!((again.cpu(), again.class()), (&cpu, given.class()));
    let child = &fork(&pool, &again, 1)[0];
    check(child, 40, 1);
    assert!(!has_popcnt(child));
}

#[test]
fn missing_host_feature_is_named() {
    let host = host();
    let saved = Saved::new(&host);
    let refused = |change: &dyn Fn(&mut Vec<CpuidEntry>), is_true: bool| {
        let (mut cpu, told) = other_cpu(&host, |told| change(told));
        if !is_true {
            cpu.cpuid = types::Digest::of(b"another table");
        }
        match rejection(saved.load_with(&host, |head| (head.cpu, head.cpuid) = (cpu, told))) {
            LoadError::ForeignCpu(foreign) => foreign.difference,
            other => panic!("{other}"),
        }
    };
    if host.emulates_ring_0() {
        assert_eq!(refused(&less, true), Difference::Features);
        return;
    }
    // Leaf 7, ECX bit 31 is PKS, which KVM does not give its guests.
    let more = |told: &mut Vec<CpuidEntry>| {
        let answer =
            told.iter_mut().find(|answer| (answer.leaf, answer.subleaf) == (7, 0)).expect("every host here has leaf 7");
        answer.registers[2] |= 1 << 31;
    };
    assert_eq!(refused(&more, true), Difference::Lacks { leaf: 7, subleaf: 0, register: 2, bits: 1 << 31 });
    assert_eq!(refused(&less, false), Difference::Features, "the CPUID table does not match the profile");
}

/// Version 1 images have no CPUID table, and use the profile that hosts computed at the time.
#[test]
fn version_1_images_run_on_their_original_host() {
    let pool = pool();
    let host = pool.host();
    let saved = Saved::new(host);
    let image = saved.load_with(host, |head| (head.cpu, head.cpuid) = (host.legacy_cpu().clone(), Vec::new())).unwrap();
    let child = &fork(&pool, &image, 1)[0];
    check(child, 40, 1);
    // A branch of a version 1 image does record a CPUID table.
    let branch = child.freeze().unwrap().image;
    let again = reloaded(host, &branch);
    check(&fork(&pool, &again, 1)[0], 40, 1);
}
