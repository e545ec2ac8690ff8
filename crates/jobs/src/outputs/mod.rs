//! A node's storage for jobs: the outputs of tasks, and the payloads.
//!
//! | file | contents |
//! |---|---|
//! | [`record`] | the stored record of a task that has run |
//! | [`store`] | the database file |

pub mod record;
pub mod store;

pub use record::{Attempt, OutputsResponse, Printed, Record};
pub use store::{Store, StoreError};

/// Runs blocking disk I/O on Tokio's blocking thread pool.
///
/// # Errors
/// Returns the error of `work`, or [`StoreError::Io`] if it panics.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let panicked = |error: tokio::task::JoinError| StoreError::Io { path: "jobs.redb".into(), cause: error.to_string() };
    tokio::task::spawn_blocking(work).await.map_err(panicked)?
}
