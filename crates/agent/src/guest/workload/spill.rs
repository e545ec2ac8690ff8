//! The older entries of the workload's log, in a file that is used as a ring.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{Mode, OFlags};

use crate::protocol::workload::Output;

/// Maximum size of the file. Docker's log has no limit, but this one shares the container's disk.
const FILE_BYTES_MAX: u64 = 1 << 30;
const ERASE_BYTES: usize = 256 << 10;

pub(super) struct Spill {
    file: File,
    bytes_max: u64,
    /// The batches, oldest first. Their entries are consecutive.
    batches: VecDeque<Batch>,
    /// Offset of the next batch.
    end: u64,
}

struct Batch {
    /// Number of its first entry.
    first: u64,
    offset: u64,
    len: usize,
}

impl Spill {
    /// Creates a file without a name, which neither the container nor a copy of its files can see.
    pub(super) fn create() -> io::Result<Self> {
        let file = rustix::fs::open("/", OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { file: File::from(file), bytes_max: FILE_BYTES_MAX, batches: VecDeque::new(), end: 0 })
    }

    /// Returns the number of the oldest entry, if there is one.
    pub(super) fn first(&self) -> Option<u64> {
        self.batches.front().map(|batch| batch.first)
    }

    /// Appends entries, and overwrites the oldest ones if the file is full. After a failure, it has no entries.
    pub(super) fn push(&mut self, first: u64, entries: &[Output]) -> io::Result<()> {
        let bytes = encode(entries);
        let len = bytes.len() as u64;
        if self.end + len > self.bytes_max {
            self.forget_until(u64::MAX);
            self.end = 0;
        }
        self.forget_until(self.end + len);

        if let Err(error) = self.file.write_all_at(&bytes, self.end) {
            self.forget_all();
            return Err(error);
        }
        self.batches.push_back(Batch { first, offset: self.end, len: bytes.len() });
        self.end += len;
        Ok(())
    }

    /// Returns the entry with this number, and the rest of its batch.
    pub(super) fn read(&self, number: u64) -> io::Result<VecDeque<Output>> {
        let index = self.batches.partition_point(|batch| batch.first <= number).checked_sub(1);
        let batch = &self.batches[index.ok_or(io::ErrorKind::NotFound)?];
        let mut bytes = vec![0; batch.len];
        self.file.read_exact_at(&mut bytes, batch.offset)?;

        let entries = decode(&bytes).ok_or(io::ErrorKind::InvalidData)?;
        let skipped = usize::try_from(number - batch.first).map_err(io::Error::other)?;
        Ok(entries.into_iter().skip(skipped).collect())
    }

    pub(super) fn forget_all(&mut self) {
        self.batches.clear();
        self.end = 0;
    }

    /// Overwrites the file on the disk, since its freed blocks would be part of an image that is made of the disk.
    pub(super) fn erase(self) -> io::Result<()> {
        let zeros = vec![0; ERASE_BYTES];
        let mut left = self.file.metadata()?.len();
        while left > 0 {
            let count = usize::try_from(left).unwrap_or(ERASE_BYTES).min(ERASE_BYTES);
            left -= count as u64;
            self.file.write_all_at(&zeros[..count], left)?;
        }
        self.file.sync_all()
    }

    /// Forgets the batches that begin between `self.end` and `offset`, which are the oldest.
    fn forget_until(&mut self, offset: u64) {
        let overwritten = self.end..offset;
        while self.batches.front().is_some_and(|batch| overwritten.contains(&batch.offset)) {
            self.batches.pop_front();
        }
    }
}

/// Writes each entry as its stream, its time, its length and its bytes.
fn encode(entries: &[Output]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for entry in entries {
        bytes.push(u8::from(entry.is_stderr));
        bytes.extend_from_slice(&entry.unix_ns.to_ne_bytes());
        bytes.extend_from_slice(&entry.bytes.len().to_ne_bytes());
        bytes.extend_from_slice(&entry.bytes);
    }
    bytes
}

fn decode(mut bytes: &[u8]) -> Option<Vec<Output>> {
    let mut entries = Vec::new();
    while let Some((stream, rest)) = bytes.split_first() {
        let (time, rest) = rest.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (content, rest) = rest.split_at_checked(usize::from_ne_bytes(*len))?;
        entries.push(Output { is_stderr: *stream != 0, unix_ns: u64::from_ne_bytes(*time), bytes: content.to_vec() });
        bytes = rest;
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(number: u64) -> Output {
        let bytes = number.to_string().repeat(usize::try_from(number % 13).unwrap()).into_bytes();
        Output { is_stderr: number.is_multiple_of(3), unix_ns: number, bytes }
    }

    #[test]
    fn ring_keeps_the_latest_entries_and_is_erased() {
        let file = tempfile::tempfile().unwrap();
        let mut spill = Spill { file: file.try_clone().unwrap(), bytes_max: 1000, batches: VecDeque::new(), end: 0 };

        for first in (0..400_u64).step_by(2) {
            spill.push(first, &[entry(first), entry(first + 1)]).unwrap();
            let oldest = spill.first().unwrap();
            assert!(oldest <= first.saturating_sub(10), "{oldest} after {first}");
            for number in oldest..first + 2 {
                assert_eq!(spill.read(number).unwrap()[0], entry(number));
            }
        }
        assert!(spill.read(0).is_err() && file.metadata().unwrap().len() <= 1000);

        spill.erase().unwrap();
        let mut bytes = [1_u8; 800];
        file.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!(bytes, [0; 800]);
    }
}
