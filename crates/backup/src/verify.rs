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
    /// Images, each with its damage.
    images: HashMap<Digest, Option<String>>,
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

    fn damage_of(&mut self, item: &Item) -> Result<Option<String>, BucketError> {
        let Some(tenant) = &item.tenant else { return Ok(None) };
        let bucket = &self.repository.bucket;
        if !self.tenants.contains_key(tenant) {
            bucket.refresh_leniently(tenant)?;
            self.tenants.insert(tenant.clone(), Checked::default());
        }
        for image in &item.images {
            if !self.tenants[tenant].images.contains_key(image) {
                let mut blobs = Vec::new();
                let walked = Walk::new(bucket, tenant, None).visit(*image, &mut |blob| blobs.push(blob));
                let damage = damage(walked.and_then(|_| self.read(tenant, blobs)))?;
                self.tenants.entry(tenant.clone()).or_default().images.insert(*image, damage);
            }
            if let Some(damage) = &self.tenants[tenant].images[image] {
                return Ok(Some(damage.clone()));
            }
        }
        damage(self.read(tenant, item.parts.concat()))
    }

    /// Reads the blobs that have not been read yet.
    fn read(&mut self, tenant: &Tenant, blobs: Vec<Digest>) -> Result<(), BucketError> {
        let intact = &mut self.tenants.entry(tenant.clone()).or_default().intact;
        for batch in blobs.chunks(BATCH) {
            let wanted: Vec<Digest> = batch.iter().copied().filter(|blob| !intact.contains(&Key::from(*blob))).collect();
            self.repository.bucket.read(tenant, &wanted, &mut |blob| {
                self.read_bytes += if intact.insert(Digest::of(blob).into()) { blob.len() as u64 } else { 0 };
            })?;
            if let Some(lost) = wanted.iter().find(|blob| !intact.contains(&Key::from(**blob))) {
                return Err(BucketError::Missing { key: format!("with blob {lost}") });
            }
        }
        Ok(())
    }
}

/// Tells damage from a failure of the repository.
fn damage(outcome: Result<(), BucketError>) -> Result<Option<String>, BucketError> {
    match outcome {
        Err(error) if error.is_of_one_object() || matches!(error, BucketError::Store(_)) => Ok(Some(error.to_string())),
        outcome => outcome.map(|()| None),
    }
}
