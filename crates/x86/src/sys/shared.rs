//! The files through which CPUs in different processes share decoded code: see [`crate::cpu::shared`].
//!
//! ```text
//! shared code   key, number of index words, number of operations, the index, padding to a page boundary, the operations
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

const HEADER_WORDS: usize = 3;
/// Maximum length of the index in words (4 MiB, with the header).
pub(crate) const INDEX_WORDS_MAX: usize = (512 << 10) - HEADER_WORDS;

/// Identifies this process and its forks. Operations contain the addresses of their handlers, which differ in other processes.
pub(crate) static KEY: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));

const fn ops_offset(index_words: usize) -> usize {
    ((HEADER_WORDS + index_words) * 8).next_multiple_of(4096)
}

/// Writes the index and the operations to `file`.
pub(crate) fn write(file: &File, index: &[u64], ops: &Arena) -> io::Result<()> {
    assert!(index.len() <= INDEX_WORDS_MAX, "the index is limited while it is built");
    let header = [*KEY, index.len() as u64, ops.len() as u64];
    let bytes: Vec<u8> = header.iter().chain(index).flat_map(|word| word.to_le_bytes()).collect();
    file.write_all_at(&bytes, 0)?;
    ops.write_to(file, ops_offset(index.len()))
}

/// One CPU's copy-on-write mapping of decoded code.
#[derive(Debug)]
pub struct SharedCode {
    map: MmapRaw,
    index_words: usize,
    ops: usize,
}

impl SharedCode {
    /// Size of the file in bytes. Only the part that is written takes memory.
    pub const FILE_LEN: usize = ops_offset(INDEX_WORDS_MAX) + OPS * size_of::<Op>();

    /// Maps a file of decoded code. Returns `None` if the process that wrote it is not related to this one by forks, after
    /// [`prepare`](crate::prepare).
    ///
    /// # Errors
    /// If the file cannot be mapped.
    ///
    /// # Safety
    /// The file has [`Self::FILE_LEN`] bytes, was written by [`decode_shared`](crate::decode_shared), and never changes again.
    pub unsafe fn map(file: &File) -> io::Result<Option<Self>> {
        // SAFETY: the caller guarantees that the file does not change.
        let map = MmapRaw::from(unsafe { MmapOptions::new().len(Self::FILE_LEN).no_reserve_swap().map_copy(file) }?);
        map.advise(Advice::DontFork)?;
        // SAFETY: the mapping is aligned, and longer than the header.
        let [key, index_words, ops] = unsafe { map.as_ptr().cast::<[u64; HEADER_WORDS]>().read() };
        let is_usable = key == *KEY && index_words <= INDEX_WORDS_MAX as u64 && ops <= OPS as u64;
        Ok(is_usable.then_some(Self { map, index_words: index_words as usize, ops: ops as usize }))
    }

    pub(crate) fn index(&self) -> &[u64] {
        // SAFETY: `map` has checked that the index lies within the mapping. Nothing writes to this part.
        unsafe { std::slice::from_raw_parts(self.map.as_ptr().cast::<u64>().wrapping_add(HEADER_WORDS), self.index_words) }
    }

    fn first_op(&self) -> *mut Op {
        self.map.as_mut_ptr().wrapping_add(ops_offset(self.index_words)).cast()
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

    /// Maps all pages now, which is cheaper than a page fault for each.
    pub(crate) fn populate(&self) {
        let length = ops_offset(self.index_words) + self.ops * size_of::<Op>();
        // The pages are still mapped on demand if this fails.
        self.map.advise_range(Advice::PopulateRead, 0, length).unwrap_or_default();
    }

    /// Discards this CPU's changes to the operations. No chain may be running, and the caller must discard every [`At`].
    pub(crate) fn revert(&mut self) {
        // SAFETY: the mapping is private, so it has the file's content again. No reference into it exists.
        let reverted = unsafe { self.map.unchecked_advise(UncheckedAdvice::DontNeed) };
        reverted.expect("MADV_DONTNEED failed on an owned mapping");
    }
}

/// A file in which a machine's CPUs list the blocks that they had to decode. Another process may read it at any time.
#[derive(Debug)]
pub struct BlockLog {
    map: MmapRaw,
    used: AtomicUsize,
}

impl BlockLog {
    /// Size of the file in bytes.
    pub const FILE_LEN: usize = 512 << 10;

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
