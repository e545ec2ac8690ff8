//! farfork as a program: the node daemon, its HTTP API and the command line. The only place that sees all other crates.
//!
//! | module | holds |
//! |---|---|
//! | [`cli`] | one file per verb; what people and scripts see |
//! | [`http`] | the API over a Unix socket and HTTPS: routes, who is let in, limits |
//!
//! A request goes down, `cli -> api::client -> http -> coordinator::operations -> node::Host -> node::service -> node::engine`;
//! only an answer travels up.
#![forbid(unsafe_code)]

pub mod cli;

pub use server::VERSION;
