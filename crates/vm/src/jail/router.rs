//! The jail of the router, which parses guests' packets. It is a worker's jail with its own system calls, and with the node's limit
//! on open files.

use std::io;

use rustix::process::{Resource, Rlimit};

use super::apply::{self, Failed};
use super::{Jail, Mechanism, syscalls, users};
use crate::cpu::Backend;

/// Confines this process, which must have only one thread.
///
/// # Errors
/// If a step fails. The message names it.
pub fn enter() -> io::Result<()> {
    confine().map_err(|(step, error)| io::Error::new(error.kind(), format!("{step}: {error}")))
}

fn confine() -> Result<(), Failed> {
    let jail = Jail { left_out: [Mechanism::Limits].into(), ..Jail::whole() };
    let proc = apply::confine_zygote(&jail)?;
    // The router needs no pagemap.
    drop(apply::confine_worker(&jail, proc, users::uid_of_router())?);

    for resource in [Resource::Core, Resource::Nproc] {
        let none = Rlimit { current: Some(0), maximum: Some(0) };
        rustix::process::setrlimit(resource, none).map_err(|error| ("setrlimit", error.into()))?;
    }

    let filter = syscalls::compile(&jail, &[syscalls::ROUTER], Backend::Soft);
    filter.and_then(|filter| syscalls::confine_thread(&jail, &filter)).map_err(|error| ("seccomp", error))
}
