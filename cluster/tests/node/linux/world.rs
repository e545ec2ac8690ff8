//! Test fixture for guest networks: a cluster, and one more network namespace that stands in for the internet.
//!
//! No namespace has a route to anything but the others.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;

use super::disks::only_child;
use super::{GUEST_TIMEOUT, PYTHON, cpu, eval, guests, in_time, kept, kernel, provide_with};
use crate::cluster::stage::Cluster;
use crate::support::{Node, PROGRAM};

/// A public address.
pub(super) const PUBLIC: &str = "203.0.113.1";
/// The public address that names resolve to.
pub(super) const NAMED: &str = "203.0.113.2";
/// A public address that nodes close.
pub(super) const CLOSED: &str = "203.0.113.3";
/// A private address that nodes open.
pub(super) const OPENED: &str = "172.16.9.9";
/// Addresses in ranges that are closed by default.
pub(super) const PRIVATE: [&str; 3] = ["172.16.9.8", "192.168.9.9", "100.64.9.9"];
/// The TCP and UDP port at which all these addresses echo.
pub(super) const ECHO_PORT: u16 = 7;
/// The address for a node's `--e2b`.
pub(super) const E2B: &str = "127.0.0.1:3000";

/// The user and group ID of an ordinary user.
const NOBODY: u32 = 65534;
const PROBE: &str = include_str!("probe.py");

/// The way in which a node gives its guests the internet.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Uplink {
    Taps,
    /// Taps, with addresses for only two machines.
    TwoTaps,
    Router,
    /// The router, on a node that runs as an ordinary user. Only for a cluster of one node.
    UnprivilegedRouter,
}

impl Uplink {
    pub(super) fn flags(self) -> &'static str {
        match self {
            Self::Taps => "--guest-network=10.90.0.0/24 --guest-nat",
            Self::TwoTaps => "--guest-network=10.90.0.0/29 --guest-nat",
            Self::Router | Self::UnprivilegedRouter => "--guest-router",
        }
    }
}

/// One host for each node, followed by the internet's.
pub(super) struct World {
    pub(super) cluster: Cluster,
    uplinks: Vec<Uplink>,
    /// Files that the internet serves over HTTP.
    pub(super) site: TempDir,
    /// Home directory of the ordinary user.
    pub(super) home: TempDir,
}

impl World {
    /// Creates the hosts and starts the internet's servers, but no node. Reports a skip if there are no network namespaces.
    pub(super) fn new(name: &str, uplinks: &[Uplink]) -> Option<Self> {
        let cluster = Cluster::unstarted(name, uplinks.len() + 1);
        if !cluster.is_isolated() {
            println!("SKIPPED: guest networks take network namespaces");
            return None;
        }
        let site = tempfile::tempdir().unwrap();
        let home = tempfile::tempdir().unwrap();
        let world = Self { cluster, uplinks: uplinks.to_vec(), site, home };

        let internet = world.internet();
        let gateway = world.cluster.host_address(internet).to_string();
        let addresses = [&[PUBLIC, NAMED, CLOSED, OPENED][..], &PRIVATE[..]].concat();
        world.on(internet, &format!("for a in {}; do ip address add $a/32 dev lo; done", addresses.join(" ")));
        world.cluster.run_on(internet, || {
            echo_server(&[&addresses[..], &[gateway.as_str()]].concat(), ECHO_PORT);
            web_server(world.site.path());
        });

        for host in 0..internet {
            world.on(host, &format!("for a in {}; do ip route add $a/32 via {gateway}; done", addresses.join(" ")));
            // Without a rate limit, every refused datagram gets its error at once.
            world.on(host, &format!("cd /proc/sys/net/ipv4; echo 0 {NOBODY} >ping_group_range; echo 0 >icmp_ratelimit"));
            name_server(world.cluster.run_on(host, || UdpSocket::bind("127.0.0.1:5353").unwrap()), NAMED.parse().unwrap());
        }
        Some(world)
    }

    /// Starts the nodes, with further flags that are separated by spaces.
    pub(super) fn start(&mut self, flags: &str) {
        if self.is_unprivileged() {
            let program = self.unprivileged_program();
            self.cluster.set_program(0, &program);
            give_to_nobody(self.cluster.directory(0));
            give_to_nobody(self.cluster.passphrase_file().parent().unwrap());
        }

        self.set_flags(0, flags);
        self.cluster.init(0);
        for host in 1..self.uplinks.len() {
            self.set_flags(host, flags);
            self.cluster.add_node(host, false);
        }
        self.cluster.wait_for_nodes(self.uplinks.len(), 1);
        (1..self.uplinks.len()).for_each(|host| self.cluster.wait_for_log(host));
    }

    /// Kills the only node, and starts it with other flags.
    pub(super) fn restart(&mut self, flags: &str) {
        self.cluster.crash(0);
        self.set_flags(0, flags);
        self.cluster.start(0);
        in_time("the node registers", || self.node().log().contains("registered incarnation"));
        self.cluster.wait_for_nodes(1, 1);
    }

    /// Returns the first node.
    pub(super) fn node(&self) -> &Node {
        self.cluster.node(0)
    }

    /// Returns the index of the internet's host.
    pub(super) fn internet(&self) -> usize {
        self.uplinks.len()
    }

    /// Runs a shell script on a host, and returns its output.
    pub(super) fn on(&self, host: usize, script: &str) -> String {
        let output = self.cluster.program(host, "sh").args(["-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Gives the cluster a template, and returns the path of the cached file.
    pub(super) fn provide(&self, name: &str, arguments: &[&str]) -> PathBuf {
        if !self.is_unprivileged() {
            return provide_with(self.node(), name, arguments);
        }

        // An ordinary user may be unable to read the guest files, so a node of root builds the template.
        let arguments = [arguments, &["--cpu-model=x86-64-v2"]].concat();
        let file = kept(name, &arguments, "soft", |new| {
            let builder = Node::start_in(tempfile::tempdir().unwrap(), &["--cpu=soft"]);
            let built = builder.cli(&[&["template", "build", name][..], &arguments[..]].concat());
            assert_eq!(built.code, Some(0), "{built:?}");
            builder.export(name, new);
            Ok(())
        });
        let file = file.unwrap();
        self.node().json(&["template", "import", name, file.to_str().unwrap()]);
        file
    }

    /// Gives the cluster the template of [`Self::fork`].
    pub(super) fn provide_python(&self) -> PathBuf {
        self.provide(PYTHON.name, PYTHON.arguments)
    }

    /// Forks a Python guest, with flags that are separated by spaces.
    pub(super) fn fork(&self, flags: &str) -> Guest<'_> {
        Guest::with_probe(self.node(), only_child(&self.node().json(&words(&format!("fork {} {flags}", PYTHON.name)))))
    }

    /// Returns a program that runs `farfork` as an ordinary user, in the same process.
    pub(super) fn unprivileged_program(&self) -> PathBuf {
        // The user may be unable to reach the checkout and the cache.
        let home = self.home.path();
        link_or_copy(Path::new(PROGRAM), &home.join("farfork"));
        link_or_copy(&kernel(), &home.join("vmlinux"));
        for file in ["initrd", "base.ext4"] {
            link_or_copy(&guests().join(file), &home.join(file));
        }
        give_to_nobody(home);

        let script = format!(
            "#!/bin/sh\n\
            unset XDG_CACHE_HOME XDG_CONFIG_HOME XDG_RUNTIME_DIR XDG_STATE_HOME\n\
            export HOME={0} FARFORK_GUESTS={0}\n\
            exec setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups {0}/farfork \"$@\"\n",
            home.display()
        );
        let program = home.join("unprivileged");
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        program
    }

    fn is_unprivileged(&self) -> bool {
        self.uplinks == [Uplink::UnprivilegedRouter]
    }

    fn set_flags(&mut self, host: usize, more: &str) {
        let cpu = if self.is_unprivileged() { "--cpu=soft".to_owned() } else { cpu() };
        let policy = format!("--guest-dns=127.0.0.1:5353 --guest-open={OPENED}/32 --guest-close={CLOSED}/32");
        let flags = format!("{cpu} --suspect-after=15s {} {policy} {more}", self.uplinks[host].flags());
        self.cluster.node_args = flags.split_whitespace().map(str::to_owned).collect();
    }
}

/// A client of the first node's E2B gateway.
pub(super) struct E2bClient<'a> {
    world: &'a World,
    key: String,
}

impl<'a> E2bClient<'a> {
    pub(super) fn new(world: &'a World) -> Self {
        let key = world.node().cli(&["user", "add", "sdk", "--e2b", "--level", "admin"]).out.trim().to_owned();
        Self { world, key }
    }

    /// Sends a request that must succeed. Returns the body of the response, or null if it has none.
    pub(super) fn request(&self, method: &str, path: &str, body: &Value) -> Value {
        let body = body.to_string();
        let headers = format!("Host: {E2B}\r\nX-API-Key: {}\r\nContent-Type: application/json\r\nConnection: close", self.key);

        let mut stream = self.world.cluster.run_on(0, || TcpStream::connect(E2B).unwrap());
        stream.set_read_timeout(Some(GUEST_TIMEOUT)).unwrap();
        write!(stream, "{method} {path} HTTP/1.1\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();

        let response = io::read_to_string(stream).unwrap();
        assert!(response.starts_with("HTTP/1.1 20"), "{response}");
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap_or_default()
    }
}

/// A protocol of `probe.py`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Protocol {
    Tcp,
    Udp,
    Ping,
}

pub(super) const TCP_AND_UDP: &[Protocol] = &[Protocol::Tcp, Protocol::Udp];
pub(super) const ALL_PROTOCOLS: &[Protocol] = &[Protocol::Tcp, Protocol::Udp, Protocol::Ping];

/// A Python guest whose main process has the functions of `probe.py`.
pub(super) struct Guest<'a> {
    pub(super) node: &'a Node,
    pub(super) id: String,
}

impl<'a> Guest<'a> {
    pub(super) fn with_probe(node: &'a Node, id: String) -> Self {
        eval(node, &id, PROBE);
        Self { node, id }
    }

    /// Branches the guest, with flags that are separated by spaces.
    pub(super) fn branch(&self, flags: &str) -> Self {
        let id = only_child(&self.node.json(&words(&format!("branch {} {flags}", self.id))));
        Self { node: self.node, id }
    }

    pub(super) fn run(&self, statements: &str) {
        eval(self.node, &self.id, statements);
    }

    /// Returns the value of an expression as `print` shows it.
    pub(super) fn value(&self, expression: &str) -> String {
        eval(self.node, &self.id, &format!("print({expression})"))
    }

    /// Asserts that a destination responds, or does not, with each protocol.
    #[track_caller]
    pub(super) fn assert_reach(&self, host: &str, port: u16, protocols: &[Protocol], is_open: bool, context: &str) {
        // A packet for a closed destination may be dropped without an error, which costs the whole timeout.
        let (timeout_s, expected) = if is_open { (40.0, "True") } else { (0.5, "False") };
        for protocol in protocols {
            let function = format!("{protocol:?}").to_lowercase();
            let call = format!("{function}('{host}', {port}, {timeout_s})");
            assert_eq!(self.value(&call), expected, "{call}: {context}");
        }
    }

    #[track_caller]
    pub(super) fn assert_reaches(&self, host: &str, context: &str) {
        self.assert_reach(host, ECHO_PORT, ALL_PROTOCOLS, true, context);
    }

    #[track_caller]
    pub(super) fn assert_cannot_reach(&self, host: &str, context: &str) {
        self.assert_reach(host, ECHO_PORT, ALL_PROTOCOLS, false, context);
    }

    pub(super) fn kill(self) {
        self.node.json(&["kill", &self.id]);
    }
}

pub(super) fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Starts a DNS server that resolves every name to one address, except names with the label `unknown`.
pub(super) fn name_server(socket: UdpSocket, address: Ipv4Addr) {
    const UNKNOWN: &[u8] = b"\x07unknown";
    const NXDOMAIN: u8 = 3;

    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut query) {
            let mut answer = query[..len].to_vec();
            answer[2..4].copy_from_slice(&[0x81, 0x80]);
            if answer.windows(UNKNOWN.len()).any(|label| label == UNKNOWN) {
                answer[3] |= NXDOMAIN;
            } else if answer.ends_with(&[0, 1, 0, 1]) {
                answer[7] = 1;
                answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4].into_iter().chain(address.octets()));
            }
            socket.send_to(&answer, from).unwrap();
        }
    });
}

/// Starts echo servers in the caller's network namespace: for TCP at all addresses, and for UDP at these.
pub(super) fn echo_server(addresses: &[&str], port: u16) {
    tcp_server(port, echo);

    // A socket for all addresses would not respond from the one that was asked.
    for address in addresses {
        let socket = UdpSocket::bind((*address, port)).unwrap();
        std::thread::spawn(move || {
            let mut datagram = [0; 2048];
            while let Ok((len, from)) = socket.recv_from(&mut datagram) {
                // A response that cannot be sent shows in the guest.
                let _ = socket.send_to(&datagram[..len], from);
            }
        });
    }
}

/// Sends back all that arrives on a connection.
pub(super) fn echo(stream: &TcpStream) -> io::Result<()> {
    let mut reader = stream;
    let mut writer = stream;
    io::copy(&mut reader, &mut writer).map(drop)
}

/// Starts a server in the caller's network namespace, with a thread for each connection. A failed connection is closed.
pub(super) fn tcp_server(port: u16, serve: impl Fn(&TcpStream) -> io::Result<()> + Clone + Send + 'static) {
    let listener = TcpListener::bind(("0.0.0.0", port)).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(&stream));
        }
    });
}

/// Reads the head of an HTTP request, and nothing beyond it.
pub(super) fn read_head(stream: &TcpStream) -> io::Result<String> {
    let mut reader = BufReader::with_capacity(1, stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

/// Serves a directory at port 80. `/request` has the client's address and the head of its request.
fn web_server(site: &Path) {
    let site = site.to_owned();
    tcp_server(80, move |mut stream| {
        let head = read_head(stream)?;
        let path = head.split([' ', '?']).nth(1).unwrap_or_default();
        let (content, kind) = match path.trim_start_matches('/') {
            "request" => (Ok(format!("from {}\n{head}", stream.peer_addr()?.ip()).into_bytes()), "text/plain"),
            directory if directory.ends_with('/') => (fs::read(site.join(directory).join("index.html")), "text/html"),
            file => (fs::read(site.join(file)), "application/octet-stream"),
        };

        let status = if content.is_ok() { "200 OK" } else { "404 Not Found" };
        let body = content.unwrap_or_default();
        let length = body.len();
        write!(stream, "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n")?;
        stream.write_all(&body)
    });
}

fn link_or_copy(from: &Path, to: &Path) {
    if fs::hard_link(from.canonicalize().unwrap(), to).is_err() {
        fs::copy(from, to).unwrap();
    }
}

fn give_to_nobody(directory: &Path) {
    chown(directory, Some(NOBODY), Some(NOBODY)).unwrap();
}
