//! Limits the memory that reading an untrusted archive takes.

use std::cell::Cell;
use std::io::{self, Read, Seek, SeekFrom};

/// A reader that fails once its budget is used up. The `tar` crate keeps long names, extended headers and maps of holes in memory,
/// whatever their size, so callers set a budget for each entry.
#[derive(Debug)]
pub struct Metered<'a, R> {
    reader: R,
    budget: &'a Cell<u64>,
}

impl<'a, R> Metered<'a, R> {
    /// Creates a reader that subtracts the bytes that it reads from `budget`.
    pub fn new(reader: R, budget: &'a Cell<u64>) -> Self {
        Self { reader, budget }
    }
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        let left = self.budget.get().checked_sub(count as u64);
        self.budget.set(left.ok_or_else(|| io::Error::other("in the archive, a file name or header is too long"))?);
        Ok(count)
    }
}

impl<R: Seek> Seek for Metered<'_, R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.reader.seek(to)
    }
}
