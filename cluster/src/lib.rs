//! The `farfork` command line. [`cli`] has one file per subcommand.
//!
//! `farfork node` starts the daemon in the `server` crate. A request to a node travels down
//! `cli -> api::client -> server -> coordinator::operations -> node::Host -> node::service -> node::engine`, and only its response
//! travels back up.
#![forbid(unsafe_code)]
#![deny(clippy::print_stderr)]

#[macro_use]
mod stderr;

pub mod cli;

pub use api::VERSION;
