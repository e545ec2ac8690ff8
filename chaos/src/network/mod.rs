//! Virtual networks of simulated hosts on this machine, for tests and benchmarks.
//!
//! ```text
//!   namespace of host 0       namespace of host 1        namespace of host 2
//!   ┌────────────────┐        ┌────────────────┐         ┌────────────────┐
//!   │ lo  10.77.0.1  │        │ lo  10.77.0.2  │         │ lo  10.77.0.3  │      all in 10.77.0.0/16
//!   │       eth0     │        │       eth0     │         │       eth0     │
//!   └────────┬───────┘        └────────┬───────┘         └────────┬───────┘
//!   ┌────────┴─────────────────────────┴──────────────────────────┴───────┐
//!   │      port0 ─────────────────── port1 ──────────────────── port2     │      rate and link of a host are set here
//!   │                           bridge, of the switch                     │      and, for what it sends, at its eth0
//!   └─────────────────────────────────────────────────────────────────────┘
//!                           namespace of the switch
//! ```
//!
//! Everything lives in dedicated namespaces, so this machine's interfaces, addresses and routes are untouched, and every
//! network can use the same addresses. This requires root and iproute2. Without them, hosts are loopback addresses that share
//! everything, and [`Network::is_isolated`] returns `false`.
//!
//! Dropping a network removes its namespaces, also during a panic. Leftovers of a killed process are removed when another
//! process creates its first network: names contain the creator's PID, and only namespaces of dead processes are removed.

mod iproute;
mod names;

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::thread;

use rustix::fd::AsFd;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use thiserror::Error;

use iproute::Tool;
use names::Name;

/// Maximum number of hosts in a network.
pub const HOSTS_MAX: usize = 250;

/// Error creating or changing a network.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum NetworkError {
    #[error("invalid network name {0:?}")]
    Name(String),
    #[error("too many hosts for one network: {0}; the maximum is {HOSTS_MAX}")]
    TooMany(usize),
    #[error("`{command}` failed: {message}")]
    Tool { command: String, message: String },
    #[error("failed to open the network namespace {name}")]
    Open { name: String, source: io::Error },
    #[error("cannot change a link, because the hosts of this network share the loopback interface: {reason}")]
    Shared { reason: String },
}

impl NetworkError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Name(_) => "use 1 to 32 lowercase letters, digits and dashes",
            Self::TooMany(_) => "use several networks",
            Self::Tool { .. } => "load the modules veth, bridge and sch_tbf, or build the kernel with them",
            Self::Open { .. } => "raise the limit on open files (ulimit -n), and do not modify /run/netns",
            Self::Shared { .. } => "run as root, with iproute2 installed and permission to create network namespaces",
        }
    }
}

/// A set of hosts that can reach each other.
#[derive(Debug)]
pub struct Network {
    switch: Switch,
    hosts: Vec<Host>,
}

/// The switch that connects the hosts.
#[derive(Debug)]
enum Switch {
    Isolated(Namespace),
    /// Network namespaces are unavailable, so all hosts share the loopback interface. The string gives the reason.
    Shared(String),
}

/// A host in a [`Network`].
#[derive(Debug)]
pub struct Host {
    address: Ipv4Addr,
    namespace: Option<Namespace>,
}

/// A named network namespace. Dropping it removes the name.
#[derive(Debug)]
struct Namespace {
    name: Name,
    file: File,
}

impl Network {
    /// Creates a network of `hosts` connected hosts without rate limits. The name appears in `ip netns list`.
    ///
    /// # Errors
    /// [`NetworkError`] if the name or the number of hosts is invalid, or if `ip` fails part-way, in which case everything is
    /// removed again. Unavailable namespaces are not an error: see [`Network::is_isolated`].
    pub fn new(name: &str, hosts: usize) -> Result<Self, NetworkError> {
        let name = Name::new(name)?;
        if hosts > HOSTS_MAX {
            return Err(NetworkError::TooMany(hosts));
        }
        names::sweep();
        match Namespace::new(name.of_switch()) {
            Ok(switch) => Self::isolated(&name, switch, hosts),
            Err(refused) => Ok(Self::shared(refused.to_string(), hosts)),
        }
    }

    /// Whether each host has interfaces, routes and ports of its own, and rates and links can be set.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.why_shared().is_none()
    }

    /// Returns the reason why hosts are not isolated, if they are not.
    #[must_use]
    pub fn why_shared(&self) -> Option<&str> {
        match &self.switch {
            Switch::Isolated(_) => None,
            Switch::Shared(reason) => Some(reason),
        }
    }

    /// Returns all hosts.
    #[must_use]
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns the host with this zero-based index.
    ///
    /// # Panics
    /// If the index is out of range.
    #[must_use]
    pub fn host(&self, index: usize) -> &Host {
        &self.hosts[index]
    }

    /// Limits the host's traffic in each direction to this many bits per second; `None` removes the limit. Frame headers count
    /// towards the rate. The queue holds 50 ms, and the excess is dropped.
    ///
    /// # Errors
    /// [`NetworkError::Shared`] if hosts are not isolated, [`NetworkError::Tool`] if the kernel rejects the rate, for example
    /// zero.
    ///
    /// # Panics
    /// If the index is out of range.
    pub fn set_rate(&self, host: usize, bits_per_second: Option<u64>) -> Result<(), NetworkError> {
        let (switch, namespace) = self.link(host)?;
        for (side, device) in [(namespace, "eth0".to_owned()), (switch, port(host))] {
            let tool = Tool::tc(&side.name);
            // Deleting a qdisc that does not exist fails, so ensure that one exists first.
            tool.run(&["qdisc", "replace", "dev", &device, "root", "pfifo"])?;
            match bits_per_second {
                None => tool.run(&["qdisc", "del", "dev", &device, "root"])?,
                Some(bits) => {
                    let (rate, burst) = (format!("{bits}bit"), burst_bytes(bits).to_string());
                    let limit = ["rate", &rate, "burst", &burst, "latency", "50ms"];
                    tool.run(&[&["qdisc", "replace", "dev", &device, "root", "tbf"], &limit[..]].concat())?;
                }
            }
        }
        Ok(())
    }

    /// Sets the host's link up or down.
    ///
    /// # Errors
    /// [`NetworkError::Shared`] if hosts are not isolated, [`NetworkError::Tool`] if the kernel refuses.
    ///
    /// # Panics
    /// If the index is out of range.
    pub fn set_link(&self, host: usize, is_up: bool) -> Result<(), NetworkError> {
        let (switch, _) = self.link(host)?;
        Tool::ip(&switch.name).run(&["link", "set", &port(host), if is_up { "up" } else { "down" }])
    }

    fn isolated(name: &Name, switch: Namespace, hosts: usize) -> Result<Self, NetworkError> {
        let at_switch = Tool::ip(&switch.name);
        at_switch.run(&["link", "add", "bridge", "type", "bridge"])?;
        at_switch.run(&["link", "set", "bridge", "up"])?;
        // From here on, dropping `network` cleans up if a later step fails.
        let mut network = Self { switch: Switch::Isolated(switch), hosts: Vec::new() };
        for index in 0..hosts {
            let address = address(Ipv4Addr::new(10, 77, 0, 0), index);
            let namespace = Namespace::new(name.of_host(index))?;
            let (port, in_host) = (port(index), Tool::ip(&namespace.name));
            let peer = ["type", "veth", "peer", "name", "eth0", "netns", namespace.name.as_str()];
            at_switch.run(&[&["link", "add", &port], &peer[..]].concat())?;
            at_switch.run(&["link", "set", &port, "master", "bridge", "up"])?;
            in_host.run(&["link", "set", "lo", "up"])?;
            in_host.run(&["addr", "add", &format!("{address}/16"), "dev", "eth0"])?;
            in_host.run(&["link", "set", "eth0", "up"])?;
            network.hosts.push(Host { address, namespace: Some(namespace) });
        }
        Ok(network)
    }

    fn shared(reason: String, hosts: usize) -> Self {
        let address = |index| address(Ipv4Addr::new(127, 0, 0, 0), index);
        let hosts = (0..hosts).map(|index| Host { address: address(index), namespace: None }).collect();
        Self { switch: Switch::Shared(reason), hosts }
    }

    /// Returns the namespaces at both ends of the host's veth pair.
    fn link(&self, host: usize) -> Result<(&Namespace, &Namespace), NetworkError> {
        match (&self.switch, &self.hosts[host].namespace) {
            (Switch::Isolated(switch), Some(namespace)) => Ok((switch, namespace)),
            (Switch::Shared(reason), _) => Err(NetworkError::Shared { reason: reason.clone() }),
            (Switch::Isolated(_), None) => unreachable!("hosts of an isolated network have namespaces"),
        }
    }
}

impl Host {
    /// Returns the host's address, which is a loopback address if hosts are not isolated.
    #[must_use]
    pub fn address(&self) -> IpAddr {
        self.address.into()
    }

    /// Runs `work` on a new thread in this host's network namespace, and returns its result.
    ///
    /// Sockets, threads and processes that `work` creates stay in the namespace for their lifetime, as does an async runtime
    /// built in it. Note that `/proc/self/net` does not show the namespace; use `/proc/thread-self/net`.
    ///
    /// # Panics
    /// If `work` panics, or the thread cannot be started or moved into the namespace.
    pub fn run_in<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let in_host = || {
            if let Some(namespace) = &self.namespace {
                move_into_link_name_space(namespace.file.as_fd(), Some(LinkNameSpaceType::Network))
                    .expect("the network namespace is open, and this process is root");
            }
            work()
        };
        thread::scope(|scope| scope.spawn(in_host).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Returns a command that runs `program` in this host's network namespace. There is no intermediate process, so signals and
    /// waits reach the program. All other namespaces are this machine's.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        match &self.namespace {
            None => Command::new(program),
            Some(namespace) => {
                // Use `nsenter` instead of `ip netns exec`, which remounts /sys and so hides the cgroups that nodes need.
                let mut command = Command::new("nsenter");
                command.arg(format!("--net={}", namespace.name.path().display())).args(["--", program]);
                command
            }
        }
    }
}

impl Namespace {
    fn new(name: Name) -> Result<Self, NetworkError> {
        Tool::netns().run(&["add", name.as_str()])?;
        match File::open(name.path()) {
            Ok(file) => Ok(Self { name, file }),
            Err(source) => {
                names::remove(name.as_str());
                Err(NetworkError::Open { name: name.to_string(), source })
            }
        }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        names::remove(self.name.as_str());
    }
}

fn port(host: usize) -> String {
    format!("port{host}")
}

/// Returns the address of a host; host 0 has the first address after `network`.
fn address(network: Ipv4Addr, host: usize) -> Ipv4Addr {
    let host = u32::try_from(host).expect("at most HOSTS_MAX hosts") + 1;
    Ipv4Addr::from(u32::from(network) + host)
}

/// Returns the rate limiter's burst size in bytes: 1 ms of traffic at this rate, but at least a few frames.
fn burst_bytes(bits_per_second: u64) -> u64 {
    (bits_per_second / 8 / 1000).max(8 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests the fallback to the loopback interface, which users other than root get because they cannot create network
    /// namespaces.
    #[test]
    fn loopback_fallback_works_and_is_reported() {
        let network = Network::shared("this is a test".into(), 3);
        assert!(!network.is_isolated());
        assert_eq!(network.why_shared(), Some("this is a test"));
        assert!(matches!(network.set_rate(0, Some(1)), Err(NetworkError::Shared { reason }) if reason == "this is a test"));
        assert!(matches!(network.set_link(0, false), Err(NetworkError::Shared { .. })));
        let addresses: Vec<_> = network.hosts().iter().map(|host| host.address().to_string()).collect();
        assert_eq!(addresses, ["127.0.0.1", "127.0.0.2", "127.0.0.3"]);
        let bind = || std::net::UdpSocket::bind((network.host(2).address(), 0)).unwrap().local_addr().unwrap();
        assert_eq!(network.host(2).run_in(bind).ip(), network.host(2).address());
        assert!(network.host(1).command("true").status().unwrap().success());
    }

    #[test]
    fn too_many_hosts_are_refused() {
        assert!(matches!(Network::new("many", HOSTS_MAX + 1), Err(NetworkError::TooMany(_))));
    }
}
