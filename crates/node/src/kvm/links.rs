//! The host side of the guest network: one tap device per connected machine, with its own address and sysctls. Forwarding is
//! left to [`Nat`] or to the administrator (docs/guide/networks.md).
//!
//! A tap exists as long as a worker holds its file descriptor. The kernel therefore tracks which addresses are in use: creating
//! a tap fails if its name, which is derived from the address, already exists.
//!
//! Creating a tap takes a host-wide lock, so a few are kept ready while networked machines are being forked.

use std::fs;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use agent::interface;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketType};
use types::MachineId;
use vm::Tap;
use vm::pool::Forecast;

use super::super::engine::{EngineError, ErrorKind, no_guest_network};
use super::super::guest::network::{GuestNetwork, Link, PREFIX};
use super::KvmEngine;
use super::errors::pool_error;
use crate::nat::{Nat, NatError, NatSettings, Rules};

/// The sysctl for reverse-path filtering.
const FILTER: &str = "rp_filter";
/// Strict mode: drops a packet unless the route to its source uses the interface that it arrived on.
const STRICT: &str = "1";
/// Loose mode: accepts a packet if any route to its source exists. If `all` is set to this mode, it overrides an interface's
/// `STRICT`, since the kernel uses the higher of the two values.
const LOOSE: &str = "2";
/// Time allowed for udev to configure a new interface.
const UDEV_DELAY: Duration = Duration::from_millis(1500);

/// Maximum number of spare taps, for two cores.
const SPARES_MAX: usize = 8;
/// Time after the last use of a tap for which spare ones are kept.
const RETENTION: Duration = Duration::from_secs(10);

/// The guest network of a node.
pub(super) struct Links {
    taps: Arc<Taps>,
    pub(super) nat: Option<Arc<Nat>>,
}

/// Creates tap devices for guests.
struct Taps {
    network: GuestNetwork,
    next: AtomicU32,
    spares: Mutex<Spares>,
    taken: Condvar,
}

#[derive(Default)]
struct Spares {
    ready: Vec<(Tap, Link)>,
    /// `None` unless a thread keeps `ready` filled.
    demand: Option<Forecast>,
}

impl Links {
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Host`] if guests could spoof addresses or taps cannot be created.
    pub(super) fn open(network: GuestNetwork, nat: Option<&NatSettings>) -> Result<Self, EngineError> {
        let taps = Arc::new(Taps { network, next: AtomicU32::new(0), spares: Mutex::default(), taken: Condvar::new() });
        // Create a tap right away, so that configuration problems are reported at startup.
        let (tap, link) = taps.make().map_err(|error| step_error("creating a tap device", &error))?;
        // The NAT table drops spoofed packets itself.
        if nat.is_none() {
            check_path_filter(link)?;
        }
        drop(tap);
        let nat = nat.map(|settings| Nat::start(network.range(), settings.clone())).transpose()?;
        Ok(Self { taps, nat })
    }
}

impl Taps {
    /// Returns a spare tap, or a new one.
    fn take(self: &Arc<Self>) -> io::Result<(Tap, Link)> {
        let mut spares = self.spares.lock();
        if spares.demand.is_none() {
            let taps = Arc::clone(self);
            let thread = std::thread::Builder::new().name("taps".to_owned()).spawn(move || taps.keep_spares());
            spares.demand = thread.ok().map(|_| Forecast::new(RETENTION));
        }
        spares.demand.iter_mut().for_each(|demand| demand.note(Instant::now(), 1));
        let spare = spares.ready.pop();
        drop(spares);
        self.taken.notify_one();
        // The last free subnet may just have gone to a spare tap.
        spare.map_or_else(|| self.make().or_else(|error| self.spares.lock().ready.pop().ok_or(error)), Ok)
    }

    /// Replaces the spare taps that are taken, until none has been for [`RETENTION`].
    fn keep_spares(&self) {
        let mut spares = self.spares.lock();
        // Other nodes on this host may share the range, so most of it stays free.
        let most = crate::cores::scale(SPARES_MAX).min(self.network.subnet_count() as usize / 16);
        let state = |demand: &Forecast| Some((demand.wanted(Instant::now(), 1), demand.expiry()?));
        while let Some((wanted @ 1.., expiry)) = spares.demand.as_ref().and_then(state) {
            let is_short = spares.ready.len() < most.min(wanted as usize);
            // A fork that finds no spare tap reports the error.
            match is_short.then(|| MutexGuard::unlocked(&mut spares, || self.make())) {
                Some(Ok(spare)) => spares.ready.push(spare),
                None | Some(Err(_)) => drop(self.taken.wait_until(&mut spares, expiry)),
            }
        }
        let unused = std::mem::take(&mut *spares);
        // Removing a tap takes milliseconds.
        drop(spares);
        drop(unused);
    }

    /// Creates a tap with unused addresses.
    fn make(&self) -> io::Result<(Tap, Link)> {
        for _ in 0..self.network.subnet_count() {
            let link = self.network.link(self.next.fetch_add(1, Ordering::Relaxed));
            match self.make_at(link) {
                Err(error) if error.raw_os_error() == Some(Errno::BUSY.raw_os_error()) => {}
                made => return made.map(|tap| (tap, link)),
            }
        }
        Err(io::Error::new(
            io::ErrorKind::QuotaExceeded,
            format!("all {} subnets of {} are in use", self.network.subnet_count(), self.network),
        ))
    }

    fn make_at(&self, link: Link) -> io::Result<Tap> {
        let name = name_of(link);
        let tap = Tap::create(&name)?;
        // Apply both sysctls before the interface is up. With IPv6 disabled, the host has no link-local address on the tap and
        // ignores router advertisements.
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

/// Checks that the kernel's strict reverse path filter stays in effect on a new tap.
fn check_path_filter(link: Link) -> Result<(), EngineError> {
    let is_loose = |interface: &str| fs::read_to_string(setting(interface, FILTER)).is_ok_and(|set| set.trim() == LOOSE);
    let refused = |setting: &str| EngineError {
        kind: ErrorKind::Host,
        message: format!("guests could spoof the addresses of other machines: {setting} is {LOOSE}"),
        remedy: format!("set {setting}=1, also in /etc/sysctl.d, or use --guest-nat (docs/guide/networks.md)"),
    };
    if is_loose("all") {
        return Err(refused("net.ipv4.conf.all.rp_filter"));
    }
    // On many systems udev reconfigures each new interface shortly after it appears.
    std::thread::sleep(UDEV_DELAY);
    if is_loose(&name_of(link)) { Err(refused("net.ipv4.conf.ff*.rp_filter")) } else { Ok(()) }
}

fn name_of(link: Link) -> String {
    crate::nat::tap_of(link.guest)
}

fn setting(interface: &str, name: &str) -> String {
    format!("/proc/sys/net/ipv4/conf/{interface}/{name}")
}

fn step_error(step: &str, error: &io::Error) -> EngineError {
    let (kind, remedy) = match error.kind() {
        io::ErrorKind::QuotaExceeded => {
            (ErrorKind::Exhausted, "kill other machines, or give the node a larger --guest-network")
        }
        io::ErrorKind::PermissionDenied => (ErrorKind::Host, "run the node as root, or with CAP_NET_ADMIN"),
        io::ErrorKind::NotFound => (ErrorKind::Host, "load the tun kernel module (modprobe tun)"),
        _ => (ErrorKind::Host, "check the kernel log for the cause"),
    };
    EngineError { kind, message: format!("guest network: {step} failed: {error}"), remedy: remedy.to_owned() }
}

impl From<NatError> for EngineError {
    fn from(error: NatError) -> Self {
        Self { kind: ErrorKind::Host, message: format!("guest network: {error}"), remedy: error.remedy().to_owned() }
    }
}

impl KvmEngine {
    pub(super) fn links(&self) -> Result<&Links, EngineError> {
        self.links.as_ref().ok_or_else(no_guest_network)
    }

    /// Creates the tap and NAT rules for a machine that is about to be connected.
    pub(super) fn make_link(&self, rules: &Rules) -> Result<(Tap, Link), EngineError> {
        let links = self.links()?;
        let (tap, link) = links.taps.take().map_err(|error| step_error("creating a tap device", &error))?;
        if let Some(nat) = &links.nat {
            nat.add(link.guest, rules)?;
        }
        Ok((tap, link))
    }

    pub(super) fn plug_in(&self, machine: MachineId, rules: &Rules) -> Result<Link, EngineError> {
        let jailed = self.running(machine)?.jailed;
        let (tap, link) = self.make_link(rules)?;
        jailed.plug(&tap).map_err(pool_error)?;
        Ok(link)
    }
}
