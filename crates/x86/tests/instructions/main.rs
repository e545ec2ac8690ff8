//! Instruction tests: differential against the host CPU where possible, otherwise scenarios based on the Intel SDM.

#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::precedence, reason = "registers are read in parts")]

#[path = "../machine/mod.rs"]
mod machine;

mod amd;
mod events;
mod fpu;
mod generate;
mod host;
mod interpreted;
mod memory;
mod registers;
mod runs;
mod segments;
mod sequences;
mod v3;
mod vectors;
mod watch;

use std::collections::BTreeSet;

use iced_x86::{Code, Instruction};
use machine::Engine;

/// Unsupported instructions. Each stops the machine with a reason, which is tested elsewhere.
const UNSUPPORTED: [Code; 1] = [Code::Sysretd];

fn run_scenarios() {
    let scenarios =
        [registers::SCENARIOS, segments::SCENARIOS, events::SCENARIOS, memory::SCENARIOS, fpu::SCENARIOS, watch::SCENARIOS];
    scenarios.concat().iter().for_each(|scenario| scenario());
}

#[test]
fn scenarios_pass_with_the_translator() {
    Engine::EAGER.run(run_scenarios);
}

#[test]
fn every_handler_is_covered() {
    let Some(v3) = Engine::INTERPRETER.with_v3() else { return };
    let reached = x86::reach::reached_by(|| {
        // Use a fixed seed, since a random one would occasionally miss a rare handler.
        let rng = &mut fastrand::Rng::with_seed(1);
        run_scenarios();
        host::compare(rng, 200_000, 0);
        vectors::compare(rng, 100_000, vectors::is_of_v2);
        runs::compare_all(rng);
        v3.run(|| {
            v3::run_scenarios();
            host::compare_kind(rng, 2_000, 0, generate::is_integer_of_v3);
            vectors::compare(rng, 20_000, vectors::is_of_v3);
        });
    });
    let missed = reached.missed();
    assert!(missed.is_empty(), "no test runs these {} handlers:\n{}", missed.len(), missed.join("\n"));
    println!("held: {} handlers", reached.count());
}

#[test]
fn every_system_instruction_has_a_scenario() {
    run_scenarios();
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
    let missed: Vec<_> =
        kernels.codes().filter(|code| !seen.contains(&(*code as u32)) && !UNSUPPORTED.contains(code)).collect();
    assert!(missed.is_empty(), "no scenario covers {missed:?}");
}
