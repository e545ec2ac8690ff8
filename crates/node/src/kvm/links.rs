//! The host's side of the guest network: a tap for each machine that is connected, with an address and settings of its own, and
//! nothing else. What is forwarded from there is up to [`Nat`], or to the administrator (docs/guide/networks.md).
//!
//! A tap exists as long as the worker that has its descriptor. So the kernel itself keeps track of the addresses that are
//! taken: a tap whose name is in use cannot be made a second time.

use std::fs;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use agent::interface;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketType};
use types::MachineId;
use vm::Tap;

use super::super::engine::{EngineError, ErrorKind, no_guest_network};
use super::super::guest::network::{GuestNetwork, Link, PREFIX};
use super::KvmEngine;
use super::errors::of_pool;
use crate::nat::{Nat, NatError, NatSettings, Rules};

/// The sysctl for reverse-path filtering: whether packets are dropped by the route back to their source.
const FILTER: &str = "rp_filter";
/// Drops a packet unless its source is reached over the interface that it came from.
const STRICT: &str = "1";
/// Accepts a packet if its source is reached at all. This overrides `STRICT`, since the greater of two settings holds.
const LOOSE: &str = "2";
/// How long udev may take to set up a new interface.
const UDEV_PATIENCE: Duration = Duration::from_millis(1500);

/// Makes the taps of guests.
pub(super) struct Links {
    network: GuestNetwork,
    next: AtomicU32,
    pub(super) nat: Option<Arc<Nat>>,
}

impl Links {
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Host`] if guests could use addresses of others, or there are no taps here.
    pub(super) fn open(network: GuestNetwork, nat: Option<&NatSettings>) -> Result<Self, EngineError> {
        let is_loose = |interface: &str| fs::read_to_string(setting(interface, FILTER)).is_ok_and(|set| set.trim() == LOOSE);
        let refused = |setting: &str| EngineError {
            kind: ErrorKind::Host,
            message: format!("guests could use addresses of other machines: {setting} is {LOOSE}"),
            remedy: format!("set {setting}=1, in /etc/sysctl.d too (docs/guide/networks.md)"),
        };
        if is_loose("all") {
            return Err(refused("net.ipv4.conf.all.rp_filter"));
        }
        let links = Self { network, next: AtomicU32::new(0), nat: None };
        // Makes a first one right away, so that an administrator hears at the start of what is missing.
        let (tap, link) = links.make().map_err(|error| of_step("making a tap", &error))?;
        // Many systems have udev set up each new interface, a moment after it has come.
        std::thread::sleep(UDEV_PATIENCE);
        if is_loose(&name_of(link)) {
            return Err(refused("net.ipv4.conf.ff*.rp_filter"));
        }
        drop(tap);
        let nat = nat.map(|settings| Nat::start(network.range(), settings.clone())).transpose()?;
        Ok(Self { nat, ..links })
    }

    /// Makes a tap with addresses that no machine has.
    fn make(&self) -> io::Result<(Tap, Link)> {
        for _ in 0..self.network.places() {
            let link = self.network.link(self.next.fetch_add(1, Ordering::Relaxed));
            match self.make_at(link) {
                Err(error) if error.raw_os_error() == Some(Errno::BUSY.raw_os_error()) => {}
                made => return made.map(|tap| (tap, link)),
            }
        }
        Err(io::Error::new(
            io::ErrorKind::QuotaExceeded,
            format!("all {} places of {} are taken", self.network.places(), self.network),
        ))
    }

    fn make_at(&self, link: Link) -> io::Result<Tap> {
        let name = name_of(link);
        let tap = Tap::create(&name)?;
        // Set before it is up. Without IPv6 the host has no link-local address here, and ignores router advertisements.
        fs::write(setting(&name, FILTER), STRICT)?;
        match fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1") {
            // This kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            written => written?,
        }
        let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
        interface::set_address(&socket, &name, link.host.octets(), PREFIX)?;
        interface::set_up(&socket, &name)?;
        Ok(tap)
    }
}

fn name_of(link: Link) -> String {
    crate::nat::tap_of(link.guest)
}

fn setting(interface: &str, name: &str) -> String {
    format!("/proc/sys/net/ipv4/conf/{interface}/{name}")
}

fn of_step(step: &str, error: &io::Error) -> EngineError {
    let (kind, remedy) = match error.kind() {
        io::ErrorKind::QuotaExceeded => (ErrorKind::Exhausted, "end other machines, or give the node a larger --guest-network"),
        io::ErrorKind::PermissionDenied => (ErrorKind::Host, "run the node as root, or with CAP_NET_ADMIN"),
        io::ErrorKind::NotFound => (ErrorKind::Host, "load the module tun (modprobe tun)"),
        _ => (ErrorKind::Host, "look for its cause in the kernel log"),
    };
    EngineError { kind, message: format!("the network of guests: {step} failed: {error}"), remedy: remedy.to_owned() }
}

impl From<NatError> for EngineError {
    fn from(error: NatError) -> Self {
        Self { kind: ErrorKind::Host, message: format!("the network of guests: {error}"), remedy: error.remedy().to_owned() }
    }
}

impl KvmEngine {
    pub(super) fn links(&self) -> Result<&Links, EngineError> {
        self.links.as_ref().ok_or_else(no_guest_network)
    }

    /// A tap for a machine that is about to be plugged in.
    pub(super) fn make_link(&self, rules: &Rules) -> Result<(Tap, Link), EngineError> {
        let links = self.links()?;
        let (tap, link) = links.make().map_err(|error| of_step("making a tap", &error))?;
        if let Some(nat) = &links.nat {
            nat.set(link.guest, rules)?;
        }
        Ok((tap, link))
    }

    pub(super) fn plug_in(&self, machine: MachineId, rules: &Rules) -> Result<Link, EngineError> {
        let jailed = self.running(machine)?.jailed;
        let (tap, link) = self.make_link(rules)?;
        jailed.plug(&tap).map_err(of_pool)?;
        Ok(link)
    }
}
