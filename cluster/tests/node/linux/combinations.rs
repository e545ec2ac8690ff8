//! Every operation on a machine that has every property. The results must equal the table in the manual, which
//! `FARFORK_UPDATE=1` rewrites.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::disks::only_child;
use super::{Shared, exec, in_time, provide, sh};
use crate::cluster::stage::Cluster;
use crate::support::{CliOutput, Node};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/combinations.md");
const TEMPLATE: Shared = Shared { name: "two", arguments: &["--rootfs", "base", "--ram", "96MiB", "--vcpus", "2"] };
/// Two addresses of the third host, which stands in for the internet. All names resolve to the first.
const ALLOWED: &str = "203.0.113.1";
const FORBIDDEN: &str = "203.0.113.2";
const SECRET: &str = "sk-4f1c9a";
const SETTINGS: &str = "--on node-1 --volume set:/ro:ro --volume set:/cow:cow --network --allow api.test,203.0.113.1 \
    --memory-limit 80MiB --cpu-limit 2 --disk-rate 1GiB --network-rate 1GiB --label owner=ci --lifetime 10h --publish 8080:80";

/// Applies an operation to a machine. Returns the machine that continues from it, or the refusal.
type Operation = fn(&mut Stage, &str) -> Result<String, CliOutput>;
/// Returns whether a machine still has a property.
type Property = fn(&Subject<'_>) -> bool;

const OPERATIONS: [(&str, Operation); 9] = [
    ("branch", |stage, id| stage.child(&["branch", id])),
    ("remote branch", |stage, id| stage.child(&["branch", id, "--on", "node-0"])),
    ("pause", |stage, id| stage.run(&["pause", id]).and_then(|_| stage.same(id, &["resume", id, "--on", "node-0"]))),
    ("rollback", |stage, id| stage.run(&["checkpoint", id]).and_then(|_| stage.same(id, &["rollback", id]))),
    ("move", |stage, id| stage.same(id, &["move", id, "--on", "node-0"])),
    ("adopt", adopt),
    ("snapshot", snapshot),
    ("merge", merge),
    ("node stop", stop_node),
];

const PROPERTIES: [(&str, Property); 11] = [
    ("`ro` volume", |it| it.prints("cat /ro/file; touch /ro/new 2>/dev/null || echo read-only", "original\nread-only")),
    ("`cow` volume", |it| it.prints("cat /cow/file", "changed")),
    ("network", |it| it.connected == it.id),
    ("allow and deny lists", |it| {
        let is_enforced = !it.get(ALLOWED).is_empty() && it.get(FORBIDDEN).is_empty();
        assert_eq!(is_enforced, it.shown["allow"] == json!(["api.test", ALLOWED]), "{}", it.shown);
        is_enforced
    }),
    ("secret", |it| {
        let has_authority = exec(it.stage.node(), &it.connected, "grep CERTIFICATE $FARFORK_CA_FILE /dev/null").code == Some(0);
        has_authority && it.get("api.test").contains(SECRET)
    }),
    ("vCPUs", |it| it.prints("nproc", "2")),
    ("memory and rate limits", |it| {
        let rates = json!({ "cpu_millis": 2000, "disk_bytes_per_second": 1 << 30, "network_bytes_per_second": 1 << 30 });
        it.shown["limit_bytes"] == 80 << 20 && it.shown["rate_limits"] == rates
    }),
    ("labels", |it| it.shown["labels"] == json!({ "owner": "ci" })),
    ("lifetime", |it| it.shown["ends_unix_ms"].is_u64()),
    ("published port", |it| it.shown["published"][0]["address"] == "127.0.0.1:8080" && it.serves_its_port()),
    ("named program", |it| {
        it.stage.node().cli(&["ps", it.id]).out.contains("server") && it.prints("wget -qO- localhost", "page")
    }),
];

/// Two nodes, of which `node-0` stays up.
struct Stage {
    cluster: Cluster,
}

/// A machine after an operation.
struct Subject<'a> {
    stage: &'a Stage,
    id: &'a str,
    shown: Value,
    /// The machine if it has a network, or else a branch of it that has one.
    connected: String,
}

#[test]
fn real_operations_keep_reset_or_refuse_each_property_as_the_manual_says() {
    let cluster = Cluster::unstarted("matrix", 3);
    if !cluster.is_isolated() {
        return println!("SKIPPED: NAT takes network namespaces");
    }
    let mut stage = Stage::new(cluster);
    let mut rows: Vec<Vec<&str>> = PROPERTIES.iter().map(|(name, _)| vec![*name]).collect();
    let mut writer_row = vec!["writable volume"];
    for (name, operation) in OPERATIONS {
        let id = stage.fork_with_all_properties();
        let writer = stage.child(&["branch", &id, "--volume", "home:/home"]).unwrap();
        sh(stage.node(), &writer, &format!("echo {name} >/home/file"));
        // A node stops for all its machines at once.
        let of_writer = if name == "node stop" { Ok(writer.clone()) } else { operation(&mut stage, &writer) };
        let after = operation(&mut stage, &id).unwrap_or_else(|said| panic!("{name}: {said:?}"));
        let subject = Subject::new(&stage, &after);
        for ((_, is_kept), row) in PROPERTIES.iter().zip(&mut rows) {
            row.push(if is_kept(&subject) { "kept" } else { "reset" });
        }
        let is_running = stage.node().machines().contains(&writer);
        writer_row.push(match of_writer {
            Err(said) if is_running && said.err.contains("writes to") && said.err.contains("volume") => "refused",
            Err(said) => panic!("{name}: {said:?}"),
            Ok(after) if is_running => stage.state_of_home(&after, name),
            Ok(_) => "killed",
        });
        stage.node().json(&["kill", "--all"]);
        let reader = stage.child(&["fork", TEMPLATE.name, "--on", "node-0", "--volume", "home:/home:ro"]).unwrap();
        assert_eq!(sh(stage.node(), &reader, "cat /home/file"), name, "the volume has what was written");
    }
    rows.insert(2, writer_row);
    let header = std::iter::once("the machine has").chain(OPERATIONS.map(|(name, _)| name)).collect();
    let lines = [header, vec!["---"; OPERATIONS.len() + 1]].into_iter().chain(rows);
    check_page(&lines.map(|cells| format!("| {} |\n", cells.join(" | "))).collect::<String>());
}

fn check_page(table: &str) {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let start = page.find("| the machine has").unwrap();
    let end = start + page[start..].find("\n\n").unwrap() + 1;
    if std::env::var_os("FARFORK_UPDATE").is_some() {
        return std::fs::write(PAGE, [&page[..start], table, &page[end..]].concat()).unwrap();
    }
    assert!(page[start..end] == *table, "the manual has\n{}\nbut the results are\n{table}", &page[start..end]);
}

/// Adopts a branch on another node whose command has lifted every restriction.
fn adopt(stage: &mut Stage, id: &str) -> Result<String, CliOutput> {
    let lifted =
        "--on node-0 --network --allow 0.0.0.0/0 --memory-limit 96MiB --cpu-limit 4 --disk-rate 2GiB --network-rate 2GiB";
    let child = stage.child(&["branch", id].into_iter().chain(lifted.split(' ')).collect::<Vec<_>>()).unwrap();
    sh(stage.node(), &child, &format!("wget -qO /tmp/of-child {FORBIDDEN}"));
    stage.run(&["adopt", &child, "--as", id])?;
    sh(stage.node(), id, "test -s /tmp/of-child");
    assert!(!stage.node().machines().contains(&child));
    Ok(id.to_owned())
}

fn snapshot(stage: &mut Stage, id: &str) -> Result<String, CliOutput> {
    let name = format!("saved-{id}");
    stage.run(&["snapshot", id, &name])?;
    stage.child(&["fork", &name])
}

/// Merges a branch on another node, with changes on its disk and in its `cow` volume.
fn merge(stage: &mut Stage, id: &str) -> Result<String, CliOutput> {
    let child = stage.child(&["branch", id, "--on", "node-0"]).unwrap();
    sh(stage.node(), &child, "touch /of-child /cow/of-child");
    assert_eq!(super::diffs::changes(&stage.node().json(&["diff", &child])), ["added /cow/of-child", "added /of-child"]);
    stage.run(&["merge", &child, "--into", id])?;
    sh(stage.node(), id, "ls /of-child /cow/of-child");
    Ok(id.to_owned())
}

fn stop_node(stage: &mut Stage, id: &str) -> Result<String, CliOutput> {
    stage.cluster.signal(1, Signal::TERM);
    stage.cluster.wait(1);
    stage.cluster.start(1);
    stage.cluster.wait_for_nodes(2, 1);
    Ok(id.to_owned())
}

impl Stage {
    fn new(mut cluster: Cluster) -> Self {
        let on = |host, script: String| assert!(cluster.program(host, "sh").args(["-ec", &script]).status().unwrap().success());
        on(2, format!("ip address add {ALLOWED}/32 dev lo; ip address add {FORBIDDEN}/32 dev lo"));
        echo_requests(cluster.run_on(2, || TcpListener::bind("0.0.0.0:80").unwrap()));
        for host in 0..2 {
            on(host, format!("ip route add 203.0.113.0/24 via {}", cluster.host_address(2)));
            let socket = cluster.run_on(host, || UdpSocket::bind("127.0.0.1:5353").unwrap());
            super::world::name_server(socket, ALLOWED.parse().unwrap());
        }
        let flags =
            "--guest-network=10.90.0.0/24 --guest-nat --guest-dns=127.0.0.1:5353 --on-stop=preserve --suspect-after=15s";
        cluster.node_args = flags.split(' ').map(str::to_owned).chain([super::cpu()]).collect();
        cluster.init(0);
        cluster.add_node(1, false);
        cluster.wait_for_nodes(2, 1);
        cluster.wait_for_log(1);
        let (node, files) = (cluster.node(0), tempfile::tempdir().unwrap());
        provide(node, TEMPLATE);
        let file = files.path().join("file");
        std::fs::write(&file, "original\n").unwrap();
        for volume in ["set", "home"] {
            node.json(&["volume", "create", volume, "--from", files.path().to_str().unwrap(), "--size", "64MiB"]);
        }
        std::fs::write(&file, SECRET).unwrap();
        node.json(&["secret", "set", "api", "--host", "api.test", "--allow-http", "--from-file", file.to_str().unwrap()]);
        Self { cluster }
    }

    fn node(&self) -> &Node {
        self.cluster.node(0)
    }

    fn fork_with_all_properties(&self) -> String {
        let id = self.child(&["fork", TEMPLATE.name].into_iter().chain(SETTINGS.split(' ')).collect::<Vec<_>>()).unwrap();
        sh(self.node(), &id, "echo changed >/cow/file; echo page >/tmp/index.html");
        let mut client = self.node().command(&["exec", &id, "--name", "server", "--", "httpd", "-f", "-h", "/tmp"]);
        let mut client = client.stdout(Stdio::null()).spawn().unwrap();
        in_time("the server listens", || exec(self.node(), &id, "wget -qO- localhost").code == Some(0));
        client.kill().unwrap();
        client.wait().unwrap();
        id
    }

    /// Checks the content of the writable volume in a machine that continues from the writer, and returns its cell in the table.
    fn state_of_home(&self, id: &str, content: &str) -> &'static str {
        assert_eq!(sh(self.node(), id, "cat /home/file"), content);
        let shown = self.node().json(&["show", id]);
        let home = shown["machine"]["volumes"].as_array().unwrap().iter().find(|mount| mount["path"] == "/home").unwrap();
        match home["mode"].as_str() {
            Some("rw") => "kept",
            Some("cow") => "copied",
            _ => panic!("{home}"),
        }
    }

    fn run(&self, arguments: &[&str]) -> Result<Value, CliOutput> {
        let said = self.node().cli(&[arguments, &["--output", "json"]].concat());
        if said.code == Some(0) { Ok(serde_json::from_str(&said.out).unwrap()) } else { Err(said) }
    }

    fn child(&self, arguments: &[&str]) -> Result<String, CliOutput> {
        self.run(arguments).map(|forked| only_child(&forked))
    }

    fn same(&self, id: &str, arguments: &[&str]) -> Result<String, CliOutput> {
        self.run(arguments).map(|_| id.to_owned())
    }
}

impl<'a> Subject<'a> {
    fn new(stage: &'a Stage, id: &'a str) -> Self {
        let shown = stage.node().json(&["show", id])["machine"].take();
        let has_address = shown["ready"]["address"].is_string();
        let connected = if has_address { id.to_owned() } else { stage.child(&["branch", id, "--network"]).unwrap() };
        Self { stage, id, shown, connected }
    }

    fn prints(&self, command: &str, expected: &str) -> bool {
        exec(self.stage.node(), self.id, command).out.trim_end() == expected
    }

    /// Returns the request as the host has received it, or nothing if the host cannot be reached.
    fn get(&self, host: &str) -> String {
        exec(self.stage.node(), &self.connected, &format!("wget -qO- http://{host}/")).out
    }

    fn serves_its_port(&self) -> bool {
        sh(self.stage.node(), self.id, &format!("echo {} >/tmp/id", self.id));
        (0..2).any(|host| {
            let Ok(mut stream) = self.stage.cluster.run_on(host, || TcpStream::connect("127.0.0.1:8080")) else { return false };
            let mut response = String::new();
            stream.set_read_timeout(Some(super::GUEST_TIMEOUT)).unwrap();
            stream.write_all(b"GET /id HTTP/1.0\r\n\r\n").unwrap();
            stream.read_to_string(&mut response).unwrap();
            response.contains(self.id)
        })
    }
}

/// Responds to each HTTP request with the request's own head.
fn echo_requests(listener: TcpListener) {
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head: String =
                BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{head}", head.len());
        }
    });
}
