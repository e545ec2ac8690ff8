//! Fuzz target for the data that a bucket returns.

use store::record::{self, BLOB_LEN_MAX};
use types::{Digest, MachineId, Tenant};
use uuid::Uuid;

use crate::catalog::Catalog;
use crate::entry::{ClusterId, Entry, Item, Subject};
use crate::{BucketUrl, Records, http, index};

/// Parses bytes as an index, as a garbage list, as the content and the key of an entry, as an S3 error, as a listing and as a URL.
///
/// # Panics
/// If something that was accepted does not survive a round trip, or exceeds a limit.
pub fn objects(bytes: &[u8]) {
    let id = Digest::of(bytes);
    if let Ok(rows) = index::decode(bytes, id) {
        assert_eq!(index::encode(&rows), bytes);
        let mut catalog = Catalog::default();
        catalog.add(id, &rows).expect("one pack is within the limit");
        for (digest, _) in rows {
            let location = catalog.locate(digest, 0).expect("the blob was added");
            assert!(
                !catalog
                    .pack(location.pack)
                    .expect("the pack was added")
                    .bytes(location.record..location.record + 1)
                    .is_empty()
            );
        }
    }
    if let Some(records) = Records::decode(bytes) {
        assert_eq!(Records::decode(&records.encode()), Some(records));
    }
    // The second form passes the checksum, so that the JSON parser is reached.
    let wrapped = if bytes.len() <= BLOB_LEN_MAX { record::encode(id, bytes) } else { Vec::new() };
    for content in [bytes, &wrapped] {
        assert!(entry().decode(content).err().is_none_or(|why| why.len() < 100));
    }
    assert!(http::error_code(bytes).is_none_or(|code| code.len() <= 64));
    assert!(http::region_name(bytes).is_none_or(|region| region.len() <= 64));
    assert_eq!(http::zero_archived_sizes(bytes).len(), bytes.len());
    let Ok(text) = str::from_utf8(bytes) else { return };
    if let Some(entry) = Entry::parse(text) {
        assert_eq!(entry.key(), text);
        entry.age(std::time::UNIX_EPOCH);
    }
    if let Ok(url) = text.parse::<BucketUrl>() {
        assert_eq!(url.to_string().parse().ok(), Some(url));
    }
}

/// Returns corpus seeds as (target, name, bytes).
#[must_use]
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let json = format!(r#"{{"format":1,"key":"{}","record":"{{}}"}}"#, entry().key());
    let seeds = [
        ("index", index::encode(&[(Digest::of(b"one"), 100), (Digest::of(b"two"), 65_580)])),
        ("garbage", [b"ffg1".as_slice(), &[7; 32], &[2, 0, 0xF0, 1]].concat()),
        ("key", entry().key().into_bytes()),
        ("content", json.into_bytes()),
        ("error", b"<Error><Code>NoSuchKey</Code></Error>".to_vec()),
        ("url", b"s3://images/farfork/prod".to_vec()),
    ];
    seeds.into_iter().map(|(name, bytes)| ("bucket_objects", name, bytes)).collect()
}

fn entry() -> Entry {
    let id = Uuid::from_u128(0x0199_0000_0000_7000_8000_0000_0000_0001);
    let item = Item { tenant: Tenant::default(), subject: Subject::Paused(MachineId::from_uuid(id)) };
    Entry { item, image: Digest::of(b"image"), cluster: ClusterId(1), id, is_tombstone: false }
}
