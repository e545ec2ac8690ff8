//! Running programs in a Linux guest through a node that does not host it.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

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
    assert!(status.code() == Some(125) && error.contains("closed the connection"), "{status}: {error}");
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
