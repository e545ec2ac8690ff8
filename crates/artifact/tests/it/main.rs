//! Push and pull of synthetic images, against `docker-registry` on loopback.

mod access;
mod pull;
mod push;
mod support;
