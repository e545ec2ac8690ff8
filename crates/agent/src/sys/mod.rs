//! All unsafe code of this crate: system calls without a safe wrapper, and the allocator. Each block has a SAFETY comment.
#![allow(unsafe_code)]

#[cfg(feature = "guest")]
mod guest;
pub(crate) mod interface;
#[cfg(feature = "guest")]
mod namespaces;
#[cfg(feature = "guest")]
mod wiping;

#[cfg(feature = "guest")]
pub(crate) use guest::{
    add_partition, as_user, by_execvp, fanotify_group, fanotify_mark, freeze, has_process_group, has_writer, in_cgroup,
    notify_on_signals, open_by_handle, remove_partition, reseed, resize_ext4, thaw, with_terminal,
};
#[cfg(feature = "guest")]
pub(crate) use namespaces::{
    MountPlan, confine, deny_block_devices, in_namespaces, in_new_namespaces, kill, unshare_cgroups, unshare_pids,
};
#[cfg(feature = "guest")]
pub use wiping::Allocator;
#[cfg(feature = "guest")]
pub(crate) use wiping::wipe_freed_memory;

use std::io;

fn check(returned: libc::c_int) -> io::Result<()> {
    if returned < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
