//! Serves the requests of a Dockerfile build, and those that read the whole disk of a container.

mod disk;
mod mounts;
mod pack;
#[cfg(test)]
mod tests;
mod unpack;

use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::Path;

use rustix::fs::CWD;
use rustix::mount::{OpenTreeFlags, open_tree};
use vsock::VsockStream;

use super::Guest;
use super::files::{DataReader, DataWriter};
use super::response::respond;
use crate::build::BuildRequest;
use crate::protocol::FrameError;
pub(super) use mounts::Mounts;

pub(super) fn serve(guest: &Guest, stream: &mut VsockStream, request: BuildRequest) -> Result<(), FrameError> {
    let result = match request {
        BuildRequest::Unpack(order) => {
            let mut pieces = DataReader::new(stream);
            let unpacked = unpack::unpack(&mut pieces, &order);
            // Drain the stream even if unpacking failed, since the response must follow the archive.
            unpacked.and(io::copy(&mut pieces, &mut io::sink()).map(drop))
        }
        BuildRequest::Pack(patterns) => pack::pack(DataWriter::new(stream), &patterns).and_then(|mut writer| writer.flush()),
        BuildRequest::Mount { source, target, is_read_only } => {
            guest.mounts.lock().mount(source.as_deref(), &target, is_read_only)
        }
        BuildRequest::MountTmpfs(tmpfs) => guest.mounts.lock().mount_tmpfs(&tmpfs),
        BuildRequest::Unmount => guest.mounts.lock().clear(),
        BuildRequest::PackDisk => read_disk(guest, stream, disk::pack),
        BuildRequest::ListDisk => read_disk(guest, stream, disk::list),
    };
    respond(stream, result)
}

/// Runs `read` on the root of the disk, as it is beneath all mounts.
fn read_disk(guest: &Guest, stream: &mut VsockStream, read: fn(&Path, &mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    // This copy of the root mount is attached nowhere, and ends with its descriptor.
    let tree = open_tree(CWD, "/", OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    let root = format!("/proc/self/fd/{}", tree.as_raw_fd());

    let mut writer = DataWriter::new(stream);
    guest.trust.suspended(|| read(Path::new(&root), &mut writer))?;
    writer.flush()
}
