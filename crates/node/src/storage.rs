//! The settings of a node's image store and of its machines' disks.

use std::time::Duration;

/// The storage options of a node's command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageSettings {
    /// Maximum size of the image store in bytes. With `None`, only the free disk space limits it.
    pub store_limit_bytes: Option<u64>,
    /// Bytes of the host's disk that each machine's writes may take. With `None`, the size of its disk is the limit.
    pub machine_disk_bytes: Option<u64>,
    /// When the memory of a stored image is freed.
    pub image_idle_timeouts: IdleTimeouts,
    /// Time between two background scrubs of the store. With `None` there are none.
    pub scrub_interval: Option<Duration>,
}

/// The times without a machine after which a stored image is closed, which frees its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdleTimeouts {
    /// For an image that has had at most one child since it was opened.
    pub ordinary: Duration,
    /// For an image that has had several children.
    pub hot: Duration,
}

impl IdleTimeouts {
    /// A hot image is usually a template, which is needed again within minutes: see decision 115.
    pub const DEFAULT: Self = Self { ordinary: Duration::from_mins(1), hot: Duration::from_mins(10) };

    /// Returns the same timeout for all images.
    #[must_use]
    pub const fn all(timeout: Duration) -> Self {
        Self { ordinary: timeout, hot: timeout }
    }
}
