//! Access control on a node's Unix socket.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::support::{CliOutput, Node, is_root};

const NOBODY: &str = "65534";

#[test]
fn other_users_are_rejected_and_logged_unless_allowed() {
    if !is_root() {
        eprintln!("SKIPPED: only root can ask as another user");
        return;
    }
    let node = Node::start("");
    let said = open_socket_and_run_as_nobody(&node);
    assert_eq!((said.code, said.error_code().as_str()), (Some(4), "FORBIDDEN"), "{said:?}");
    assert!(node.log().contains("may not use the socket uid=65534 gid=65534 pid="), "{}", node.log());
    assert!(node.http("GET", "/metrics", b"").body.contains("farfork_api_refused_peers_total 1"));
    drop(node);
    let node = Node::start_with("", &["--allow-uid", NOBODY]);
    let said = open_socket_and_run_as_nobody(&node);
    assert_eq!(said.code, Some(0), "{said:?}");
}

#[test]
fn socket_mode_excludes_other_users() {
    if !is_root() {
        eprintln!("SKIPPED: only root can ask as another user");
        return;
    }
    let node = Node::start("");
    assert_eq!(node.socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    open_to_all(node.path(), 0o755);
    open_to_all(node.socket.parent().unwrap(), 0o755);
    let said = run_as_nobody(&node);
    assert_eq!((said.code, said.error_code().as_str()), (Some(3), "NO_NODE"), "{said:?}");
    assert!(said.err.contains("run the command as the user that runs the node"), "{said:?}");
}

fn open_socket_and_run_as_nobody(node: &Node) -> CliOutput {
    open_to_all(node.path(), 0o755);
    open_to_all(node.socket.parent().unwrap(), 0o755);
    open_to_all(&node.socket, 0o666);
    run_as_nobody(node)
}

fn run_as_nobody(node: &Node) -> CliOutput {
    // Copy the program, since other users may not be able to read its original location.
    let program = node.path().join("farfork");
    std::fs::copy(crate::support::PROGRAM, &program).unwrap();
    open_to_all(&program, 0o755);
    let mut command = Command::new("setpriv");
    command.args(["--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"]).arg(program).args(["ls", "--output", "json"]);
    CliOutput::of(command.env("FARFORK_SOCKET", &node.socket).output().unwrap())
}

fn open_to_all(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}
