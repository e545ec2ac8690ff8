//! The bucket, and the catalogs of its tenants.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard, RwLock};
use types::{Digest, Tenant};

use crate::catalog::{Catalog, Location};
use crate::index::Rows;
use crate::objects::{Objects, Pending};
use crate::{BucketError, Listed, Records, Settings, index};

/// Timeout for the requests to a directory, which may be on a slow network file system.
const DIRECTORY_TIMEOUT: Duration = Duration::from_mins(4);
/// Number of index objects that are requested at once.
pub(crate) const CONCURRENT_INDEXES: usize = 32;
/// Maximum number of listings in one refresh.
const LISTINGS_MAX: usize = 3;

/// A prefix in an S3 bucket, or a directory. All methods block, and may be called from any thread.
#[derive(derive_more::Debug)]
// Omits the S3 client, which holds the credentials.
#[debug("Bucket({url})")]
pub struct Bucket {
    url: String,
    pub(crate) objects: Objects,
    pub(crate) timeout: Duration,
    tenants: RwLock<BTreeMap<Tenant, Arc<TenantPart>>>,
}

/// This node's knowledge of one tenant's packs.
#[derive(Default)]
pub(crate) struct TenantPart {
    pub(crate) catalog: RwLock<Catalog>,
    /// Held during a refresh. The time at which the last one began.
    refreshed: Mutex<Option<Instant>>,
    /// For each recent read of a single blob: the record after it, and its length in bytes.
    pub(crate) recent_reads: Mutex<VecDeque<(Location, u64)>>,
}

impl Bucket {
    /// Prepares the use of a bucket. This makes no request, so it succeeds while the bucket is down.
    ///
    /// # Errors
    /// If a variable is invalid, or no thread can be started.
    pub fn open(settings: &Settings) -> Result<Arc<Self>, BucketError> {
        Ok(Self::on(settings.url.to_string(), Objects::new(settings)?, settings.timeout))
    }

    /// Uses the subdirectory `name` of an existing directory in place of a bucket.
    ///
    /// # Errors
    /// If the directory does not exist, or no thread can be started.
    pub fn in_directory(directory: &Path, name: &str) -> Result<Arc<Self>, BucketError> {
        let objects = Objects::in_directory(directory, &format!("{name}/"))?;
        Ok(Self::on(directory.join(name).display().to_string(), objects, DIRECTORY_TIMEOUT))
    }

    pub(crate) fn on(url: String, objects: Objects, timeout: Duration) -> Arc<Self> {
        Arc::new(Self { url, objects, timeout, tenants: RwLock::default() })
    }

    /// Returns the bucket's URL.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Lists the tenants that have packs.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn list_tenants(&self) -> Result<Vec<Tenant>, BucketError> {
        let names = self.objects.subdirectories(index::DIRECTORY, self.timeout).wait()?;
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Updates the catalog of a tenant's blobs with the packs that have appeared or vanished.
    ///
    /// # Errors
    /// If the bucket is unavailable. An index that is corrupt is reported after all others have been read.
    pub fn refresh(&self, tenant: &Tenant) -> Result<(), BucketError> {
        let (part, called) = (self.part(tenant), Instant::now());
        let mut refreshed = self.lock_for_refresh(&part)?;
        if refreshed.is_some_and(|began| began > called) {
            return Ok(());
        }
        let began = Instant::now();
        // A list is deleted after its packs, so it is read before them.
        let lists = self.read_garbage_lists(tenant)?;
        let (mut listed, mut outcome, mut gone) = (HashMap::new(), Ok(()), HashSet::new());
        // A listing that overlaps a collection may show neither an old pack nor the new one that has its blobs.
        for _ in 0..LISTINGS_MAX {
            listed = packs_in(&self.objects.list(&index::directory(tenant), self.timeout).wait()?);
            outcome = self.read_indexes(tenant, listed.keys().copied())?;
            let before = std::mem::replace(&mut gone, part.catalog.read().unlisted(&listed, began));
            if gone == before && !matches!(outcome, Err(BucketError::Missing { .. })) {
                break;
            }
        }
        let mut catalog = part.catalog.write();
        catalog.set_listed(&listed, began);
        catalog.garbage.retain(|id, _| lists.contains(id));
        *refreshed = Some(began);
        outcome
    }

    /// Adds these packs to a tenant's catalog, without a listing. Refreshes it instead if that has never been done, or if one of
    /// them has been collected.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn learn(&self, tenant: &Tenant, packs: &[Digest]) -> Result<(), BucketError> {
        let part = self.part(tenant);
        let refreshed = self.lock_for_refresh(&part)?;
        if refreshed.is_some() && self.read_indexes(tenant, packs.iter().copied())?.is_ok() {
            return Ok(());
        }
        drop(refreshed);
        self.refresh_leniently(tenant)
    }

    fn lock_for_refresh<'a>(&self, part: &'a TenantPart) -> Result<MutexGuard<'a, Option<Instant>>, BucketError> {
        // Without a limit, callers would queue up behind one another while the bucket is down.
        let busy = || BucketError::Unavailable { cause: "its indexes are still being read".to_owned() };
        part.refreshed.try_lock_for(self.timeout).ok_or_else(busy)
    }

    /// Adds the garbage lists to the catalog, and returns their IDs.
    fn read_garbage_lists(&self, tenant: &Tenant) -> Result<HashSet<Digest>, BucketError> {
        let (part, mut ids) = (self.part(tenant), HashSet::new());
        for Listed { key, .. } in self.objects.list(&index::garbage_directory(tenant), self.timeout).wait()? {
            let Some(id) = index::id_in(&key, "") else { continue };
            ids.insert(id);
            if part.catalog.read().garbage.contains_key(&id) {
                continue;
            }
            let invalid = || "the garbage list does not match its digest".to_owned();
            let decode = move |bytes: &[u8]| Records::decode(bytes).filter(|_| Digest::of(bytes) == id).ok_or_else(invalid);
            match self.objects.get(&key, self.timeout, decode).wait() {
                Ok(records) => part.catalog.write().add_garbage(id, records),
                Err(BucketError::Missing { .. }) => {}
                // Without the list, this node might rely on any record that is about to be dropped.
                Err(error) if error.is_of_one_object() => {
                    return Err(BucketError::Refused { cause: format!("{error}; delete it while no collection runs") });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(ids)
    }

    /// Adds the packs that the catalog lacks. The inner result has an error that affects only one index.
    fn read_indexes(
        &self,
        tenant: &Tenant,
        packs: impl Iterator<Item = Digest>,
    ) -> Result<Result<(), BucketError>, BucketError> {
        let (part, mut outcome) = (self.part(tenant), Ok(()));
        let new: Vec<Digest> = packs.filter(|id| !part.catalog.read().has_pack(*id)).collect();
        for batch in new.chunks(CONCURRENT_INDEXES) {
            for (id, request) in batch.iter().map(|id| (*id, self.request_index(tenant, *id))).collect::<Vec<_>>() {
                match request.wait() {
                    Ok(rows) => part.catalog.write().add(id, &rows)?,
                    Err(error) if error.is_of_one_object() => outcome = Err(error),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(outcome)
    }

    pub(crate) fn request_index(&self, tenant: &Tenant, id: Digest) -> Pending<Rows> {
        let decode = move |bytes: &[u8]| index::decode(bytes, id).map_err(str::to_owned);
        self.objects.get(&index::index_key(tenant, id), self.timeout, decode)
    }

    /// Like [`Bucket::refresh`], but only logs an index that cannot be read. Its pack then counts as absent.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn refresh_leniently(&self, tenant: &Tenant) -> Result<(), BucketError> {
        match self.refresh(tenant) {
            Err(error) if error.is_of_one_object() => {
                tracing::warn!(%error, remedy = error.remedy(), "ignoring a pack in the bucket");
                Ok(())
            }
            outcome => outcome,
        }
    }

    pub(crate) fn part(&self, tenant: &Tenant) -> Arc<TenantPart> {
        let known = self.tenants.read().get(tenant).cloned();
        known.unwrap_or_else(|| Arc::clone(self.tenants.write().entry(tenant.clone()).or_default()))
    }

    /// Lists the tenants that have a catalog.
    pub(crate) fn tenants(&self) -> Vec<Tenant> {
        self.tenants.read().keys().cloned().collect()
    }
}

/// Returns the length of each pack that has an index.
fn packs_in(objects: &[Listed]) -> HashMap<Digest, u64> {
    let with = |suffix| objects.iter().filter_map(move |object| Some((index::id_in(&object.key, suffix)?, object.len)));
    let packs: HashMap<Digest, u64> = with(".pack").collect();
    // A pack whose index is archived is of no use to other nodes, so it counts as archived itself.
    with(".index").filter_map(|(id, index_len)| packs.get(&id).map(|len| (id, if index_len == 0 { 0 } else { *len }))).collect()
}
