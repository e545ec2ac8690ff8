//! All unsafe code of this crate: mappings, the ioctls that take addresses, the copier process and the probe's payload.
//!
//! The rest of the crate denies `unsafe`. The items exported here are safe to use in any order; each unsafe block names the
//! code that upholds its invariants.
#![expect(unsafe_code, reason = "all unsafe code of the crate is in this module")]

#[cfg(feature = "testing")]
pub(crate) mod attempts;
#[cfg(feature = "bare")]
pub(crate) mod bare;
pub(crate) mod copier;
pub(crate) mod guest_memory;
pub(crate) mod kick;
pub(crate) mod kvm;
pub(crate) mod latch;
pub(crate) mod pagemap;
pub(crate) mod payload;
pub(crate) mod process;
pub(crate) mod slot;
pub(crate) mod soft;
pub(crate) mod tap;
pub(crate) mod uffd;
pub(crate) mod violations;
pub(crate) mod writes;

use std::os::fd::{AsRawFd, BorrowedFd};

/// Borrows the file descriptor of a type that implements only `AsRawFd`.
pub(crate) fn borrow_fd(owner: &impl AsRawFd) -> BorrowedFd<'_> {
    // SAFETY: the types this is called with (`EventFd`, `Kvm`) own their descriptor and close it only when dropped, and the
    // borrow cannot outlive them.
    unsafe { BorrowedFd::borrow_raw(owner.as_raw_fd()) }
}
