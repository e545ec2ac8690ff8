//! The files through which CPUs in different processes share code: see [`crate::cpu::shared`].
//!
//! ```text
//! shared code   a header, the index of the decoded blocks; then, each at a fixed offset: the index of the units,
//!               the operations, and the code of the units
//! block log     one word for each block, until the first zero
//! ```

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};

use super::code::{Arena, At, OPS, Op};
use super::native::UNIT_ALIGNMENT;
use crate::cpu::Cpu;
use crate::cpu::page_index::PageIndex;
use crate::layout::{PRIVATE_CODE_LEN, Position, SHARED_CODE_LEN};
use crate::translator::Unit;

/// The key of the writing process, that of its CPU, and the lengths of the four parts.
const HEADER_WORDS: usize = 6;
const INDEX_LEN: usize = 4 << 20;
/// Maximum lengths of the indexes in words.
pub(crate) const INDEX_WORDS_MAX: usize = INDEX_LEN / 8 - HEADER_WORDS;
pub(crate) const UNIT_INDEX_WORDS_MAX: usize = 6 << 20;
/// The part of the units and of their index that is mapped in advance. It has the code that children run first.
pub(super) const POPULATED_LEN: usize = 2 << 20;

const UNIT_INDEX_AT: usize = INDEX_LEN;
const OPS_AT: usize = UNIT_INDEX_AT + 8 * UNIT_INDEX_WORDS_MAX;
const UNITS_AT: usize = OPS_AT + OPS * size_of::<Op>();

/// Size of a file of shared code in bytes. Only the parts that are written take memory.
pub const SHARED_CODE_FILE_LEN: usize = UNITS_AT + SHARED_CODE_LEN;

/// Identifies this process and its forks. Operations contain the addresses of their handlers, which differ in other processes.
pub(crate) static KEY: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));

/// Writes a file of shared code.
#[derive(Debug)]
pub(crate) struct Writer<'a> {
    file: &'a File,
    units_len: usize,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(file: &'a File) -> Self {
        Self { file, units_len: 0 }
    }

    /// Returns the position for which the next unit must be translated.
    pub(crate) fn next_position(&self) -> Position {
        Position((PRIVATE_CODE_LEN + self.units_len) as u32)
    }

    pub(crate) fn has_room_for(&self, unit: &Unit) -> bool {
        self.units_len + unit.code().len() <= SHARED_CODE_LEN
    }

    pub(crate) fn add(&mut self, unit: &Unit) -> io::Result<()> {
        assert!(unit.position() == self.next_position() && self.has_room_for(unit));
        self.file.write_all_at(unit.code(), (UNITS_AT + self.units_len) as u64)?;
        self.units_len += unit.code().len().next_multiple_of(UNIT_ALIGNMENT);
        Ok(())
    }

    pub(crate) fn finish(self, key: u64, index: &[u64], ops: &Arena, unit_index: &[u64]) -> io::Result<()> {
        assert!(
            index.len() <= INDEX_WORDS_MAX && unit_index.len() <= UNIT_INDEX_WORDS_MAX,
            "indexes are limited while they are built"
        );
        let header = [*KEY, key, index.len() as u64, ops.len() as u64, unit_index.len() as u64, self.units_len as u64];

        self.write_words(0, &header)?;
        self.write_words(8 * HEADER_WORDS, index)?;
        self.write_words(UNIT_INDEX_AT, unit_index)?;
        ops.write_to(self.file, OPS_AT)
    }

    fn write_words(&self, offset: usize, words: &[u64]) -> io::Result<()> {
        const CHUNK_WORDS: usize = 16 << 10;

        for (chunk, offset) in words.chunks(CHUNK_WORDS).zip((offset as u64..).step_by(8 * CHUNK_WORDS)) {
            let bytes: Vec<u8> = chunk.iter().flat_map(|word| word.to_le_bytes()).collect();
            self.file.write_all_at(&bytes, offset)?;
        }
        Ok(())
    }
}

/// Returns the translated units of a file of shared code. Unlike its operations, they are valid in every process of this program.
///
/// # Errors
/// If the file cannot be read, or its header is invalid.
pub fn export_units(file: &File) -> io::Result<Vec<u8>> {
    let mut header = [[0; 8]; HEADER_WORDS];
    file.read_exact_at(header.as_flattened_mut(), 0)?;
    let [_, key, _, _, unit_index_words, units_len] = header;

    let header = [[0; 8], key, [0; 8], [0; 8], unit_index_words, units_len];
    let mut bytes = header.as_flattened().to_vec();
    for (offset, len) in parts_of_units(&header)? {
        let start = bytes.len();
        bytes.resize(start + len, 0);
        file.read_exact_at(&mut bytes[start..], offset as u64)?;
    }
    Ok(bytes)
}

/// Writes the result of [`export_units`] to a new file of [`SHARED_CODE_FILE_LEN`] bytes. It has no decoded blocks.
///
/// # Errors
/// If the file cannot be written, or the bytes have the wrong length.
pub fn import_units(bytes: &[u8], file: &File) -> io::Result<()> {
    let header: &[_; HEADER_WORDS] = bytes.as_chunks().0.first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
    file.write_all_at(header.as_flattened(), 0)?;

    let mut rest = &bytes[8 * HEADER_WORDS..];
    for (offset, len) in parts_of_units(header)? {
        let part = rest.split_off(..len).ok_or(io::ErrorKind::UnexpectedEof)?;
        file.write_all_at(part, offset as u64)?;
    }
    Ok(())
}

/// Returns the offset and length of the units' index, and of their code.
fn parts_of_units(header: &[[u8; 8]; HEADER_WORDS]) -> io::Result<[(usize, usize); 2]> {
    let [.., index_words, len] = header.map(|word| u64::from_le_bytes(word) as usize);
    if index_words > UNIT_INDEX_WORDS_MAX || len > SHARED_CODE_LEN {
        return Err(io::Error::other("the header of shared code is invalid"));
    }
    Ok([(UNIT_INDEX_AT, 8 * index_words), (UNITS_AT, len)])
}

impl Cpu {
    /// Makes the CPU use a file of shared code wherever its memory has the same instructions. Returns `false` if the file was
    /// written for another kind of CPU, or has the operations of a process that is not related to this one by forks after
    /// [`prepare`](crate::prepare).
    ///
    /// # Errors
    /// If the file cannot be mapped.
    ///
    /// # Safety
    /// The file was written by [`Cpu::write_shared_code`] or [`import_units`], in this program, and never changes again.
    pub unsafe fn use_shared_code(&mut self, file: &File) -> io::Result<bool> {
        // SAFETY: the caller guarantees that the file does not change.
        let map = MmapRaw::from(unsafe { MmapOptions::new().len(UNITS_AT).no_reserve_swap().map_copy(file) }?);
        map.advise(Advice::DontFork)?;
        // SAFETY: the mapping is aligned, and longer than the header.
        let [process_key, key, lengths @ ..] = unsafe { map.as_ptr().cast::<[u64; HEADER_WORDS]>().read() };
        let [index_words, ops, unit_index_words, units_len] = lengths.map(|length| length as usize);

        let fits = index_words <= INDEX_WORDS_MAX
            && unit_index_words <= UNIT_INDEX_WORDS_MAX
            && ops <= OPS
            && units_len <= SHARED_CODE_LEN;
        let has_foreign_operations = process_key != *KEY && index_words + ops > 0;
        if key != self.shared_code_key() || has_foreign_operations || !fits {
            return Ok(false);
        }

        self.use_shared_blocks(SharedCode { map, index_words, ops, unit_index_words });
        if let Some(tier) = &mut self.tier {
            // SAFETY: the key shows that the units were translated for a CPU like this one, and the file does not change.
            tier.use_shared(|code| unsafe { code.map_shared(file, UNITS_AT, units_len) })?;
            self.allocate_for_shared_units();
        }
        Ok(true)
    }
}

/// One CPU's copy-on-write mapping of the indexes and operations of shared code.
#[derive(Debug)]
pub(crate) struct SharedCode {
    map: MmapRaw,
    index_words: usize,
    ops: usize,
    unit_index_words: usize,
}

impl SharedCode {
    pub(crate) fn index(&self) -> PageIndex<'_> {
        self.words(8 * HEADER_WORDS, self.index_words)
    }

    pub(crate) fn unit_index(&self) -> PageIndex<'_> {
        self.words(UNIT_INDEX_AT, self.unit_index_words)
    }

    fn words(&self, offset: usize, count: usize) -> PageIndex<'_> {
        // SAFETY: both indexes were checked to lie within the mapping. Nothing writes to them.
        PageIndex(unsafe { std::slice::from_raw_parts(self.map.as_ptr().wrapping_add(offset).cast(), count) })
    }

    fn first_op(&self) -> *mut Op {
        self.map.as_mut_ptr().wrapping_add(OPS_AT).cast()
    }

    /// Returns the block that the index lists with this position.
    pub(crate) fn block(&self, position: usize) -> At {
        assert!(position < self.ops, "the index lists only operations of the file");
        // Links are offsets, which may lead from an arena into this mapping.
        self.map.as_mut_ptr().expose_provenance();
        // SAFETY: the file holds a copy of an arena of this program, and the position is within it.
        unsafe { At::new(self.first_op().wrapping_add(position)) }
    }

    pub(crate) fn contains(&self, op: At) -> bool {
        op.address().wrapping_sub(self.first_op().addr()) < self.ops * size_of::<Op>()
    }

    /// Maps the pages that a guest starts with now, which is cheaper than a page fault for each.
    pub(crate) fn populate(&self) {
        let first_used = match self.unit_index_words {
            0 => [(0, 8 * (HEADER_WORDS + self.index_words)), (OPS_AT, self.ops * size_of::<Op>())],
            words => [(0, 8 * HEADER_WORDS), (UNIT_INDEX_AT, POPULATED_LEN.min(8 * words))],
        };

        for (offset, length) in first_used {
            // The pages are still mapped on demand if this fails.
            self.map.advise_range(Advice::PopulateRead, offset, length).unwrap_or_default();
        }
    }

    /// Discards this CPU's changes to the operations. No chain may be running, and the caller must discard every [`At`].
    pub(crate) fn revert(&mut self) {
        // SAFETY: the mapping is private, so it has the file's content again. No reference into it exists.
        let reverted = unsafe { self.map.unchecked_advise(UncheckedAdvice::DontNeed) };
        reverted.expect("MADV_DONTNEED failed on an owned mapping");
    }
}

/// A file in which a machine's CPUs list the blocks that shared code lacks. Another process may read it at any time.
#[derive(Debug)]
pub struct BlockLog {
    map: MmapRaw,
    used: AtomicUsize,
}

impl BlockLog {
    /// Size of the file in bytes.
    pub const FILE_LEN: usize = 4 << 20;

    /// Maps a file of [`Self::FILE_LEN`] zeros.
    ///
    /// # Errors
    /// If the file cannot be mapped.
    pub fn map(file: &File) -> io::Result<Self> {
        let map = MmapOptions::new().len(Self::FILE_LEN).map_raw(file)?;
        map.advise(Advice::DontFork)?;
        Ok(Self { map, used: AtomicUsize::new(0) })
    }

    /// Appends an entry, unless the log is full.
    pub(crate) fn push(&self, entry: u64) {
        let index = self.used.fetch_add(1, Ordering::Relaxed);
        if index < Self::FILE_LEN / 8 {
            // SAFETY: the word is aligned and within the mapping, to which this process has no references. No other call has
            // this index.
            unsafe { self.map.as_mut_ptr().cast::<u64>().wrapping_add(index).write_volatile(entry) };
        }
    }
}
