//! MicroVMs on one host: KVM, guest memory, freeze, fork and branch. This crate must not depend on the network or the cluster.
//!
//! # Where to start
//!
//! | to | read |
//! |---|---|
//! | start the first parent | [`shell`] `Shell::build`, [`probe`] `boot`, [`machine`] |
//! | fork | [`shell`] `Shell::fork`, [`state`] restores what it captured |
//! | freeze or branch | `pool::freeze`, [`machine::freeze`], `sys::copier`, `image::plan`, `image::assembly`, `pool::rebase` |
//! | save and load an image | [`image`] `save`, `load` |
//! | read or write a disk | [`disk`], `device::virtio::disk` |
//!
//! # The life of a machine
//!
//! ```text
//!            boot                       run
//! Shell ───────────────▶ Machine, paused ──▶ running ──▶ ended(reason)
//!   │                        ▲    │ ▲           │
//!   │  fork(image)           │    │ └── pause ──┘
//!   └────────────────────────┘    │
//!                                 └── freeze ──▶ Image ──▶ fork, fork, fork ...
//! ```
//!
//! A [`Shell`] is a VM built ahead of time, without memory or state: everything that does not depend on an image.
//! [`Shell::fork`] maps an image's memory into it copy-on-write and restores the saved state, which makes it a [`Machine`]. A
//! booted machine (a *first parent*) runs on a shared mapping of its memfd and is frozen without copying. A forked machine has
//! private pages over an image; to freeze it, a copier process is forked at that instant and copies those that have
//! changed since its last freeze.
#![deny(unsafe_code)]

/// Marks a place where a test can inject a failure. If the failpoint `$name` is armed, the enclosing function returns the
/// injected I/O error, converted by `$error`. Expands to nothing without the feature `testing`.
macro_rules! failpoint {
    ($name:literal, |$source:ident| $error:expr) => {
        #[cfg(feature = "testing")]
        crate::failpoint::hit($name).map_err(|$source| $error)?;
    };
}

/// Whether a test has planted this [bug](planted::Bug). Always `false` without the feature `testing`.
#[cfg(feature = "testing")]
macro_rules! planted {
    ($bug:ident) => {
        crate::planted::Bug::$bug.is_planted()
    };
}

#[cfg(not(feature = "testing"))]
macro_rules! planted {
    ($bug:ident) => {
        false
    };
}

/// Number of pages at the start of RAM that planted bugs spare, since the probe guest itself is there.
const SPARED_PAGES: u64 = 256;

#[cfg(feature = "bare")]
pub mod bare;
pub mod class;
pub mod counters;
mod cpu;
pub mod device;
pub mod disk;
pub mod ended;
mod facts;
#[cfg(feature = "testing")]
pub mod failpoint;
#[cfg(feature = "testing")]
pub mod fuzzing;
#[cfg(feature = "testing")]
pub mod harness;
pub mod host;
pub mod host_image;
mod huge_pages;
pub mod image;
pub mod jail;
pub mod linux;
pub mod machine;
mod memfd;
mod memory_limit;
mod page_set;
#[cfg(feature = "testing")]
pub mod planted;
pub mod pool;
pub mod probe;
pub mod shell;
pub mod state;
mod sys;
pub mod worker;

pub use class::Class;
pub use cpu::{Backend, RefusedState, Translator};
pub use device::virtio::net::flows::{FLOWS_MAX, Flow};
pub use device::virtio::net::link::Framing;
pub use host::{Host, HostError};
pub use host_image::{HostImage, PageSource, Watched};
pub use image::Image;
pub use machine::{Ended, Machine};
pub use pool::Pool;
pub use shell::Shell;
pub use sys::guest_memory::{GuestMemory, GuestMemoryError};
pub use sys::tap::Tap;
