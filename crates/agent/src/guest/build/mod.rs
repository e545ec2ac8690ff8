//! Serves the requests of a Dockerfile build.

mod mounts;
mod pack;
#[cfg(test)]
mod tests;
mod unpack;

use std::io::{self, Write};

use vsock::VsockStream;

use super::Guest;
use super::files::{DataReader, DataWriter};
use super::response::respond;
use crate::build::BuildRequest;
use crate::protocol::FrameError;
pub(super) use mounts::Mounts;

/// Prefix of the extended headers that carry extended attributes.
const ATTRIBUTE_PREFIX: &str = "SCHILY.xattr.";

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
        BuildRequest::Unmount => guest.mounts.lock().clear(),
    };
    respond(stream, result)
}
