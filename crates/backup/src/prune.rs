//! Removes backups, and frees their data (decision 87). All functions block.
//!
//! A backup is *good* if it lacks nothing, all voters took part in it, and all of its data has just been read. Only good backups justify a removal.
//! Manifests are deleted before their data, so an interruption leaves only garbage.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use api::ShortId;
use api::wire::BackupProblem;
use bucket::{BucketError, Compaction, Walk};
use store::Key;
use types::{Digest, Tenant};
use uuid::Uuid;

use crate::lock::Lock;
use crate::{BackupError, Repository, Stored, Verifier};

/// Result of removing backups.
#[derive(Debug, Default)]
pub struct Pruned {
    /// The backups that were removed.
    pub removed: Vec<Uuid>,
    /// The backups that stay without being counted, because they are incomplete or damaged.
    pub uncounted: Vec<BackupProblem>,
    /// Size of the data that was freed, in bytes.
    pub freed_bytes: u64,
    /// Reason why a backup or some garbage remains.
    pub failure: Option<BackupError>,
}

/// A removal in progress.
pub(crate) struct Pruning<'a> {
    repository: &'a Repository,
    lock: &'a Lock,
    verifier: Verifier<'a>,
    pruned: Pruned,
}

/// The data of one tenant that backups refer to.
#[derive(Default)]
struct Roots {
    /// Each image, with a backup that has it.
    images: BTreeMap<Digest, Uuid>,
    blobs: HashSet<Key>,
}

/// Frees the data that no backup needs. With `keep`, first removes the backups before the newest `keep` good ones of each cluster.
///
/// # Errors
/// If the repository is empty, unavailable or locked. Nothing has been removed then.
pub fn prune(repository: &Repository, keep: Option<u32>) -> Result<Pruned, BackupError> {
    let lock = repository.lock_for_command()?;
    let mut pruning = Pruning::new(repository, &lock, Verifier::new(repository));

    let mut expired = Vec::new();
    if let Some(keep) = keep {
        for backups in repository.by_cluster()?.values() {
            expired.extend(pruning.expired(backups, keep)?);
        }
    }
    Ok(pruning.finish(&expired))
}

/// Removes the backups with these IDs or suffixes of IDs, and frees their data.
///
/// # Errors
/// As [`prune`], if an ID is unknown, or if a cluster would lose its last backup or its last good one, unless `is_forced`.
pub fn remove(repository: &Repository, given: &[String], is_forced: bool) -> Result<Pruned, BackupError> {
    let lock = repository.lock_for_command()?;
    let mut pruning = Pruning::new(repository, &lock, Verifier::new(repository));
    let ids = given.iter().map(|given| repository.resolve(given)).collect::<Result<BTreeSet<Uuid>, _>>()?;

    if !is_forced {
        for backups in repository.by_cluster()?.values() {
            pruning.check_replaceable(backups, &ids)?;
        }
    }
    Ok(pruning.finish(&Vec::from_iter(ids)))
}

impl<'a> Pruning<'a> {
    pub(crate) fn new(repository: &'a Repository, lock: &'a Lock, verifier: Verifier<'a>) -> Self {
        Self { repository, lock, verifier, pruned: Pruned::default() }
    }

    /// Removes these backups, and frees all garbage.
    pub(crate) fn finish(mut self, ids: &[Uuid]) -> Pruned {
        if let Err(error) = self.delete(ids).and_then(|()| self.collect()) {
            self.pruned.failure = Some(error);
        }
        self.repository.remember_damage();
        self.pruned
    }

    /// Returns the backups before the last `keep` good ones. Later ones stay even if they are not good, as they have newer data.
    pub(crate) fn expired(&mut self, oldest_first: &[Uuid], keep: u32) -> Result<Vec<Uuid>, BackupError> {
        if oldest_first.len() <= keep as usize {
            return Ok(Vec::new());
        }

        let mut good = 0;
        for (position, id) in oldest_first.iter().enumerate().rev() {
            if let Some(cause) = self.flaw(*id)? {
                self.pruned.uncounted.push(BackupProblem { kind: "backup".to_owned(), name: ShortId::of(id), cause });
                continue;
            }
            good += 1;
            if good == keep {
                return Ok(oldest_first[..position].to_vec());
            }
        }

        if good == 0 {
            self.pruned.failure = Some(BackupError::NoGoodBackup);
        }
        Ok(Vec::new())
    }

    /// Checks that `ids` has neither all backups of a cluster, nor all of its good ones.
    fn check_replaceable(&mut self, backups: &[Uuid], ids: &BTreeSet<Uuid>) -> Result<(), BackupError> {
        let (leaving, staying): (Vec<Uuid>, Vec<Uuid>) = backups.iter().copied().partition(|id| ids.contains(id));
        if leaving.is_empty() || self.newest_good(&staying)?.is_some() {
            return Ok(());
        }

        let last = if staying.is_empty() { leaving.last().copied() } else { self.newest_good(&leaving)? };
        self.repository.remember_damage();
        match last {
            Some(id) => Err(BackupError::Irreplaceable(id)),
            None => Ok(()),
        }
    }

    fn newest_good(&mut self, oldest_first: &[Uuid]) -> Result<Option<Uuid>, BackupError> {
        for id in oldest_first.iter().rev() {
            if self.flaw(*id)?.is_none() {
                return Ok(Some(*id));
            }
        }
        Ok(None)
    }

    /// Returns the reason why a backup is not good.
    fn flaw(&mut self, id: Uuid) -> Result<Option<String>, BackupError> {
        let manifest = self.repository.find(Some(&id.to_string()))?;
        if let Some((kind, name, _)) = manifest.summary.missing.first() {
            return Ok(Some(format!("it lacks all or part of {kind} {name}")));
        }
        if let Some(voter) = manifest.summary.silent_voters.first() {
            return Ok(Some(format!("{voter} did not respond, and may have had more templates")));
        }

        let damaged = self.verifier.verify(&manifest)?;
        Ok(damaged.first().map(|object| format!("{} {} is damaged in it", object.kind, object.name)))
    }

    fn delete(&mut self, ids: &[Uuid]) -> Result<(), BackupError> {
        for id in ids {
            self.repository.delete(self.lock, *id)?;
            self.pruned.removed.push(*id);
        }
        Ok(())
    }

    /// Frees the garbage of every tenant for which that is possible, and returns the first error.
    fn collect(&mut self) -> Result<(), BackupError> {
        // Compaction replaces the packs that are marked.
        self.repository.remember_damage();
        let mut roots = self.roots()?;

        let mut outcome = Ok(());
        let mut postponed = Vec::new();
        for tenant in self.repository.bucket.list_tenants()? {
            let own = roots.remove(&tenant).unwrap_or_default();
            match self.compact(&tenant, &own) {
                // The garbage of another tenant may make room.
                Err(BackupError::Bucket(BucketError::Full { .. })) => postponed.push((tenant, own)),
                Err(error @ BackupError::UnknownNeeds { .. }) => outcome = outcome.and(Err(error)),
                other => other?,
            }
        }
        for (tenant, own) in postponed {
            outcome = outcome.and(self.compact(&tenant, &own));
        }
        outcome
    }

    fn roots(&self) -> Result<BTreeMap<Tenant, Roots>, BackupError> {
        let mut roots = BTreeMap::<Tenant, Roots>::new();
        for stored in self.repository.backups()? {
            let Stored { id, manifest } = stored?;
            let manifest = match manifest {
                Err(BackupError::Damaged { why, .. }) => return Err(BackupError::UnknownNeeds { id, cause: why.to_owned() }),
                other => other?,
            };

            for item in manifest.summary.items {
                let Some(tenant) = item.tenant else { continue };
                let own = roots.entry(tenant).or_default();
                own.images.extend(item.images.into_iter().map(|image| (image, id)));
                own.blobs.extend(item.parts.into_iter().flatten().map(Key::from));
            }
        }
        Ok(roots)
    }

    fn compact(&mut self, tenant: &Tenant, roots: &Roots) -> Result<(), BackupError> {
        let bucket = &self.repository.bucket;
        bucket.refresh_leniently(tenant)?;

        let mut live = roots.blobs.clone();
        let mut walk = Walk::new(bucket, tenant, None);
        for (image, id) in &roots.images {
            match walk.visit(*image, &mut |blob| _ = live.insert(blob.into())) {
                Ok(_) => {}
                Err(error) if error.is_of_one_object() => {
                    return Err(BackupError::UnknownNeeds { id: *id, cause: error.to_string() });
                }
                Err(error) => return Err(error.into()),
            }
        }

        let lock = self.lock;
        Compaction { bucket, tenant, live: &live, freed_bytes: &mut self.pruned.freed_bytes }.run(&|| lock.check())
    }
}
