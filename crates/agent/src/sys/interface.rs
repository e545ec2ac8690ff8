//! Network interface ioctls.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use super::check;

/// Constants from linux/socket.h and linux/if.h, with the types that the structures use.
const AF_INET: libc::sa_family_t = 2;
const IFF_UP: libc::c_short = 1;

/// Converts an IPv4 address to the form that `ifreq` uses.
fn socket_address(address: [u8; 4]) -> libc::sockaddr {
    let mut data = [0; 14];
    for (place, byte) in data[2..6].iter_mut().zip(address) {
        *place = byte.cast_signed();
    }
    libc::sockaddr { sa_family: AF_INET, sa_data: data }
}

fn request(name: &str) -> libc::ifreq {
    // SAFETY: `ifreq` is plain data, for which all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().take(libc::IFNAMSIZ - 1).zip(name.bytes()) {
        *place = byte.cast_signed();
    }
    request
}

/// Brings a network interface up.
pub(crate) fn set_up(socket: &impl AsFd, name: &str) -> io::Result<()> {
    let mut request = request(name);
    // SAFETY: the ioctl reads and writes one `ifreq`.
    check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::SIOCGIFFLAGS as _, &raw mut request) })?;
    // SAFETY: SIOCGIFFLAGS has just written this member of the union.
    let flags = unsafe { request.ifr_ifru.ifru_flags };
    request.ifr_ifru.ifru_flags = flags | IFF_UP;
    // SAFETY: the ioctl reads one `ifreq`.
    check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::SIOCSIFFLAGS as _, &raw const request) })
}

/// Sets the address of a network interface. First removes all old addresses and their routes, even if one equals the new
/// address.
pub(crate) fn set_address(socket: &impl AsFd, name: &str, address: [u8; 4], prefix: u8) -> io::Result<()> {
    let mut before = request(name);
    // SAFETY: the ioctl reads and writes one `ifreq`. It returns the first address, and fails once there is none left.
    while check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::SIOCGIFADDR as _, &raw mut before) }).is_ok() {
        change(socket, name, libc::SIOCSIFADDR, [0; 4])?;
    }
    let mask = u32::MAX.checked_shl(32 - u32::from(prefix.min(32))).unwrap_or(0).to_be_bytes();
    change(socket, name, libc::SIOCSIFADDR, address)?;
    change(socket, name, libc::SIOCSIFNETMASK, mask)
}

fn change(socket: &impl AsFd, name: &str, number: libc::Ioctl, value: [u8; 4]) -> io::Result<()> {
    let mut request = request(name);
    request.ifr_ifru.ifru_addr = socket_address(value);
    // SAFETY: the ioctl reads one `ifreq`.
    check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), number, &raw const request) })
}

/// Sets the default gateway.
pub(crate) fn default_route(socket: &impl AsFd, gateway: [u8; 4]) -> io::Result<()> {
    // SAFETY: `rtentry` has only integers and raw pointers, for which all zeros is a valid value.
    let mut route: libc::rtentry = unsafe { std::mem::zeroed() };
    route.rt_dst = socket_address([0; 4]);
    route.rt_genmask = socket_address([0; 4]);
    route.rt_gateway = socket_address(gateway);
    route.rt_flags = libc::RTF_UP | libc::RTF_GATEWAY;
    // SAFETY: the ioctl reads one `rtentry`. Its device name pointer is null, which means no device.
    check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::SIOCADDRT as _, &raw const route) })
}
