//! Gives guests internet access and isolates them from one another, the host and private networks, using a per-node nftables
//! table. The table is modified only for guests that have allow or deny lists.
//!
//! | file | contents |
//! |---|---|
//! | `rules` | per-guest allow and deny lists |
//! | `table` | the content of the table |
//! | `guard` | a second table that cuts guests off while the first is missing |
//! | `forwarding` | `net.ipv4.ip_forward`, and a table that keeps the host from becoming a router |
//! | `firewall` | finds other firewalls that drop guests' traffic |
//! | `names` | the DNS forwarder |
//! | `resolved` | the names that guests have resolved |
//! | `interception` | leads requests that get secrets to the node's proxy |
//! | `netlink` | changes tables without `nft` |
//! | `nft` | runs `nft` |

pub mod firewall;
mod forwarding;
mod guard;
mod interception;
pub(crate) mod names;
mod netlink;
mod nft;
mod resolved;
mod rules;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

pub use interception::{Interception, Secrets};
pub use ipnet::Ipv4Net;
use netlink::{Batch, Netlink};
use parking_lot::Mutex;
use resolved::Resolved;
pub use rules::{Rules, RulesError, check_header, host_pattern, matches_host};
use table::Table;
use thiserror::Error;

const INTERFACES: &str = "/proc/sys/net/ipv4/conf";
/// Interval between checks that the node's table is loaded. Reloading the host's firewall removes the table, which cuts guests
/// off until it is restored.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of IP addresses per guest that are allowed because an allowed DNS name resolved to them.
const LEARNED_MAX: usize = 1024;
/// Maximum number of guests whose chains are removed in one batch, which must fit into the socket's buffer.
const REMOVALS_MAX: usize = 256;

/// The administrator's NAT settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NatSettings {
    /// Private ranges that guests may reach.
    pub opened: Vec<Ipv4Net>,
    /// Additional ranges that guests may not reach.
    pub closed: Vec<Ipv4Net>,
    /// Upstream DNS servers. If empty, the host's are used.
    pub name_servers: Vec<SocketAddr>,
}

/// An error setting up NAT for guests.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum NatError {
    #[error("cannot run nft: {0}")]
    NoProgram(io::Error),
    #[error("nft rejected the rules: {0}")]
    Refused(String),
    #[error("another node on this host already uses {0}")]
    RangeInUse(Ipv4Net),
    #[error("{step} failed: {source}")]
    Io { step: &'static str, source: io::Error },
}

impl NatError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NoProgram(_) => "install nftables, or omit --guest-nat",
            Self::RangeInUse(_) => "give each node of a host its own --guest-network",
            Self::Refused(_) | Self::Io { .. } => "run the node as root, on a kernel with nf_tables and NAT support",
        }
    }
}

/// Manages a node's nftables tables and DNS forwarder.
pub struct Nat {
    table: Table,
    /// The nft commands that recreate the table `farfork_no_router` (see [`forwarding`]).
    no_router: Mutex<String>,
    /// Serializes table updates from DNS responses, so that guests cannot starve forks or exhaust threads.
    learning: tokio::sync::Mutex<()>,
    /// Held during every change to the main table. `None` once the node has stopped.
    guard: Mutex<Option<Guard>>,
    /// In-memory copy of the per-guest rules in the nftables table, keyed by guest address.
    listed: Mutex<BTreeMap<Ipv4Addr, Listed>>,
    resolved: Resolved,
    /// The listener for guests' HTTP requests to their node, until it is taken.
    http: Mutex<Option<TcpListener>>,
    /// The listener for intercepted connections, until it is taken.
    proxy: Mutex<Option<TcpListener>>,
    secrets: OnceLock<Box<dyn Secrets>>,
    intercepted: Mutex<BTreeMap<Ipv4Addr, Arc<Interception>>>,
}

/// The socket that owns the guard table, which is removed on drop. It also changes the main table.
struct Guard {
    netlink: Netlink,
    /// Whether the main table has been created and not yet activated.
    is_dormant: bool,
}

impl Guard {
    fn commit(&self, batch: &Batch) -> Result<(), NatError> {
        self.netlink.commit(batch).map_err(failed("changing the firewall rules"))
    }

    /// Creates the main table with all guests' chains, and runs the nft commands `more`. The guard cuts guests off until the table
    /// is complete, so that none is briefly left without its allow and deny lists.
    fn load(&mut self, table: &Table, listed: &BTreeMap<Ipv4Addr, Listed>, more: &str) -> Result<(), NatError> {
        self.is_dormant = true;
        nft::apply(&(table.whole() + more))?;
        listed.iter().try_for_each(|(guest, listed)| self.commit(&table.chains(*guest, listed)))?;
        self.commit(&table.activation())?;
        self.is_dormant = false;
        Ok(())
    }
}

#[derive(Clone)]
struct Listed {
    rules: Arc<Rules>,
    /// IP addresses that the guest may reach because an allowed DNS name resolved to them.
    learned: BTreeSet<Ipv4Addr>,
}

/// Returns the name of a guest's tap device on the host.
pub(crate) fn tap_of(guest: Ipv4Addr) -> String {
    format!("ff{:08x}", u32::from(guest))
}

/// Returns the first address of each guest network that has a table on this host.
///
/// # Errors
/// Fails if this process cannot run `nft`, or may not manage the firewall.
pub fn networks_in_use() -> Result<Vec<Ipv4Addr>, NatError> {
    let address = |table: &String| u32::from_str_radix(table.strip_prefix("farfork_")?, 16).ok();
    Ok(nft::tables()?.iter().filter_map(address).map(Ipv4Addr::from).collect())
}

/// Removes the tables that killed nodes have left for parts of `range`, and restores forwarding if they were the last.
///
/// # Errors
/// Fails if this process cannot run `nft`, or may not manage the firewall.
pub fn remove_abandoned(range: Ipv4Net) -> Result<(), NatError> {
    let tables = nft::tables()?;
    for network in networks_in_use()?.into_iter().filter(|network| range.contains(network)) {
        let name = format!("farfork_{:08x}", u32::from(network));
        // A guard table exists only as long as its node.
        if !tables.iter().any(|table| table.starts_with(&format!("{name}_guard_"))) {
            nft::apply(&format!("delete table ip {name}\n")).and_then(|()| forwarding::restore())?;
        }
    }
    Ok(())
}

impl Nat {
    /// Creates the tables and switches forwarding on. Must be called within a Tokio runtime.
    pub(crate) fn start(guests: Ipv4Net, settings: NatSettings) -> Result<Arc<Self>, NatError> {
        let (server, ports) = names::Server::bind().map_err(failed("listening for guests' DNS queries"))?;
        let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|http| Ok((http.local_addr()?.port(), http)));
        let (http_port, http) = listen().map_err(failed("listening for guests' claims"))?;
        let (proxy_port, proxy) = listen().map_err(failed("listening for guests' requests that get secrets"))?;
        let table = Table { guests, settings, ports, http_port, proxy_port, stamp: random_stamp() };
        let guards = format!("{}_guard_", table.name());
        if nft::tables()?.iter().any(|name| name.starts_with(&guards)) {
            return Err(NatError::RangeInUse(guests));
        }
        // Include the random stamp in the guard table's name, so that it cannot collide with a table restored from an earlier
        // run's saved ruleset.
        let creation = guard::creation(&format!("{guards}{:08x}", table.stamp), guests, table.stamp);
        let netlink = Netlink::open().and_then(|netlink| netlink.commit(&creation).map(|()| netlink));
        let mut guard = Guard { netlink: netlink.map_err(failed("creating the guard table"))?, is_dormant: false };
        guard.load(&table, &BTreeMap::new(), "")?;
        let no_router = forwarding::enable().inspect_err(|_| remove(&table))?;
        let nat = Arc::new(Self {
            table,
            no_router: Mutex::new(no_router),
            learning: Default::default(),
            guard: Mutex::new(Some(guard)),
            listed: Mutex::default(),
            resolved: Resolved::default(),
            http: Mutex::new(Some(http)),
            proxy: Mutex::new(Some(proxy)),
            secrets: OnceLock::new(),
            intercepted: Mutex::default(),
        });
        server.serve(&nat);
        firewall::warn(guests);
        let weak = Arc::downgrade(&nat);
        std::thread::Builder::new().name("nat".to_owned()).spawn(move || watch(&weak)).map_err(failed("starting a thread"))?;
        Ok(nat)
    }

    /// Returns the listener that gets guests' connections to port 80 of their name server, on the first call.
    pub fn take_http_listener(&self) -> Option<TcpListener> {
        self.http.lock().take()
    }

    /// Returns the last name that a guest has resolved to an address.
    #[must_use]
    pub fn name_of(&self, guest: Ipv4Addr, address: Ipv4Addr) -> Option<String> {
        self.resolved.name_of(guest, address)
    }

    /// Sets up a new guest, whose address may have belonged to another.
    pub(crate) fn add(&self, guest: Ipv4Addr, rules: &Rules) -> Result<(), NatError> {
        self.resolved.remove(guest);
        self.set(guest, rules)
    }

    /// Applies these rules to the guest at this address, including its open connections.
    pub(crate) fn set(&self, guest: Ipv4Addr, rules: &Rules) -> Result<(), NatError> {
        match &rules.interception {
            Some(interception) => self.intercepted.lock().insert(guest, Arc::clone(interception)),
            None => self.intercepted.lock().remove(&guest),
        };
        if rules.denied.is_empty() && rules.allowed.is_empty() && !self.listed.lock().contains_key(&guest) {
            return Ok(());
        }
        self.write(self.guard.lock().as_mut(), guest, Listed { rules: Arc::new(rules.clone()), learned: BTreeSet::new() })
    }

    /// Removes the tables and restores the host's forwarding setting. All guests must have exited.
    pub(crate) fn stop(&self) {
        let mut guard = self.guard.lock();
        // Remove this node's guard table first. Otherwise `forwarding::restore` would mistake it for another node's table.
        if guard.take().is_none() {
            return;
        }
        // A firewall reload may just have removed `farfork_no_router`, which records that forwarding was off. Recreate it so
        // that forwarding can be disabled again.
        let no_router = self.no_router.lock().clone();
        if !no_router.is_empty() && !self.table.is_loaded() {
            nft::apply(&no_router).unwrap_or_else(|error| tracing::warn!(%error, "net.ipv4.ip_forward remains enabled"));
        }
        remove(&self.table);
    }

    fn rules_of(&self, guest: Ipv4Addr) -> Option<Arc<Rules>> {
        self.listed.lock().get(&guest).map(|listed| Arc::clone(&listed.rules))
    }

    /// Lets a guest reach the addresses of a DNS name, if its rules allow the name.
    fn learn(&self, guest: Ipv4Addr, name: &str, addresses: &[Ipv4Addr]) -> Result<(), NatError> {
        let mut guard = self.guard.lock();
        let listed = self.listed.lock().get(&guest).filter(|listed| listed.rules.allows_name(name)).cloned();
        let has_new_address = |listed: &Listed| addresses.iter().any(|address| !listed.learned.contains(address));
        let Some(mut listed) = listed.filter(has_new_address) else { return Ok(()) };
        if listed.learned.len() >= LEARNED_MAX {
            listed.learned.clear();
        }
        listed.learned.extend(addresses.iter().take(LEARNED_MAX));
        self.write(guard.as_mut(), guest, listed)
    }

    /// Writes a guest's nftables chains, first restoring the table if it is missing. The caller must hold the lock on
    /// `self.guard`, and pass the locked value as `guard`.
    fn write(&self, guard: Option<&mut Guard>, guest: Ipv4Addr, listed: Listed) -> Result<(), NatError> {
        let guard = guard.ok_or_else(|| failed("changing the firewall rules")(io::Error::other("the node is stopping")))?;
        if let Err(error) = guard.commit(&self.table.chains(guest, &listed)) {
            let mut all = self.listed.lock().clone();
            all.insert(guest, listed.clone());
            if !self.restore_if_missing(guard, &all)? {
                return Err(error);
            }
        }
        self.listed.lock().insert(guest, listed);
        Ok(())
    }

    /// Removes the chains of guests that are gone, and restores the table if something has removed it.
    fn check(&self) -> Result<(), NatError> {
        let mut guard = self.guard.lock();
        let Some(guard) = guard.as_mut() else { return Ok(()) };
        let mut listed = self.listed.lock().clone();
        let is_gone = |guest: &Ipv4Addr| !Path::new(INTERFACES).join(tap_of(*guest)).exists();
        self.resolved.guests().into_iter().filter(is_gone).for_each(|guest| self.resolved.remove(guest));
        let intercepted: Vec<Ipv4Addr> = self.intercepted.lock().keys().copied().collect();
        for guest in intercepted.into_iter().filter(is_gone) {
            // Check again under the lock, since a new guest may just have got the address.
            self.intercepted.lock().extract_if(guest..=guest, |guest, _| is_gone(guest)).for_each(drop);
        }
        let gone: Vec<Ipv4Addr> = listed.extract_if(.., |guest, _| is_gone(guest)).map(|(guest, _)| guest).collect();
        let is_new = self.restore_if_missing(guard, &listed)?;
        for some in gone.chunks(REMOVALS_MAX) {
            if !is_new {
                guard.commit(&self.table.without(some))?;
            }
            self.listed.lock().retain(|guest, _| some.binary_search(guest).is_err());
        }
        // A firewall reload removes both the node's table and `farfork_no_router`. If only `farfork_no_router` is missing, an
        // administrator deleted it on purpose, so stop restoring it.
        let is_restored = !self.no_router.lock().is_empty();
        if is_restored && forwarding::is_released(&self.table.name()) {
            self.no_router.lock().clear();
        }
        Ok(())
    }

    /// Restores the table with these guests' chains, if something has removed it. Returns whether it has.
    fn restore_if_missing(&self, guard: &mut Guard, listed: &BTreeMap<Ipv4Addr, Listed>) -> Result<bool, NatError> {
        if !guard.is_dormant && self.table.is_loaded() {
            return Ok(false);
        }
        tracing::warn!("the firewall rules for guests were removed; restoring them");
        let no_router = self.no_router.lock().clone();
        guard.load(&self.table, listed, &no_router).map(|()| true)
    }
}

fn watch(nat: &Weak<Nat>) {
    loop {
        std::thread::sleep(CHECK_INTERVAL);
        let Some(nat) = nat.upgrade() else { return };
        if let Err(error) = nat.check() {
            tracing::error!(%error, remedy = error.remedy(), "updating the firewall rules for guests failed");
        }
    }
}

fn remove(table: &Table) {
    if let Err(error) = nft::apply(&table.removal()).and_then(|()| forwarding::restore()) {
        tracing::warn!(%error, "removing the firewall rules for guests failed");
    }
}

/// Generates the random stamp that marks filtered packets in their priority field. Its high bit is set, to distinguish it from
/// priorities that the kernel derives from packet headers.
fn random_stamp() -> u32 {
    u32::from_ne_bytes(crate::random::bytes()) | 0x8000_0000
}

fn failed(step: &'static str) -> impl FnOnce(io::Error) -> NatError {
    move |source| NatError::Io { step, source }
}
