//! Configures IPv4 network interfaces, through any `AF_INET` socket. Used by the agent in the guest and by the node on the
//! host.

use std::io;
use std::os::fd::AsFd;

use crate::sys;

/// Brings an interface up.
///
/// # Errors
/// If the ioctl fails: `ENODEV` if the interface does not exist.
pub fn set_up(socket: &impl AsFd, name: &str) -> io::Result<()> {
    sys::interface::set_up(socket, name)
}

/// Sets the address of an interface. Replaces its old addresses, and the routes that came with them.
///
/// # Errors
/// If the ioctl fails: `ENODEV` if the interface does not exist.
pub fn set_address(socket: &impl AsFd, name: &str, address: [u8; 4], prefix: u8) -> io::Result<()> {
    sys::interface::set_address(socket, name, address, prefix)
}

/// Sets the default gateway.
///
/// # Errors
/// If the ioctl fails: `ENETUNREACH` if no interface is on the gateway's network.
pub fn set_default_route(socket: &impl AsFd, gateway: [u8; 4]) -> io::Result<()> {
    sys::interface::default_route(socket, gateway)
}
