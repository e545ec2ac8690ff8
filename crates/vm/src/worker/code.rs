//! A worker's part in sharing code: see [`crate::pool`]'s module `code`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;
use x86::{BlockLog, LoggedBlock};

use super::Shared;
use crate::cpu::Vcpu;
use crate::shell::Shell;
use crate::sys::soft::use_shared_code;

/// The input of [`ToWorker::Decode`](super::protocol::ToWorker::Decode). Pages have the addresses of [`LoggedBlock`]s.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DecodeRequest {
    /// The words of the [`LoggedBlock`]s, in the order of their first execution.
    pub(crate) blocks: Vec<u64>,
    pub(crate) pages: BTreeMap<u64, ByteArray<4096>>,
}

fn files<const COUNT: usize>(descriptors: Vec<OwnedFd>) -> io::Result<[File; COUNT]> {
    // Descriptors are lost in transit if the process has too many open files.
    let descriptors: [OwnedFd; COUNT] = descriptors.try_into().map_err(|_| io::Error::from_raw_os_error(libc::EMFILE))?;
    Ok(descriptors.map(File::from))
}

/// Writes shared code for machines of the shell's class.
pub(super) fn decode(shell: &Shell, descriptors: Vec<OwnedFd>) -> io::Result<()> {
    let [mut input, output] = files(descriptors)?;
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    let request: DecodeRequest = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
    drop(bytes);

    let Vcpu::Soft(vcpu) = &mut *shell.frame.core.vcpu(0) else { return Err(io::ErrorKind::Unsupported.into()) };
    let blocks: Vec<LoggedBlock> = request.blocks.into_iter().map(LoggedBlock).collect();
    vcpu.cpu().write_shared_code(&blocks, |address| request.pages.get(&address).map(|page| &**page), &output)
}

/// Maps shared code for each vCPU. A vCPU changes its own mapping when it links or invalidates decoded blocks.
pub(super) fn use_shared(shell: &Shell, descriptors: Vec<OwnedFd>) -> io::Result<()> {
    let [file] = files(descriptors)?;
    for vcpu in &shell.frame.core.vcpus {
        if let Vcpu::Soft(vcpu) = &mut *vcpu.lock() {
            use_shared_code(vcpu.cpu(), &file)?;
        }
    }
    Ok(())
}

pub(super) fn use_log(shell: &Shell, descriptors: Vec<OwnedFd>) -> io::Result<()> {
    let [file] = files(descriptors)?;
    let log = Arc::new(BlockLog::map(&file)?);
    for vcpu in &shell.frame.core.vcpus {
        if let Vcpu::Soft(vcpu) = &mut *vcpu.lock() {
            vcpu.cpu().log_blocks(Arc::clone(&log));
        }
    }
    Ok(())
}

/// Makes the vCPUs tell the control thread the size of their private translated code.
pub(super) fn watch_size(shell: &Shell, shared: &Arc<Shared>) {
    for (index, vcpu) in shell.frame.core.vcpus.iter().enumerate() {
        if let Vcpu::Soft(vcpu) = &mut *vcpu.lock() {
            let shared = Arc::clone(shared);
            vcpu.cpu().report_translated_bytes(move |bytes| {
                shared.code_bytes[index].store(bytes as u64, Ordering::Relaxed);
                shared.ring();
            });
        }
    }
}
