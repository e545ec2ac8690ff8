//! Decompresses LZ4 kernels, such as Debian's and Ubuntu's, on the host. A guest would need seconds for this on the software
//! CPU, and would leave the compressed kernel in its template's memory. Kernels in other formats decompress themselves.
//!
//! Sources: Documentation/x86/boot.rst of Linux (payload), `lz4_Frame_format.md` of LZ4 (legacy frame).

use std::fs::File;
use std::os::unix::fs::FileExt;

use types::{GuestAddress, MemorySize};

use super::{HIGH_MEMORY, LinuxError, low_end};

const MAGIC: [u8; 4] = 0x184C_2102u32.to_le_bytes();
/// Maximum decompressed size of an LZ4 block in bytes.
const BLOCK_MAX: usize = 8 << 20;
const SECTOR: u64 = 512;
/// Size in bytes of the decompressed-length field that the kernel build appends to the compressed data.
const TRAILER: usize = 4;

/// Extracts the `vmlinux` from a bzImage if it is compressed with LZ4.
pub(super) fn unpack(kernel: &File, memory: MemorySize) -> Result<Option<Vec<u8>>, LinuxError> {
    let failed = |source| LinuxError::Io { what: "decompressing the kernel", source };
    let word = |at: u64| {
        let mut bytes = [0; 4];
        kernel.read_exact_at(&mut bytes, at).map(|()| u32::from_le_bytes(bytes)).map_err(failed)
    };
    let sectors = match word(0x1F1)? & 0xFF {
        0 => 4,
        sectors => u64::from(sectors),
    };
    let (start, len) = ((sectors + 1) * SECTOR + u64::from(word(0x248)?), u64::from(word(0x24C)?));
    let cut_short = || LinuxError::Damaged("truncated compressed payload".to_owned());
    if start.saturating_add(len) > kernel.metadata().map_err(failed)?.len() {
        return Err(cut_short());
    }
    let mut packed = vec![0; usize::try_from(len).expect("64-bit host")];
    kernel.read_exact_at(&mut packed, start).map_err(failed)?;
    let Some(mut left) = packed.strip_prefix(&MAGIC) else { return Ok(None) };
    let (mut block, mut unpacked) = (vec![0; BLOCK_MAX], Vec::new());
    while left.len() > TRAILER {
        let (size, rest) = left.split_first_chunk().ok_or_else(cut_short)?;
        let (data, rest) = rest.split_at_checked(u32::from_le_bytes(*size) as usize).ok_or_else(cut_short)?;
        let count = lz4_flex::block::decompress_into(data, &mut block)
            .map_err(|error| LinuxError::Damaged(format!("invalid compressed payload: {error}")))?;
        unpacked.extend_from_slice(&block[..count]);
        left = rest;
        let (end, low_end) = (HIGH_MEMORY + unpacked.len() as u64, low_end(memory));
        if end > low_end {
            return Err(LinuxError::NoRoom { end: GuestAddress(end), low_end: GuestAddress(low_end), memory });
        }
    }
    Ok(unpacked.starts_with(b"\x7fELF").then_some(unpacked))
}
