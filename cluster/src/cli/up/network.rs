//! Network of a local cluster: either one network namespace per node, joined by a bridge in another namespace, or the loopback
//! interface.
//!
//! ```text
//!   ...-node-1             ...-node-2             ...-node-3
//!   eth0 198.18.0.1        eth0 198.18.0.2        eth0 198.18.0.3
//!      └──── port1 ─────────── port2 ─────────────── port3 ──── bridge, in ...-switch
//! ```
//!
//! Only the sockets between nodes are in these namespaces. The nodes themselves run in the host's, with their published ports
//! and guests' interfaces.
//!
//! The bridge is not connected to the host's interfaces, so every local cluster can use the same addresses (RFC 2544).

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::{Deserialize, Serialize};
use types::Name;

use super::error::UpError;

/// Directory in which `ip` keeps named namespaces.
const DIRECTORY: &str = "/run/netns";
const PORT: u16 = 7117;

/// Name prefix of one local cluster's namespaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Namespaces(String);

impl Namespaces {
    /// Derives a prefix that is unique to the cluster's directory.
    pub(super) fn of(directory: &Path) -> Self {
        let digest = blake3::hash(directory.as_os_str().as_encoded_bytes()).to_hex();
        Self(format!("farfork-{}", &digest[..16]))
    }

    pub(super) fn node(&self, name: &Name) -> String {
        format!("{}-{name}", self.0)
    }

    fn switch(&self) -> String {
        format!("{}-switch", self.0)
    }

    /// Creates the namespaces for nodes with these names and addresses, replacing existing ones.
    pub(super) fn make(&self, nodes: &[(&Name, SocketAddr)]) -> Result<(), UpError> {
        self.remove(nodes.iter().map(|(name, _)| *name))?;
        let switch = self.switch();
        ip(&["netns", "add", &switch])?;
        ip(&["-netns", &switch, "link", "add", "bridge", "type", "bridge"])?;
        ip(&["-netns", &switch, "link", "set", "bridge", "up"])?;
        for (index, (node, address)) in nodes.iter().enumerate() {
            let (name, port) = (self.node(node), format!("port{}", index + 1));
            ip(&["netns", "add", &name])?;
            ip(&["-netns", &switch, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &name])?;
            ip(&["-netns", &switch, "link", "set", &port, "master", "bridge", "up"])?;
            ip(&["-netns", &name, "link", "set", "lo", "up"])?;
            ip(&["-netns", &name, "addr", "add", &format!("{}/24", address.ip()), "dev", "eth0"])?;
            ip(&["-netns", &name, "link", "set", "eth0", "up"])?;
        }
        Ok(())
    }

    /// Removes the namespaces that exist, including stale names left by a reboot.
    pub(super) fn remove<'a>(&self, nodes: impl Iterator<Item = &'a Name>) -> Result<(), UpError> {
        let names = nodes.map(|node| self.node(node)).chain([self.switch()]);
        names.filter(|name| path(name).exists()).try_for_each(|name| ip(&["netns", "del", &name]))
    }
}

/// Returns the listen addresses for `count` nodes in separate network namespaces: 198.18.0.1, 198.18.0.2 and so on.
pub(super) fn addresses(count: usize) -> Vec<SocketAddr> {
    (1..).take(count).map(|host| (Ipv4Addr::new(198, 18, 0, host), PORT).into()).collect()
}

/// Returns free loopback addresses.
pub(super) fn free_on_loopback(count: usize) -> io::Result<Vec<SocketAddr>> {
    // Keep all sockets open until every port is chosen, so that the ports are distinct.
    let sockets: io::Result<Vec<UdpSocket>> = (0..count).map(|_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    sockets?.iter().map(UdpSocket::local_addr).collect()
}

/// Returns whether another socket is bound to this address.
pub(super) fn is_taken(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Runs `work` on a new thread, inside `namespace` if given. Sockets that it creates stay in that namespace.
pub(super) fn in_namespace<T: Send>(namespace: Option<&str>, work: impl FnOnce() -> T + Send) -> Result<T, UpError> {
    let there = || {
        if let Some(name) = namespace {
            let enter = |file: File| Ok(move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?);
            File::open(path(name)).and_then(enter).map_err(|source| UpError::Namespace { name: name.to_owned(), source })?;
        }
        Ok(work())
    };
    thread::scope(|scope| scope.spawn(there).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns the file of a named namespace.
pub(super) fn path(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name)
}

fn ip(arguments: &[&str]) -> Result<(), UpError> {
    let failed = |message: String| UpError::Ip { command: format!("ip {}", arguments.join(" ")), message };
    let output = match Command::new("ip").args(arguments).stdin(Stdio::null()).output() {
        Ok(output) => output,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(UpError::NoIp),
        Err(error) => return Err(failed(error.to_string())),
    };
    if output.status.success() {
        return Ok(());
    }
    Err(failed(format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_names_depend_on_the_directory() {
        let (one, other) = (Namespaces::of(Path::new("/srv/one")), Namespaces::of(Path::new("/srv/other")));
        assert_eq!(one, Namespaces::of(Path::new("/srv/one")));
        assert_ne!(one.switch(), other.switch());
        assert_eq!(one.0.len(), "farfork-".len() + 16);
    }

    #[test]
    fn addresses_are_distinct() {
        for addresses in [addresses(9), free_on_loopback(9).unwrap()] {
            let distinct: std::collections::BTreeSet<_> = addresses.iter().collect();
            assert_eq!(distinct.len(), 9, "{addresses:?}");
        }
    }
}
