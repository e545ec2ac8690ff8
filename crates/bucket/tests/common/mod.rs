//! Synthetic images.

use types::{CpuProfile, Digest, ExtentMap, GuestAddress, HashPage, Head, LayerIndex, Manifest, RegionHead, RegionKind};

/// Returns the manifest of an image whose extents have these digests.
pub(crate) fn manifest(extents: Vec<Digest>) -> Manifest {
    let all = 0..u32::try_from(extents.len()).unwrap();
    let page = HashPage::new(extents);
    let map = ExtentMap::from_data(all.end, std::slice::from_ref(&all), LayerIndex(0));
    let head = Head {
        cpu: CpuProfile { vendor: "GenuineIntel".into(), family: 6, model: 26, cpuid: Digest::of(b""), tsc_khz: 1_000_000 },
        vcpu_count: 1,
        state: b"state".to_vec(),
        regions: vec![RegionHead { kind: RegionKind::Ram(GuestAddress(0)), map, hash_pages: vec![page.digest()] }],
        identity_page: None,
        working_set: Vec::new(),
        parents: Vec::new(),
        cpuid: Vec::new(),
    };
    Manifest::new(head, vec![vec![page]]).unwrap()
}
