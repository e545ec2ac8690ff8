//! Gives guests internet access and isolates them from one another, the host and private networks, using a per-node nftables
//! table. The table is modified only for guests that have allow or deny lists.
//!
//! | file | contents |
//! |---|---|
//! | `table` | the content of the table |
//! | `guard` | a second table that cuts guests off while the first is missing |
//! | `forwarding` | `net.ipv4.ip_forward`, and a table that keeps the host from becoming a router |
//! | `firewall` | finds other firewalls that drop guests' traffic |
//! | `netlink` | changes tables without `nft` |
//! | `nft` | runs `nft` |

pub mod firewall;
mod forwarding;
mod guard;
mod netlink;
mod nft;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use ipnet::Ipv4Net;
use netlink::{Batch, Netlink};
use parking_lot::Mutex;
pub(crate) use table::Ports;
use table::Table;
use thiserror::Error;

use crate::policy::PolicySettings;
use crate::rules::Lists;

const INTERFACES: &str = "/proc/sys/net/ipv4/conf";
/// Maximum number of guests whose chains are removed in one batch, which must fit into the socket's buffer.
const REMOVALS_MAX: usize = 256;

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
            Self::NoProgram(_) => "install nftables, or use --guest-router instead",
            Self::RangeInUse(_) => "give each node of a host its own --guest-network",
            Self::Refused(_) | Self::Io { .. } => "run the node as root, on a kernel with nf_tables and NAT support",
        }
    }
}

/// Manages a node's nftables tables.
pub(crate) struct Nat {
    table: Table,
    /// The nft commands that recreate the table `farfork_no_router` (see [`forwarding`]).
    no_router: Mutex<String>,
    /// Serializes table updates from DNS responses.
    pub(crate) learning: tokio::sync::Mutex<()>,
    /// Held during every change to the main table. `None` once the node has stopped.
    guard: Mutex<Option<Guard>>,
    /// In-memory copy of the per-guest rules in the nftables table, keyed by guest address.
    listed: Mutex<BTreeMap<Ipv4Addr, Arc<Lists>>>,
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
    fn load(&mut self, table: &Table, listed: &BTreeMap<Ipv4Addr, Arc<Lists>>, more: &str) -> Result<(), NatError> {
        self.is_dormant = true;
        nft::apply(&(table.whole() + more))?;
        listed.iter().try_for_each(|(guest, listed)| self.commit(&table.chains(*guest, listed)))?;
        self.commit(&table.activation())?;
        self.is_dormant = false;
        Ok(())
    }
}

/// Returns the name of a guest's tap device on the host.
pub(crate) fn tap_of(guest: Ipv4Addr) -> String {
    format!("ff{:08x}", u32::from(guest))
}

/// Returns whether the guest at this address still has its tap.
pub(crate) fn has_tap(guest: Ipv4Addr) -> bool {
    Path::new(INTERFACES).join(tap_of(guest)).exists()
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
    /// Creates the tables and switches forwarding on.
    pub(crate) fn start(guests: Ipv4Net, settings: PolicySettings, ports: Ports) -> Result<Self, NatError> {
        let table = Table { guests, settings, ports, stamp: random_stamp()? };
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
        firewall::warn(guests);
        Ok(Self {
            table,
            no_router: Mutex::new(no_router),
            learning: Default::default(),
            guard: Mutex::new(Some(guard)),
            listed: Mutex::default(),
        })
    }

    /// Applies these lists to the guest at this address, including its open connections.
    pub(crate) fn set(&self, guest: Ipv4Addr, lists: &Arc<Lists>) -> Result<(), NatError> {
        if lists.rules.denied.is_empty() && lists.rules.allowed.is_empty() && !self.listed.lock().contains_key(&guest) {
            return Ok(());
        }
        self.write(self.guard.lock().as_mut(), guest, Arc::clone(lists))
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

    /// Writes a guest's nftables chains, first restoring the table if it is missing. The caller must hold the lock on
    /// `self.guard`, and pass the locked value as `guard`.
    fn write(&self, guard: Option<&mut Guard>, guest: Ipv4Addr, listed: Arc<Lists>) -> Result<(), NatError> {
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
    pub(crate) fn check(&self) -> Result<(), NatError> {
        let mut guard = self.guard.lock();
        let Some(guard) = guard.as_mut() else { return Ok(()) };
        let mut listed = self.listed.lock().clone();
        let gone: Vec<Ipv4Addr> = listed.extract_if(.., |guest, _| !has_tap(*guest)).map(|(guest, _)| guest).collect();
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
    fn restore_if_missing(&self, guard: &mut Guard, listed: &BTreeMap<Ipv4Addr, Arc<Lists>>) -> Result<bool, NatError> {
        if !guard.is_dormant && self.table.is_loaded() {
            return Ok(false);
        }
        tracing::warn!("the firewall rules for guests were removed; restoring them");
        let no_router = self.no_router.lock().clone();
        guard.load(&self.table, listed, &no_router).map(|()| true)
    }
}

fn remove(table: &Table) {
    if let Err(error) = nft::apply(&table.removal()).and_then(|()| forwarding::restore()) {
        tracing::warn!(%error, "removing the firewall rules for guests failed");
    }
}

/// Generates the random stamp that marks filtered packets in their priority field. Its high bit is set, to distinguish it from
/// priorities that the kernel derives from packet headers.
fn random_stamp() -> Result<u32, NatError> {
    let mut bytes = [0; 4];
    let filled = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    filled.map_err(|error| failed("getrandom")(error.into()))?;
    Ok(u32::from_ne_bytes(bytes) | 0x8000_0000)
}

pub(crate) fn failed(step: &'static str) -> impl FnOnce(io::Error) -> NatError {
    move |source| NatError::Io { step, source }
}
