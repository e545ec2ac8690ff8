//! Test doubles: an in-memory store, and faults that a holder can inject into its responses.

mod lie;
mod raw;
mod store;

pub use lie::Lie;
pub use raw::raw_connection;
pub use store::{Ask, Gate, MemoryImage, MemoryStore, OpenGate};
