//! Reads what a request needs from a base before the request is executed. That may take long, so it happens without the lock of
//! the machine's [`Drives`](super::Drives), and for many requests at a time.

use std::ops::Range;
use std::sync::Arc;

use types::ExtentIndex;

use super::{Base, Cache, DiskError};

/// Data to read.
#[derive(Debug)]
pub(super) enum Load {
    /// The first of these extents. The others are about to be read too.
    Extent(Arc<dyn Base>, Range<u32>),
    /// Extents to add to the disk cache.
    Shared(Arc<Cache>, Vec<ExtentIndex>),
}

/// An extent that has been read.
#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) base: Arc<dyn Base>,
    pub(super) extent: ExtentIndex,
    pub(super) content: Option<Vec<u8>>,
}

impl Load {
    pub(super) fn run(self) -> Result<Option<Loaded>, DiskError> {
        match self {
            Self::Extent(base, extents) => {
                let extent = ExtentIndex(extents.start);
                base.will_read(extents);
                Ok(Some(Loaded { content: base.read(extent)?, base, extent }))
            }
            Self::Shared(cache, extents) => {
                // After a failure the request is served without the cache.
                cache.add_all(&extents);
                Ok(None)
            }
        }
    }
}
