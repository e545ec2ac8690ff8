//! Tap devices: the host's end of a machine's network card. A tap exists until its last file descriptor is closed.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// Maximum length of an interface name in bytes: `IFNAMSIZ` minus the terminating NUL.
const NAME_MAX: usize = 15;
const IFF_TAP: libc::c_short = 0x0002;
const IFF_NO_PI: libc::c_short = 0x1000;
/// Number of the ioctl that creates a tap device (linux/if_tun.h).
const TUNSETIFF: libc::c_ulong = 0x4004_54CA;

/// A tap device.
#[derive(Debug)]
pub struct Tap(File);

impl Tap {
    /// Creates a tap with this name; its link is down and the descriptor is non-blocking. Each read or write is one plain
    /// frame, without a virtio header through which a compromised worker could request offloads from the host's kernel.
    ///
    /// # Errors
    /// `EBUSY` if a device of this name is in use; `EPERM` without `CAP_NET_ADMIN`; `ENOENT` without `/dev/net/tun`.
    pub fn create(name: &str) -> io::Result<Self> {
        if name.is_empty() || name.len() > NAME_MAX {
            return Err(io::Error::from(io::ErrorKind::InvalidInput));
        }
        let flags = rustix::fs::OFlags::RDWR | rustix::fs::OFlags::NONBLOCK | rustix::fs::OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open("/dev/net/tun", flags, rustix::fs::Mode::empty())?);
        // SAFETY: the structure and its union consist of integers, so all zeros is a valid value.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (place, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
            *place = byte.cast_signed();
        }
        request.ifr_ifru.ifru_flags = IFF_TAP | IFF_NO_PI;
        // SAFETY: the request reads and writes one `ifreq`.
        check(unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF, &raw mut request) })?;
        Ok(Self(file))
    }
}

impl From<Tap> for OwnedFd {
    fn from(tap: Tap) -> Self {
        tap.0.into()
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn check(returned: libc::c_int) -> io::Result<()> {
    if returned < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
