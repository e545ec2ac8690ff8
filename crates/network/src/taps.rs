//! Tap devices, each with its own addresses and sysctls. Forwarding is left to `nat` or to the administrator
//! (docs/guide/taps.md).
//!
//! A tap exists as long as a process holds its file descriptor. The kernel therefore tracks which addresses are in use: creating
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
use vm::Tap;
use vm::pool::Forecast;

use crate::error::NetworkError;
use crate::nat::tap_of;
use crate::range::{GuestRange, Subnet, TAP_PREFIX};

/// The sysctl for reverse-path filtering.
const FILTER: &str = "rp_filter";
/// Strict mode: drops a packet unless the route to its source uses the interface that it arrived on.
const STRICT: &str = "1";
/// Loose mode: accepts a packet if any route to its source exists. If `all` is set to this mode, it overrides an interface's
/// `STRICT`, since the kernel uses the higher of the two values.
const LOOSE: &str = "2";
/// Time allowed for udev to configure a new interface.
const UDEV_DELAY: Duration = Duration::from_millis(1500);

/// Time after the last use of a tap for which spare ones are kept.
const RETENTION: Duration = Duration::from_secs(10);

/// Creates tap devices for guests.
pub(crate) struct Taps {
    network: GuestRange,
    spares_max: usize,
    /// Whether the host may route guests' packets to its loopback.
    reaches_loopback: bool,
    next: AtomicU32,
    spares: Mutex<Spares>,
    taken: Condvar,
}

#[derive(Default)]
struct Spares {
    ready: Vec<(Tap, Subnet)>,
    /// `None` unless a thread keeps `ready` filled.
    demand: Option<Forecast>,
}

impl Taps {
    /// Creates one tap right away, so that configuration problems are reported at startup.
    pub(crate) fn open(network: GuestRange, spares_max: usize, reaches_loopback: bool) -> Result<Arc<Self>, NetworkError> {
        let taps = Self {
            network,
            spares_max,
            reaches_loopback,
            next: AtomicU32::new(0),
            spares: Mutex::default(),
            taken: Condvar::new(),
        };
        taps.make().map_err(NetworkError::Tap)?;
        Ok(Arc::new(taps))
    }

    /// Checks that the kernel's strict reverse path filter stays in effect on a new tap.
    pub(crate) fn check_path_filter(&self) -> Result<(), NetworkError> {
        let is_loose = |interface: &str| fs::read_to_string(setting(interface, FILTER)).is_ok_and(|set| set.trim() == LOOSE);
        if is_loose("all") {
            return Err(NetworkError::LoosePathFilter { setting: "net.ipv4.conf.all.rp_filter" });
        }

        // On many systems udev reconfigures each new interface shortly after it appears.
        let (_tap, subnet) = self.make().map_err(NetworkError::Tap)?;
        std::thread::sleep(UDEV_DELAY);
        if is_loose(&tap_of(subnet.guest)) {
            return Err(NetworkError::LoosePathFilter { setting: "net.ipv4.conf.ff*.rp_filter" });
        }
        Ok(())
    }

    /// Returns a spare tap, or a new one.
    pub(crate) fn take(self: &Arc<Self>) -> io::Result<(Tap, Subnet)> {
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
        let most = self.spares_max.min(self.network.subnet_count() as usize / 16);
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
    fn make(&self) -> io::Result<(Tap, Subnet)> {
        for _ in 0..self.network.subnet_count() {
            let subnet = self.network.subnet(self.next.fetch_add(1, Ordering::Relaxed));
            match self.make_at(subnet) {
                Err(error) if error.raw_os_error() == Some(Errno::BUSY.raw_os_error()) => {}
                made => return made.map(|tap| (tap, subnet)),
            }
        }
        Err(io::Error::new(
            io::ErrorKind::QuotaExceeded,
            format!("all {} subnets of {} are in use", self.network.subnet_count(), self.network),
        ))
    }

    fn make_at(&self, subnet: Subnet) -> io::Result<Tap> {
        let name = tap_of(subnet.guest);
        let tap = Tap::create(&name)?;
        // Apply the sysctls before the interface is up. With IPv6 disabled, the host has no link-local address on the tap and
        // ignores router advertisements.
        fs::write(setting(&name, FILTER), STRICT)?;
        if self.reaches_loopback {
            fs::write(setting(&name, "route_localnet"), "1")?;
        }
        match fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1") {
            // This kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            written => written?,
        }
        let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
        interface::set_address(&socket, &name, subnet.host.octets(), TAP_PREFIX)?;
        interface::set_up(&socket, &name)?;
        Ok(tap)
    }
}

fn setting(interface: &str, name: &str) -> String {
    format!("/proc/sys/net/ipv4/conf/{interface}/{name}")
}
