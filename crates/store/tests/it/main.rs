//! Integration tests of the image store.

mod archives;
mod collection;
mod common;
mod corpora;
mod damage;
mod faults;
mod journal;
mod limits;
mod migration;
mod model;
mod origins;
mod power;
mod sharing;
mod volumes;
