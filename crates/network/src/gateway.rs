//! The state of the guests that have a way out: their rules, the names that they have resolved, and their connections to the node's
//! services. It is the same for taps and for the router.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use ipnet::Ipv4Net;
use parking_lot::Mutex;
use router::dns::{self, Query};
use router::protocol::Protocol;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use types::{Digest, Tenant};

use crate::host::is_own;
use crate::link::GuestId;
use crate::nat::{Nat, NatError};
use crate::policy::{BY_NAME, LOOPBACK_ALIAS, LOOPBACK_NAME, PROXIED, Policy, Route};
use crate::proxy::{HttpProxy, Target};
use crate::rules::{Interception, Lists, Rules, host_pattern, matches_host};
use crate::upstream::{self, Resolver};

/// Maximum number of concurrent DNS queries per guest. Further queries are dropped, and the guest retries.
const QUERIES_MAX: usize = 64;
/// Maximum number of real addresses whose names are kept for each guest. Later ones stay unnamed.
const NAMES_MAX: usize = 1024;
/// Number of placeholders that are tried for a name, before it takes the first from another name.
const PROBES_MAX: u32 = 16;
/// Maximum number of connections that wait for one of the node's services.
const BACKLOG_MAX: usize = 1024;
/// Maximum number of a host's addresses that are tried.
const ATTEMPTS_MAX: usize = 3;

/// The secrets of the cluster, as far as the gateway needs them.
pub trait Secrets: Send + Sync {
    /// Returns the certificate of a tenant's CA, and whether any of its secrets names a host.
    fn authority(&self, tenant: &Tenant) -> Option<(String, bool)>;

    /// Returns whether a tenant has a secret for a host.
    fn has_host(&self, tenant: &Tenant, host: &str) -> bool;
}

/// A byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// A guest's connection to one of the node's services.
pub struct GuestStream {
    /// The guest.
    pub guest: GuestId,
    /// The address that the guest has connected to.
    pub destination: SocketAddrV4,
    /// The connection.
    pub stream: Box<dyn Stream>,
}

/// Applies the policy to guests, and resolves their names.
pub struct Gateway {
    policy: Policy,
    resolver: Resolver,
    /// The nftables rules, if guests have taps. They mirror the lists in `guests`.
    pub(crate) nat: Option<Nat>,
    pub(crate) proxy: Option<HttpProxy>,
    guests: Mutex<HashMap<GuestId, Arc<Guest>>>,
    claims: OnceLock<mpsc::Sender<GuestStream>>,
    secrets: OnceLock<SecretProxy>,
}

struct SecretProxy {
    secrets: Box<dyn Secrets>,
    connections: mpsc::Sender<GuestStream>,
}

struct Guest {
    lists: Mutex<Arc<Lists>>,
    /// Held while the lists change, here and in nftables.
    changing: Mutex<()>,
    /// The last name that has led to each address.
    names: Mutex<HashMap<Ipv4Addr, String>>,
    queries: Arc<Semaphore>,
    has_sent: AtomicBool,
}

impl Gateway {
    pub(crate) fn new(policy: Policy, nat: Option<Nat>, proxy: Option<HttpProxy>) -> Arc<Self> {
        let resolver = Resolver::new(policy.settings.name_servers.clone());
        Arc::new(Self {
            policy,
            resolver,
            nat,
            proxy,
            guests: Mutex::default(),
            claims: OnceLock::new(),
            secrets: OnceLock::new(),
        })
    }

    /// Returns guests' connections to port 80 of their name server, on the first call.
    pub fn serve_claims(&self) -> Option<mpsc::Receiver<GuestStream>> {
        let (sender, receiver) = mpsc::channel(BACKLOG_MAX);
        self.claims.set(sender).ok().map(|()| receiver)
    }

    /// Starts leading guests' connections to the hosts that have secrets to the caller (decision 64). Returns them on the first
    /// call.
    pub fn intercept(&self, secrets: Box<dyn Secrets>) -> Option<mpsc::Receiver<GuestStream>> {
        let (connections, receiver) = mpsc::channel(BACKLOG_MAX);
        self.secrets.set(SecretProxy { secrets, connections }).ok().map(|()| receiver)
    }

    /// Adds the interception of a tenant's requests to a guest's rules, if the tenant has secrets or the rules have headers.
    #[must_use]
    pub fn with_interception(&self, mut rules: Rules, tenant: &Tenant) -> Rules {
        let authority = self.secrets.get().and_then(|proxy| proxy.secrets.authority(tenant));
        if let Some((certificate, _)) = authority.filter(|(_, has_hosts)| *has_hosts || !rules.headers.is_empty()) {
            let headers = std::mem::take(&mut rules.headers);
            rules.interception = Some(Arc::new(Interception { tenant: tenant.clone(), certificate, headers }));
        }
        rules
    }

    /// Returns the owner of a guest, if its requests are intercepted.
    #[must_use]
    pub fn interception_of(&self, guest: GuestId) -> Option<Arc<Interception>> {
        self.lists(guest)?.rules.interception.clone()
    }

    /// Returns the last name that a guest has resolved to an address.
    #[must_use]
    pub fn name_of(&self, guest: GuestId, address: Ipv4Addr) -> Option<String> {
        self.guest(guest)?.names.lock().get(&address).cloned()
    }

    /// Returns whether a guest of the router has tried to open any flow.
    #[must_use]
    pub fn has_sent(&self, guest: GuestId) -> bool {
        self.guest(guest).is_some_and(|guest| guest.has_sent.load(Ordering::Relaxed))
    }

    /// Checks that a guest may resolve a name.
    ///
    /// # Errors
    /// If its rules deny everything, and do not allow the name.
    pub fn check_name(&self, guest: GuestId, name: &str) -> io::Result<()> {
        if self.lists(guest).is_some_and(|lists| lists.rules.may_look_up(name)) { Ok(()) } else { Err(denied()) }
    }

    /// Connects to the first address of a host that accepts, among those that the guest could reach by itself.
    ///
    /// # Errors
    /// If the host has no such address, or none accepts.
    pub async fn connect(&self, guest: GuestId, host: &str, port: u16) -> io::Result<TcpStream> {
        self.check_name(guest, host)?;
        let lists = self.lists(guest).ok_or_else(denied)?;
        let addresses = match self.is_loopback_name(host) {
            true => vec![Ipv4Addr::LOCALHOST],
            false => self.resolver.look_up(host).await,
        };

        let name = self.name_for_proxy(&lists, host);
        if addresses.is_empty() {
            return match self.proxy.as_ref().zip(name) {
                Some((proxy, name)) => Ok(proxy.connect(&Target::Name(name, port)).await?),
                None => Err(io::Error::new(io::ErrorKind::NotFound, "the name has no IPv4 address")),
            };
        }

        let lists = lists.with_learned(host, &addresses).map_or(lists, Arc::new);
        let routes =
            addresses.iter().map(|address| self.policy.route_outside(&lists, SocketAddrV4::new(*address, port), is_own));
        let mut outcome = Err(denied());
        for route in routes.filter(|route| *route != Route::Denied).take(ATTEMPTS_MAX).collect::<Vec<_>>() {
            outcome = match (route, &self.proxy) {
                (Route::Internet(to), Some(proxy)) => {
                    let target = name.clone().map_or(Target::Address(to), |name| Target::Name(name, port));
                    proxy.connect(&target).await.map_err(io::Error::from)
                }
                (Route::Internet(to) | Route::Direct(to), _) => upstream::connect(to).await,
                _ => Err(denied()),
            };
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Sets up a new guest, whose ID may have belonged to another.
    pub(crate) fn add(&self, id: GuestId, rules: &Rules) -> Result<(), NatError> {
        let lists = Arc::new(Lists::new(rules));
        let guest = Arc::new(Guest {
            lists: Mutex::new(Arc::clone(&lists)),
            changing: Mutex::new(()),
            names: Mutex::default(),
            has_sent: AtomicBool::new(false),
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
        });

        // A query of the earlier guest must not change the new guest's chains.
        let earlier = self.guests.lock().insert(id, guest);
        let _changing = earlier.as_ref().map(|earlier| earlier.changing.lock());
        self.mirror(id, &lists)
    }

    /// Replaces a guest's rules, and forgets the addresses that its old ones have opened.
    pub(crate) fn set(&self, id: GuestId, rules: &Rules) -> Result<(), NatError> {
        self.guest(id).map_or(Ok(()), |guest| self.change(id, &guest, |_| Some(Lists::new(rules))))
    }

    /// Lets a guest reach the addresses of a name, if its rules allow the name.
    fn learn(&self, id: GuestId, guest: &Arc<Guest>, name: &str, addresses: &[Ipv4Addr]) -> Result<(), NatError> {
        let addresses: Vec<Ipv4Addr> = addresses.iter().map(|address| self.policy.unaliased(*address)).collect();
        self.change(id, guest, |lists| lists.with_learned(name, &addresses))
    }

    fn change(&self, id: GuestId, guest: &Arc<Guest>, change: impl FnOnce(&Lists) -> Option<Lists>) -> Result<(), NatError> {
        let _changing = guest.changing.lock();
        let old = Arc::clone(&guest.lists.lock());
        let is_current = self.guest(id).is_some_and(|current| Arc::ptr_eq(&current, guest));
        let Some(new) = change(&old).filter(|_| is_current).map(Arc::new) else { return Ok(()) };

        self.mirror(id, &new)?;
        *guest.lists.lock() = new;
        Ok(())
    }

    fn mirror(&self, id: GuestId, lists: &Arc<Lists>) -> Result<(), NatError> {
        match (id, &self.nat) {
            (GuestId::Tap(address), Some(nat)) => nat.set(address, lists),
            _ => Ok(()),
        }
    }

    pub(crate) fn remove(&self, id: GuestId) {
        self.guests.lock().remove(&id);
    }

    /// Removes the guests for which `is_gone` holds. It may be slow.
    pub(crate) fn remove_where(&self, is_gone: impl Fn(GuestId) -> bool) {
        let ids: Vec<GuestId> = self.guests.lock().keys().copied().collect();
        for id in ids.into_iter().filter(|id| is_gone(*id)) {
            // Check again under the lock, since a new guest may just have got the ID.
            let mut guests = self.guests.lock();
            if is_gone(id) {
                guests.remove(&id);
            }
        }
    }

    /// Decides a guest's flow.
    pub(crate) fn route(&self, guest: GuestId, protocol: Protocol, to: SocketAddrV4) -> Route {
        let Some(state) = self.guest(guest) else { return Route::Denied };
        state.has_sent.store(true, Ordering::Relaxed);

        let lists = Arc::clone(&state.lists.lock());
        if self.proxy.is_some() && BY_NAME.contains(to.ip()) && to.port() != dns::PORT {
            let is_allowed = protocol == Protocol::Tcp && matches!(self.target_of(guest, to), Some(Target::Name(..)));
            return if is_allowed { Route::Internet(to) } else { Route::Denied };
        }
        self.policy.route(&lists, protocol, to, is_own)
    }

    /// Returns the destination that the operator's proxy is asked for, for a flow to the internet. Only a placeholder leads to a
    /// name, since many names may share a real address.
    pub(crate) fn target_of(&self, guest: GuestId, to: SocketAddrV4) -> Option<Target> {
        if !BY_NAME.contains(to.ip()) {
            return Some(Target::Address(to));
        }
        let name = self.name_for_proxy(&*self.lists(guest)?, &self.name_of(guest, *to.ip())?)?;
        Some(Target::Name(name, to.port()))
    }

    /// Whether a name is left to the proxy, given the response of the host's DNS servers: if they do not know it, or if all its
    /// addresses are on the internet.
    fn goes_by_name(&self, lists: &Lists, name: &str, response: &[u8]) -> bool {
        if self.name_for_proxy(lists, name).is_none() {
            return false;
        }

        let addresses = upstream::addresses(response);
        let unrestricted = Lists::new(&Rules::default());
        let is_on_internet = |address: &Ipv4Addr| {
            matches!(self.policy.route_outside(&unrestricted, SocketAddrV4::new(*address, 0), is_own), Route::Internet(_))
        };
        upstream::is_failure(response) || !addresses.is_empty() && addresses.iter().all(is_on_internet)
    }

    /// Returns a name in the form for the proxy, if the operator and the guest's lists leave its addresses to the proxy.
    fn name_for_proxy(&self, lists: &Lists, name: &str) -> Option<String> {
        self.proxy.as_ref().filter(|proxy| proxy.is_by_name)?;
        let name = host_pattern(name).ok().filter(|name| !name.starts_with('*'))?;

        // The proxy would take a name such as `0x7f.1` for an address, and resolve a single label within its own domain.
        let (_, top_level) = name.rsplit_once('.')?;
        let is_public = top_level.starts_with(|first: char| first.is_ascii_alphabetic()) && top_level != "localhost";
        (is_public && lists.rules.allows_any_address_of(&name)).then_some(name)
    }

    /// Returns the queue of the service that a route leads to, if that is running.
    pub(crate) fn service(&self, route: Route) -> Option<&mpsc::Sender<GuestStream>> {
        match route {
            Route::Claims => self.claims.get(),
            Route::SecretProxy => Some(&self.secrets.get()?.connections),
            _ => None,
        }
    }

    /// Takes one of a guest's slots for DNS queries, if one is free.
    pub(crate) fn query_slot(&self, guest: GuestId) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.guest(guest)?.queries).try_acquire_owned().ok()
    }

    /// Resolves a guest's query. If its rules allow the name, the addresses are opened before this returns. Returns `None` if the
    /// message is not a valid query.
    pub(crate) async fn answer(self: &Arc<Self>, id: GuestId, message: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let query = Query::parse(message)?;
        let guest = self.guest(id)?;
        let lists = Arc::clone(&guest.lists.lock());

        let is_for_address = matches!(query.kind, dns::A | dns::AAAA | dns::HTTPS);
        if is_for_address && lists.rules.may_look_up(&query.name) && self.is_intercepted(&lists, &query.name) {
            return Some(guest.placeholder_response(&query, PROXIED));
        }

        let (found, mut response) = self.search(&lists, &query, is_tcp).await;
        if is_for_address && self.goes_by_name(&lists, &found.name, &response) {
            response = guest.placeholder_response(&found, BY_NAME);
        } else {
            let addresses = upstream::addresses(&response);
            guest.add_names(&found.name, &addresses);
            if let Some(name) = listed_name(&lists.rules, &query.name, &found.name) {
                self.open_addresses(id, guest, name.to_owned(), addresses).await?;
            }
        }

        if found == query {
            return Some(response);
        }
        Some(query.alias_response(&found, &response, is_tcp).unwrap_or_else(|| query.empty_response(dns::SERVFAIL)))
    }

    /// Resolves a name with the host's search list, and returns the query that has found it, with its response. Guests have no
    /// search list of their own, so it is always that of the node on which they run.
    async fn search(&self, lists: &Lists, query: &Query, is_tcp: bool) -> (Query, Vec<u8>) {
        if !is_single_label(&query.name) {
            let response = self.resolve_as_given(lists, query, is_tcp).await;
            let is_unknown = upstream::code_of(&response) == dns::NXDOMAIN && self.name_for_proxy(lists, &query.name).is_none();
            let found =
                if is_unknown && query.kind != dns::PTR { self.search_domains(lists, query, is_tcp).await } else { None };
            return found.unwrap_or_else(|| (query.clone(), response));
        }

        match self.search_domains(lists, query, is_tcp).await {
            Some(found) => found,
            None => (query.clone(), self.resolve_as_given(lists, query, is_tcp).await),
        }
    }

    /// Tries a name in the host's search domains. The first in which it has records wins, or else the first in which it exists.
    async fn search_domains(&self, lists: &Lists, query: &Query, is_tcp: bool) -> Option<(Query, Vec<u8>)> {
        let mut without_records = None;
        for domain in self.resolver.search_domains() {
            let Some(full) = query.within(&domain) else { continue };
            if !lists.rules.may_look_up(&full.name) && listed_name(&lists.rules, &query.name, &full.name).is_none() {
                continue;
            }

            let response = self.resolver.resolve(&full, is_tcp).await;
            if upstream::has_records(&response) {
                return Some((full, response));
            }
            if without_records.is_none() && !upstream::is_failure(&response) {
                without_records = Some((full, response));
            }
        }
        without_records
    }

    async fn resolve_as_given(&self, lists: &Lists, query: &Query, is_tcp: bool) -> Vec<u8> {
        if !lists.rules.may_look_up(&query.name) {
            // musl ignores REFUSED, and waits for its timeout. Without an SOA record, no resolver caches this response.
            query.empty_response(dns::NXDOMAIN)
        } else if self.is_loopback_name(&query.name) {
            query.address_response([LOOPBACK_ALIAS])
        } else {
            self.resolver.resolve(query, is_tcp).await
        }
    }

    /// Lets a guest reach the addresses of a name on its allow list. Returns `None` after a panic.
    async fn open_addresses(
        self: &Arc<Self>,
        id: GuestId,
        guest: Arc<Guest>,
        name: String,
        addresses: Vec<Ipv4Addr>,
    ) -> Option<()> {
        // One at a time, so that guests cannot starve forks or exhaust threads while nftables is busy.
        let _turn = match &self.nat {
            Some(nat) => Some(nat.learning.lock().await),
            None => None,
        };

        let gateway = Arc::clone(self);
        let learning = tokio::task::spawn_blocking(move || gateway.learn(id, &guest, &name, &addresses));
        if let Err(error) = learning.await.ok()? {
            tracing::warn!(guest = ?id, %error, "opening the addresses of an allowed name failed");
        }
        Some(())
    }

    fn is_intercepted(&self, lists: &Lists, name: &str) -> bool {
        let Some(owner) = &lists.rules.interception else { return false };
        let name = name.to_ascii_lowercase();
        owner.headers.keys().any(|host| matches_host(host, &name))
            || self.secrets.get().is_some_and(|proxy| proxy.secrets.has_host(&owner.tenant, &name))
    }

    fn is_loopback_name(&self, name: &str) -> bool {
        self.policy.settings.opens_loopback() && name.eq_ignore_ascii_case(LOOPBACK_NAME)
    }

    fn guest(&self, id: GuestId) -> Option<Arc<Guest>> {
        self.guests.lock().get(&id).cloned()
    }

    fn lists(&self, id: GuestId) -> Option<Arc<Lists>> {
        Some(Arc::clone(&self.guest(id)?.lists.lock()))
    }
}

impl Guest {
    fn add_names(&self, name: &str, addresses: &[Ipv4Addr]) {
        let mut names = self.names.lock();
        // A server must not choose the name that a placeholder stands for.
        for address in addresses.iter().filter(|address| !PROXIED.contains(*address) && !BY_NAME.contains(*address)) {
            if names.len() < NAMES_MAX || names.contains_key(address) {
                names.insert(*address, name.to_owned());
            }
        }
    }

    /// Responds with an address of `range` that stands for the name. Unless another name has it, it depends only on the name, so a
    /// guest that has cached it can be forked or moved.
    fn placeholder_response(&self, query: &Query, range: Ipv4Net) -> Vec<u8> {
        let hash = Digest::of(query.name.to_ascii_lowercase().as_bytes());
        let first = u32::from(u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]]));
        let nth = |index: u32| Ipv4Addr::from_bits(range.network().to_bits() | (first + index) & range.hostmask().to_bits());

        let mut names = self.names.lock();
        let is_usable = |address: &Ipv4Addr| names.get(address).is_none_or(|name| name.eq_ignore_ascii_case(&query.name));
        let address = (0..PROBES_MAX).map(nth).find(is_usable).unwrap_or_else(|| nth(0));
        names.insert(address, query.name.clone());
        query.address_response([address])
    }
}

/// Returns the name by which an allow list covers a lookup: the one that was found, or the single label that was asked for. A name
/// with dots stands only for itself, so that a wildcard in a search domain opens nothing.
fn listed_name<'a>(rules: &Rules, asked: &'a str, found: &'a str) -> Option<&'a str> {
    if rules.allows_name(found) { Some(found) } else { (is_single_label(asked) && rules.allows_name(asked)).then_some(asked) }
}

fn is_single_label(name: &str) -> bool {
    !name.is_empty() && !name.contains('.')
}

fn denied() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "the network rules of the machine or its node do not allow this host")
}

#[cfg(test)]
mod tests {
    use router::protocol::LinkId;

    use super::*;
    use crate::PolicySettings;

    const GUEST: GuestId = GuestId::Routed(LinkId(0));

    /// Starts a DNS server on the loopback interface that resolves every name to one address.
    async fn gateway_resolving_to(address: Ipv4Addr) -> Arc<Gateway> {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let settings = PolicySettings { name_servers: vec![socket.local_addr().unwrap()], ..PolicySettings::default() };
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut query).await {
                socket.send_to(&Query::parse(&query[..len]).unwrap().address_response([address]), from).await.unwrap();
            }
        });

        let gateway = Gateway::new(Policy { settings, taps: None }, None, Some(HttpProxy::parse("127.0.0.1:1", true).unwrap()));
        gateway.add(GUEST, &Rules::default()).unwrap();
        gateway
    }

    async fn resolve(gateway: &Arc<Gateway>, label: &str) -> SocketAddrV4 {
        let name = [&[u8::try_from(label.len()).unwrap()], label.as_bytes(), b"\x04test\0"].concat();
        let query = [b"\0\x07\x01\0\0\x01\0\0\0\0\0\0", name.as_slice(), b"\0\x01\0\x01"].concat();
        SocketAddrV4::new(upstream::addresses(&gateway.answer(GUEST, &query, false).await.unwrap())[0], 443)
    }

    #[tokio::test]
    async fn proxy_gets_the_right_name_if_many_share_an_address() {
        let gateway = gateway_resolving_to(Ipv4Addr::new(203, 0, 113, 1)).await;
        let mut resolved = Vec::new();
        for index in 0..NAMES_MAX + 100 {
            resolved.push(resolve(&gateway, &format!("h{index}")).await);
        }

        for (index, to) in resolved.into_iter().enumerate() {
            assert_eq!(gateway.route(GUEST, Protocol::Tcp, to), Route::Internet(to));
            assert_eq!(gateway.target_of(GUEST, to), Some(Target::Name(format!("h{index}.test"), 443)));
        }
    }

    /// Starts a DNS server on the loopback interface that knows only these names, for a host with two search domains.
    async fn gateway_with_search_list(known: &'static [(&'static str, u8)]) -> Arc<Gateway> {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let settings = PolicySettings { name_servers: vec![socket.local_addr().unwrap()], ..PolicySettings::default() };
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut bytes).await {
                let query = Query::parse(&bytes[..len]).unwrap();
                let response = match known.iter().find(|(name, _)| *name == query.name) {
                    Some((_, last)) => query.address_response([Ipv4Addr::new(203, 0, 113, *last)]),
                    None => query.empty_response(dns::NXDOMAIN),
                };
                socket.send_to(&response, from).await.unwrap();
            }
        });

        let mut gateway = Gateway::new(Policy { settings, taps: None }, None, None);
        Arc::get_mut(&mut gateway).unwrap().resolver.read_config = || "search lab.test corp.test.\n".to_owned();
        gateway
    }

    #[tokio::test]
    async fn names_are_found_in_the_search_domains_of_the_host_within_the_allow_list() {
        let known = &[("db.corp.test", 1), ("db", 2), ("a.test", 3), ("a.test.lab.test", 4), ("web.ns.lab.test", 5)];
        let gateway = gateway_with_search_list(known).await;

        for (allowed, name, expected) in [
            ("0.0.0.0/0", "db", Some(1)),
            ("0.0.0.0/0", "a.test", Some(3)),
            ("0.0.0.0/0", "web.ns", Some(5)),
            ("0.0.0.0/0", "missing", None),
            ("db", "db", Some(1)),
            ("db.corp.test", "db", Some(1)),
            ("*.corp.test", "db", Some(1)),
            ("a.test", "a.test", Some(3)),
            ("a.test", "db", None),
            ("web.ns", "web.ns", None),
        ] {
            let lists = api::wire::Egress::of_lists(vec![allowed.to_owned()], Vec::new()).unwrap();
            gateway.add(GUEST, &Rules::of(&lists).unwrap()).unwrap();
            let mut query = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0".to_vec();
            for label in name.split('.') {
                query.push(u8::try_from(label.len()).unwrap());
                query.extend_from_slice(label.as_bytes());
            }
            query.extend_from_slice(b"\0\0\x01\0\x01");

            let response = gateway.answer(GUEST, &query, false).await.unwrap();
            assert_eq!(Query::parse(&response).unwrap().name, name);
            let Some(last) = expected else {
                assert_eq!(upstream::code_of(&response), dns::NXDOMAIN, "{name} with {allowed}");
                continue;
            };
            let address = Ipv4Addr::new(203, 0, 113, last);
            assert_eq!(upstream::addresses(&response), [address], "{name} with {allowed}");
            assert!(gateway.lists(GUEST).unwrap().allows(address), "{name} with {allowed}");
        }
    }

    #[tokio::test]
    async fn name_with_a_closed_address_is_not_left_to_the_proxy() {
        for closed in [Ipv4Addr::LOCALHOST, Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(169, 254, 192, 7)] {
            let gateway = gateway_resolving_to(closed).await;
            assert_eq!(gateway.route(GUEST, Protocol::Tcp, resolve(&gateway, "a").await), Route::Denied, "{closed}");
        }
    }
}
