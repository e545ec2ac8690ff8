//! Lets guests out, and keeps them from one another, from the host and from private networks: a table of nftables that is this
//! node's own. A guest without a list of its own costs no change of it.
//!
//! | file | holds |
//! |---|---|
//! | `rules` | what one guest may reach |
//! | `table` | the text of the table, and `nft` |
//! | `names` | passes on what guests ask of name servers |

pub(crate) mod names;
mod rules;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use std::{fs, io};

pub use ipnet::Ipv4Net;
pub use rules::{Rules, RulesError};
use table::{Table, nft};
use thiserror::Error;

const INTERFACES: &str = "/proc/sys/net/ipv4/conf";
const FORWARDS: &str = "/proc/sys/net/ipv4/ip_forward";
/// How often it is checked that the table is there: reloading a host's firewall removes all tables.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The most addresses that one guest is allowed by their names.
const LEARNED_MAX: usize = 1024;

/// What the administrator says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NatSettings {
    /// Private ranges that guests may reach all the same.
    pub opened: Vec<Ipv4Net>,
    /// Further ranges that they may not reach.
    pub closed: Vec<Ipv4Net>,
    /// Name servers; none: the host's.
    pub name_servers: Vec<SocketAddr>,
}

/// Why guests cannot be let out.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum NatError {
    #[error("nft cannot be run: {0}")]
    NoProgram(io::Error),
    #[error("nft refuses the rules: {0}")]
    Refused(String),
    #[error("{step} failed: {source}")]
    Io { step: &'static str, source: io::Error },
}

impl NatError {
    /// What to do about it, in one line.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NoProgram(_) => "install nftables, or leave --guest-nat out",
            Self::Refused(_) | Self::Io { .. } => "run the node as root, on a kernel with nf_tables and its NAT",
        }
    }
}

/// See the module.
pub struct Nat {
    table: Table,
    /// The table that this node has made because it has switched forwarding on, if it has.
    no_router: String,
    /// Names are learned one at a time, so that guests cannot crowd out forks, or use up threads.
    learning: tokio::sync::Mutex<()>,
    /// Held while the table is changed; says whether the node has stopped.
    changing: Mutex<bool>,
    /// Guests that have a chain, as the table has them.
    listed: Mutex<BTreeMap<Ipv4Addr, Listed>>,
}

#[derive(Clone)]
struct Listed {
    rules: Arc<Rules>,
    /// Addresses of names that are allowed.
    learned: BTreeSet<Ipv4Addr>,
}

/// The name of the host's interface that leads to a guest.
pub(crate) fn tap_of(guest: Ipv4Addr) -> String {
    format!("ff{:08x}", u32::from(guest))
}

impl Nat {
    /// Makes the table, and has the host forward. Must be called within a Tokio runtime.
    pub(crate) fn start(guests: Ipv4Net, settings: NatSettings) -> Result<Arc<Self>, NatError> {
        let failed = |step| move |source| NatError::Io { step, source };
        let (server, ports) = names::Server::bind().map_err(failed("listening for guests that look up names"))?;
        let table = Table { guests, settings, ports };
        nft(&table.whole())?;
        let mut no_router = String::new();
        if fs::read_to_string(FORWARDS).map_err(failed("reading net.ipv4.ip_forward"))?.trim() == "0" {
            let interfaces = fs::read_dir(INTERFACES).map_err(failed("listing interfaces"))?;
            no_router = table::no_router(interfaces.flatten().filter_map(|entry| entry.file_name().into_string().ok()));
            nft(&no_router)?;
            fs::write(FORWARDS, "1").map_err(failed("setting net.ipv4.ip_forward"))?;
        }
        let nat = Arc::new(Self {
            table,
            no_router,
            learning: Default::default(),
            changing: Mutex::new(false),
            listed: Mutex::default(),
        });
        server.serve(&nat);
        let weak = Arc::downgrade(&nat);
        std::thread::Builder::new().name("nat".to_owned()).spawn(move || tend(&weak)).map_err(failed("starting a thread"))?;
        Ok(nat)
    }

    /// From now on these rules hold for the guest at this address, also for its connections that stand.
    pub(crate) fn set(&self, guest: Ipv4Addr, rules: &Rules) -> Result<(), NatError> {
        if rules.denied.is_empty() && !lock(&self.listed).contains_key(&guest) {
            return Ok(());
        }
        let _changing = lock(&self.changing);
        self.write(guest, Listed { rules: Arc::new(rules.clone()), learned: BTreeSet::new() })
    }

    /// Removes the table. No guest runs any more.
    pub(crate) fn stop(&self) {
        let mut has_stopped = lock(&self.changing);
        *has_stopped = true;
        nft(&self.table.removal()).unwrap_or_else(|error| tracing::warn!(%error, "the rules for guests stay"));
    }

    fn rules_of(&self, guest: Ipv4Addr) -> Option<Arc<Rules>> {
        lock(&self.listed).get(&guest).map(|listed| Arc::clone(&listed.rules))
    }

    /// Allows a guest the addresses of a name, if its rules allow the name.
    fn learn(&self, guest: Ipv4Addr, name: &str, addresses: &[Ipv4Addr]) -> Result<(), NatError> {
        let _changing = lock(&self.changing);
        let listed = lock(&self.listed).get(&guest).filter(|listed| listed.rules.allows_name(name)).cloned();
        let is_news = |listed: &Listed| addresses.iter().any(|address| !listed.learned.contains(address));
        let Some(mut listed) = listed.filter(is_news) else { return Ok(()) };
        if listed.learned.len() >= LEARNED_MAX {
            listed.learned.clear();
        }
        listed.learned.extend(addresses);
        self.write(guest, listed)
    }

    fn write(&self, guest: Ipv4Addr, listed: Listed) -> Result<(), NatError> {
        nft(&self.table.chain(guest, &listed))?;
        lock(&self.listed).insert(guest, listed);
        Ok(())
    }

    /// Removes the chains of guests that are gone, and makes the table again if somebody has removed it.
    fn look(&self) -> Result<(), NatError> {
        let has_stopped = lock(&self.changing);
        if *has_stopped {
            return Ok(());
        }
        let mut listed = lock(&self.listed).clone();
        let is_gone = |guest: &Ipv4Addr, _: &mut Listed| !Path::new(INTERFACES).join(tap_of(*guest)).exists();
        let removals: String = listed.extract_if(.., is_gone).map(|(guest, _)| self.table.without(guest)).collect();
        if !self.table.is_there() {
            tracing::warn!("somebody has removed the rules for guests: they are made again");
            let chains: String = listed.iter().map(|(guest, listed)| self.table.chain(*guest, listed)).collect();
            nft(&(self.table.whole() + &chains + &self.no_router))?;
        } else if !removals.is_empty() {
            nft(&removals)?;
        }
        *lock(&self.listed) = listed;
        Ok(())
    }
}

fn tend(nat: &Weak<Nat>) {
    loop {
        std::thread::sleep(LOOK_EVERY);
        let Some(nat) = nat.upgrade() else { return };
        nat.look().unwrap_or_else(|error| tracing::error!(%error, remedy = error.remedy(), "the rules for guests"));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
