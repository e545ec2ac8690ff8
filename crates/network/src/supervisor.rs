//! Keeps the router running, and opens the sockets that it asks for. The node does not trust it with the policy.
//!
//! The node keeps a copy of each link's descriptors, and a list of its flows. So a guest's link stays up while the router is
//! replaced, and the next router can reset the connections that the last one has taken with it.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use router::dns::Query;
use router::protocol::{Attachment, Exit, FlowId, FlowKey, FromRouter, LinkId, LinkSettings, Protocol, Refusal, ToRouter};
use router::{FLOWS_MAX, Switch, channel};
use rustix::net::{AddressFamily, Shutdown, SocketFlags, SocketType};
use rustix::process::{Resource, getrlimit};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::dial::{Dialed, dial, stream_pair};
use crate::dns::serve_member_stream;
use crate::error::NetworkError;
use crate::gateway::Gateway;
use crate::link::GuestId;
use crate::policy::Route;
use crate::router_process::RouterProcess;

/// Minimum interval between two starts of the router.
const RESTART_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time that a change of rules or networks waits for the router to be told.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Supervisor {
    /// `None` if guests have taps without NAT.
    gateway: Option<Arc<Gateway>>,
    runtime: Handle,
    /// The limit on open files, which the router inherits.
    descriptors_max: usize,
    /// The thread that starts routers and reads their messages, once one was needed.
    thread: Mutex<Option<JoinHandle<()>>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` while no router runs. The next one is told about all links.
    session: Option<Session>,
    /// The number of routers that have been started.
    generation: u64,
    links: HashMap<LinkId, RoutedLink>,
    /// The members among `links`, for DNS queries over TCP. The router answers those over UDP.
    members: Switch,
    next_link: u32,
    flow_count: usize,
    is_stopped: bool,
}

/// The connection to one router.
struct Session {
    control: Arc<OwnedFd>,
    outbox: mpsc::Sender<Outgoing>,
}

enum Outgoing {
    Message(ToRouter, Arc<[OwnedFd]>),
    /// Dropped once all earlier messages have been sent.
    Flush {
        _done: mpsc::Sender<()>,
    },
}

struct RoutedLink {
    settings: LinkSettings,
    /// The router's end of the card's socket, and the tap, if any.
    descriptors: Arc<[OwnedFd]>,
    flows: BTreeMap<u32, Flow>,
}

struct Flow {
    key: FlowKey,
    route: Route,
    /// The task that opens the socket, and serves it if it leads to the node.
    _task: AbortOnDropHandle<()>,
}

impl State {
    fn send(&self, message: ToRouter, descriptors: Arc<[OwnedFd]>) {
        if let Some(session) = &self.session {
            // This fails only if the router is being replaced.
            let _ = session.outbox.send(Outgoing::Message(message, descriptors));
        }
    }

    fn remove_flow(&mut self, id: FlowId) {
        if self.links.get_mut(&id.link).and_then(|link| link.flows.remove(&id.serial)).is_some() {
            self.flow_count -= 1;
        }
    }
}

impl Supervisor {
    /// Must be called within a Tokio runtime.
    pub(crate) fn new(gateway: Option<Arc<Gateway>>) -> Arc<Self> {
        let descriptors_max = getrlimit(Resource::Nofile).current.and_then(|most| most.try_into().ok()).unwrap_or(usize::MAX);
        Arc::new(Self {
            gateway,
            runtime: Handle::current(),
            descriptors_max,
            thread: Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// Starts the first router, unless that has been done.
    pub(crate) fn start(self: &Arc<Self>) -> Result<(), NetworkError> {
        let mut thread = self.thread.lock();
        if thread.is_some() {
            return Ok(());
        }

        let (report, started) = mpsc::channel();
        let supervisor = Arc::clone(self);
        let spawned = std::thread::Builder::new().name("router".to_owned()).spawn(move || supervisor.supervise(&report));
        let spawned = spawned.map_err(NetworkError::Router)?;
        started.recv().map_err(io::Error::other).flatten().map_err(NetworkError::Router)?;
        *thread = Some(spawned);
        Ok(())
    }

    /// Adds a link. Returns its ID, and the socket for the guest's card.
    pub(crate) fn attach(
        self: &Arc<Self>,
        settings: LinkSettings,
        tap: Option<OwnedFd>,
    ) -> Result<(LinkId, OwnedFd), NetworkError> {
        self.start()?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (card, routers) = rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
            .map_err(|error| NetworkError::Io { step: "creating a link to the router", source: error.into() })?;
        let descriptors: Arc<[OwnedFd]> = std::iter::once(routers).chain(tap).collect();

        let mut state = self.state.lock();
        let id = loop {
            let id = LinkId(state.next_link);
            // The router reserves the highest ID.
            state.next_link = (state.next_link + 1) % u32::MAX;
            if !state.links.contains_key(&id) {
                break id;
            }
        };
        state.send(ToRouter::Attach(id, settings.clone()), Arc::clone(&descriptors));
        state.members.add(id, &settings);
        state.links.insert(id, RoutedLink { settings, descriptors, flows: BTreeMap::new() });
        Ok((id, card))
    }

    /// Resets the flows of a link that its rules would now route differently. A flow that is added later is decided by the new rules.
    pub(crate) fn apply_rules(&self, link: LinkId) {
        let Some(gateway) = &self.gateway else { return };
        let mut flows: Vec<(u32, FlowKey, Route)> = match self.state.lock().links.get(&link) {
            Some(routed) => routed.flows.iter().map(|(serial, flow)| (*serial, flow.key, flow.route)).collect(),
            None => return,
        };
        flows.retain(|(_, key, route)| gateway.route(GuestId::Routed(link), key.protocol, key.destination) != *route);
        if flows.is_empty() {
            return;
        }

        let state = self.state.lock();
        for (serial, key, _) in flows {
            state.send(ToRouter::Reset(FlowId { link, serial }, key), Arc::default());
        }
        flush(state);
    }

    /// Replaces the private networks of a link, in this router and in those that follow it.
    pub(crate) fn set_networks(&self, id: LinkId, networks: Vec<Attachment>) {
        let mut state = self.state.lock();
        let State { links, members, .. } = &mut *state;
        let Some(link) = links.get_mut(&id) else { return };
        members.remove(id, &link.settings);
        link.settings.networks.clone_from(&networks);
        members.add(id, &link.settings);

        state.send(ToRouter::SetNetworks(id, networks), Arc::default());
        flush(state);
    }

    /// Stops the router, and waits until it has exited.
    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        state.links.clear();
        if let Some(session) = &state.session {
            close(&session.control);
        }
        drop(state);

        if let Some(thread) = self.thread.lock().take() {
            // A panic has been logged.
            let _ = thread.join();
        }
    }

    /// Runs one router after another, until the node stops. `report` gets the result of the first start, which is not retried.
    fn supervise(self: &Arc<Self>, report: &mpsc::Sender<io::Result<()>>) {
        let mut report = Some(report);
        while !self.state.lock().is_stopped {
            let began = Instant::now();
            match (self.begin_session(), report.take()) {
                (Ok(process), report) => {
                    let _ = report.map(|report| report.send(Ok(())));
                    self.serve(process);
                }
                (Err(error), Some(report)) => return drop(report.send(Err(error))),
                (Err(error), None) => tracing::error!(%error, "cannot restart the router; will retry"),
            }

            if !self.state.lock().is_stopped {
                std::thread::sleep(RESTART_INTERVAL.saturating_sub(began.elapsed()));
            }
        }
    }

    /// Starts a router, and tells it about all links and about the connections that its predecessor had.
    fn begin_session(&self) -> io::Result<RouterProcess> {
        let process = RouterProcess::start()?;
        let control = Arc::new(process.control.try_clone()?);
        let (outbox, queue) = mpsc::channel();
        let writers = Arc::clone(&control);
        std::thread::Builder::new().name("router-writer".to_owned()).spawn(move || write_messages(&writers, &queue))?;

        let mut state = self.state.lock();
        if state.is_stopped {
            close(&control);
        }
        state.session = Some(Session { control, outbox });
        state.generation += 1;
        state.flow_count = 0;

        let mut links = std::mem::take(&mut state.links);
        for (id, link) in &mut links {
            state.send(ToRouter::Attach(*id, link.settings.clone()), Arc::clone(&link.descriptors));
            for (serial, flow) in std::mem::take(&mut link.flows) {
                state.send(ToRouter::Reset(FlowId { link: *id, serial }, flow.key), Arc::default());
            }
        }
        state.links = links;
        Ok(process)
    }

    /// Handles a router's messages, until it exits or sends a malformed one.
    fn serve(self: &Arc<Self>, mut process: RouterProcess) {
        let mut buffer = [0; 256];
        let error = loop {
            match channel::receive(&process.control, &mut buffer) {
                Ok((FromRouter::Open(id, key), _)) => self.open(id, key),
                Ok((FromRouter::Closed(id), _)) => self.state.lock().remove_flow(id),
                Ok((FromRouter::Detached(link), _)) => self.detach(link),
                Ok((FromRouter::Started(_), _)) => break io::ErrorKind::InvalidData.into(),
                Err(error) => break error,
            }
        };

        let exit = process.stop();
        let mut state = self.state.lock();
        state.session = None;
        if !state.is_stopped {
            tracing::error!(%error, exit, "the router has failed; restarting it, and resetting guests' connections");
        }
    }

    fn open(self: &Arc<Self>, id: FlowId, key: FlowKey) {
        let mut state = self.state.lock();
        state.remove_flow(id);

        // Some descriptors are kept for the links of new machines, and no guest gets more than a part of the rest.
        let has_room = state.flow_count + 2 * state.links.len() < self.descriptors_max / 4 * 3;
        let flows_max = FLOWS_MAX.min(self.descriptors_max / 3);
        let generation = state.generation;
        let Some(link) = state.links.get_mut(&id.link).filter(|link| link.flows.len() < flows_max && has_room) else {
            // A lack of room passes, so it must not make a name look unknown.
            return state.send(ToRouter::Refused(id, Refusal::Refused), Arc::default());
        };

        // This is decided under the lock, so that a change of the rules either applies to the flow or finds it.
        let route = match &self.gateway {
            _ if link.settings.is_name_stream(key) => Route::NameServer,
            Some(gateway) if link.settings.exit == Exit::Sockets => {
                gateway.route(GuestId::Routed(id.link), key.protocol, key.destination)
            }
            _ => Route::Denied,
        };
        if route == Route::Denied {
            return state.send(ToRouter::Refused(id, Refusal::Denied), Arc::default());
        }

        let member_exit = link.settings.is_name_stream(key).then_some(link.settings.exit);
        let task = self.runtime.spawn(Arc::clone(self).serve_flow(generation, id, key, route, member_exit));
        link.flows.insert(id.serial, Flow { key, route, _task: AbortOnDropHandle::new(task) });
        state.flow_count += 1;
    }

    /// Creates a member's TCP connection to the node's DNS server.
    fn dial_name_server(self: &Arc<Self>, link: LinkId, exit: Exit) -> Result<Dialed, Refusal> {
        let guest = match exit {
            Exit::None => None,
            Exit::Sockets => Some(GuestId::Routed(link)),
            Exit::Tap { guest, .. } => Some(GuestId::Tap(guest)),
        };
        let way_out = self.gateway.clone().zip(guest);

        let this = Arc::clone(self);
        let members = move |query: &Query| {
            let state = this.state.lock();
            state.members.resolve(&state.links.get(&link)?.settings, query, true)
        };
        stream_pair(|own| serve_member_stream(way_out, members, own)).map_err(|_| Refusal::Unreachable)
    }

    /// `member_exit` is the exit of the flow's link, if the flow is a member's TCP connection to the node's DNS server.
    async fn serve_flow(self: Arc<Self>, generation: u64, id: FlowId, key: FlowKey, route: Route, member_exit: Option<Exit>) {
        let respond = |message: ToRouter, descriptors: Arc<[OwnedFd]>| {
            // The next router may use the same ID for another flow.
            let state = self.state.lock();
            if state.generation == generation {
                state.send(message, descriptors);
            }
        };

        let dialed = match (member_exit, &self.gateway) {
            (Some(exit), _) => self.dial_name_server(id.link, exit),
            (None, Some(gateway)) => dial(gateway, GuestId::Routed(id.link), key, route).await,
            (None, None) => Err(Refusal::Denied),
        };
        let dialed = match dialed {
            Ok(dialed) => dialed,
            Err(refusal) => return respond(ToRouter::Refused(id, refusal), Arc::default()),
        };
        respond(ToRouter::Opened(id), Arc::new([dialed.socket]));

        let Some(service) = dialed.service else { return };
        service.await;
        // Unlike a stream, a datagram socket does not tell the router that its other end is closed.
        if key.protocol != Protocol::Tcp {
            respond(ToRouter::Reset(id, key), Arc::default());
        }
    }

    fn detach(&self, id: LinkId) {
        let mut state = self.state.lock();
        let Some(link) = state.links.remove(&id) else { return };
        state.flow_count -= link.flows.len();
        state.members.remove(id, &link.settings);
        drop(state);

        if let Some(gateway) = &self.gateway {
            gateway.remove(GuestId::Routed(id));
        }
        // Removing a tap takes milliseconds, for which other guests' flows must not wait.
        if matches!(link.settings.exit, Exit::Tap { .. }) {
            self.runtime.spawn_blocking(move || drop(link));
        }
    }
}

/// Releases the lock, and waits until the router has been sent all messages so far.
fn flush(state: MutexGuard<'_, State>) {
    let (done, flushed) = mpsc::channel();
    let is_queued = state.session.as_ref().is_some_and(|session| session.outbox.send(Outgoing::Flush { _done: done }).is_ok());
    drop(state);

    if is_queued && flushed.recv_timeout(FLUSH_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
        tracing::warn!("the router is slow to take new settings");
    }
}

/// Sends the queued messages. A router that does not take them is given up.
fn write_messages(control: &OwnedFd, queue: &mpsc::Receiver<Outgoing>) {
    for outgoing in queue {
        let Outgoing::Message(message, descriptors) = outgoing else { continue };
        let descriptors: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
        if let Err(error) = channel::send(control, &message, &descriptors) {
            tracing::debug!(%error, "cannot send a message to the router");
            return close(control);
        }
    }
}

/// Ends a session: both the router and the thread that reads its messages see the end of the socket.
fn close(control: &OwnedFd) {
    // This cannot fail on a connected Unix socket.
    let _ = rustix::net::shutdown(control, Shutdown::Both);
}

#[cfg(test)]
mod tests {
    use api::wire::Egress;
    use router::addresses::{GATEWAY, GUEST};

    use super::*;
    use crate::policy::Policy;
    use crate::{PolicySettings, Rules};

    const LINK: LinkId = LinkId(0);

    /// Returns a supervisor of one link, and the messages for its router.
    fn supervisor_with(rules: &Rules) -> (Arc<Supervisor>, Arc<Gateway>, mpsc::Receiver<Outgoing>) {
        let gateway = Gateway::new(Policy { settings: PolicySettings::default(), taps: None }, None, None);
        gateway.add(GuestId::Routed(LINK), rules).unwrap();
        let supervisor = Supervisor::new(Some(Arc::clone(&gateway)));

        let settings = LinkSettings { address: GUEST, gateway: GATEWAY, exit: Exit::Sockets, networks: Vec::new() };
        let (outbox, queue) = mpsc::channel();
        let control = Arc::new(std::os::unix::net::UnixDatagram::unbound().unwrap().into());
        let mut state = supervisor.state.lock();
        state.session = Some(Session { control, outbox });
        state.links.insert(LINK, RoutedLink { settings, descriptors: Arc::default(), flows: BTreeMap::new() });
        drop(state);

        (supervisor, gateway, queue)
    }

    fn tcp_to(destination: &str) -> FlowKey {
        FlowKey { guest_port: 1, protocol: Protocol::Tcp, destination: destination.parse().unwrap() }
    }

    #[test]
    fn new_rules_reset_a_connection_to_a_name_server_that_they_no_longer_name() {
        // The runtime never runs, so no flow is opened.
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let _runtime = runtime.enter();
        let allowed = Egress { allow: vec!["203.0.113.1".to_owned()], ..Egress::default() };
        let (supervisor, gateway, queue) = supervisor_with(&Rules::of(&allowed).unwrap());

        supervisor.open(FlowId { link: LINK, serial: 2 }, tcp_to("203.0.113.1:53"));
        supervisor.open(FlowId { link: LINK, serial: 3 }, tcp_to("169.254.0.53:53"));

        gateway.set(GuestId::Routed(LINK), &Rules::deny_all()).unwrap();
        let reader = std::thread::spawn(move || {
            let message = |outgoing| if let Outgoing::Message(message, _) = outgoing { Some(message) } else { None };
            queue.into_iter().map_while(message).collect::<Vec<_>>()
        });
        supervisor.apply_rules(LINK);
        supervisor.state.lock().session = None;
        assert_eq!(reader.join().unwrap(), [ToRouter::Reset(FlowId { link: LINK, serial: 2 }, tcp_to("203.0.113.1:53"))]);
    }

    #[tokio::test]
    async fn a_member_without_a_way_out_finds_all_replicas_over_tcp() {
        let (supervisor, _, _queue) = supervisor_with(&Rules::default());
        for last in 2..52 {
            let names = vec!["web".to_owned()];
            let network = Attachment { tenant: "one".to_owned(), network: "back".to_owned(), domain: "back".to_owned(), names };
            let address = std::net::Ipv4Addr::new(10, 240, 0, last);
            let settings = LinkSettings { address, gateway: GATEWAY, exit: Exit::None, networks: vec![network] };

            let mut state = supervisor.state.lock();
            state.members.add(LinkId(last.into()), &settings);
            state
                .links
                .insert(LinkId(last.into()), RoutedLink { settings, descriptors: Arc::default(), flows: BTreeMap::new() });
        }
        assert_eq!(router::addresses::NAME_SERVER, agent::sandbox::NAME_SERVER);

        let dialed = supervisor.dial_name_server(LinkId(2), Exit::None).unwrap();
        tokio::spawn(dialed.service.unwrap());
        let mut stream = tokio::net::UnixStream::from_std(dialed.socket.into()).unwrap();
        for (name, count) in [(b"web", 50), (b"www", 0)] {
            let query =
                [b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03".as_slice(), name.as_slice(), b"\0\0\x01\0\x01".as_slice()].concat();
            crate::upstream::write(&mut stream, &query).await.unwrap();
            let response = crate::upstream::read(&mut stream).await.unwrap();
            assert_eq!(crate::upstream::addresses(&response).len(), count);
        }
    }

    #[tokio::test]
    async fn service_of_a_flow_ends_with_the_flow() {
        let (supervisor, _, queue) = supervisor_with(&Rules::default());
        let id = FlowId { link: LINK, serial: 2 };

        supervisor.open(id, tcp_to("169.254.0.53:53"));
        tokio::task::yield_now().await;
        let Ok(Outgoing::Message(ToRouter::Opened(_), sockets)) = queue.try_recv() else { panic!("the flow was not opened") };
        let read = || rustix::net::recv(&sockets[0], &mut [0; 1], rustix::net::RecvFlags::DONTWAIT).map(|(bytes, _)| bytes);
        assert_eq!(read(), Err(rustix::io::Errno::AGAIN));

        // The router keeps its end open.
        supervisor.state.lock().remove_flow(id);
        tokio::task::yield_now().await;
        assert_eq!(read(), Ok(0));
    }
}
