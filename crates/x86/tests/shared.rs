//! Decoded code that CPUs share through a file.

mod machine;

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

use machine::{CODE, Machine, SIZE, map_shared, memfd};
use x86::{BlockLog, Exit, LoggedBlock, SharedCode};

fn content(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(file.metadata().unwrap().len()).unwrap()];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// Runs a machine until it writes to a port. Returns RAX, and the addresses of the blocks that it decoded itself.
fn run(machine: &mut Machine) -> (u64, Vec<u64>) {
    let log = memfd(BlockLog::FILE_LEN);
    machine.cpu.log_blocks(BlockLog::map(&log).unwrap().into());
    let exit = machine.cpu.run();
    assert!(matches!(exit, Exit::WritePort { port: 0x10, .. }), "{exit:?}");
    (machine.cpu.state().general[0], LoggedBlock::parse(&content(&log)).map(LoggedBlock::address).collect())
}

/// Decodes blocks from the memory of a new machine with this program.
fn decode(program: &[u8], blocks: &[u64]) -> File {
    let machine = Machine::new(program);
    let page = |address: u64| (address, <[u8; 4096]>::try_from(machine.read(address, 4096)).unwrap());
    let pages: HashMap<_, _> = blocks.iter().filter(|at| **at < SIZE).map(|at| page(at & !0xFFF)).collect();
    let file = memfd(SharedCode::FILE_LEN);
    x86::decode_shared(blocks, |address| pages.get(&address), &file).unwrap();
    file
}

fn child(program: &[u8], code: &File) -> Machine {
    let mut machine = Machine::new(program);
    machine.cpu.use_shared_code(map_shared(code).unwrap());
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
    assert!(map_shared(&code).is_none());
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
