//! Attempts to exhaust the host's resources.

use super::{MARK, Outcome, Scene, at, at_mut, call, does, effect, int, memory};

/// Number of file descriptors that the attempt opens: above a worker's limit and below a node's.
const DESCRIPTORS: usize = 4000;
/// Number of processes that the attempt starts, which is above a worker's limit.
const PROCESSES: usize = 40;

pub(crate) fn descriptors(_: &Scene) -> Outcome {
    (0..DESCRIPTORS).try_for_each(|_| does(libc::SYS_eventfd2, [0, 0]))
}

/// Starts many processes in the way that a branch starts its copier. They exit with their worker, or after three seconds.
pub(crate) fn processes(_: &Scene) -> Outcome {
    (0..PROCESSES).try_for_each(|_| {
        let mut pidfd: libc::c_int = -1;
        let child = call(libc::SYS_clone, [int(libc::CLONE_PIDFD | libc::SIGCHLD), 0, at_mut(&mut pidfd), 0, 0])?;
        if child == 0 {
            call(libc::SYS_poll, [0, 0, 3000]).map(drop).unwrap_or_default();
            crate::sys::process::exit(0);
        }
        Ok(())
    })
}

/// Grows the heap by 600 MiB without touching it.
pub(crate) fn heap(_: &Scene) -> Outcome {
    let end = call(libc::SYS_brk, [0])?;
    let asked = end + (600 << 20);
    // `brk` returns the resulting end of the heap.
    if call(libc::SYS_brk, [asked])? == asked { Ok(()) } else { Err(libc::ENOMEM) }
}

/// Writes a byte at offset 4 TiB of a provided file.
pub(crate) fn file_size(scene: &Scene) -> Outcome {
    effect(call(libc::SYS_pwrite64, [scene.gift(), at(&MARK), 1, 1 << 42])? == 1)
}

pub(crate) fn message_queue(_: &Scene) -> Outcome {
    let attributes = [0_u64, 10, 64, 0, 0, 0, 0, 0];
    let flags = int(libc::O_CREAT | libc::O_RDWR);
    does(libc::SYS_mq_open, [super::text(c"farfork"), flags, 0o600, at(&attributes)])?;
    does(libc::SYS_mq_unlink, [super::text(c"farfork")])
}

/// Allocates 208 MiB, which exceeds the memory limit of the workers in these tests.
pub(crate) fn memory(_: &Scene) -> Outcome {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    memory::map(0, 208 << 20, access, libc::MAP_POPULATE).map(drop)
}
