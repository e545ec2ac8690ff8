//! Tests of server and client over loopback, with well-behaved and hostile peers.

mod abuse;
mod cluster;
mod common;
mod corpora;
mod golden;
mod hostile;
mod liars;
mod round_trips;
mod trust;
