//! The program inside a Linux guest. May not: use anything but types and the OS.
//!
//! | module | holds |
//! |---|---|
//! | `archive` | files on their way into a guest and out of it (feature `archive`) |
//! | [`interface`] | network interfaces get addresses, here and on the host |
//! | [`protocol`] | what it and its host say to each other over vsock |
//! | [`sandbox`] | what its newer messages carry: programs that outlive connections, and files |
//! | `guest` | the program: the first process, its sessions, what it does after a fork (feature `guest`) |
#![deny(unsafe_code)]

#[cfg(feature = "archive")]
pub mod archive;
pub mod interface;
pub mod protocol;
pub mod sandbox;

#[cfg(feature = "guest")]
pub mod guest;
mod sys;
