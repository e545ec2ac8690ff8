//! Agent features as clients see them: named programs that outlive `exec`, port forwarding, and file operations.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{ChildStdout, Stdio};

use agent::client::{Guest, GuestError};
use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{Change, Changed, Entry, FileOperation, FileOrder};
use api::client::{Client, Target};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::json;

use super::{BASE, fork, in_time, node_with, sh};
use crate::support::{Node, wait};

/// Prints numbered lines until `/stop` exists.
const COUNTER: &str = "i=0; while ! [ -e /stop ]; do i=$((i+1)); echo line $i; sleep 0.05; done; exit 7";

fn lines(output: Option<ChildStdout>) -> impl Iterator<Item = String> {
    BufReader::new(output.unwrap()).lines().map(|line| line.unwrap())
}

#[test]
fn real_named_programs_outlive_exec_and_continue_in_branches() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    let show = |arguments: &[&str]| node.command(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let mut first = show(&["exec", machine, "--name", "counter", "--", "sh", "-c", COUNTER]);
    assert_eq!(lines(first.stdout.take()).next().unwrap(), "line 1");
    first.kill().unwrap();
    wait(&mut first);
    let programs = node.json(&["ps", machine])["programs"].clone();
    assert_eq!((&programs[0]["name"], &programs[0]["program"][2]), (&json!("counter"), &json!(COUNTER)), "{programs}");
    // A client that does not read must not block the others.
    let mut idle = show(&["attach", machine, "counter"]);
    let branched = node.json(&["branch", machine]);
    let branch = branched["children"][0]["id"].as_str().unwrap();
    let pid = programs[0]["pid"].to_string();
    for (machine, which) in [(machine.as_str(), "counter"), (branch, "counter"), (branch, &pid)] {
        let mut attached = show(&["attach", machine, which]);
        let seen: Vec<String> = lines(attached.stdout.take()).take(3).collect();
        assert!(seen == ["line 1", "line 2", "line 3"], "{seen:?}");
        attached.kill().unwrap();
        wait(&mut attached);
    }
    // Stopping the program in the parent does not stop it in the branch.
    sh(&node, machine, "touch /stop");
    in_time("the program has exited", || node.json(&["ps", machine])["programs"] == json!([]));
    assert_eq!(node.json(&["ps", branch])["programs"].as_array().unwrap().len(), 1);
    idle.stdout.take();
    idle.kill().unwrap();
    wait(&mut idle);
    // Attaching to a program that has already exited returns its output and exit status.
    let ended = node.cli(&["attach", machine, "counter"]);
    assert!(ended.code == Some(7) && ended.out.starts_with("line 1\n"), "{ended:?}");
    let flood = node.cli(&["exec", machine, "--name", "flood", "--", "head", "-c", "1200000", "/dev/zero"]);
    assert_eq!((flood.code, flood.out.len()), (Some(0), 1_200_000));
    let cut = node.cli(&["attach", machine, "flood"]);
    assert!(cut.code == Some(125) && cut.err.contains("no longer kept"), "{}", cut.err);
    let unknown = node.cli(&["attach", machine, "nothing"]);
    assert!(unknown.code == Some(125) && unknown.err.contains("no program named nothing is running"), "{unknown:?}");
}

#[test]
fn real_any_attached_client_can_write_stdin() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    let mut started = node.command(&["exec", machine, "--name", "sum", "-i", "--", "sh", "-c", "cat | wc -c"]);
    let mut started = started.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = started.stdin.take().unwrap();
    input.write_all(b"first\n").unwrap();
    in_time("the program runs", || node.json(&["ps", machine])["programs"].as_array().unwrap().len() == 1);
    let mut second = node.command(&["attach", machine, "sum", "-i"]);
    let mut second = second.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // Write more than any pipe buffers, then EOF.
    second.stdin.take().unwrap().write_all(&vec![b'x'; 3 << 20]).unwrap();
    let all = ((3 << 20) + 6).to_string();
    for shown in [started, second] {
        let said = shown.wait_with_output().unwrap();
        assert_eq!((said.status.code(), String::from_utf8_lossy(&said.stdout).trim()), (Some(0), all.as_str()));
    }
    drop(input);
}

#[test]
fn real_ports_are_forwarded_without_a_guest_network() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    sh(&node, machine, "echo hello > /index.html; httpd -p 127.0.0.1:80 -h /");
    let mut forward = node.command(&["forward", machine, "0:80", "0:81"]).stdout(Stdio::piped()).spawn().unwrap();
    let forwards: Vec<String> = lines(forward.stdout.take()).take(2).collect();
    let get = |line: &str| {
        let mut stream = TcpStream::connect(line.split_whitespace().next().unwrap()).unwrap();
        stream.set_read_timeout(Some(super::GUEST_TIMEOUT))?;
        stream.write_all(b"GET /index.html HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map(|_| answer)
    };
    for _ in 0..3 {
        let answer = get(&forwards[0]).unwrap();
        assert!(answer.contains(" 200 OK") && answer.ends_with("hello\n"), "{answer:?}");
    }
    // Nothing listens on this port.
    assert!(get(&forwards[1]).unwrap_or_default().is_empty());
    forward.kill().unwrap();
    wait(&mut forward);
}

type Agent = Guest<TokioIo<Upgraded>>;

async fn agent(node: &Node, machine: &str) -> Agent {
    let client = Client::new(Target::Socket(node.socket.clone()));
    Guest::handshake(client.agent(machine).await.unwrap()).await.unwrap()
}

async fn file_request(agent: &mut Agent, user: &str, path: &str, operation: FileOperation) -> Result<FromAgent, GuestError> {
    let order = FileOrder { user: Some(user.to_owned()), path: path.to_owned(), operation };
    agent.sender.send(&ToAgent::File(order)).await?;
    agent.receiver.receive().await
}

#[tokio::test]
async fn real_files_are_written_read_and_watched_without_a_program() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    let sam = "mkdir /home/sam && chown 1000:1000 /home/sam";
    sh(&node, machine, &format!("mkdir -p /home; echo sam:x:1000:1000::/home/sam:/bin/sh >> /etc/passwd; {sam}"));
    let (mut watcher, mut writer) = (agent(&node, machine).await, agent(&node, machine).await);
    let watch = FileOperation::Watch { is_recursive: false, has_entries: true };
    assert_eq!(file_request(&mut watcher, "sam", "", watch).await.unwrap(), FromAgent::Done);
    let attributes = vec![("owner".to_owned(), "me".to_owned())];
    let order = FileOrder { user: Some("sam".into()), path: "notes".into(), operation: FileOperation::Write { attributes } };
    writer.sender.send(&ToAgent::File(order)).await.unwrap();
    let content = vec![7; 100_000];
    writer.sender.send_data(&content).await.unwrap();
    writer.sender.send(&ToAgent::DataEnd).await.unwrap();
    let FromAgent::File(Entry { path, size, owner, mode, .. }) = writer.receiver.receive().await.unwrap() else { panic!() };
    assert_eq!((&*path, size, &*owner, mode), ("/home/sam/notes", 100_000, "sam", 0o100_644));
    let mut changes = Vec::new();
    while changes.len() < 3 {
        let FromAgent::Changed(Changed { name, how, .. }) = watcher.receiver.receive().await.unwrap() else { panic!() };
        assert_eq!(name, "notes");
        changes.push(how);
    }
    assert_eq!(changes, [Change::Created, Change::Described, Change::Written]);
    let FromAgent::File(_) = file_request(&mut writer, "sam", "notes", FileOperation::Read).await.unwrap() else { panic!() };
    let mut read = Vec::new();
    while let FromAgent::Data(piece) = writer.receiver.receive().await.unwrap() {
        read.extend(piece);
    }
    assert!(read == content);
    // A write that does not fit leaves the old file, and one that fits only once replaces it.
    sh(&node, machine, "mkdir /small && mount -t tmpfs -o size=2m none /small && echo old >/small/a && chown 7:8 /small/a");
    for (len, expected) in [(3 << 20, "4 7:8"), (3 << 19, "1572864 7:8")] {
        let request = machines::guest::file_request("sam", "/small/a", FileOperation::Write { attributes: Vec::new() });
        writer.sender.send(&request).await.unwrap();
        writer.sender.send_data(&vec![7; len]).await.unwrap();
        writer.sender.send(&ToAgent::DataEnd).await.unwrap();
        assert_eq!(writer.receiver.receive().await.is_ok(), len < 2 << 20);
        assert_eq!(sh(&node, machine, "stat -c '%s %u:%g' /small/a"), expected);
    }
    let source = node.path().join("a");
    std::fs::write(&source, vec![7; 3 << 20]).unwrap();
    let copied = node.cli(&["cp", source.to_str().unwrap(), &format!("{machine}:/small")]);
    assert!(copied.code == Some(4) && copied.err.contains("/small/a: the disk is full"), "{copied:?}");
    assert_eq!(sh(&node, machine, "echo $(ls -A /small) $(stat -c %s /small/a)"), "a 1572864");
    assert!(!copied.err.contains("remain in the destination"), "{copied:?}");
    let tree = tempfile::tempdir().unwrap();
    std::fs::copy(&source, tree.path().join("a")).unwrap();
    let copied = node.cli(&["cp", tree.path().to_str().unwrap(), &format!("{machine}:/small")]);
    assert!(copied.code == Some(4) && copied.err.contains("remain in the destination"), "{copied:?}");
    for (user, path, operation, errno) in [
        ("sam", "none", FileOperation::Describe, 2),
        ("sam", "notes/x", FileOperation::MakeDirectory, 20),
        ("sam", "/home", FileOperation::MakeDirectory, 17),
        ("sam", "/home", FileOperation::Read, 21),
        ("nobody-there", "/", FileOperation::Describe, agent::sandbox::NO_USER),
    ] {
        let failed = file_request(&mut writer, user, path, operation).await.unwrap_err();
        assert!(matches!(&failed, GuestError::Failed(failed) if failed.errno == errno), "{path}: {failed:?}");
    }
}

#[test]
fn real_main_process_under_a_shell_is_notified_of_forks() {
    let node = super::node(&[]);
    node.json(&["template", "build", "py", "--rootfs", "python", "--main", "python3 /usr/lib/farfork/main.py; exit"]);
    assert_eq!(super::eval(&node, &fork(&node, super::PYTHON, 1)[0], "6 * 7"), "42");
}
