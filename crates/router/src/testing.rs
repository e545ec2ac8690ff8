//! A simulated guest, node and sockets for tests and benchmarks, and the body of the fuzz target.

mod guest;
mod node;
mod rig;
mod script;
mod sockets;
pub mod wire;

pub use guest::Guest;
pub use node::{Card, Node};
pub use rig::{Rig, member, settings};
pub use script::{fuzz, seeds};
pub use sockets::{MemorySocket, Peer};
