//! Fuzz target for the contents of a backup. Its packs are covered by that of the bucket.

use control::state::Job;
use jobs::outputs::{Attempt, Record as Output};
use uuid::Uuid;

use crate::manifest::{self, FIRST_FORMAT, Item, Kind, Machines, Object, Record, Records, WITH_MACHINES, WITH_SEALED_JOBS};
use crate::select::Filter;
use crate::{Manifest, objects};

/// Parses bytes as a manifest, as its decrypted records, as a job and as a batch of outputs.
///
/// # Panics
/// If a manifest that was accepted does not survive a round trip.
pub fn manifest(bytes: &[u8]) {
    let id = bytes.get(1..17).and_then(|id| Uuid::from_slice(id).ok()).unwrap_or_default();
    // The later forms pass the checksum, so that the decoder is reached.
    let framed = [FIRST_FORMAT, WITH_MACHINES, WITH_SEALED_JOBS].map(|format| manifest::frame(format, bytes));
    for file in std::iter::once(bytes).chain(framed.iter().map(Vec::as_slice)) {
        if let Ok(decoded) = Manifest::decode(id, file) {
            assert_eq!(decoded.describe().id, id);
            let (objects, others) = decoded.plain_objects();
            assert_eq!(objects.len() + others.len(), decoded.list().len());
            assert_eq!(decoded.gaps().len(), decoded.summary.missing.len());
            assert_eq!(Manifest::decode(id, &decoded.encode().expect("it is short")).ok(), Some(decoded));
        }
    }
    if let Some(record) = manifest::decode::<Record>(bytes) {
        let item = Item {
            kind: Kind::Paused,
            tenant: Some(types::Tenant::default()),
            name: "a".to_owned(),
            images: Vec::new(),
            parts: Vec::new(),
        };
        let objects = vec![Object { item, record }];
        let filter = Filter { tenant: None, only: &["a".to_owned()], machines: &objects::machines(&objects) };
        let mut selection = filter.select(objects, Vec::new()).expect("the object has this name");
        drop(selection.rename("other"));
        assert_eq!(selection.objects.len(), 1);
    }
    drop(manifest::decode::<Records>(bytes));
    drop(manifest::decode::<Vec<(Attempt, Output)>>(bytes));
    if let Some(job) = manifest::decode::<Job>(bytes).filter(|job| job.tasks.is_well_formed()) {
        assert!(job.output_groups(control::state::JobId(id)).len() <= job.tasks.ranges());
    }
}

/// Returns corpus seeds as (target, name, bytes).
#[must_use]
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let (id, digest) = (Uuid::from_u128(0x0199_0000_0000_7000_8000_0000_0000_0001), types::Digest::of(b"image"));
    let item = Item {
        kind: Kind::Template,
        tenant: Some(types::Tenant::default()),
        name: "app".to_owned(),
        images: vec![digest],
        parts: vec![vec![digest]],
    };
    let missing = vec![(Kind::Volume, "data".to_owned(), "lost".to_owned())];
    let summary = manifest::Summary {
        id,
        created_unix_ms: 1,
        cluster: digest,
        items: vec![item],
        missing,
        machines: Machines::new(),
        silent_voters: Vec::new(),
        has_sealed_jobs: false,
    };
    // The fields of `Sealed`: rounds, salt, nonce and ciphertext.
    let body = manifest::encode(&(summary, 600_000_u32, [1_u8; 16], [2_u8; 12], vec![3_u8; 20]));
    let record = manifest::encode(&Record::Paused(types::MachineId::from_uuid(id), r#"{"history":null}"#.to_owned().into()));
    vec![("backup_manifest", "manifest", body), ("backup_manifest", "record", record)]
}
