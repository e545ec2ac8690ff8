//! Tests of the router: its core in virtual time, and its event loop with loopback sockets.

mod datagrams;
mod event_loop;
mod limits;
mod scripts;
mod streams;
mod support;
mod switch;
mod tap;
