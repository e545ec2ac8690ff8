//! Running programs in a Linux guest through a node that does not host it.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::stage::Cluster;
use crate::linux::{BASE, exec, fork, provide};
use crate::support::{CliOutput, Node, eventually, wait};

/// Time that the API waits for a client to read its response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const MIB: usize = 1 << 20;

/// Starts `farfork exec` through `node`, with all standard streams piped.
fn spawn_exec(node: &Node, machine: &str, program: &str) -> Child {
    let mut command = node.command(&["exec", machine, "-i", "--", "sh", "-c", program]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn real_programs_run_in_machines_of_other_nodes() {
    let mut cluster = Cluster::for_linux("execs", 3, 3);
    provide(cluster.node(1), BASE);
    let machine = fork(cluster.node(1), BASE, 1).remove(0);
    {
        let node = cluster.node(0);
        let said = node.cli(&["exec", &machine, "--", "uname", "-a"]);
        assert!(said.code == Some(0) && said.out.starts_with("Linux m-"), "{said:?}");
        assert_eq!(exec(node, &machine, "exit 7").code, Some(7));
        assert_eq!(exec(node, &machine, "kill -9 $$").code, Some(128 + 9));
        assert_eq!(node.cli(&["exec", &machine, "--", "no-such-program"]).code, Some(127));
        let said = exec(node, &machine, "echo out; echo err >&2");
        assert_eq!((said.out.as_str(), said.err.as_str()), ("out\n", "err\n"));
        // More data than all pipes and flow-control windows can buffer, in both directions.
        let mut fed = spawn_exec(node, &machine, "cat");
        let mut input = fed.stdin.take().unwrap();
        let feeding = std::thread::spawn(move || input.write_all(&vec![b'x'; MIB]));
        let output = fed.wait_with_output().unwrap();
        assert!(output.status.success() && output.stdout == vec![b'x'; MIB], "{} bytes", output.stdout.len());
        feeding.join().unwrap().unwrap();
        // A client that reads slowly still gets all the output: neither node on the path times out.
        let mut slow = spawn_exec(node, &machine, "dd if=/dev/zero bs=65536 count=128 2>/dev/null");
        std::thread::sleep(WRITE_TIMEOUT * 2);
        let mut read = Vec::new();
        slow.stdout.take().unwrap().read_to_end(&mut read).unwrap();
        assert_eq!((read.len(), wait(&mut slow).code()), (8 * MIB, Some(0)));
        // File copies also work through a node that does not host the machine.
        let here = tempfile::tempdir().unwrap();
        std::fs::write(here.path().join("file"), vec![7; 300_000]).unwrap();
        let file = here.path().join("file");
        let copied = node.cli(&["cp", file.to_str().unwrap(), &format!("{machine}:/root")]);
        assert_eq!(copied.code, Some(0), "{copied:?}");
        let back = tempfile::tempdir().unwrap();
        let copied = node.cli(&["cp", &format!("{machine}:/root/file"), back.path().to_str().unwrap()]);
        assert_eq!(copied.code, Some(0), "{copied:?}");
        assert_eq!(std::fs::read(back.path().join("file")).unwrap(), vec![7; 300_000]);
    }
    // The machine's node dies while a program runs.
    let mut cut = spawn_exec(cluster.node(0), &machine, "echo on; sleep 1000");
    let mut output = BufReader::new(cut.stdout.take().unwrap());
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    assert_eq!(line, "on\n");
    let killed = Instant::now();
    cluster.crash(1);
    let status = wait(&mut cut);
    println!("the client was notified after {:?}", killed.elapsed());
    let mut error = String::new();
    cut.stderr.take().unwrap().read_to_string(&mut error).unwrap();
    assert!(status.code() == Some(125) && error.contains("node-1"), "{status}: {error}");
    // Later requests report that no node has the machine.
    let mut said: Option<CliOutput> = None;
    eventually("the machine is unknown", || {
        let asked = cluster.node(0).cli(&["exec", &machine, "--", "true"]);
        let is_told = asked.err.contains("not found");
        said = Some(asked);
        is_told
    });
    assert_eq!(said.unwrap().code, Some(125));
}

#[test]
fn real_command_travels_with_a_fork_or_branch() {
    let mut cluster = Cluster::for_linux("first", 2, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    let post = |path: &str, body: Value| node.http("POST", path, body.to_string().as_bytes());
    let fork_with =
        |count: u64, exec: Value| post("/v1/forks", json!({"from": {"template": "base"}, "count": count, "exec": exec}));

    for refused in [
        json!({"command": []}),
        json!({"command": ["true"], "stream": true}),
        json!({"command": ["true"], "timeout_ms": 3_600_001}),
        json!({"command": ["true"], "stdin": "?", "encoding": "base64"}),
        json!({"command": ["true"], "stdin": "x".repeat(30_000)}),
    ] {
        fork_with(10_000, refused).refused(400, "BAD_REQUEST");
    }
    assert!(node.machines().is_empty());

    // A single child, and several that the cluster places.
    for count in [1, 3] {
        let forked = fork_with(count, json!({"command": ["sh", "-c", "hostname; cat >&2; exit 3"], "stdin": "in"})).json();
        assert_eq!(forked["children"].as_array().unwrap().len() as u64, count, "{forked}");
        for child in forked["children"].as_array().unwrap() {
            let (result, id) = (&child["exec"], child["id"].as_str().unwrap());
            assert!(result["stdout"].as_str().unwrap().contains(&id[id.len() - 8..]), "{child}");
            assert_eq!((&result["stderr"], &result["status"]), (&json!("in"), &json!(3)));
        }
    }
    let cut = &fork_with(1, json!({"command": ["echo", "abcdef"], "max_output_bytes": 3})).json()["children"][0]["exec"];
    assert_eq!((&cut["stdout"], &cut["truncated"]), (&json!("abc"), &json!(true)));
    // A program in the background is not bound by the limit on timeouts.
    let server = fork_with(1, json!({"command": ["sleep", "1000"], "background": true, "timeout_ms": 7_200_000})).json();
    assert!(server["children"][0]["exec"]["pid"].is_u64(), "{server}");
    // The source may follow `--`, as in scripts for earlier releases.
    assert!(node.cli(&["fork", "--", "base"]).out.contains("forked 1 from base"));
    node.json(&["kill", "--all"]);

    let parent = node.json(&["fork", "base", "--on", "node-0"])["children"][0]["id"].as_str().unwrap().to_owned();
    exec(node, &parent, "printf 'a\\377' >/root/note");
    let branch = |more: &[&str]| node.command(&[&["branch", &parent, "--on", "node-1"], more].concat()).output().unwrap();
    let printed = branch(&["--", "cat", "/root/note"]);
    assert_eq!((printed.status.code(), &printed.stdout[..]), (Some(0), &b"a\xff"[..]), "{printed:?}");
    let two = CliOutput::of(branch(&["-n", "2", "--", "sh", "-c", "printf x; exit 7"]));
    assert!(two.code == Some(7) && two.out.matches(" <==\nx\n").count() == 2 && two.err.contains("MACHINE"), "{two:?}");
    let missing = CliOutput::of(branch(&["--", "no-such-program"]));
    assert!(missing.code == Some(125) && missing.err.contains("no-such-program"), "{missing:?}");
    let late = CliOutput::of(branch(&["--timeout", "1s", "--", "sleep", "100"]));
    assert!(late.code == Some(137) && late.err.contains("timed out"), "{late:?}");
    assert_eq!(node.machines().len(), 6, "children outlive their commands");

    let cut = branch(&["--name", "cut", "--", "head", "-c", "5000000", "/dev/zero"]);
    assert_eq!(cut.status.code(), Some(125), "{}", String::from_utf8_lossy(&cut.stderr));
    for line in ["branch cut --name unread -- echo a", "exec cut --name named -- echo a"] {
        let (_, closed) = std::io::pipe().unwrap();
        let status = node.command(&line.split(' ').collect::<Vec<_>>()).stdout(closed).status().unwrap();
        assert_eq!(status.code(), Some(141), "{line}");
    }
    node.json(&["kill", "cut", "unread"]);

    // Nobody would learn the ID of a child whose requesting node dies during the command.
    let mut waiting =
        node.command(&["branch", &parent, "--on", "node-1", "--timeout", "10m", "--", "sleep", "1000"]).spawn().unwrap();
    eventually("the child runs", || node.machines().len() == 7);
    cluster.crash(0);
    assert!(!wait(&mut waiting).success());
    eventually("the child is killed", || cluster.node(1).log().contains("children=1 is_ended=true"));
}
