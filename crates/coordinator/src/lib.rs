//! Assembles the services of a node, and starts them. It does not serve HTTP.
//!
//! A service holds the services that it calls, and [`Services::new`] creates each after those. So calls have no cycles.
//!
//! Large operations return a `BoxFuture`. The body of an `async fn` is compiled again in every crate that awaits it, with that
//! crate's optimisation level; a boxed one is compiled once.
#![forbid(unsafe_code)]

pub mod events;
pub mod executor;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod nodes;
pub mod reconciler;
mod services;
pub mod startup;

pub use services::{NodeSettings, Services};
