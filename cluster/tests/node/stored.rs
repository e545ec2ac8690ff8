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

    /// Returns the content of a region. The file ends with all regions at their full size.
    pub(crate) fn region(&self, number: usize) -> Vec<u8> {
        let sizes: Vec<u64> = self.head.regions.iter().map(|of| u64::from(of.map.extent_count()) * EXTENT_SIZE).collect();
        let offset = self.file.metadata().unwrap().len() - sizes[number..].iter().sum::<u64>();
        let mut bytes = vec![0; usize::try_from(sizes[number]).unwrap()];
        self.file.read_exact_at(&mut bytes, offset).unwrap();
        bytes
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
