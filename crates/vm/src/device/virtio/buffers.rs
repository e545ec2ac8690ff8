//! The buffers of a descriptor chain, in a form that a device can keep while the request is in progress.

use std::collections::VecDeque;
use std::io;

use virtio_queue::DescriptorChain;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use super::BadQueue;
use crate::sys::guest_memory::Ram;

/// Maximum number of buffers of a chain. An indirect table could otherwise have 65,536.
const BUFFERS_MAX: usize = 1024;

/// Ranges of guest memory, each as an address and a length that is not zero.
#[derive(Debug, Default)]
pub(super) struct Buffers(VecDeque<(u64, usize)>);

impl Buffers {
    /// Returns the buffers that the device may read, and those that it may write.
    pub(super) fn of(ram: &Ram, chain: DescriptorChain<&Ram>) -> Result<(Self, Self), BadQueue> {
        let (mut readable, mut writable) = (Self::default(), Self::default());
        for (index, descriptor) in chain.enumerate() {
            let (address, len) = (descriptor.addr(), descriptor.len() as usize);
            if index >= BUFFERS_MAX || len > 0 && !GuestMemoryBackend::check_range(ram, address, len) {
                return Err(virtio_queue::Error::InvalidChain.into());
            }
            let buffers = if descriptor.is_write_only() { &mut writable } else { &mut readable };
            buffers.0.extend((len > 0).then_some((address.0, len)));
        }
        Ok((readable, writable))
    }

    /// Returns the total length in bytes.
    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|(_, len)| len).sum()
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().map(|(address, len)| (*address, *len as u64))
    }

    /// Removes the last byte, and returns its address.
    pub(super) fn pop_last_byte(&mut self) -> Option<GuestAddress> {
        let (address, len) = self.0.pop_back()?;
        self.0.extend((len > 1).then_some((address, len - 1)));
        Some(GuestAddress(address + len as u64 - 1))
    }

    /// Removes the first `count` bytes.
    pub(super) fn skip(&mut self, mut count: usize) {
        while let Some((address, len)) = self.0.pop_front() {
            if len > count {
                return self.0.push_front((address + count as u64, len - count));
            }
            count -= len;
        }
    }

    /// Copies the first bytes into `bytes`, as far as there are any.
    pub(super) fn read(&self, ram: &Ram, mut bytes: &mut [u8]) -> io::Result<()> {
        for (address, len) in &self.0 {
            let (piece, rest) = bytes.split_at_mut(bytes.len().min(*len));
            if piece.is_empty() {
                break;
            }
            ram.read_slice(piece, GuestAddress(*address)).map_err(io::Error::other)?;
            bytes = rest;
        }
        Ok(())
    }

    /// Overwrites the first bytes, as far as there are any.
    pub(super) fn write(&self, ram: &Ram, mut bytes: &[u8]) -> io::Result<()> {
        for (address, len) in &self.0 {
            let (piece, rest) = bytes.split_at(bytes.len().min(*len));
            if piece.is_empty() {
                break;
            }
            ram.write_slice(piece, GuestAddress(*address)).map_err(io::Error::other)?;
            bytes = rest;
        }
        Ok(())
    }
}
