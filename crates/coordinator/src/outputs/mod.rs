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
