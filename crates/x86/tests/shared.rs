//! Decoded and translated code that CPUs share through a file.

mod machine;

use std::assert_matches;
use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

use machine::{CODE, Engine, Machine, SIZE, memfd, use_shared};
use x86::{BlockLog, Exit, LoggedBlock, SHARED_CODE_FILE_LEN};

fn content(file: &File) -> Vec<u8> {
    // Every part of a file of shared code starts at a multiple of 4 MiB, and these tests use little of each.
    let length = file.metadata().unwrap().len();
    let mut bytes = Vec::new();
    for start in (0..length).step_by(4 << 20) {
        let mut part = vec![0; 256 << 10];
        file.read_exact_at(&mut part, start).unwrap();
        bytes.extend(part);
    }
    bytes
}

/// Runs a machine until it writes to a port. Returns RAX, and the blocks that it has logged.
fn run_with_log(machine: &mut Machine) -> (u64, Vec<LoggedBlock>) {
    let log = memfd(BlockLog::FILE_LEN);
    machine.cpu.log_blocks(BlockLog::map(&log).unwrap().into());
    let exit = machine.cpu.run();
    assert_matches!(exit, Exit::WritePort { port: 0x10, .. });
    (machine.cpu.state().general[0], LoggedBlock::parse(&content(&log)).collect())
}

/// Like [`run_with_log`], but returns the addresses of the blocks.
fn run(machine: &mut Machine) -> (u64, Vec<u64>) {
    let (result, blocks) = run_with_log(machine);
    (result, blocks.into_iter().map(LoggedBlock::address).collect())
}

/// Writes shared code for blocks, from the memory of a new machine with this program.
fn share(program: &[u8], blocks: &[LoggedBlock]) -> File {
    let machine = Machine::new(program);
    let page = |address: u64| (address, <[u8; 4096]>::try_from(machine.read(address, 4096)).unwrap());
    let addresses = blocks.iter().map(|block| block.address()).filter(|at| *at < SIZE);
    let pages: HashMap<_, _> = addresses.map(|at| page(at & !0xFFF)).collect();

    let file = memfd(SHARED_CODE_FILE_LEN);
    machine.cpu.write_shared_code(blocks, |address| pages.get(&address), &file).unwrap();
    file
}

/// Like [`share`], for blocks that are only to be decoded.
fn decode(program: &[u8], addresses: &[u64]) -> File {
    share(program, &addresses.iter().copied().map(LoggedBlock).collect::<Vec<_>>())
}

fn child(program: &[u8], code: &File) -> Machine {
    let mut machine = Machine::new(program);
    assert!(use_shared(&mut machine.cpu, code));
    machine
}

/// Loops with taken and untaken jumps, and calls into a second page.
fn sums() -> &'static [u8] {
    program!(
        "xor eax, eax",
        "mov ecx, 1000",
        "2: test cl, 1",
        "jz 3f",
        "call 5f",
        "jmp 4f",
        "3: add rax, rcx",
        "4: loop 2b",
        "out 0x10, al",
        ".skip 4096, 0xCC",
        "5: push rcx",
        "call 6f",
        "ret",
        "6: add rax, 7",
        "ret 8",
    )
}
const SUM: u64 = 500 * 501 + 500 * 7;

#[test]
fn a_child_decodes_nothing_that_is_shared() {
    let (sum, blocks) = run(&mut Machine::new(sums()));
    assert!(sum == SUM && blocks.len() >= 8, "{sum} {blocks:x?}");
    assert_eq!(run(&mut child(sums(), &decode(sums(), &blocks))), (SUM, vec![]));
}

#[test]
fn any_subset_of_the_blocks_gives_the_same_result_and_the_file_never_changes() {
    let blocks = run(&mut Machine::new(sums())).1;
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..20 {
        let (mut shared, private): (Vec<u64>, Vec<u64>) = blocks.iter().partition(|_| rng.bool());
        // A log may name any address: within an instruction, at the end of a page, outside RAM.
        let junk = std::iter::repeat_with(|| CODE + rng.u64(..8192)).filter(|at| !private.contains(at)).take(200);
        shared.extend(junk.chain([CODE + 0xFFF, SIZE, u64::MAX]));
        let code = decode(sums(), &shared);
        let before = content(&code);
        for _ in 0..2 {
            assert_eq!(run(&mut child(sums(), &code)), (SUM, private.clone()));
        }
        assert!(content(&code) == before);
    }
}

#[test]
fn a_page_that_differs_is_decoded_again() {
    let blocks = run(&mut Machine::new(sums())).1;
    let mut other = sums().to_vec();
    let seven = other.len() - 4;
    assert_eq!(std::mem::replace(&mut other[seven], 9), 7);
    let second_page: Vec<u64> = blocks.iter().copied().filter(|at| *at >= CODE + 4096).collect();
    assert_eq!(run(&mut child(&other, &decode(sums(), &blocks))), (SUM + 500 * 2, second_page));
}

#[test]
fn a_change_to_any_byte_of_a_block_is_noticed() {
    // 30 times `add rax, imm32`, over several lines; `out 0x10, al`.
    let program = [[0x48, 0x05, 0, 0, 0, 0].repeat(30), vec![0xE6, 0x10]].concat();
    let code = decode(&program, &[CODE]);
    for instruction in 0..30 {
        let mut other = program.clone();
        other[6 * instruction + 5] = 1;
        assert_eq!(run(&mut child(&other, &code)).0, 1 << 24, "{instruction}");
    }
}

#[test]
fn a_guest_that_modifies_shared_code_affects_only_itself() {
    let program = program!(
        "xor eax, eax",
        "mov ecx, 10",
        // The page is writable in the TLB before its code is first run.
        "mov byte ptr [rip + 5f], 0",
        "2: call 3f",
        "inc byte ptr [rip + 4f - 1]",
        "loop 2b",
        "out 0x10, al",
        ".skip 4096, 0xCC",
        "3: jmp 6f",
        "6: add rax, 1",
        "4: ret",
        ".skip 512, 0xCC",
        "5: .byte 0",
    );
    let (sum, blocks) = run(&mut Machine::new(program));
    assert_eq!(sum, 55);
    let code = decode(program, &blocks);
    for _ in 0..2 {
        assert_eq!(run(&mut child(program, &code)).0, 55);
    }
}

#[test]
fn a_device_that_overwrites_shared_code_invalidates_it() {
    // 2: mov al, 1; out 0x10, al; jmp 2b
    let program = [0xB0, 1, 0xE6, 0x10, 0xEB, 0xFA];
    let mut machine = child(&program, &decode(&program, &[CODE, CODE + 2, CODE + 4]));
    assert_eq!([run(&mut machine), run(&mut machine)], [(1, vec![]), (1, vec![])]);
    machine.write(CODE + 1, &[2]);
    assert_eq!(run(&mut machine).0, 2);
}

#[test]
fn links_into_a_flushed_cache_are_discarded() {
    // The shared loop jumps to a private block in its page, which calls so many new blocks that the arena is flushed.
    let program = program!(
        "xor eax, eax",
        "mov edx, 3",
        "jmp 2f",
        "2: inc rax",
        "jmp 3f",
        "3: mov ebx, 0x200000",
        "4: call rbx",
        "inc ebx",
        "cmp ebx, 0x230000",
        "jne 4b",
        "dec edx",
        "jnz 2b",
        "out 0x10, al",
    );
    let head = CODE + program.windows(3).position(|bytes| bytes == [0x48, 0xFF, 0xC0]).unwrap() as u64;
    let mut machine = child(program, &decode(program, &[head]));
    machine.write(0x20_0000, &vec![0xC3; 0x3_0000]);
    assert_eq!(run(&mut machine).0, 3);
}

#[test]
fn code_from_an_unrelated_process_is_not_used() {
    let code = decode(sums(), &[CODE]);
    code.write_all_at(&[!content(&code)[0]], 0).unwrap();
    assert!(!use_shared(&mut Machine::new(sums()).cpu, &code));
}

#[test]
fn a_logged_block_is_recognized_only_in_the_same_code() {
    let mut machine = Machine::new(sums());
    let log = memfd(BlockLog::FILE_LEN);
    machine.cpu.log_blocks(BlockLog::map(&log).unwrap().into());
    machine.cpu.run();
    for block in LoggedBlock::parse(&content(&log)) {
        assert!(block.is_in(&machine.read(block.address() & !0xFFF, 4096).try_into().unwrap()));
        assert!(!block.is_in(&[0; 4096]));
    }
    assert_ne!(LoggedBlock::parse(&content(&log)).count(), 0);
}

/// A loop across two pages, which adds the last immediate 1,000 times.
fn hot_loop() -> &'static [u8] {
    program!(
        "xor eax, eax",
        "mov ecx, 1000",
        "2: call 3f",
        "dec ecx",
        "jnz 2b",
        "out 0x10, al",
        ".skip 4096, 0xCC",
        "3: add rax, 7",
        "ret",
    )
}

/// The number of bytes that a CPU has translated if it has only used shared units.
const EXIT_STUB_BYTES: usize = 64;

#[test]
fn a_child_translates_nothing_that_is_shared() {
    Engine::translator(4).run(|| {
        let mut first = Machine::new(hot_loop());
        let (sum, blocks) = run_with_log(&mut first);
        assert!(sum == 7000 && first.cpu.translated_bytes() > EXIT_STUB_BYTES);

        let code = share(hot_loop(), &blocks);
        let before = content(&code);
        let mut second = child(hot_loop(), &code);
        let (sum, logged) = run(&mut second);
        let pages: Vec<u64> = logged.iter().map(|address| address & !0xFFF).collect();
        assert_eq!((sum, pages), (7000, vec![CODE, CODE + 0x1000]), "the log has one block of each unit that is used");
        assert_eq!(second.cpu.translated_bytes(), EXIT_STUB_BYTES);
        assert!(content(&code) == before);
    });
}

#[test]
fn shared_units_are_not_used_for_other_or_modified_bytes() {
    Engine::translator(4).run(|| {
        let code = share(hot_loop(), &run_with_log(&mut Machine::new(hot_loop())).1);
        let immediate = hot_loop().len() - 2;
        let mut other = hot_loop().to_vec();
        other[immediate] = 9;
        assert_eq!(run(&mut child(&other, &code)).0, 9000);

        let mut machine = child(hot_loop(), &code);
        let start = machine.cpu.state();
        for value in [7, 5, 7] {
            if machine.read(CODE + immediate as u64, 1) != [value] {
                machine.write(CODE + immediate as u64, &[value]);
            }
            machine.cpu.set_state(&start).unwrap();
            assert_eq!(run(&mut machine).0, 1000 * u64::from(value));
        }
    });
}

#[test]
fn units_that_are_adopted_ahead_are_logged_and_follow_later_writes() {
    Engine::translator(4).run(|| {
        let code = share(hot_loop(), &run_with_log(&mut Machine::new(hot_loop())).1);
        for value in [7, 9] {
            let mut machine = child(hot_loop(), &code);
            let log = memfd(BlockLog::FILE_LEN);
            machine.cpu.log_blocks(BlockLog::map(&log).unwrap().into());
            machine.cpu.rehearse_start();

            let logged = content(&log);
            let units = LoggedBlock::parse(&logged).filter(|block| block.is_translated());
            assert_eq!(units.map(|block| block.address() & !0xFFF).collect::<Vec<_>>(), [CODE, CODE + 0x1000]);

            // The patch of a branch arrives at this point.
            if value != 7 {
                machine.write(CODE + hot_loop().len() as u64 - 2, &[value]);
            }
            assert_eq!(run(&mut machine).0, 1000 * u64::from(value));
            assert_eq!(machine.cpu.translated_bytes() == EXIT_STUB_BYTES, value == 7);
        }
    });
}

#[test]
fn a_shared_link_is_not_followed_if_the_pages_are_mapped_differently() {
    const OTHER_PAGE: u64 = 0x30_0000;

    Engine::translator(4).run(|| {
        let code = share(hot_loop(), &run_with_log(&mut Machine::new(hot_loop())).1);
        let mut other = hot_loop()[0x1000..].to_vec();
        let immediate = other.len() - 2;
        other[immediate] = 9;

        // The page that the link assumes is still in RAM, unchanged.
        let mut machine = child(hot_loop(), &code);
        machine.write(OTHER_PAGE, &other);
        machine.map(CODE + 0x1000, OTHER_PAGE | 7);
        assert_eq!(run(&mut machine).0, 9000);
    });
}

#[test]
fn shared_code_is_used_with_and_without_a_translator_but_not_by_another_model() {
    let translator = Engine::translator(4);
    let blocks = translator.run(|| run_with_log(&mut Machine::new(hot_loop())).1);

    for [writer, reader] in [[translator, Engine::INTERPRETER], [Engine::INTERPRETER, translator]] {
        let code = writer.run(|| share(hot_loop(), &blocks));
        assert_eq!(reader.run(|| run(&mut child(hot_loop(), &code)).0), 7000);

        let Some(v3) = reader.with_v3() else { continue };
        assert!(!v3.run(|| use_shared(&mut Machine::new(hot_loop()).cpu, &code)));
    }
}
