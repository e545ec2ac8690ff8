//! Tests of the fault injection tools that other tests rely on.
#![forbid(unsafe_code)]

mod network;
mod quic;
mod relay;
mod support;
