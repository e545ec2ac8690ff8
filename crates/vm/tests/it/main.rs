//! Integration tests of machines and images.

mod bad_input;
mod corpora;
mod disk;
mod escape;
mod exits;
mod fleet;
mod fork;
mod given;
mod holes;
mod incremental;
mod incremental_model;
mod leaks;
mod prepared;
mod probe;
mod random_operations;
mod remote;
mod save;
mod self_test;
mod state;
mod workers;
