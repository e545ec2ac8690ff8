//! End-to-end tests of the `farfork` binary and its API on a real socket. Tests that use the fake engine need no KVM.
#![forbid(unsafe_code)]

mod api;
mod bad_input;
mod between;
mod breaking;
mod builds;
mod cli;
mod cluster;
mod corpora;
mod cpu;
mod crowd;
mod data;
mod deploy;
mod faults;
mod hosts;
mod lifecycle;
mod limits;
mod linux;
mod manual;
mod openapi;
mod package;
mod peers;
mod push;
mod real;
mod references;
mod remote;
mod rights;
mod schemathesis;
mod secrets;
mod store_api;
mod stored;
mod support;
mod trust;
