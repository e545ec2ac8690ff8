//! The guest that other VMMs restore: a kernel of a few instructions that reports a value from its memory.
//!
//! It spins while the first of its [`WORDS`] words is zero, which is the case when the snapshot is taken. The benchmark then
//! fills the snapshot's memory file ([`write_memory`]). So a correct answer proves that the guest was restored, runs, and has
//! the right memory.
//!
//! It executes only 30 instructions, so PVM's slow emulation of guest kernels does not matter.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};

use types::{PAGE_SIZE, PageIndex};
use vm::probe::fill_page;

pub(crate) const MEMORY_MIB: u64 = 512;
/// Load address of the kernel: the lowest address that all of the compared VMMs accept.
const LOAD_ADDRESS: u32 = 0x10_0000;
/// The first guest page that is filled with data. Half of the memory is filled, as in the images of `bench workers`.
const FIRST_PAGE: u64 = (16 << 20) / PAGE_SIZE;
const PAGES: u64 = (MEMORY_MIB << 20) / PAGE_SIZE / 2;
const EPOCH: u64 = 1;
/// The value that the guest reports on its serial port is the XOR of the first word of this many pages.
const WORDS: u64 = 4;

/// Returns the bytes that the guest must write to its serial port.
pub(super) fn answer() -> [u8; 4] {
    (0..WORDS).fold(0, |sum, page| sum ^ first_word(page)).to_le_bytes()
}

fn first_word(page: u64) -> u32 {
    let bytes = fill_page(PageIndex(FIRST_PAGE + page), EPOCH);
    u32::from_le_bytes(*bytes.first_chunk().expect("a page has at least 4 bytes"))
}

/// Fills half of the guest's memory. Offsets in `file` are guest addresses.
pub(super) fn write_memory(file: &mut File) -> std::io::Result<()> {
    assert_ne!(first_word(0), 0, "the guest spins while its first word is zero");
    file.seek(SeekFrom::Start(FIRST_PAGE * PAGE_SIZE))?;
    let mut writer = std::io::BufWriter::with_capacity(1 << 20, file);
    for page in FIRST_PAGE..FIRST_PAGE + PAGES {
        writer.write_all(&fill_page(PageIndex(page), EPOCH))?;
    }
    writer.flush()
}

/// Returns the guest's machine code. It runs in protected mode without paging, which is how PVH enters a kernel.
fn code() -> Vec<u8> {
    let address = |page: u64| u32::try_from((FIRST_PAGE + page) * PAGE_SIZE).expect("below 4 GiB").to_le_bytes();
    let mut code = vec![0xA1]; // wait: mov eax, [first word]
    code.extend(address(0));
    code.extend([0x85, 0xC0]); // test eax, eax
    code.extend([0x74, 0xF7]); // jz wait
    for page in 1..WORDS {
        code.extend([0x33, 0x05]); // xor eax, [next word]
        code.extend(address(page));
    }
    code.extend([0x66, 0xBA, 0xF8, 0x03]); // mov dx, 0x3F8: the first serial port
    code.extend([0xB9, 4, 0, 0, 0]); // mov ecx, 4
    code.push(0xEE); // next: out dx, al
    code.extend([0xC1, 0xE8, 8]); // shr eax, 8
    code.extend([0xE2, 0xFA]); // loop next
    code.extend([0xFA, 0xF4]); // idle: cli; hlt
    code.extend([0xEB, 0xFC]); // jmp idle
    code
}

/// Returns the kernel as an ELF file: one code segment, and the note with the PVH entry point.
pub(super) fn kernel() -> Vec<u8> {
    const HEADER: u64 = 64;
    const PROGRAM_HEADER: u64 = 56;
    const LOAD: u32 = 1;
    const NOTE: u32 = 4;
    const PVH_ENTRY: u32 = 18;
    let code = code();
    let mut note = Vec::new();
    for field in [4, 4, PVH_ENTRY] {
        note.extend(field.to_le_bytes()); // length of the name, length of the value, type
    }
    note.extend(b"Xen\0");
    note.extend(LOAD_ADDRESS.to_le_bytes());

    let mut elf = vec![0x7F, b'E', b'L', b'F', 2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    elf.extend(2u16.to_le_bytes()); // executable
    elf.extend(62u16.to_le_bytes()); // x86-64
    elf.extend(1u32.to_le_bytes());
    elf.extend(u64::from(LOAD_ADDRESS).to_le_bytes()); // entry
    elf.extend(HEADER.to_le_bytes()); // program headers
    elf.extend(0u64.to_le_bytes()); // no sections
    elf.extend(0u32.to_le_bytes());
    for field in [64u16, 56, 2, 64, 0, 0] {
        elf.extend(field.to_le_bytes());
    }
    let note_at = HEADER + 2 * PROGRAM_HEADER;
    let code_at = note_at + note.len() as u64;
    for (kind, at, address, content, align) in
        [(LOAD, code_at, u64::from(LOAD_ADDRESS), &code, 1), (NOTE, note_at, 0, &note, 4u64)]
    {
        elf.extend(kind.to_le_bytes());
        elf.extend(7u32.to_le_bytes()); // read, write, execute
        for field in [at, address, address, content.len() as u64, content.len() as u64, align] {
            elf.extend(field.to_le_bytes());
        }
    }
    elf.extend(note);
    elf.extend(code);
    elf
}
