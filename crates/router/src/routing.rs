//! The router's core: decides where each frame goes, and gives the links their turns. It does no I/O of its own.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use smoltcp::wire::{Icmpv4DstUnreachable, Ipv4Packet};

use crate::addresses::is_private;
use crate::dns::{self, Query};
use crate::frames::{self, ARP, ETHERNET_HEADER, IPV4, Output};
use crate::link::{Link, Shared};
use crate::merging;
use crate::packets::{self, ARP_TARGET};
use crate::protocol::{Attachment, Exit, FlowId, FlowKey, FromRouter, LinkId, LinkSettings, Protocol, Refusal};
use crate::switch::Switch;
use crate::tcp::{Socket, Stack};
use crate::uplink::{self, Mapping};

/// The links of all guests of a node. Calls that name an unknown link or flow do nothing, since it may just have ended.
pub struct Router<S> {
    links: BTreeMap<LinkId, Box<Link<S>>>,
    switch: Switch,
    shared: Shared,
    /// The links that have work to do, in the order of their turns.
    scheduled: VecDeque<LinkId>,
    /// Room for a merged frame.
    merged: Vec<u8>,
}

impl<S: Socket> Router<S> {
    /// Creates a router without links. `seed` determines its TCP sequence numbers.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let shared = Shared { stack: Stack::new(seed), requests: VecDeque::new(), buffer: vec![0; u16::MAX.into()] };
        Self { links: BTreeMap::new(), switch: Switch::default(), shared, scheduled: VecDeque::new(), merged: Vec::new() }
    }

    /// Adds a link.
    pub fn attach(&mut self, id: LinkId, settings: LinkSettings) {
        self.switch.add(id, &settings);
        self.links.insert(id, Box::new(Link::new(id, settings)));
    }

    /// Replaces the private networks of a link.
    pub fn set_networks(&mut self, id: LinkId, networks: Vec<Attachment>) {
        let Some(link) = self.links.get_mut(&id) else { return };
        self.switch.remove(id, &link.settings);
        link.settings.networks = networks;
        self.switch.add(id, &link.settings);
    }

    /// Removes a link with all its flows, and tells the node.
    pub fn detach(&mut self, id: LinkId) {
        if let Some(mut link) = self.links.remove(&id) {
            self.switch.remove(id, &link.settings);
            link.flush_uploads();
        }
        self.shared.requests.push_back(FromRouter::Detached(id));
    }

    /// Resets all flows of a link after a panic, which may have left them inconsistent.
    pub fn recover(&mut self, id: LinkId) {
        self.change(id, Link::drop_flows);
    }

    /// Continues a flow with the socket that the node has sent, or with its refusal.
    pub fn opened(&mut self, flow: FlowId, outcome: Result<S, Refusal>) {
        self.change(flow.link, |link, shared| link.opened(flow.serial, outcome, shared));
    }

    /// Ends a flow, and resets the guest's connection.
    pub fn reset(&mut self, flow: FlowId, key: FlowKey) {
        self.change(flow.link, |link, shared| link.reset(flow.serial, key, shared));
    }

    /// Records that a flow's socket may have become readable or writable.
    pub fn wake(&mut self, flow: FlowId) {
        self.change(flow.link, |link, _| link.wake(flow.serial));
    }

    /// Advances the clock of a link.
    pub fn tick(&mut self, id: LinkId, elapsed: Duration) {
        let Some(link) = self.links.get_mut(&id) else { return };
        link.tick(elapsed, &mut self.shared);
        if link.has_work() {
            self.schedule(id);
        }
    }

    /// Returns the links that have timers.
    pub fn ticking(&self) -> impl Iterator<Item = LinkId> {
        self.links.iter().filter(|(_, link)| link.needs_ticks()).map(|(id, _)| *id)
    }

    /// Returns the number of flows of all links.
    #[must_use]
    pub fn flow_count(&self) -> usize {
        self.links.values().map(|link| link.flow_count()).sum()
    }

    /// Gives a link a turn, after the links that already wait for one.
    pub fn schedule(&mut self, id: LinkId) {
        if let Some(link) = self.links.get_mut(&id)
            && !std::mem::replace(&mut link.is_scheduled, true)
        {
            self.scheduled.push_back(id);
        }
    }

    /// Returns the number of links that wait for a turn.
    #[must_use]
    pub fn scheduled_count(&self) -> usize {
        self.scheduled.len()
    }

    /// Returns the link whose turn it is.
    pub fn next_turn(&mut self) -> Option<LinkId> {
        let id = self.scheduled.pop_front()?;
        if let Some(link) = self.links.get_mut(&id) {
            link.is_scheduled = false;
        }
        Some(id)
    }

    /// Does a bounded amount of a link's work. Returns the batches that wait for its guest.
    pub fn serve(&mut self, id: LinkId) -> Option<&mut Output> {
        let link = self.links.get_mut(&id)?;
        link.serve(&mut self.shared);
        Some(&mut link.output)
    }

    /// Returns whether [`Self::serve`] would make progress.
    #[must_use]
    pub fn has_work(&self, id: LinkId) -> bool {
        self.links.get(&id).is_some_and(|link| link.has_work())
    }

    /// Returns the messages that wait for the node, oldest first.
    pub fn requests(&mut self) -> &mut VecDeque<FromRouter> {
        &mut self.shared.requests
    }

    /// Routes a batch from a guest. `to_tap` gets the frames for its tap.
    pub fn receive(&mut self, id: LinkId, batch: &[u8], to_tap: &mut dyn FnMut(&[u8])) {
        let has_sockets = self.links.get(&id).is_some_and(|link| link.settings.exit == Exit::Sockets);
        let mut frames = frames::split(batch).peekable();
        let mut merged = std::mem::take(&mut self.merged);

        while let Some(frame) = if has_sockets { merging::next_frame(&mut frames, &mut merged) } else { frames.next() } {
            self.route(id, frame, to_tap);
        }
        self.merged = merged;
    }

    /// Passes a frame from a guest's tap on to the guest.
    pub fn receive_from_tap(&mut self, id: LinkId, frame: &mut [u8]) {
        let Some(link) = self.links.get_mut(&id) else { return };
        let Exit::Tap { guest, host } = link.settings.exit else { return };

        let gateway = Mapping { from: host, to: link.settings.gateway };
        uplink::translate(frame, Mapping { from: guest, to: link.settings.address }, gateway);
        link.output.push_frame(frame);
    }

    fn route(&mut self, id: LinkId, frame: &[u8], to_tap: &mut dyn FnMut(&[u8])) {
        let Some(link) = self.links.get_mut(&id) else { return };
        let Some((header, payload)) = frame.split_first_chunk::<ETHERNET_HEADER>() else { return };
        let has_tap = matches!(link.settings.exit, Exit::Tap { .. });
        link.output.guest_mac.copy_from_slice(&header[6..12]);

        if header.ends_with(&ARP) {
            // The host accepts only frames for the tap's own MAC address, so it must answer for the gateway itself.
            if has_tap && payload.get(ARP_TARGET) == Some(&link.settings.gateway.octets()) {
                return send_to_tap(&link.settings, frame, to_tap);
            }
            return packets::answer_arp(&mut link.output, link.settings.address, payload);
        }

        let Some(packet) = packets::parse(payload).filter(|_| header.ends_with(&IPV4)) else { return };
        let destination = packet.dst_addr();
        let is_unicast = !destination.is_multicast() && !destination.is_broadcast() && !destination.is_unspecified();
        if packet.src_addr() != link.settings.address || !is_unicast {
            return;
        }

        // A member that has left all its networks must not send to private addresses through its way out.
        if is_private(link.settings.address) && is_private(destination) && destination != link.settings.gateway {
            match self.switch.peer(&link.settings, destination) {
                Some(peer) => self.change(peer, |peer, _| peer.output.push(IPV4, packet.as_ref())),
                None => link.send_unreachable(Icmpv4DstUnreachable::HostUnreachable, &packet),
            }
        } else if !packets::is_fragment(&packet) && respond_locally(link, &self.switch, &packet) {
            // The response has been queued.
        } else if has_tap && !is_name_stream(&link.settings, &packet) {
            send_to_tap(&link.settings, frame, to_tap);
        } else if !packets::is_fragment(&packet) {
            link.forward(&packet, &mut self.shared);
        } else if let Some(whole) = link.fragments.add(&packet) {
            let whole = Ipv4Packet::new_unchecked(whole.as_slice());
            if !respond_locally(link, &self.switch, &whole) {
                link.forward(&whole, &mut self.shared);
            }
        }
    }

    /// Changes a link, and gives it a turn.
    fn change(&mut self, id: LinkId, change: impl FnOnce(&mut Link<S>, &mut Shared)) {
        if let Some(link) = self.links.get_mut(&id) {
            change(link, &mut self.shared);
            self.schedule(id);
        }
    }
}

/// Responds to a ping of the gateway, and to a DNS query for a member of the guest's networks. Returns whether it has.
fn respond_locally<S: Socket>(link: &mut Link<S>, switch: &Switch, packet: &Ipv4Packet<&[u8]>) -> bool {
    if link.settings.networks.is_empty() && packet.dst_addr() != link.settings.gateway {
        return false;
    }
    let Some(key) = packets::key_of(packet) else { return false };

    let response = match key.protocol {
        Protocol::Ping if packet.dst_addr() == link.settings.gateway => Some(packets::datagram_of(packet).to_vec()),
        Protocol::Udp if key.destination.port() == dns::PORT => {
            Query::parse(packets::datagram_of(packet)).and_then(|query| switch.resolve(&link.settings, &query, false))
        }
        _ => None,
    };
    let Some(response) = response else { return false };
    link.send_datagram(key, &response);
    true
}

fn is_name_stream(settings: &LinkSettings, packet: &Ipv4Packet<&[u8]>) -> bool {
    !packets::is_fragment(packet) && packets::key_of(packet).is_some_and(|key| settings.is_name_stream(key))
}

fn send_to_tap(settings: &LinkSettings, frame: &[u8], to_tap: &mut dyn FnMut(&[u8])) {
    let Exit::Tap { guest, host } = settings.exit else { return };
    let mut frame = frame.to_vec();
    uplink::translate(&mut frame, Mapping { from: settings.address, to: guest }, Mapping { from: settings.gateway, to: host });
    to_tap(&frame);
}
