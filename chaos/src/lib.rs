//! Seeded fault injection for tests and benchmarks: impaired networks, faulty image registries and malformed inputs. Also the
//! launcher of their nodes.
#![forbid(unsafe_code)]

pub mod corpus;
pub mod launcher;
pub mod linearizable;
pub mod network;
pub mod proxy;
pub mod registry;
pub mod relay;
