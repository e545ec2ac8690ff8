//! The cache through which an image's children share what they read from its disk.

use std::sync::Arc;

use super::Image;
use crate::disk::{Cache, Space};

impl Image {
    /// Returns the disk's cache, which the first call creates. Without one, each child reads into its own memory.
    pub(crate) fn disk_cache(&self, space: &Arc<Space>) -> Option<Arc<Cache>> {
        let create = || {
            let created = Cache::create(self.disk.clone()?, Arc::clone(space));
            created
                .inspect_err(|error| tracing::warn!(image = %self.id, %error, "cannot create a disk cache"))
                .ok()
                .map(Arc::new)
        };
        self.disk_cache.get_or_init(create).clone()
    }
}
