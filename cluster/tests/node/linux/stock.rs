//! A stock Debian image, built with default flags, running typical software and jobs.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use chaos::network::Network;
use serde_json::{Value, json};

use super::main_process::{interrupt, start_eval};
use super::{cpu, eval, exec, in_time, node, sh, stock_debian};
use crate::support::{Node, PROGRAM, ids};

/// Environment variable that names a JSONL file in HumanEval's format, to grade instead of the built-in records.
const RECORDS: &str = "FARFORK_TEST_HUMANEVAL";
const SERVER: &str = "203.0.113.1";
/// Tasks download the grader from the server, so none can succeed without the network.
const GRADER: &str = "def grade(record):
    scope = {}
    exec(record['prompt'] + record['canonical_solution'] + record['test'], scope)
    scope['check'](scope[record['entry_point']])
";
const TASK: &str = "import json, os, socket
text = os.environ['FARFORK_INPUT']
with socket.create_connection((os.environ['SERVER'], 80)) as server:
    server.sendall(b'GET /grader.py HTTP/1.0\\r\\n\\r\\n')
    exec(server.makefile().read().partition('\\n\\n')[2])
grade(json.loads(text))
print(text)
";

/// Writes, in the format of `docker save`, a Debian image with an extra layer that has content in /run and /tmp.
fn image(directory: &Path) -> PathBuf {
    let debian = stock_debian();
    let saved = directory.join("saved");
    fs::create_dir(&saved).unwrap();
    fs::copy(debian, saved.join("debian.tar")).unwrap();
    let mut layer = tar::Builder::new(fs::File::create(saved.join("app.tar")).unwrap());
    for (path, uid, content) in
        [("run/sshd", 0, None), ("run/lock", 1000, None), ("run/app", 1000, None), ("tmp/models/weights", 0, Some("1 2 3"))]
    {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(if content.is_some() { tar::EntryType::Regular } else { tar::EntryType::Directory });
        header.set_size(content.map_or(0, str::len) as u64);
        header.set_mode(0o755);
        header.set_uid(uid);
        header.set_gid(0);
        layer.append_data(&mut header, path, content.unwrap_or_default().as_bytes()).unwrap();
    }
    layer.finish().unwrap();
    let config = json!({ "config": {
        "Env": ["PATH=/usr/sbin:/usr/bin", "TOKENIZERS_PARALLELISM=false", "MAX_TOKENS=4096"],
        "Cmd": ["nginx", "-g", "daemon off;"],
        "WorkingDir": "/srv/app",
    }});
    fs::write(saved.join("config.json"), config.to_string()).unwrap();
    fs::write(saved.join("manifest.json"), r#"[{"Config":"config.json","Layers":["debian.tar","app.tar"]}]"#).unwrap();
    saved
}

fn records() -> String {
    if let Some(file) = std::env::var_os(RECORDS) {
        return fs::read_to_string(file).unwrap();
    }
    let record = |(number, text): (usize, &str)| {
        let (prompt, test) = ("def echo():\n", format!("def check(f):\n    assert len(f()) == {}\n", text.chars().count()));
        let solution = format!("    return {}\n", json!(text));
        let record =
            json!({ "task_id": number, "prompt": prompt, "canonical_solution": solution, "test": test, "entry_point": "echo" });
        format!("{record}\n")
    };
    [r"C:\new\table", r#"" + str(6 * 7) + ""#, "{index} ${input} $(id) `id` é 🙂"].into_iter().enumerate().map(record).collect()
}

#[test]
fn real_debian_with_nginx_serves_and_grades_a_job_over_the_network() {
    let network = Network::new("stock", 2).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    let (host, world) = (network.host(0), network.host(1));
    let routes =
        [(world, format!("address add {SERVER}/32 dev lo")), (host, format!("route add {SERVER}/32 via {}", world.address()))];
    for (host, arguments) in routes {
        assert!(host.command("ip").args(arguments.split(' ')).status().unwrap().success());
    }
    let listener = world.run_in(|| TcpListener::bind((SERVER, 80)).unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            write!(stream, "HTTP/1.0 200 OK\r\n\r\n{GRADER}").unwrap();
        }
    });
    let (work, home) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let path = |name: &str| work.path().join(name).to_str().unwrap().to_owned();
    let address = format!("{}:7117", host.address());
    let mut init = host.command(PROGRAM);
    init.env("FARFORK_CA_PASSPHRASE_FILE", path("passphrase"));
    chaos::launcher::init_cluster(init, &home.path().join("data"), "node-1", &address).unwrap();
    let flags = [&cpu(), "--listen", &address, "--guest-network=10.90.0.0/24", "--guest-nat", "--guest-dns=127.0.0.1:5353"];
    let node = host.run_in(|| Node::start_in(home, &flags));
    in_time("the node is leader", || node.cli(&["node", "ls"]).code == Some(0));
    node.json(&["template", "build", "debian", "--rootfs", image(work.path()).to_str().unwrap()]);

    let machine = &ids(&node.json(&["fork", "debian"])["children"])[0];
    let get =
        |host: &str| format!("bash -c 'exec 3<>/dev/tcp/{host}/80; printf \"GET / HTTP/1.0\\r\\n\\r\\n\" >&3; head -1 <&3'");
    in_time("nginx serves", || exec(&node, machine, &get("localhost")).out.contains("200 OK"));
    assert!(sh(&node, machine, &get("::1")).contains("200 OK"));
    assert_docker_like_environment(&node, machine);
    assert_kernel_features(&node, machine);

    let records = records();
    fs::write(path("records.jsonl"), &records).unwrap();
    let (inputs, server) = (path("records.jsonl"), format!("SERVER={SERVER}"));
    let flags = ["--jsonl", &inputs, "--network", "--allow", SERVER, "--env", &server, "--max-parallel", "4", "--quiet"];
    let said = node.cli(&[&["run", "debian"], &flags[..], &["--", "python3", "-c", TASK]].concat());
    assert_eq!(said.code, Some(0), "{said:?}");
    let mut results: Vec<Value> = said.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    results.sort_by_key(|result| result["task"].as_u64());
    assert_eq!(results.iter().map(|result| result["stdout"].as_str().unwrap()).collect::<String>(), records);
    println!("{} records were graded", results.len());
}

fn assert_docker_like_environment(node: &Node, machine: &str) {
    for (command, expected) in [
        ("getent hosts $(hostname) | cut -d ' ' -f 1; test $HOSTNAME = $(hostname)", "127.0.1.1"),
        ("cat /etc/resolv.conf", "nameserver 169.254.0.53"),
        ("cat /tmp/models/weights; touch /tmp/new /run/app/pid /var/lock/own", "1 2 3"),
        ("stat -fc %T /sys/fs/cgroup; stat -c %a /dev/fuse /tmp", "cgroup2fs\n666\n1777"),
        ("cd /sys/fs/cgroup; cat cpu.max pids.max; test $(cat memory.current) -gt 0", "max 100000\nmax"),
        ("grep -c \"^MemTotal: *$(($(cat /sys/fs/cgroup/memory.max) / 1024)) kB\" /proc/meminfo", "1"),
        ("ulimit -Sn; ulimit -Hn", "65536\n1048576"),
        ("grep signals /proc/self/limits | tr -dc '0-9 ' | xargs", "131072 131072"),
        ("cd /proc/sys; cat fs/inotify/max_user_watches kernel/threads-max user/max_user_namespaces", "524288\n262144\n131072"),
    ] {
        let said = node.cli(&["exec", machine, "--user", "1000", "--", "sh", "-ec", command]);
        assert_eq!((said.code, said.out.trim_end()), (Some(0), expected), "{command}: {said:?}");
    }
    sh(node, machine, "ssh-keygen -q -t ed25519 -N '' -f /tmp/key && /usr/sbin/sshd -t -h /tmp/key");
    sh(node, machine, "(until test -e /tmp/go; do sleep 0.1; done; echo out; echo err >&2; touch /tmp/survived) &");
    sh(node, machine, "touch /tmp/go");
    in_time("a background process survives its output", || exec(node, machine, "test -e /tmp/survived").code == Some(0));
}

fn assert_kernel_features(node: &Node, machine: &str) {
    let sandboxed = node.cli(&["exec", machine, "-u", "nobody", "--", "bwrap", "--unshare-all", "--ro-bind", "/", "/", "true"]);
    assert_eq!(sandboxed.code, Some(0), "{sandboxed:?}");
    assert_eq!(
        sh(node, machine, "cat /sys/fs/cgroup/cgroup.controllers /proc/sys/kernel/pid_max"),
        "cpuset cpu memory pids\n4194304"
    );
    sh(
        node,
        machine,
        "touch /acl && setfacl -m u:nobody:r /acl && ip link add br0 type bridge && ip link add veth0 type veth peer name veth1",
    );
    // As dockerd and systemd do, enable the controllers at the root, and run a process under a limit.
    let nest = "cd /sys/fs/cgroup && echo +cpuset +cpu +memory +pids >cgroup.subtree_control && mkdir inner \
                && echo 64M >inner/memory.max && echo 0 >inner/cgroup.procs && cat /proc/self/cgroup";
    assert_eq!(sh(node, machine, nest), "0::/inner");
    sh(node, machine, "nft 'add table nat; add chain nat out { type nat hook postrouting priority 100; masquerade; }'");
    // Check that Landlock is available: syscall 444 is `landlock_create_ruleset`, and flag 1 asks for its version.
    sh(node, machine, "perl -e 'exit(syscall(444, 0, 0, 1) < 1)'");
    if vm::harness::backend_of_kernels() == vm::Backend::Soft {
        sh(node, machine, "grep -q 'resolution: 1 nsecs' /proc/timer_list");
    }
}

#[test]
fn real_node_js_forks_get_distinct_random_numbers() {
    let (node, work) = (node(&[]), tempfile::tempdir().unwrap());
    let image = image(work.path());
    let main = ["--ram", "256MiB", "--main", "node /usr/lib/farfork/main.js crypto"];
    node.json(&[&["template", "build", "js", "--rootfs", image.to_str().unwrap()], &main[..]].concat());
    let draw = "(async () => [Math.random(), crypto.randomUUID(), crypto.randomInt(2 ** 47), crypto.randomBytes(8).toString('hex'), \
                (await require('util').promisify(crypto.randomBytes)(8)).toString('hex'), \
                crypto.createECDH('prime256v1').generateKeys('hex')].join(' '))()";
    let mut machines = ids(&node.json(&["fork", "js", "-n", "2"])["children"]);
    // Generate random numbers before branching, so that each generator has seeded state that the branches could inherit.
    eval(&node, &machines[0], draw);
    machines.extend(ids(&node.json(&["branch", &machines[0], "-n", "2"])["children"]));
    let drawn: Vec<String> = machines.iter().map(|machine| eval(&node, machine, draw)).collect();
    let numbers: std::collections::BTreeSet<&str> = drawn.iter().flat_map(|line| line.trim_matches('\'').split(' ')).collect();
    assert_eq!(numbers.len(), 4 * 6, "{drawn:#?}");

    let said = node.cli(&["eval", &machines[0], "console.log('a'); console.error('b'); throw new Error('c')"]);
    assert!(
        said.code == Some(1) && said.out == "a\n" && said.err.starts_with("b\n") && said.err.contains("Error: c"),
        "{said:?}"
    );
    for endless in [
        "console.log('started'); for (;;);",
        "console.log('started'); for (;;) process.stdout.write('');",
        "new Promise(() => setTimeout(console.log, 0, 'started'))",
    ] {
        let said = interrupt(start_eval(&node, &machines[0], endless));
        assert!(said.code == Some(1) && said.err.contains("interrupted"), "{said:?}");
    }
    assert_eq!(eval(&node, &machines[0], "6 * 7"), "42");
}
