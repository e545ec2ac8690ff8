//! Benchmark of the router alone beside Debian's `passt`. One simulated guest with an MTU of 1,500 downloads from a loopback server,
//! and uploads to it, through each in turn. A run lasts from the SYN until the server's FIN has reached the guest.
//!
//! Run it as root: `cargo run --release -p farfork-router --example beside_passt`. It enters a network namespace of its own.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, SocketAddrV4, TcpListener};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use router::addresses::{GATEWAY, GUEST};
use router::frames;
use router::protocol::LinkId;
use router::testing::{Card, Guest, Node, settings};
use rustix::event::{PollFd, PollFlags, Timespec};
use smoltcp::socket::tcp::State;

const RUNS: u16 = 25;
const RUN_BYTES: usize = 32 << 20;
const RUN_TIMEOUT: Duration = Duration::from_secs(30);
const GUEST_BUFFER_BYTES: usize = 1 << 20;
/// Time after which a guest that receives nothing checks its timers.
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };
const INSIDE: &str = "--in-own-namespace";

fn main() {
    if env::args().nth(1).as_deref() != Some(INSIDE) {
        let error = Command::new("unshare").arg("--net").arg(env::current_exe().unwrap()).arg(INSIDE).exec();
        panic!("cannot run unshare: {error}");
    }
    configure_namespace();

    let node = Node::start();
    let card = node.attach(LinkId(0), settings());
    let mut relays: [Box<dyn Relay>; 2] = [Box::new(OwnRouter { node, card }), Box::new(Passt::start())];

    println!("{} MiB in each run; p99 is the slow end", RUN_BYTES >> 20);
    println!("direction  relay     n   MB per CPU second p50, p99   MB per second p50, p99");
    for (direction, first_port) in [(Direction::Download, 1000), (Direction::Upload, 2000)] {
        let mut samples = [Vec::new(), Vec::new()];
        for port in first_port..first_port + RUNS {
            for (relay, samples) in relays.iter_mut().zip(&mut samples) {
                samples.push(run(relay.as_mut(), direction, port));
            }
        }

        for (name, samples) in ["router", "passt"].iter().zip(samples) {
            let cpu = rates(samples.iter().map(|sample| sample.cpu).collect());
            let wall = rates(samples.iter().map(|sample| sample.wall).collect());
            println!("{:10} {name:7} {RUNS:3} {cpu:>28} {wall:>24}", format!("{direction:?}"));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Direction {
    Download,
    Upload,
}

struct Sample {
    cpu: Duration,
    wall: Duration,
}

trait Relay {
    /// Sends the frames that the guest has ready.
    fn send(&mut self, guest: &mut Guest);
    /// Handles the guest's SYN.
    fn accept(&mut self, _server: SocketAddr) {}
    /// Passes at most 64 KiB of frames to the guest.
    fn receive(&mut self, guest: &mut Guest);
    /// Returns the ID of the relay's only thread.
    fn thread_id(&self) -> i64;
}

fn run(relay: &mut dyn Relay, direction: Direction, port: u16) -> Sample {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = thread::spawn(move || serve(&listener, direction));
    let mut guest = Guest::new(GUEST);
    guest.connect(port, SocketAddrV4::new(GATEWAY, address.port()), GUEST_BUFFER_BYTES);

    let cpu_before = cpu_time(relay.thread_id());
    let start = Instant::now();
    relay.send(&mut guest);
    relay.accept(address);

    let mut moved_bytes = 0;
    while guest.socket(port).state() != State::CloseWait || moved_bytes < RUN_BYTES {
        guest.now = start.elapsed();
        assert!(guest.now < RUN_TIMEOUT, "{direction:?} stalled after {moved_bytes} bytes");
        relay.receive(&mut guest);

        let socket = guest.socket(port);
        while socket.can_recv() {
            moved_bytes += socket.recv(|data| (data.len(), data.len())).unwrap();
        }
        while direction == Direction::Upload && socket.can_send() && moved_bytes < RUN_BYTES {
            let left_bytes = RUN_BYTES - moved_bytes;
            moved_bytes += socket.send(|room| (room.len().min(left_bytes), room.len().min(left_bytes))).unwrap();
        }
        relay.send(&mut guest);
    }
    let sample = Sample { wall: start.elapsed(), cpu: cpu_time(relay.thread_id()) - cpu_before };

    guest.socket(port).abort();
    relay.send(&mut guest);
    server.join().unwrap();
    sample
}

fn serve(listener: &TcpListener, direction: Direction) {
    let (mut stream, _) = listener.accept().unwrap();
    let mut block = vec![0; 256 << 10];
    for _ in 0..RUN_BYTES / block.len() {
        match direction {
            Direction::Download => stream.write_all(&block).unwrap(),
            Direction::Upload => stream.read_exact(&mut block).unwrap(),
        }
    }
    stream.shutdown(Shutdown::Write).unwrap();
}

fn cpu_time(thread_id: i64) -> Duration {
    let statistics = fs::read_to_string(format!("/proc/{thread_id}/schedstat")).unwrap();
    Duration::from_nanos(statistics.split(' ').next().unwrap().parse().unwrap())
}

fn rates(mut times: Vec<Duration>) -> String {
    times.sort();
    let rate = |percentile: usize| RUN_BYTES as f64 / 1e6 / times[(times.len() * percentile).div_ceil(100) - 1].as_secs_f64();
    format!("{:.0}, {:.0}", rate(50), rate(99))
}

/// Adds the interface and the default route without which passt does not start. Both ends of the pair stay in this namespace.
fn configure_namespace() {
    let commands = [
        "link set lo up".to_owned(),
        "link add outside type veth peer name unused".to_owned(),
        "link set unused up".to_owned(),
        "link set outside up".to_owned(),
        format!("address add {GUEST}/30 dev outside"),
        format!("route add default via {GATEWAY}"),
    ];
    for command in commands {
        assert!(Command::new("ip").args(command.split(' ')).status().unwrap().success(), "ip {command} failed");
    }
}

fn is_readable(socket: impl std::os::fd::AsFd) -> bool {
    rustix::event::poll(&mut [PollFd::new(&socket, PollFlags::IN)], Some(&POLL_TIMEOUT)).unwrap() > 0
}

struct OwnRouter {
    node: Node,
    card: Card,
}

impl Relay for OwnRouter {
    fn send(&mut self, guest: &mut Guest) {
        self.card.send(guest);
    }

    fn accept(&mut self, server: SocketAddr) {
        self.node.accept(server);
    }

    fn receive(&mut self, guest: &mut Guest) {
        if is_readable(&self.card.0) {
            self.card.receive(guest);
        }
    }

    fn thread_id(&self) -> i64 {
        self.node.thread_id.into()
    }
}

/// A passt process. On its stream, each frame follows its length (u32, big-endian).
struct Passt {
    process: Child,
    path: PathBuf,
    stream: UnixStream,
    unparsed: Vec<u8>,
}

impl Passt {
    fn start() -> Self {
        let path = env::temp_dir().join(format!("beside-passt-{}.socket", std::process::id()));
        let mut command = Command::new("passt");
        command.args(["--foreground", "--quiet", "--one-off", "--ipv4-only", "--mtu", "1500", "--socket"]).arg(&path);
        let mut process = command.stdout(Stdio::null()).spawn().expect("passt is installed");

        let stream = loop {
            assert!(process.try_wait().unwrap().is_none(), "passt has exited");
            match UnixStream::connect(&path) {
                Ok(stream) => break stream,
                Err(_) => thread::sleep(Duration::from_millis(10)),
            }
        };
        Self { process, path, stream, unparsed: Vec::new() }
    }
}

impl Relay for Passt {
    fn send(&mut self, guest: &mut Guest) {
        for batch in guest.transmit() {
            let mut bytes = Vec::with_capacity(2 * batch.len());
            for frame in frames::split(&batch) {
                bytes.extend(u32::try_from(frame.len()).unwrap().to_be_bytes());
                bytes.extend_from_slice(frame);
            }
            self.stream.write_all(&bytes).unwrap();
        }
    }

    fn receive(&mut self, guest: &mut Guest) {
        if !is_readable(&self.stream) {
            return;
        }
        let mut buffer = Vec::with_capacity(frames::BATCH_BYTES_MAX);
        let len = rustix::io::read(&self.stream, rustix::buffer::spare_capacity(&mut buffer)).unwrap();
        assert!(len > 0, "passt has exited");
        self.unparsed.extend_from_slice(&buffer);

        let mut rest = self.unparsed.as_slice();
        while let Some((len, after)) = rest.split_first_chunk::<4>()
            && let Some((frame, after)) = after.split_at_checked(u32::from_be_bytes(*len) as usize)
        {
            guest.receive(frame);
            rest = after;
        }
        self.unparsed = rest.to_vec();
    }

    fn thread_id(&self) -> i64 {
        self.process.id().into()
    }
}

impl Drop for Passt {
    fn drop(&mut self) {
        // These fail only if passt has exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = fs::remove_file(&self.path);
    }
}
