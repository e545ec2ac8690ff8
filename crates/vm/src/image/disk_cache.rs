//! The cache through which an image's children share what they read from its disk.

use std::sync::Arc;

use super::Image;
use crate::disk::{Cache, Space};

impl Image {
    /// Returns the disk's cache, and creates it if no worker has it. Without one, a child reads into its own memory.
    pub(crate) fn disk_cache(&self, space: &Arc<Space>) -> Option<Arc<Cache>> {
        let mut current = self.disk_cache.lock();
        current.upgrade().or_else(|| {
            let created = Cache::create(self.disk.clone()?, Arc::clone(space));
            let cache =
                created.inspect_err(|error| tracing::warn!(image = %self.id, %error, "cannot create a disk cache")).ok()?;
            let cache = Arc::new(cache);
            *current = Arc::downgrade(&cache);
            Some(cache)
        })
    }
}
