//! Conformance of the API to its OpenAPI description. Schemathesis generates requests from `/v1/openapi.json`, and checks that
//! each response is documented, matches its schema, and is not a server error. `make soak` installs it.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use vm::harness;

use crate::support::{Node, PROGRAM};

/// Number of generated requests per operation, in addition to the boundary cases.
const EXAMPLES_QUICK: u64 = 10;
const EXAMPLES_FULL: u64 = 40;

/// The Schemathesis checks to run.
const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance";

/// Excluded operations: the operation ID and the reason.
type Without = [(&'static str, &'static str)];

/// Operations that no run may include.
const NEVER: &Without = &[
    ("machines_connect", "the connection is upgraded to another protocol"),
    ("templates_push", "the node would connect to generated registry addresses"),
    ("templates_pull", "the same"),
    ("templates_build_in_cluster", "the same"),
    ("cluster_create_backup", "the node would use generated directories and buckets"),
    ("cluster_restore_backup", "the same"),
];

#[test]
fn responses_match_the_description() {
    let without = [
        ("templates_build", "the fake engine has no guests and responds with 503"),
        ("templates_content", "the same"),
        ("machines_pause", "the fake engine cannot save a machine, and responds with 503"),
        ("machines_snapshot", "the same"),
        ("history_adopt", "the same"),
    ];
    run(&Node::start(""), &without);
}

/// Covers the routes that need a cluster or real guests.
#[test]
fn real_cluster_responses_match_the_description() {
    let directory = tempfile::tempdir().unwrap();
    let passphrase = directory.path().join("passphrase");
    let command = || {
        let mut command = Command::new(PROGRAM);
        command.env("FARFORK_CA_PASSPHRASE_FILE", &passphrase).stdin(Stdio::null());
        command
    };
    let address = chaos::launcher::free_address().unwrap().to_string();
    chaos::launcher::init_cluster(command(), &directory.path().join("data"), "node-1", &address).unwrap();
    let node = Node::start_by(command(), directory, &["--listen", &address]);
    crate::support::eventually("the node is leader", || node.cli(&["node", "ls"]).code == Some(0));
    let without = [("machines_fork", "it would start tens of thousands of machines"), ("machines_branch", "the same")];
    run(&node, &without);
}

/// Runs Schemathesis against a node.
fn run(node: &Node, without: &Without) {
    let Some(program) = installed() else {
        return println!("SKIPPED: the API by its description, since schemathesis is not there: `make soak` installs it");
    };
    let described = node.http("GET", "/v1/openapi.json", b"").body;
    let place = tempfile::tempdir().unwrap();
    let mut command = Command::new(program);
    // A stream of events has no end unless the request asks for one.
    std::fs::write(place.path().join("schemathesis.toml"), "[parameters]\n\"query.follow\" = false\n").unwrap();
    command.arg("run").arg(format!("http://{}/v1/openapi.json", forward(&node.socket)));
    command.args(["--checks", CHECKS, "--phases", "examples,coverage,fuzzing,stateful"]);
    command.args(["--max-examples", &harness::count(EXAMPLES_QUICK, EXAMPLES_FULL).to_string()]);
    command.args(["--seed", &harness::seed().to_string(), "--generation-database", "none", "--continue-on-failure"]);
    // Disable Schemathesis's health checks and use a long timeout, so that load from other tests does not fail this test.
    command.args(["--suppress-health-check", "all", "--request-timeout", "60", "--no-color", "--warnings", "off"]);
    for (name, why) in NEVER.iter().chain(without) {
        assert!(described.contains(&format!("\"operationId\": \"{name}\"")), "no operation is named {name}");
        println!("without {name}: {why}");
        command.args(["--exclude-operation-id", name]);
    }
    let output = command.current_dir(place.path()).stdin(Stdio::null()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    println!("{said}");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(node.http("GET", "/v1/node", b"").status, 200, "the node keeps running");
    assert!(!node.log().contains("panicked"), "{}", node.log());
    let count = said.lines().find_map(|line| line.trim().split_once(" generated")?.0.parse().ok());
    harness::held("responses that match the description", count.unwrap_or_default());
}

fn installed() -> Option<PathBuf> {
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache"));
    let cache = std::env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty()).map(PathBuf::from).or_else(home)?;
    Some(cache.join("farfork/schemathesis/bin/st")).filter(|program| program.exists())
}

/// Forwards a TCP port to a node's Unix socket for the rest of the test, because Schemathesis only supports TCP.
fn forward(socket: &Path) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let socket = socket.to_owned();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // If the node refuses the connection, close the client's connection too.
            let Ok(node) = UnixStream::connect(&socket) else { continue };
            relay(client, node);
        }
    });
    address
}

fn relay(client: TcpStream, node: UnixStream) {
    let (Ok(mut from_client), Ok(mut to_client)) = (client.try_clone(), client.try_clone()) else { return };
    let (Ok(mut from_node), Ok(mut to_node)) = (node.try_clone(), node.try_clone()) else { return };
    thread::spawn(move || {
        let _ = io::copy(&mut from_client, &mut to_node);
        let _ = to_node.shutdown(Shutdown::Write);
    });
    thread::spawn(move || {
        let _ = io::copy(&mut from_node, &mut to_client);
        let _ = to_client.shutdown(Shutdown::Both);
    });
}
