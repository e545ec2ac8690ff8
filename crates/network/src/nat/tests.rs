//! Tests the tables in a real kernel, without VMs. Host, guest and internet are network namespaces, and the tap is a veth.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use api::wire::Egress;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::runtime::Runtime;

use super::{Nat, NatError};
use crate::rules::Lists;
use crate::{Gateway, GuestId, PolicySettings, Rules};

const GUESTS: &str = "10.90.0.0/24";
const GATEWAY: &str = "10.90.0.1";
const GUEST: &str = "10.90.0.2";
const UPLINK: &str = "192.0.2.1";
/// Addresses of the namespace that stands for the internet.
const PUBLIC: &str = "203.0.113.1";
const OTHER_PUBLIC: &str = "203.0.113.2";
const PRIVATE: &str = "10.77.0.1";
const OPENED: &str = "10.77.0.2";
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time to wait before concluding that a packet was dropped. It can be short, because a veth delivers within the sender's
/// system call.
const SILENCE: Duration = Duration::from_millis(100);
/// A query for the TLSA record of `a.test`.
const QUERY: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x01a\x04test\0\0\x34\0\x01";

/// An anonymous network namespace, removed when its last user is gone.
struct Namespace(File);

impl Namespace {
    fn new() -> Option<Self> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "ip link set lo up && nft list tables && echo && read line"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().ok()?;
        let is_ready = child.stdout.as_mut().unwrap().read_exact(&mut [0]).is_ok();
        let file = is_ready.then(|| File::open(format!("/proc/{}/ns/net", child.id())).unwrap());
        // Waiting closes the child's stdin, which makes it exit.
        child.wait().unwrap();
        file.map(Self)
    }

    /// Runs `work` in this network namespace. Sockets, threads and processes that it creates belong to the namespace.
    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join()).unwrap()
    }

    fn sh(&self, script: &str) -> String {
        let output = self.run(|| Command::new("sh").args(["-ec", script]).output()).unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Creates a namespace with this address, linked to this namespace by the interface `name`.
    fn attach(&self, name: &str, address: &str) -> Self {
        let peer = Self::new().unwrap();
        let path = format!("/proc/{}/fd/{}", std::process::id(), peer.0.as_raw_fd());
        self.sh(&format!("ip link add {name} type veth peer name eth0 netns {path}; ip link set {name} up"));
        peer.sh(&format!("ip address add {address} dev eth0; ip link set eth0 up"));
        peer
    }

    fn udp(&self, address: &str, port: u16) -> UdpSocket {
        self.run(|| UdpSocket::bind((address, port))).unwrap()
    }

    /// Sends a datagram to an address of `peer`. Returns the source that `peer` sees, if it arrives in time.
    fn send(&self, peer: &Self, address: &str, timeout: Duration) -> Option<IpAddr> {
        let receiver = peer.udp(address, 0);
        receiver.set_read_timeout(Some(timeout)).unwrap();
        self.udp("0.0.0.0", 0).send_to(b"x", receiver.local_addr().unwrap()).unwrap();
        receiver.recv_from(&mut [0]).ok().map(|(_, from)| from.ip())
    }

    #[track_caller]
    fn assert_reaches(&self, peer: &Self, address: &str) -> String {
        self.send(peer, address, TIMEOUT).expect(address).to_string()
    }

    #[track_caller]
    fn assert_blocked(&self, peer: &Self, address: &str) {
        assert_eq!(self.send(peer, address, SILENCE), None, "{address}");
    }
}

/// A node's gateway, which dereferences to its tables.
struct Started(Arc<Gateway>);

impl std::ops::Deref for Started {
    type Target = Nat;

    fn deref(&self) -> &Nat {
        self.0.nat.as_ref().unwrap()
    }
}

struct Lab {
    host: Namespace,
    guest: Namespace,
    world: Namespace,
    runtime: Runtime,
}

impl Lab {
    fn new() -> Option<Self> {
        let Some(host) = Namespace::new() else {
            println!("SKIPPED: needs root, network namespaces, ip and nft");
            return None;
        };
        let (guest, world) = (host.attach("ff0a5a0002", "10.90.0.2/30"), host.attach("up0", "192.0.2.2/24"));
        host.sh("echo 0 >/proc/sys/net/ipv4/ip_forward; ip address add 10.90.0.1/30 dev ff0a5a0002");
        host.sh("ip address add 192.0.2.1/24 dev up0; ip route add default via 192.0.2.2");
        guest.sh("ip route add default via 10.90.0.1");
        world.sh(&format!("for a in {PUBLIC} {OTHER_PUBLIC} {PRIVATE} {OPENED}; do ip address add $a/32 dev lo; done"));
        world.sh("ip route add default via 192.0.2.1");
        let runtime = host.run(|| tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()).unwrap();
        Some(Self { host, guest, world, runtime })
    }

    fn start(&self, guests: &str) -> Result<Started, NatError> {
        let settings = PolicySettings {
            opened: vec![format!("{OPENED}/32").parse().unwrap()],
            name_servers: vec!["127.0.0.1:5353".parse().unwrap()],
            ..PolicySettings::default()
        };
        self.host.run(|| {
            let _runtime = self.runtime.enter();
            let gateway = crate::listeners::start_nat(guests.parse().unwrap(), settings)?;
            gateway.add(GuestId::Tap(GUEST.parse().unwrap()), &Rules::default())?;
            Ok(Started(gateway))
        })
    }

    fn set(&self, nat: &Started, allow: &[&str], deny: &[&str]) -> Rules {
        let list = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let rules = Rules::of(&Egress { allow: list(allow), deny: list(deny), ..Default::default() }).unwrap();
        self.host.run(|| nat.0.set(GuestId::Tap(GUEST.parse().unwrap()), &rules)).unwrap();
        rules
    }

    /// Opens a TCP connection from the guest to the simulated internet, and returns the guest's end and the server's end.
    fn connect(&self) -> (TcpStream, TcpStream) {
        let listener = self.world.run(|| TcpListener::bind((PUBLIC, 0))).unwrap();
        let client = self.guest.run(|| TcpStream::connect_timeout(&listener.local_addr().unwrap(), TIMEOUT)).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        (client, listener.accept().unwrap().0)
    }

    /// The guest sends a query to `address`. It must arrive at `server`, and the response must come back.
    fn assert_resolves(&self, address: &str, server: &UdpSocket) {
        let (client, mut bytes) = (self.guest.udp(GUEST, 0), [0_u8; 512]);
        client.connect((address, 53)).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        client.send(QUERY).unwrap();
        let (len, from) = server.recv_from(&mut bytes).expect(address);
        assert_eq!(&bytes[..len], QUERY);
        bytes[2] |= 0x80;
        server.send_to(&bytes[..len], from).unwrap();
        assert_eq!(client.recv(&mut bytes).expect(address), len);
    }

    #[track_caller]
    fn assert_isolated(&self) {
        self.guest.assert_blocked(&self.world, PRIVATE);
        self.guest.assert_blocked(&self.host, GATEWAY);
        self.guest.assert_blocked(&self.host, UPLINK);
        self.world.assert_blocked(&self.guest, GUEST);
    }

    fn forwarding(&self) -> String {
        self.host.sh("cat /proc/sys/net/ipv4/ip_forward")
    }

    fn load_example_rules(&self) {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/nftables/farfork.nft");
        self.host.sh(&format!("nft -f '{file}'; echo 1 >/proc/sys/net/ipv4/ip_forward"));
    }
}

#[test]
fn guests_stay_filtered_during_a_firewall_reload_and_keep_their_connections() {
    let Some(lab) = Lab::new() else { return };
    let nat = lab.start(GUESTS).unwrap();
    lab.set(&nat, &[], &[OTHER_PUBLIC]);
    let (mut client, mut server) = lab.connect();
    for reload in ["nft flush ruleset", "nft flush table ip farfork_0a5a0000"] {
        // Hold the guard lock, which keeps the node from restoring its table.
        let paused = nat.guard.lock();
        lab.host.sh(reload);
        server.write_all(b"x").unwrap();
        lab.assert_isolated();
        lab.guest.assert_blocked(&lab.world, OTHER_PUBLIC);
        drop(paused);
        lab.host.run(|| nat.check()).unwrap();
        assert_eq!(lab.guest.assert_reaches(&lab.world, PUBLIC), UPLINK);
        lab.guest.assert_blocked(&lab.world, OTHER_PUBLIC);
        client.read_exact(&mut [0]).unwrap();
    }
    // A fork must succeed even before the next check restores the table.
    lab.host.sh("nft flush ruleset");
    lab.set(&nat, &[], &[PUBLIC]);
    lab.guest.assert_reaches(&lab.world, OTHER_PUBLIC);
    lab.guest.assert_blocked(&lab.world, PUBLIC);
}

#[test]
fn lists_match_exactly_their_ranges() {
    let Some(lab) = Lab::new() else { return };
    let nat = lab.start(GUESTS).unwrap();
    let reached = || [PUBLIC, OTHER_PUBLIC].map(|address| lab.guest.send(&lab.world, address, SILENCE * 3).is_some());
    for (allow, deny, expected) in [
        (&[][..], &["0.0.0.0/0"][..], [false, false]),
        (&[], &["0.0.0.0/1", "203.0.113.0/31", "203.0.113.3"], [false, true]),
        (&[], &["203.0.113.1", "203.0.113.2", "255.255.255.255"], [false, false]),
        (&["203.0.113.2/31", "203.0.113.4/30"], &["128.0.0.0/1"], [false, true]),
        (&["0.0.0.0/0"], &["0.0.0.0/0"], [true, true]),
        (&["a.test"], &["0.0.0.0/0"], [false, false]),
    ] {
        lab.set(&nat, allow, deny);
        assert_eq!(reached(), expected, "allow {allow:?}, deny {deny:?}");
    }
    // The most addresses that a guest can have learned.
    let others = |first: u32, count: u32| (0..count).map(move |index| std::net::Ipv4Addr::from(first + 2 * index));
    let mut lists = Lists::new(&lab.set(&nat, &["a.test"], &["0.0.0.0/0"]));
    let mut learn = |addresses: Vec<_>| {
        lists = lists.with_learned("a.test", &addresses).unwrap();
        lab.host.run(|| nat.set(GUEST.parse().unwrap(), &Arc::new(lists.clone()))).unwrap();
    };
    learn(others(0x0100_0000, 1023).collect());
    learn([PUBLIC.parse().unwrap()].into_iter().chain(others(0x0200_0000, 4000)).collect());
    assert_eq!(reached(), [true, false]);
    assert!(lab.host.sh("nft list chain ip farfork_0a5a0000 ff0a5a0002").contains("203.0.113.1 } accept"));
}

#[test]
fn table_that_was_restored_only_in_part_lets_no_guest_through() {
    let Some(lab) = Lab::new() else { return };
    let nat = lab.start(GUESTS).unwrap();
    lab.set(&nat, &[], &[OTHER_PUBLIC]);
    let mut guard = nat.guard.lock();
    guard.as_mut().unwrap().is_dormant = true;
    lab.host.run(|| super::nft::apply(&nat.table.whole())).unwrap();
    lab.guest.assert_blocked(&lab.world, OTHER_PUBLIC);
    drop(guard);
    lab.host.run(|| nat.check()).unwrap();
    lab.guest.assert_reaches(&lab.world, PUBLIC);
    lab.guest.assert_blocked(&lab.world, OTHER_PUBLIC);
}

#[test]
fn guests_stay_filtered_when_the_node_is_killed_and_the_next_node_cleans_up() {
    let Some(lab) = Lab::new() else { return };
    let nat = lab.start(GUESTS).unwrap();
    assert!(matches!(lab.start(GUESTS), Err(NatError::RangeInUse(_))));
    // Simulates the effect that killing the node has on the tables.
    *nat.guard.lock() = None;
    lab.assert_isolated();
    let next = lab.start(GUESTS).unwrap();
    lab.guest.assert_reaches(&lab.world, PUBLIC);
    lab.host.run(|| next.stop());
    assert_eq!((lab.host.sh("nft list tables"), lab.forwarding()), (String::new(), "0".to_owned()));
}

#[test]
fn forged_sources_are_dropped_without_the_reverse_path_filter() {
    let Some(lab) = Lab::new() else { return };
    let _nat = lab.start(GUESTS).unwrap();
    for side in [&lab.host, &lab.world] {
        side.sh("for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$f; done");
    }
    lab.guest.sh("ip address add 198.51.100.7/32 dev eth0; ip route change default via 10.90.0.1 src 198.51.100.7");
    lab.guest.assert_blocked(&lab.world, PRIVATE);
    lab.guest.assert_blocked(&lab.host, UPLINK);
}

#[test]
fn downloads_pass_an_uplink_with_a_small_mtu() {
    for is_example in [false, true] {
        let Some(lab) = Lab::new() else { return };
        lab.host.sh("ip link set up0 mtu 1420");
        let _nat = (!is_example).then(|| lab.start(GUESTS).unwrap());
        if is_example {
            lab.load_example_rules();
        }
        // Simulates a path that silently drops large packets. Without this limit, GSO would pass merged segments to the veth.
        lab.world.sh("ip link set eth0 gso_max_segs 1");
        let (mut client, mut server) = lab.connect();
        server.write_all(&[7; 8000]).unwrap();
        client.read_exact(&mut [0; 8000]).unwrap();
    }
}

#[test]
fn queries_to_any_server_go_to_the_forwarder_unless_that_server_is_allowed() {
    let Some(lab) = Lab::new() else { return };
    let nat = lab.start(GUESTS).unwrap();
    let upstream = lab.host.udp("127.0.0.1", 5353);
    for address in [agent::sandbox::NAME_SERVER.to_string().as_str(), PUBLIC, PRIVATE] {
        lab.assert_resolves(address, &upstream);
    }
    lab.assert_resolves(OPENED, &lab.world.udp(OPENED, 53));
    lab.set(&nat, &["a.test", OTHER_PUBLIC], &["0.0.0.0/0"]);
    lab.assert_resolves(PUBLIC, &upstream);
    lab.assert_resolves(OTHER_PUBLIC, &lab.world.udp(OTHER_PUBLIC, 53));
}

#[test]
fn bridged_traffic_passes_but_the_host_does_not_route() {
    let Some(lab) = Lab::new() else { return };
    // These addresses are in the guests' range, but the bridge has no address, so the host does not route them.
    let (left, right) = (lab.host.attach("port1", "10.90.0.101/24"), lab.host.attach("port2", "10.90.0.102/24"));
    lab.host.sh("ip link add br0 type bridge; ip link set port1 master br0; ip link set port2 master br0; ip link set br0 up");
    lab.host.sh("f=/proc/sys/net/bridge/bridge-nf-call-iptables; if [ -e $f ]; then echo 1 >$f; fi");
    let neighbour = lab.host.attach("lan0", "198.51.100.2/24");
    lab.host.sh("ip address add 198.51.100.1/24 dev lan0");
    neighbour.sh("ip route add default via 198.51.100.1");
    let _nat = lab.start(GUESTS).unwrap();
    assert_eq!(left.assert_reaches(&right, "10.90.0.102"), "10.90.0.101");
    neighbour.assert_blocked(&lab.world, PUBLIC);
}

#[test]
fn forwarding_is_restored_by_the_last_node_unless_something_new_may_need_it() {
    let Some(lab) = Lab::new() else { return };
    let (first, second) = (lab.start(GUESTS).unwrap(), lab.start("10.91.0.0/24").unwrap());
    lab.host.run(|| first.stop());
    assert_eq!(lab.forwarding(), "1");
    lab.host.sh("nft flush ruleset");
    lab.host.run(|| second.stop());
    assert_eq!((lab.host.sh("nft list tables"), lab.forwarding()), (String::new(), "0".to_owned()));

    let third = lab.start(GUESTS).unwrap();
    lab.host.sh("ip link add docker0 type bridge");
    lab.host.run(|| third.stop());
    assert_eq!((lab.host.sh("nft list tables"), lab.forwarding()), ("table ip farfork_no_router".to_owned(), "1".to_owned()));
}

#[test]
fn the_example_rules_filter_guests() {
    let Some(lab) = Lab::new() else { return };
    lab.load_example_rules();
    assert_eq!(lab.guest.assert_reaches(&lab.world, PUBLIC), UPLINK);
    lab.assert_isolated();
}

/// Asserts that the firewall loaded by `setup` is detected, and that the suggested commands allow only guest traffic.
fn assert_firewall_is_opened(setup: &str, name: &str) {
    let Some(lab) = Lab::new() else { return };
    let _nat = lab.start(GUESTS).unwrap();
    let obstacles = || lab.host.run(|| super::firewall::obstacles(None)).unwrap();
    assert!(obstacles().is_empty());
    lab.host.sh(setup);
    lab.guest.assert_blocked(&lab.world, PUBLIC);
    let found = obstacles();
    assert_eq!(found.iter().map(|obstacle| obstacle.firewall.as_str()).collect::<Vec<_>>(), [name]);
    lab.host.sh(&found[0].script());
    assert!(obstacles().is_empty());
    lab.connect();
    lab.assert_resolves(PUBLIC, &lab.host.udp("127.0.0.1", 5353));
    lab.assert_isolated();
}

#[test]
fn the_printed_commands_open_an_nftables_firewall() {
    let setup = "nft -f - <<END
table inet filter {
    chain input {
        type filter hook input priority filter; policy drop;
        iif lo accept
        ct state vmap { established : accept, invalid : drop }
    }
    chain forward {
        type filter hook forward priority filter; policy accept;
        counter reject
    }
}
END";
    assert_firewall_is_opened(setup, "nftables table inet filter");
}

#[test]
fn the_printed_commands_open_an_iptables_firewall() {
    for program in ["iptables-nft", "iptables-legacy"] {
        let works = |namespace: Namespace| namespace.run(|| Command::new(program).arg("-S").output());
        if !Namespace::new().map(works).is_some_and(|output| output.is_ok_and(|output| output.status.success())) {
            println!("SKIPPED: needs root and {program}");
            continue;
        }
        let setup = format!("{program} -P FORWARD DROP; {program} -P INPUT DROP; {program} -A INPUT -i lo -j ACCEPT");
        assert_firewall_is_opened(&setup, program);
    }
}

#[test]
fn every_address_of_the_host_is_its_own() {
    let Some(lab) = Lab::new() else { return };
    lab.host.sh("echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind; ip address add 192.0.2.77/24 dev up0");
    lab.host.sh("ip route add local 198.51.100.0/24 dev lo; ip route add unreachable 203.0.113.9");

    let is_own = |address: &str| lab.host.run(|| crate::host::is_own(address.parse().unwrap()));
    for own in [UPLINK, "192.0.2.77", "192.0.2.255", "198.51.100.7", "127.0.0.9", "0.0.0.0", "224.0.0.1", "255.255.255.255"] {
        assert!(is_own(own), "{own}");
    }
    for other in ["192.0.2.2", PUBLIC, "203.0.113.9"] {
        assert!(!is_own(other), "{other}");
    }
}
