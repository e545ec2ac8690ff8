//! The bucket, and the catalogs of its tenants.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use types::{Digest, Tenant};

use crate::catalog::{Catalog, Location};
use crate::objects::Objects;
use crate::{BucketError, BucketUrl, Settings, index};

/// Number of index objects that are requested at once.
const CONCURRENT_INDEXES: usize = 32;

/// A prefix in an S3 bucket. All methods block, and may be called from any thread.
pub struct Bucket {
    url: BucketUrl,
    pub(crate) objects: Objects,
    pub(crate) timeout: Duration,
    tenants: RwLock<BTreeMap<Tenant, Arc<TenantPart>>>,
}

/// This node's knowledge of one tenant's packs.
#[derive(Default)]
pub(crate) struct TenantPart {
    pub(crate) catalog: RwLock<Catalog>,
    /// Held during a refresh. The time at which the last complete one began.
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
        let objects = Objects::new(settings)?;
        Ok(Arc::new(Self { url: settings.url.clone(), objects, timeout: settings.timeout, tenants: RwLock::default() }))
    }

    /// Returns the bucket's URL.
    #[must_use]
    pub fn url(&self) -> &BucketUrl {
        &self.url
    }

    /// Updates the catalog of a tenant's blobs with the packs that have appeared or vanished.
    ///
    /// # Errors
    /// If the bucket is unavailable. An index that is corrupt is reported after all others have been read.
    pub fn refresh(&self, tenant: &Tenant) -> Result<(), BucketError> {
        let (part, called) = (self.part(tenant), Instant::now());
        // Without a limit, callers would queue up behind one another while the bucket is down.
        let busy = || BucketError::Unavailable { cause: "its indexes are still being read".to_owned() };
        let mut refreshed = part.refreshed.try_lock_for(self.timeout).ok_or_else(busy)?;
        if refreshed.is_some_and(|began| began > called) {
            return Ok(());
        }
        let began = Instant::now();
        let objects = self.objects.list(&index::directory(tenant), self.timeout).wait()?;
        let packs: HashMap<Digest, u64> =
            objects.iter().filter_map(|(key, len)| Some((index::id_in(key, ".pack")?, *len))).collect();
        let indexed = objects.iter().filter_map(|(key, len)| Some((index::id_in(key, ".index")?, *len)));
        // A pack whose index is archived is of no use to other nodes, so it counts as archived itself.
        let listed: HashMap<Digest, u64> = indexed
            .filter_map(|(id, index_len)| packs.get(&id).map(|len| (id, if index_len == 0 { 0 } else { *len })))
            .collect();
        let new: Vec<Digest> = listed.keys().copied().filter(|id| !part.catalog.read().has_pack(*id)).collect();
        let mut outcome = Ok(());
        for batch in new.chunks(CONCURRENT_INDEXES) {
            let request = |id: Digest| {
                let decode = move |bytes: &[u8]| index::decode(bytes, id).map_err(str::to_owned);
                (id, self.objects.get(&index::index_key(tenant, id), self.timeout, decode))
            };
            for (id, request) in batch.iter().copied().map(request).collect::<Vec<_>>() {
                match request.wait() {
                    Ok(rows) => part.catalog.write().add(id, &rows)?,
                    Err(error) if error.is_of_one_object() => outcome = Err(error),
                    Err(error) => return Err(error),
                }
            }
        }
        part.catalog.write().set_listed(&listed, began);
        outcome.inspect(|()| *refreshed = Some(began))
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

/// Omits the S3 client, which holds the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket").field("url", &self.url).finish_non_exhaustive()
    }
}
