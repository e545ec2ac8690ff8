//! Node startup, conflicts with other nodes, and shutdown.

use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::support::{CliOutput, Node, PROGRAM, eventually, http};

fn second(socket: &Path, data: &Path) -> CliOutput {
    let mut command = Command::new(PROGRAM);
    command.args(["node", "--output", "json", "--fake-engine", ""]);
    command.arg("--socket").arg(socket).arg("--data").arg(data);
    CliOutput::of(command.output().unwrap())
}

/// Parses a node's startup error. It is the last line of stderr, after the log.
fn refusal(said: &CliOutput) -> Value {
    let line = said.err.lines().last().unwrap_or_default();
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {said:?}"))
}

#[test]
fn socket_and_data_directory_are_exclusive() {
    let node = Node::start("");
    let (data, other) = (node.path().join("data"), node.path().join("other"));
    let said = second(&node.socket, &other);
    assert_eq!((said.code, &refusal(&said)["error"]["code"]), (Some(4), &Value::from("SOCKET")), "{said:?}");
    assert!(refusal(&said)["error"]["remedy"].as_str().unwrap().contains("--socket"));
    let said = second(&node.path().join("s2"), &data);
    assert_eq!((said.code, &refusal(&said)["error"]["code"]), (Some(4), &Value::from("DATA_DIRECTORY")), "{said:?}");
    let pid = node.pid().as_raw_nonzero().get();
    assert!(said.err.contains(&format!("process {pid}")), "{said:?}");
    assert_eq!(node.http("GET", "/v1/node", b"").status, 200, "the first node keeps running");
}

#[test]
fn a_stale_socket_is_replaced_and_the_node_keeps_its_id() {
    let mut node = Node::start("");
    let first = node.http("GET", "/v1/node", b"").json()["node"].clone();
    node.signal(Signal::KILL);
    node.wait();
    assert!(node.socket.exists(), "a killed node leaves its socket");
    let said = node.cli(&["ls"]);
    assert_eq!(said.code, Some(3), "{said:?}");
    let mut again = Command::new(PROGRAM)
        .args(["node", "--fake-engine", ""])
        .args(["--data".as_ref(), node.path().join("data").as_os_str()])
        .args(["--socket".as_ref(), node.socket.as_os_str()])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    eventually("the node serves requests", || node.cli(&["ls"]).code == Some(0));
    assert_eq!(node.http("GET", "/v1/node", b"").json()["node"], first);
    again.kill().unwrap();
    again.wait().unwrap();
}

#[test]
fn foreign_files_at_the_socket_path_are_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    let (foreign, file) = (directory.path().join("foreign"), directory.path().join("file"));
    let listener = UnixListener::bind(&foreign).unwrap();
    std::fs::write(&file, "precious").unwrap();
    for socket in [&foreign, &file, &directory.path().join("x".repeat(150))] {
        let said = second(socket, &directory.path().join("data"));
        assert_eq!((said.code, &refusal(&said)["error"]["code"]), (Some(4), &Value::from("SOCKET")), "{said:?}");
    }
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "precious");
    drop(listener);
}

#[test]
fn shutdown_waits_for_requests_in_flight() {
    let mut node = Node::start("fork_ms=1000");
    let socket = node.socket.clone();
    let fork = std::thread::spawn(move || http(&socket, "POST", "/v1/forks", br#"{"from":{"guest":"probe"}}"#));
    eventually("the fork is in flight", || node.log().contains("origin=Guest"));
    node.signal(Signal::TERM);
    assert_eq!(fork.join().unwrap().status, 200);
    assert_eq!(node.wait().code(), Some(0));
    assert!(!node.socket.exists());
    assert!(node.log().contains("stopped"));
    assert_eq!(node.cli(&["ls"]).code, Some(3));
}

#[test]
fn second_signal_stops_the_node_at_once() {
    let mut node = Node::start("fork_ms=120000");
    let mut fork = node.command(&["fork", "--guest", "probe"]).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the fork is in flight", || node.log().contains("origin=Guest"));
    node.signal(Signal::INT);
    eventually("the node is stopping", || node.log().contains("stopping"));
    node.signal(Signal::TERM);
    assert_eq!(node.wait().code(), Some(143));
    let said = CliOutput::of({
        let status = crate::support::wait(&mut fork);
        assert_eq!(status.code(), Some(3), "the client notices that the node is gone");
        fork.wait_with_output().unwrap()
    });
    assert!(said.err.contains("connection to the node was lost"), "{said:?}");
}

#[test]
fn logs_can_be_json() {
    let node = Node::start_with("", &["--log", "json"]);
    node.http("POST", "/v1/forks", br#"{"from":{"guest":"probe"}}"#);
    std::thread::sleep(Duration::from_millis(50));
    for line in node.log().lines() {
        let line: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        assert!(line["level"].is_string());
    }
    assert!(node.log().contains("\"route\":\"/v1/forks\""), "{}", node.log());
}

#[test]
fn service_manager_is_notified_of_readiness_and_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let receive = || {
        let mut message = [0; 256];
        let len = manager.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..len]).trim().to_owned()
    };
    let mut command = Command::new(PROGRAM);
    command.env("NOTIFY_SOCKET", &path);
    let mut node = Node::start_by(command, tempfile::tempdir().unwrap(), &["--fake-engine", ""]);
    assert_eq!(receive(), "READY=1");
    node.signal(Signal::TERM);
    assert_eq!(receive(), "STOPPING=1");
    assert!(node.wait().success());
}
