//! Errors of disks.

use std::io;

use store::StoreError;
use thiserror::Error;

/// Failure to read or write a disk.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum DiskError {
    #[error("the request is outside the disk")]
    Outside,
    #[error("the machine has written its limit of {} MiB to its disk (--machine-disk)", limit_bytes >> 20)]
    Limit { limit_bytes: u64 },
    #[error("the volume is read-only")]
    ReadOnly,
    #[error("cannot save the volume: {0}")]
    Commit(String),
    #[error("the host's disk is full")]
    HostFull,
    #[error("cannot write to the host's disk: {0}")]
    Write(io::Error),
    /// The extent or its digest is still to be fetched: see [`Base::wait_for`](super::Base::wait_for).
    #[error("part of the disk has not been fetched from another node yet")]
    Absent,
    /// The place that has the extent cannot be reached. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The extent is corrupt, or no place has it any more.
    #[error("{0}")]
    Lost(String),
}

impl From<StoreError> for DiskError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Unavailable { .. } | StoreError::Io { .. } => Self::Unavailable(error.to_string()),
            _ => Self::Lost(error.to_string()),
        }
    }
}
