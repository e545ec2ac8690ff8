//! Instructions: what the host's own CPU does with them, and, where it cannot be asked, what its manual says.

#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::precedence, reason = "registers are read in parts")]

#[path = "../machine/mod.rs"]
mod machine;

mod amd;
mod events;
mod generate;
mod host;
mod interpreted;
mod memory;
mod registers;
mod runs;
mod segments;
mod unit;
mod vectors;
mod watch;

use std::collections::BTreeSet;

use iced_x86::{Code, Instruction};

/// Instructions that have no answer: each ends the machine with a reason, which is tested.
const LEFT_OUT: [Code; 1] = [Code::Sysretd];

fn tell_stories() {
    let stories = [registers::STORIES, segments::STORIES, events::STORIES, memory::STORIES, unit::STORIES, watch::STORIES];
    stories.concat().iter().for_each(|story| story());
}

#[test]
fn every_handler_is_run_by_a_test_that_looks_at_its_result() {
    let reached = x86::reach::reached_by(|| {
        // Always the same cases: others would now and then leave a rare handler out.
        let rng = &mut fastrand::Rng::with_seed(1);
        tell_stories();
        host::compare(rng, 200_000, 0);
        vectors::compare(rng, 100_000);
        runs::compare_all(rng);
    });
    let missed = reached.missed();
    assert!(missed.is_empty(), "no test runs these {} handlers:\n{}", missed.len(), missed.join("\n"));
    println!("held: {} handlers", reached.count());
}

#[test]
fn every_instruction_of_the_kernels_has_a_story() {
    tell_stories();
    let mut seen = BTreeSet::new();
    for program in machine::PROGRAMS.take() {
        let mut rest = &program[..];
        while !rest.is_empty() {
            let (instruction, _) = generate::decode(rest, 0);
            rest = &rest[instruction.len().max(1)..];
            seen.insert(instruction.code() as u32);
        }
    }
    let is_kernels = |instruction: &Instruction| {
        generate::is_integer(instruction) && (!host::is_comparable(instruction) || instruction.is_privileged())
    };
    let kernels = generate::Generator::new(is_kernels);
    let missed: Vec<_> = kernels.codes().filter(|code| !seen.contains(&(*code as u32)) && !LEFT_OUT.contains(code)).collect();
    assert!(missed.is_empty(), "no story has {missed:?}");
}
