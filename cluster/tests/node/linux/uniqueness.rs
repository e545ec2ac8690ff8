//! Every child has a unique identity and RNG state, and the post-fork steps are what provides them.

use std::collections::{BTreeMap, BTreeSet};

use vm::harness::{count, held};

use super::{PYTHON, Shared, fork, provide};
use crate::support::{Node, ids};

/// Names of the values that must differ between children, in the order in which the Python expression `WHO` returns them.
const FIELDS: [&str; 5] = ["kernel", "random", "uuid", "hostname", "machine-id"];
const WHO: &str = "' '.join([__import__('os').urandom(16).hex(), str(random.getrandbits(128)), str(uuid.uuid4()), \
                   socket.gethostname(), open('/etc/machine-id').read().strip()])";

/// Counts, for each field, the children whose value is not unique.
fn duplicates(node: &Node, template: Shared, children: u64) -> BTreeMap<&'static str, u64> {
    let mut seen: BTreeMap<(usize, String), u64> = BTreeMap::new();
    let mut left = children;
    while left > 0 {
        // Fork in batches that fit in memory.
        let some = left.min(50);
        for child in fork(node, template, some) {
            let said = super::eval(node, &child, WHO);
            for (number, value) in said.trim_matches('\'').split(' ').enumerate() {
                *seen.entry((number, value.to_owned())).or_default() += 1;
            }
        }
        assert_eq!(node.cli(&["kill", "--all"]).code, Some(0));
        left -= some;
    }
    let mut duplicates: BTreeMap<&'static str, u64> = FIELDS.iter().map(|field| (*field, 0)).collect();
    for ((number, _), times) in seen {
        *duplicates.get_mut(FIELDS[number]).unwrap() += if times > 1 { times } else { 0 };
    }
    duplicates
}

#[test]
fn real_children_share_no_identity_or_random_state() {
    let node = super::node_with(PYTHON);
    let children = count(12, 200);
    let duplicates = duplicates(&node, PYTHON, children);
    assert!(duplicates.values().all(|duplicates| *duplicates == 0), "{duplicates:?}");
    held("Linux children with unique identities", children);
}

/// Negative control: the test above fails if the post-fork steps are skipped.
#[test]
fn real_children_are_identical_without_the_post_fork_steps() {
    let node = Node::start_leaving_out("rng,main,hostname,machine-id");
    provide(&node, PYTHON);
    let duplicates = duplicates(&node, PYTHON, 6);
    // Skip the fields from the kernel RNG. Devices also feed that RNG, so its output may differ even without reseeding.
    for field in ["random", "hostname", "machine-id"] {
        assert_eq!(duplicates[field], 6, "{duplicates:?}");
    }
}

/// Draws from OpenSSL's RNG in branches of a machine whose main process has already used it.
fn openssl_of_branches(node: &Node) -> Vec<String> {
    let draw = |machine: &str| super::eval(node, machine, "__import__('ssl').RAND_bytes(16).hex()");
    let parent = fork(node, PYTHON, 1).remove(0);
    draw(&parent);
    let branched = node.json(&["branch", &parent, "-n", "3"]);
    ids(&branched["children"]).iter().map(|child| draw(child)).collect()
}

/// OpenSSL seeds itself once and reseeds only when the PID changes, so a branch must reseed it explicitly.
#[test]
fn real_branches_get_distinct_openssl_random_numbers() {
    let node = super::node_with(PYTHON);
    let numbers = openssl_of_branches(&node);
    let different: BTreeSet<_> = numbers.iter().collect();
    assert_eq!(different.len(), 3, "{numbers:?}");
    let node = Node::start_leaving_out("rng,main");
    provide(&node, PYTHON);
    let numbers = openssl_of_branches(&node);
    assert!(numbers.iter().all(|number| *number == numbers[0]), "identical without the step: {numbers:?}");
}

#[test]
fn later_waves_of_a_large_fork_start_after_earlier_ones_are_ready() {
    // The node inherits this, and a wave has 64 children for each processor.
    let (mut one, wave) = (rustix::thread::CpuSet::new(), 64);
    one.set(rustix::thread::sched_getcpu());
    rustix::thread::sched_setaffinity(None, &one).unwrap();
    let node = Node::start_in(tempfile::tempdir().unwrap(), &["--cpu=soft", "--park-after=none"]);
    provide(&node, super::BASE);
    let forked = node.json(&["fork", super::BASE.name, "-n", &(wave + 2).to_string()]);
    let (earlier, later) = forked["children"].as_array().unwrap().split_at(wave);
    let last_ready = earlier.iter().map(|child| child["ready_us"].as_u64().unwrap()).max().unwrap();
    assert_eq!(later.len(), 2);
    for child in later {
        assert!(child["first_us"].as_u64().unwrap() >= last_ready, "{child} {last_ready}");
        assert!(super::sh(&node, child["id"].as_str().unwrap(), "hostname").starts_with("m-"));
    }
}

#[test]
fn real_children_of_a_warm_server_have_their_own_random_numbers() {
    let node = super::node_with(PYTHON);
    let server = "import random, socket, ssl\nssl.RAND_bytes(1)\nlistener = socket.create_server((\"127.0.0.1\", 80))\n\
                  while True:\n  with listener.accept()[0] as peer: peer.sendall(b\"%f %a\" % (random.random(), ssl.RAND_bytes(8).hex()))";
    let warm = format!("exec python3 -c '{server}'");
    let draw = "nc 127.0.0.1 80 </dev/null | grep .";
    node.json(&["template", "build", "server", "--from", PYTHON.name, "--warm", &warm, "--ready", draw]);

    let mut machines = ids(&node.json(&["fork", "server", "-n", "2"])["children"]);
    machines.extend(ids(&node.json(&["branch", &machines[0]])["children"]));
    let drawn: Vec<String> = machines.iter().map(|machine| super::sh(&node, machine, draw)).collect();
    let numbers: BTreeSet<&str> = drawn.iter().flat_map(|line| line.split(' ')).collect();
    assert_eq!(numbers.len(), 3 * 2, "{drawn:?}");
}

/// Servers that reply with a number from each of their generators. They have used these before, and answer in a thread.
const LATE_SERVERS: &str = r#"
cat >/server.py <<'END'
import random, socket, ssl, sys, threading
def serve():
    ssl.RAND_bytes(1)
    listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
    while True:
        with listener.accept()[0] as peer:
            peer.recv(1000)
            own = "" if sys.flags.no_site else random.random()
            peer.sendall(f"HTTP/1.0 200 OK\r\n\r\n{ssl.RAND_bytes(8).hex()} {own} ".encode())
threading.Thread(target=serve).start()
END
cat >/server.js <<'END'
const crypto = require('crypto');
const draw = () => `${Math.random()} ${crypto.randomUUID()} ${crypto.randomBytes(8).toString('hex')} `;
draw();
require('net').createServer((peer) => peer.on('data', () => peer.end(`HTTP/1.0 200 OK\r\n\r\n${draw()}`))).listen(83);
END
exec >/dev/null 2>&1
env -i PYTHONPATH=/app python3 /server.py 81 &
# Without a hook, as any other program that uses OpenSSL.
python3 -S /server.py 82 &
node /server.js &
"#;

#[test]
fn real_copies_of_servers_that_started_after_the_fork_have_their_own_random_numbers() {
    let node = super::node_with(super::BASE);
    super::secrets::provide_debian(&node);
    let parent = ids(&node.json(&["fork", super::secrets::DEBIAN])["children"]).remove(0);
    assert_eq!(super::sh(&node, &parent, "echo ${PYTHONPATH:-/app}"), "/app");

    let draw = "curl -sf --retry 120 --retry-delay 1 --retry-connrefused '127.0.0.1:[81-83]'";
    super::sh(&node, &parent, LATE_SERVERS);
    super::sh(&node, &parent, draw);
    node.json(&["snapshot", &parent, "late-servers"]);

    let mut machines = ids(&node.json(&["branch", &parent])["children"]);
    machines.extend(ids(&node.json(&["fork", "late-servers"])["children"]));
    machines.push(parent);
    let drawn: Vec<String> = machines.iter().map(|machine| super::sh(&node, machine, draw)).collect();
    let numbers: BTreeSet<&str> = drawn.iter().flat_map(|line| line.split_whitespace()).collect();
    assert_eq!(numbers.len(), 3 * 6, "{drawn:?}");
}
