//! Inspects and corrupts a node's store from outside, and reads exported images, without using the store's own code.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde_json::Value;
use types::{Digest, EXTENT_LEN, EXTENT_SIZE, Head};

/// Size of a pack record without its payload, in bytes.
const RECORD_HEADER_LEN: usize = 44;

/// The default tenant's part of a node's store.
pub(crate) struct Stored(PathBuf);

impl Stored {
    /// Takes the directory of a test node, which need not be running.
    pub(crate) fn of(node: &Path) -> Self {
        Self(node.join("data/store/default"))
    }

    /// Lists the names of the stored images, sorted.
    pub(crate) fn names(&self) -> Vec<String> {
        self.files("names", "json").iter().map(|file| file.file_stem().unwrap().to_str().unwrap().to_owned()).collect()
    }

    /// Returns the digest of a named image.
    pub(crate) fn digest(&self, name: &str) -> Digest {
        let file: Value = serde_json::from_slice(&fs::read(self.0.join(format!("names/{name}.json"))).unwrap()).unwrap();
        file["digest"].as_str().unwrap().parse().unwrap()
    }

    /// Returns the size of all packs in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        // The garbage collector may delete a pack at any time.
        self.files("packs", "pack").iter().filter_map(|pack| Some(pack.metadata().ok()?.len())).sum()
    }

    /// Flips one bit in every record of a blob. A second call restores the records.
    pub(crate) fn flip(&self, blob: Digest) {
        let start = [&b"ffb1"[..], blob.as_bytes()].concat();
        let mut flipped = 0;
        for pack in self.files("packs", "pack") {
            let (bytes, file) = (fs::read(&pack).unwrap(), File::options().write(true).open(&pack).unwrap());
            let mut at = 0;
            while let Some(header) = bytes.get(at..at + RECORD_HEADER_LEN) {
                let end = at + RECORD_HEADER_LEN + u32::from_le_bytes(*header.last_chunk().unwrap()) as usize;
                if header.starts_with(&start) {
                    // The last byte of an LZ4 block is a literal, so this changes the blob whether it is compressed or not.
                    file.write_all_at(&[bytes[end - 1] ^ 1], end as u64 - 1).unwrap();
                    flipped += 1;
                }
                at = end;
            }
        }
        assert!(flipped > 0, "no pack contains {blob}");
    }

    /// Deletes the index files, so that the node's next start reads the packs again.
    pub(crate) fn remove_indexes(&self) {
        self.files("packs", "index").iter().for_each(|index| fs::remove_file(index).unwrap());
    }

    fn files(&self, directory: &str, extension: &str) -> Vec<PathBuf> {
        let all = fs::read_dir(self.0.join(directory)).into_iter().flatten().map(|entry| entry.unwrap().path());
        let mut files: Vec<PathBuf> = all.filter(|path| path.extension().is_some_and(|found| found == extension)).collect();
        files.sort();
        files
    }
}

/// An image file, as `farfork template export` writes it.
pub(crate) struct Archive {
    file: File,
    pub(crate) head: Head,
    /// The image's digest.
    pub(crate) digest: Digest,
}

impl Archive {
    pub(crate) fn open(path: &Path) -> Self {
        let (file, mut start) = (File::open(path).unwrap(), Vec::new());
        (&file).take(128 << 10).read_to_end(&mut start).unwrap();
        let digest = Digest::from_bytes(start[16..48].try_into().unwrap());
        Self { file, head: vm::harness::files::head_of(&start), digest }
    }

    /// Returns the number of the region that is the disk.
    pub(crate) fn disk(&self) -> usize {
        self.head.regions.iter().position(|region| region.is_disk()).unwrap()
    }

    /// Returns the content of a region.
    pub(crate) fn region(&self, number: usize) -> Vec<u8> {
        let offsets = self.extent_offsets().swap_remove(number);
        let mut bytes = vec![0; offsets.len() * EXTENT_LEN];
        for (extent, offset) in bytes.chunks_mut(EXTENT_LEN).zip(offsets) {
            if let Some(offset) = offset {
                self.file.read_exact_at(extent, offset).unwrap();
            }
        }
        bytes
    }

    /// Returns a checksum of the image's digest and content, which is the same in both versions of the file.
    pub(crate) fn checksum(&self) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new();
        hasher.update(self.digest.as_bytes());
        for region in 0..self.head.regions.len() {
            hasher.update(&self.region(region));
        }
        hasher.finalize()
    }

    /// Returns the offset of each extent of each region. Version 2 omits extents of zeros, and hash pages with only those.
    fn extent_offsets(&self) -> Vec<Vec<Option<u64>>> {
        let mut version = [0];
        self.file.read_exact_at(&mut version, 8).unwrap();
        let is_full = version == [1];
        let mut offset = 4096 + self.head.size_max() as u64;
        let mut regions = Vec::new();
        for region in &self.head.regions {
            let mut is_present = Vec::new();
            for (page, digest) in region.hash_pages.iter().enumerate() {
                let mut bytes = Digest::ZERO_CONTENT.as_bytes().repeat(region.page_len(page) as usize);
                if is_full || Digest::of(&bytes) != *digest {
                    self.file.read_exact_at(&mut bytes, offset).unwrap();
                    offset += (bytes.len() as u64).next_multiple_of(4096);
                }
                is_present.extend(bytes.chunks(32).map(|digest| is_full || digest != Digest::ZERO_CONTENT.as_bytes()));
            }
            regions.push(is_present);
        }
        let mut place = |is_present: bool| {
            let start = offset;
            offset += u64::from(is_present) * EXTENT_SIZE;
            is_present.then_some(start)
        };
        regions.into_iter().map(|region| region.into_iter().map(&mut place).collect()).collect()
    }

    /// Returns the digest of a region's last extent that is not all zeros, and that a fork does not prefetch.
    pub(crate) fn cold_extent(&self, region: usize) -> Digest {
        let runs = || self.head.working_set.iter().filter(|run| usize::from(run.region) == region);
        let is_prefetched =
            |extent: usize| runs().any(|run| (run.start.0..run.start.0 + run.count).any(|at| at as usize == extent));
        let (bytes, zeros) = (self.region(region), vec![0; EXTENT_LEN]);
        let cold = bytes.chunks(EXTENT_LEN).enumerate().rfind(|(extent, bytes)| **bytes != *zeros && !is_prefetched(*extent));
        Digest::of(cold.unwrap().1)
    }
}
