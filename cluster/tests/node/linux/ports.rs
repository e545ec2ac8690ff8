//! Connections to a machine's ports, through `--publish` and `farfork forward`. The tests of `agent::tunnel` cover TCP's states.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Stdio;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::disks::only_child;
use super::{GUEST_TIMEOUT, PYTHON, eval, node_with, sh};
use crate::support::wait;

/// Port 7000 greets each client, and keeps the connection. Port 7001 half-closes, and reports at the next connection how much it has
/// read after that.
const SERVERS: &str = "
import socket, threading
def greet(listener, kept=[]):
    while True:
        kept.append(listener.accept()[0]); kept[-1].sendall(b'hi')
def count(listener, total=0):
    while True:
        with listener.accept()[0] as peer:
            peer.sendall(str(total).encode()); peer.shutdown(socket.SHUT_WR)
            total = len(peer.makefile('rb').read())
for port, serve in (7000, greet), (7001, count):
    threading.Thread(target=serve, args=[socket.create_server(('127.0.0.1', port), backlog=4096)]).start()
";
const PORTS: [&str; 3] = ["0:7000", "0:7001", "0:7002"];
const CONNECTIONS: usize = 2000;

fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(GUEST_TIMEOUT)).unwrap();
    stream
}

fn read_all(mut stream: &TcpStream) -> Result<String, ErrorKind> {
    let mut text = String::new();
    stream.read_to_string(&mut text).map(|_| text).map_err(|error| error.kind())
}

#[test]
fn real_ports_hold_thousands_of_connections_and_pass_half_closes_and_resets() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let node = node_with(PYTHON);
    let mut arguments = vec!["fork", PYTHON.name];
    arguments.extend(PORTS.iter().flat_map(|ports| ["--publish", ports]));
    let machine = &only_child(&node.json(&arguments));
    eval(&node, machine, SERVERS);

    let shown = node.json(&["show", machine]);
    let published = shown["machine"]["published"].as_array().unwrap().iter();
    let published: Vec<String> = published.map(|port| port["address"].as_str().unwrap().to_owned()).collect();
    let mut forward = node.command(&[&["forward", machine][..], &PORTS].concat()).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(forward.stdout.take().unwrap()).lines().take(PORTS.len());
    let forwarded: Vec<String> = lines.map(|line| line.unwrap().split(' ').next().unwrap().to_owned()).collect();

    let mut open = Vec::new();
    // More than a machine has streams is enough for the second way.
    for (addresses, count) in [(&published, CONNECTIONS), (&forwarded, 600)] {
        let streams: Vec<TcpStream> = (0..count).map(|_| connect(&addresses[0])).collect();
        for mut stream in &streams {
            let mut greeting = [0; 2];
            stream.read_exact(&mut greeting).unwrap();
            assert_eq!(&greeting, b"hi");
        }
        assert_eq!(sh(&node, machine, "echo free"), "free");
        open.extend(streams);

        let mut half_closed = connect(&addresses[1]);
        read_all(&half_closed).unwrap();
        half_closed.write_all(&vec![0; count << 10]).unwrap();
        half_closed.shutdown(Shutdown::Write).unwrap();
        assert_eq!(read_all(&connect(&addresses[1])), Ok((count << 10).to_string()));

        assert_eq!(read_all(&connect(&addresses[2])), Err(ErrorKind::ConnectionReset), "nothing listens");
    }

    // The servers of a branch learn that their clients are gone.
    let branch = &only_child(&node.json(&["branch", machine]));
    let established = "grep -c ':1B58 [0-9A-F:]* 01 ' /proc/net/tcp || true";
    super::in_time("the branch's connections are reset", || sh(&node, branch, established) == "0");

    node.json(&["kill", machine]);
    for stream in &open {
        assert_eq!(read_all(stream), Err(ErrorKind::ConnectionReset), "the machine has ended");
    }
    forward.kill().unwrap();
    wait(&mut forward);
}
