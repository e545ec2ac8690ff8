//! The work of a single host: its machines, images and templates, and the engine that runs them. Must not depend on Raft or
//! serve HTTP.
//!
//! ```text
//!  api ──▶ calls ──▶ service ──▶ engine        fork, freeze, kill ...: a trait, see engine.rs
//!          bounded           ──▶ registry      current and past machines and images
//!          queue                    ▲
//!                     reaper ───────┘          records the machine exits that the engine reports
//!                   service ──▶ network      trust: accepted nodes; peers: a trait for requests to them
//!  cpu: KVM or the software CPU; data: the node's data directory; audit: the log of API requests
//! ```

#![forbid(unsafe_code)]

pub mod audit;
pub mod calls;
pub mod cores;
pub mod cpu;
pub mod data;
mod egress;
pub mod engine;
pub mod error;
pub mod events;
#[cfg(feature = "testing")]
pub mod fake;
pub mod files;
mod fitness;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod guest;
pub mod history;
pub mod host;
pub mod kept;
pub mod kvm;
pub mod lifecycle;
pub mod machine_id;
pub mod metrics;
pub mod network;
pub mod peers;
pub mod published;
pub mod quic;
mod random;
pub mod registry;
pub mod remains;
pub mod service;
pub mod settings;
pub mod spawn;
mod storage;
pub mod trust;
pub mod uses;
pub mod view;
pub mod volumes;

pub use self::network::{Network, NetworkSettings};
pub use ::network as guest_network;
pub use api::{AddressError, NodeAddress, ShortId, ShortIdError};
pub use cpu::CpuChoice;
pub use data::{DataDirectory, DataError};
pub use engine::Engine;
pub use error::NodeError;
pub use host::Host;
pub use identity::clock::{now_ms, unix_ms};
pub use paging::{offer, pager};
pub use registry::MachineGuard;
pub use service::Service;
pub use settings::MachineSettings;
pub use storage::{IdleTimeouts, StorageSettings};
pub use store::{Notes, Store};
pub use trust::{TrustError, TrustStore};
pub use vm::Class;
pub use vm::host::{available_memory, total_memory};
pub use vm::jail::users::uid_of_helper;
