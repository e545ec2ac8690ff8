//! What a node stores for jobs: the outputs of their tasks, and their payloads.
//!
//! | file | holds |
//! |---|---|
//! | [`record`] | what is kept of a task that has run |
//! | [`store`] | the file on disk |

pub mod record;
pub mod store;

pub use record::{Printed, Record, Told, Try};
pub use store::{Store, StoreError};

/// Runs work that waits for the disk on a thread for blocking calls.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let panicked = |error: tokio::task::JoinError| StoreError::Io { path: "jobs.redb".into(), cause: error.to_string() };
    tokio::task::spawn_blocking(work).await.map_err(panicked)?
}
