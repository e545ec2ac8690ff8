//! Bodies of the fuzz targets in `fuzz/`, whose corpora the tests replay. Each runs a parser of untrusted bytes and checks the
//! invariants of accepted input.

use types::Digest;

use crate::archive::{Import, Layout};
use crate::pack::decode_index;
use crate::record::{self, HEADER_LEN, RECORD_LEN_MAX};

/// A fuzz target: its name, which is also the name of its corpus, and its body.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub const TARGETS: [Target; 3] = [("pack", pack), ("pack_index", pack_index), ("image_file", image_file)];

/// Fuzzes a pack: the decoder of single records, and the search for valid records among corrupt ones.
pub fn pack(bytes: &[u8]) {
    let found: Vec<_> = record::salvage(bytes).collect();
    if let Ok(first) = record::decode(bytes) {
        assert_eq!(found.first(), Some(&(0, first)));
    }
    let mut end = 0;
    for (offset, record) in found {
        assert!(offset >= end, "records overlap");
        end = offset + record.len;
        assert!((HEADER_LEN..=RECORD_LEN_MAX).contains(&record.len));
        assert_eq!(Digest::of(&record.blob), record.digest);
        assert_eq!(record::decode(&bytes[offset..end]).as_ref(), Ok(&record));
        let again = record::decode(&record::encode(record.digest, &record.blob)).expect("an encoded record is valid");
        assert_eq!(again.blob, record.blob);
    }
}

/// Fuzzes the index file of a pack: once as given, and once with a matching checksum.
pub fn pack_index(bytes: &[u8]) {
    let Some(pack_len) = bytes.get(8..).and_then(<[u8]>::first_chunk).copied().map(u64::from_le_bytes) else { return };
    let body = &bytes[..bytes.len().saturating_sub(32)];
    for file in [bytes, &[body, Digest::of(body).as_bytes()].concat()] {
        for (_, location) in decode_index(file, 7, pack_len).unwrap_or_default() {
            assert_eq!(location.pack, 7);
            assert!(location.len as usize <= RECORD_LEN_MAX);
            assert!(u64::from(location.offset) + u64::from(location.len) <= pack_len);
        }
        assert!(decode_index(file, 7, pack_len ^ 1).is_none(), "the index of another pack was accepted");
    }
}

/// Fuzzes the manifest of an archive: once as given, and once with a matching head digest and with the padding after the head
/// inserted, so that short inputs reach the hash pages.
pub fn image_file(bytes: &[u8]) {
    read_manifest(bytes);
    let Some((preamble, rest)) = bytes.split_first_chunk::<4096>() else { return };
    let head_len = u32::from_le_bytes([preamble[12], preamble[13], preamble[14], preamble[15]]) as usize;
    let Some((frame, hash_pages)) = rest.split_at_checked(head_len) else { return };
    let mut fixed = [preamble, frame].concat();
    fixed[16..48].copy_from_slice(Digest::of(frame).as_bytes());
    let Ok(first_page) = Import::begin(&fixed[..]).map(|import| Layout::of(import.head()).hash_pages[0][0]) else { return };
    fixed.resize(usize::try_from(first_page).expect("a head is short"), 0);
    fixed.extend_from_slice(hash_pages);
    read_manifest(&fixed);
}

fn read_manifest(archive: &[u8]) {
    let Ok(import) = Import::begin(archive) else { return };
    let frame = import.head().encode().expect("a head that decodes is valid");
    assert_eq!(Digest::of(&frame), import.digest(), "storing the image would change its digest");
    let layout = Layout::of(import.head());
    assert!(layout.hash_pages.iter().flatten().chain(&layout.regions).chain([&layout.len]).is_sorted_by(|a, b| a < b));
    let Ok(manifest) = import.into_manifest() else { return };
    for (number, region) in manifest.head().regions.iter().enumerate() {
        assert!(manifest.data(number).count() <= region.map.data_extent_count() as usize);
    }
}
