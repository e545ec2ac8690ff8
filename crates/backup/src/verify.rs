//! Verification: reads all data of backups.

use std::collections::{HashMap, HashSet};

use api::wire::BackupProblem;
use bucket::{BucketError, Walk};
use store::Key;
use types::{Digest, Tenant};

use crate::manifest::Item;
use crate::{BackupError, Manifest, Repository};

/// Number of blobs that are requested at once.
const BATCH: usize = 512;

/// Verifies backups of one repository. Data that they share is read once.
#[derive(Debug)]
pub struct Verifier<'a> {
    repository: &'a Repository,
    tenants: HashMap<Tenant, Checked>,
    read_bytes: u64,
}

#[derive(Debug, Default)]
struct Checked {
    intact: HashSet<Key>,
    /// The intact images. A damaged one is read again, since it may have been healed.
    images: HashSet<Digest>,
}

impl<'a> Verifier<'a> {
    /// Starts a verification.
    #[must_use]
    pub fn new(repository: &'a Repository) -> Self {
        Self { repository, tenants: HashMap::new(), read_bytes: 0 }
    }

    /// Returns the size of the data that has been found intact, in bytes, after decompression.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// Returns the damaged objects of a backup. Blocks.
    ///
    /// # Errors
    /// If the repository is unavailable.
    pub fn verify(&mut self, manifest: &Manifest) -> Result<Vec<BackupProblem>, BackupError> {
        let mut damaged = Vec::new();
        for item in &manifest.summary.items {
            damaged.extend(self.damage_of(item)?.map(|cause| item.problem(cause)));
        }
        Ok(damaged)
    }

    pub(crate) fn damage_of(&mut self, item: &Item) -> Result<Option<String>, BucketError> {
        let Some(tenant) = &item.tenant else { return Ok(None) };
        self.damage_in(tenant, &item.images, &item.parts)
    }

    /// Returns the first damage in an object's data. Reading continues after it, so that the catalog learns of all invalid records.
    pub(crate) fn damage_in(
        &mut self,
        tenant: &Tenant,
        images: &[Digest],
        parts: &[Vec<Digest>],
    ) -> Result<Option<String>, BucketError> {
        let bucket = &self.repository.bucket;
        bucket.learn(tenant, &[])?;

        let mut first = self.read(tenant, &parts.concat())?;
        for image in images {
            if self.tenants[tenant].images.contains(image) {
                continue;
            }

            let mut blobs = Vec::new();
            let walked = Walk::new(bucket, tenant, None).visit(*image, &mut |blob| blobs.push(blob));
            let found = damage(walked.map(drop))?.or(self.read(tenant, &blobs)?);
            if found.is_none() {
                self.tenants.entry(tenant.clone()).or_default().images.insert(*image);
            }
            first = first.or(found);
        }
        Ok(first)
    }

    /// Reads the blobs that are not known to be intact, and returns the first damage.
    fn read(&mut self, tenant: &Tenant, blobs: &[Digest]) -> Result<Option<String>, BucketError> {
        let intact = &mut self.tenants.entry(tenant.clone()).or_default().intact;
        let mut first = None;
        for batch in blobs.chunks(BATCH) {
            let wanted: Vec<Digest> = batch.iter().copied().filter(|blob| !intact.contains(&Key::from(*blob))).collect();
            let found = damage(self.repository.bucket.read(tenant, &wanted, &mut |blob| {
                self.read_bytes += if intact.insert(Digest::of(blob).into()) { blob.len() as u64 } else { 0 };
            }))?;
            let lost = wanted.iter().find(|blob| !intact.contains(&Key::from(**blob)));
            first = first.or(found).or_else(|| lost.map(|blob| format!("no pack has blob {blob}")));
        }
        Ok(first)
    }
}

/// Tells damage from a failure of the repository.
fn damage(outcome: Result<(), BucketError>) -> Result<Option<String>, BucketError> {
    match outcome {
        Err(error) if error.is_of_one_object() || matches!(error, BucketError::Store(_)) => Ok(Some(error.to_string())),
        outcome => outcome.map(|()| None),
    }
}
