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

use std::collections::BTreeSet;

use iced_x86::{Code, Instruction};

/// Instructions that have no answer: each ends the machine with a reason, which is tested.
const LEFT_OUT: [Code; 1] = [Code::Sysretd];

#[test]
fn every_instruction_of_the_kernels_has_a_story() {
    let stories = registers::STORIES.iter().chain(segments::STORIES).chain(events::STORIES).chain(memory::STORIES);
    stories.for_each(|story| story());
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
