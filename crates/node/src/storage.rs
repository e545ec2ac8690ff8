//! The settings of a node's image store and of its machines' disks.

use std::time::Duration;

/// The storage options of a node's command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageSettings {
    /// Maximum size of the image store in bytes. With `None`, only the free disk space limits it.
    pub store_limit_bytes: Option<u64>,
    /// Bytes of the host's disk that each machine's writes may take. With `None`, the size of its disk is the limit.
    pub machine_disk_bytes: Option<u64>,
    /// Time without a machine after which a stored image's memory is freed.
    pub image_idle_timeout: Duration,
    /// Time between two background scrubs of the store. With `None` there are none.
    pub scrub_interval: Option<Duration>,
}
