//! The backups from which this node still reads. A restored template can be forked before its data has arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use store::{Origin, Store, Wanted};
use types::{Digest, Tenant};

use crate::{BackupError, Repository};

/// The origin of an incomplete name is this text, followed by the URL of the repository.
const ORIGIN_PREFIX: &str = "backup ";

/// An origin of the store. It keeps nothing, so the store evicts nothing on its account.
#[derive(Default)]
pub(crate) struct Sources(Mutex<BTreeMap<String, Arc<Repository>>>);

pub(crate) fn origin_of(repository: &Repository) -> String {
    format!("{ORIGIN_PREFIX}{}", repository.url())
}

impl Sources {
    pub(crate) fn add(&self, repository: &Arc<Repository>) {
        self.0.lock().insert(repository.url().to_owned(), Arc::clone(repository));
    }

    /// Opens the repositories that incomplete images need, with this process's credentials, and closes all others. Tries all of
    /// them, and returns the first error.
    pub(crate) fn update(&self, store: &Store) -> Result<(), BackupError> {
        let origins = store.entries().into_iter().filter_map(|entry| entry.origin);
        let needed: BTreeSet<String> =
            origins.filter_map(|origin| Some(origin.strip_prefix(ORIGIN_PREFIX)?.to_owned())).collect();
        self.0.lock().retain(|url, _| needed.contains(url));
        let mut result = Ok(());
        for url in &needed {
            if !self.0.lock().contains_key(url) {
                result = result.and(Repository::open(url, &BTreeMap::new()).map(|opened| self.add(&Arc::new(opened))));
            }
        }
        result
    }

    /// Fetches the rest of all incomplete images. Tries all of them, and returns the first error. Blocks.
    pub(crate) fn complete(&self, store: &Arc<Store>) -> Result<(), BackupError> {
        let mut result = self.update(store);
        for entry in
            store.entries().iter().filter(|entry| entry.origin.as_ref().is_some_and(|of| of.starts_with(ORIGIN_PREFIX)))
        {
            let fetched = store.open_image(&entry.name).and_then(|image| image.fetch_missing(None, &mut |_, _| true));
            result = result.and(fetched.map(drop).map_err(|error| bucket::BucketError::from(error).into()));
        }
        result
    }
}

impl Origin for Sources {
    fn fetch(&self, tenant: &Tenant, _: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let repositories: Vec<Arc<Repository>> = self.0.lock().values().cloned().collect();
        let mut result = Ok(());
        for Repository { bucket, .. } in repositories.iter().map(|repository| &**repository) {
            let blobs: Vec<Digest> = wanted.iter().map(|wanted| wanted.digest).collect();
            let read = bucket.learn(tenant, &[]).and_then(|()| bucket.read(tenant, &blobs, deliver));
            result = result.and(read.map_err(|error| format!("in the backup, {error}")));
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use store::StoredImage;
    use types::{DiskSize, FullName, HashPage, Head, Manifest};

    use super::*;

    #[test]
    fn unavailable_backup_does_not_keep_the_others_closed() {
        let directory = tempfile::tempdir().unwrap();
        let url = |name: &str| format!("{}/{name}", directory.path().display());
        Repository::create(&url("b"), &BTreeMap::new()).unwrap();
        let store = Store::open(directory.path(), store::Limits::default()).unwrap();
        let size = DiskSize::from_bytes(16 << 20).unwrap();
        for name in ["a", "b"] {
            let page = HashPage::new(vec![Digest::of(name.as_bytes()); size.extent_count() as usize]);
            let manifest = Manifest::new(Head::of_volume(size, vec![page.digest()]), vec![vec![page]]).unwrap();
            let image = StoredImage::create(store.hold(&Tenant::default()).unwrap(), &manifest).unwrap();
            image.save_incomplete_as(&FullName::parse(name).unwrap(), &format!("{ORIGIN_PREFIX}{}", url(name))).unwrap();
        }
        let sources = Sources::default();
        assert!(sources.complete(&store).is_err());
        assert_eq!(sources.0.lock().len(), 1);
    }
}
