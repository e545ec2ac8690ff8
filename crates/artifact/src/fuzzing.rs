//! Fuzz targets for what a registry sends. Pack records are fuzzed with the store.

use types::Digest;

use crate::index::{Entry, Index};
use crate::manifest::{Layer, Manifest};

fn packs() -> Vec<Layer> {
    vec![Layer::of(&[0; 100]), Layer::of(&[1; 4096])]
}

/// Parses an artifact's manifest, and verifies its signatures.
///
/// # Panics
/// If an accepted manifest changes when it is encoded and parsed again.
pub fn manifest(bytes: &[u8]) {
    let Ok(manifest) = Manifest::decode(bytes) else { return };
    let signers = |of: &Manifest| of.signatures.iter().filter_map(|signature| signature.signer_of(of.image)).count();
    let again = Manifest::decode(&manifest.encode()).expect("an encoded manifest is valid");
    assert_eq!((signers(&again), &again), (signers(&manifest), &manifest));
}

/// Parses an artifact's index.
///
/// # Panics
/// If an accepted index encodes differently, cannot find one of its blobs, or points outside its packs.
pub fn index(bytes: &[u8]) {
    let packs = packs();
    let Ok(index) = Index::decode(bytes, &packs) else { return };
    assert_eq!(Index::encode(index.entries()), bytes);
    for (position, entry) in index.entries().iter().enumerate() {
        assert_eq!(index.position(entry.digest), Some(position));
        assert!(entry.range().end <= packs[entry.pack as usize].size_bytes.into());
    }
}

/// Returns corpus seeds as (target, name, bytes).
#[must_use]
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let entry = |name: u8, pack, offset| Entry { digest: Digest::of(&[name]), pack, offset, len: 50 };
    let index = Index::encode(&[entry(0, 0, 0), entry(1, 0, 50), entry(2, 1, 1000)]);
    let signatures = format!("ed25519:{}:{}", "1".repeat(64), "2".repeat(128)).parse().into_iter().collect();
    let manifest = Manifest { image: Digest::of(b"image"), signatures, index: Layer::of(&index), packs: packs() };
    vec![("artifact_manifest", "signed", manifest.encode()), ("artifact_index", "three", index)]
}
