//! Private networks, on a cluster of a node with taps and a node with the router.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use serde_json::{Value, json};
use vm::harness::count;

use super::disks::only_child;
use super::world::{CLOSED, E2B, E2bClient, ECHO_PORT, Guest, NAMED, PUBLIC, Uplink, World, words};
use super::{BASE, GUEST_TIMEOUT, provide, sh};
use crate::support::{CliOutput, Node};

const UPLINKS: [Uplink; 2] = [Uplink::Taps, Uplink::Router];

#[test]
fn real_members_reach_only_one_another_and_keep_their_addresses() {
    let Some(mut world) = World::new("members", &UPLINKS) else { return };
    world.start("");
    let file = world.provide_python();
    let node = world.node();
    node.json(&["template", "import", "other/theirs", file.to_str().unwrap()]);
    for network in ["front", "back --internal", "other/front"] {
        run(node, &format!("network create {network}"));
    }

    for (host, uplink) in UPLINKS.into_iter().enumerate() {
        println!("on the node with {uplink:?}");
        let web = world.fork(&format!("--name web --join front --join back --alias www --on node-{host}"));
        let db = world.fork("--name db --join back");
        let client = world.fork(&format!("--name client --join front --alias www --deny 10.0.0.0/8 --deny {NAMED}"));
        for member in [&web, &db, &client] {
            member.run("serve()");
        }

        assert_names_resolve(&web, &db, &client);
        client.assert_reaches("web", "a deny list applies only to the way out");
        db.assert_reaches("web", "an internal network");
        web.assert_reaches("db", "a second network");
        client.assert_cannot_reach(&address_of(&db), "no shared network");
        db.assert_cannot_reach(&address_of(&client), "no shared network");

        web.assert_reaches("any.test", "one of its networks has a way out");
        web.assert_cannot_reach(CLOSED, "the node's policy");
        client.assert_reaches(PUBLIC, "its network has a way out");
        client.assert_cannot_reach(NAMED, "its deny list");
        assert_has_no_way_out(&db, "after the fork");
        if uplink == Uplink::Taps {
            assert_host_reaches(&world, &web);
        }

        assert_tenants_are_separate(&web, host);
        assert_branch_joins_no_network(&web, &db);
        assert_member_survives_a_pause_and_a_rollback(&web, &db);
        node.json(&["kill", &web.id, &db.id, &client.id]);
    }
}

#[test]
fn real_connected_machines_stay_on_one_node() {
    let Some(mut world) = World::new("placement", &UPLINKS) else { return };
    world.start("");
    let node = world.node();
    provide(node, BASE);
    let fork = |flags: &str| only_child(&run(node, &format!("fork base {flags}")));
    let node_ids = [0, 1].map(|host| world.cluster.row(0, host)["id"].take());

    assert_eq!(refusal(node, "fork base --join team"), "UNKNOWN_NETWORK");
    run(node, "network create team");
    assert_eq!(refusal(node, "network create team"), "NAME_TAKEN");
    for line in [
        "fork base --join team --alias host.farfork.internal",
        "fork base --join team --alias LocalHost",
        &format!("network create {}", "a".repeat(64)),
    ] {
        assert_ne!(node.cli(&words(line)).code, Some(0), "{line}");
    }
    let first = fork("--join team --on node-1");
    let second = fork("--join team");
    assert_eq!(member_field(node, "team", "node"), [node_ids[1].clone(), node_ids[1].clone()]);
    assert_eq!(refusal(node, "fork base --join team --on node-0"), "NETWORK_ELSEWHERE");
    assert_eq!(refusal(node, &format!("move {first} --on node-0")), "NETWORK_ELSEWHERE");
    assert_eq!(refusal(node, "network rm team"), "NETWORK_IN_USE");

    run(node, "node cordon node-1");
    let refused = node.cli(&words("fork base --join team"));
    assert!(refused.err.contains("private network run on node node-1"), "{refused:?}");
    run(node, "node uncordon node-1");

    // No machine can connect networks that are on different nodes.
    run(node, "network create apart");
    let apart = fork("--join apart --on node-0");
    assert_eq!(refusal(node, "fork base --join team --join apart"), "NETWORK_ELSEWHERE");

    // The only running member may move, and the others follow it when they resume.
    let addresses = member_field(node, "team", "address");
    node.json(&["pause", &second]);
    node.json(&["move", &first, "--on", "node-0"]);
    assert_eq!(refusal(node, &format!("resume {second} --on node-1")), "NETWORK_ELSEWHERE");
    node.json(&["resume", &second]);
    assert_eq!(member_field(node, "team", "node"), [node_ids[0].clone(), node_ids[0].clone()]);
    assert_eq!(member_field(node, "team", "address"), addresses);
    sh(node, &second, &format!("ping -c 1 -W 60 {}", addresses[0].as_str().unwrap()));

    node.json(&["kill", &first, &apart]);
    node.json(&["pause", &second]);
    assert_eq!(refusal(node, "network rm team"), "NETWORK_IN_USE", "a paused member");
    node.json(&["kill", &second]);
    run(node, "network rm team apart");
    assert_eq!(refusal(node, "network rm team"), "UNKNOWN_NETWORK");

    for round in 0..count(2, 20) {
        assert_concurrent_first_forks_meet(&world, &format!("race-{round}"));
    }
}

#[test]
fn real_member_neither_gains_a_way_out_nor_ends_for_lack_of_one() {
    let Some(mut world) = World::new("way-out", &[Uplink::TwoTaps]) else { return };
    world.start(&format!("--e2b={E2B}"));
    let node = world.node();
    provide(node, BASE);
    let has_way_out =
        |machine: &str, wait_s: u32| sh(node, machine, &format!("ping -c 1 -W {wait_s} {PUBLIC} >&2; echo $?")) == "0";

    run(node, "network create back --internal");
    let internal = only_child(&run(node, &format!("fork base --join back --deny {CLOSED}")));
    let path = format!("/sandboxes/{}/fork", internal.replace('-', ""));
    let forked = E2bClient::new(&world).request("POST", &path, &json!({}));
    assert!(!has_way_out(forked[0]["sandbox"]["sandboxID"].as_str().unwrap(), 1), "an E2B fork");

    assert_access_ends_with_the_user(&world, &forked[0]["sandbox"]);

    // No client can change a network by writing its record.
    node.json(&["pause", &internal]);
    let listed = node.http("GET", "/v1/records?prefix=farfork.network/", b"");
    let old = serde_json::from_str::<Value>(&listed.body).unwrap()["records"]["farfork.network/back"].take();
    let change = json!({ "key": "farfork.network/back", "old": old, "new": old.as_str().unwrap().replace("true", "false") });
    let changed = node.http("POST", "/v1/records", json!({ "changes": [change] }).to_string().as_bytes());
    assert_eq!(changed.status, 403, "{changed:?}");
    node.json(&["resume", &internal]);
    assert!(!has_way_out(&internal, 1), "a resume");

    // The rollback's fork takes the second tap, so there is none for its link to the network.
    run(node, "network create open");
    let connected = only_child(&run(node, "fork base --join open"));
    node.json(&["checkpoint", &connected]);
    assert_eq!(refusal(node, &format!("rollback {connected}")), "EXHAUSTED");
    assert!(has_way_out(&connected, 60), "a failed rollback");
}

/// Checks that the token of a sandbox, and the connections that were opened with it, end with the user `sdk`.
fn assert_access_ends_with_the_user(world: &World, sandbox: &Value) {
    const SERVER: &str = r"read line; printf 'HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n'; cat >/dev/null";

    let node = world.node();
    let id = sandbox["sandboxID"].as_str().unwrap();
    let token = sandbox["envdAccessToken"].as_str().unwrap();
    let open = |request: &str, more: &str| {
        let mut stream = world.cluster.run_on(0, || TcpStream::connect(E2B).unwrap());
        stream.set_read_timeout(Some(GUEST_TIMEOUT)).unwrap();
        let headers = format!("Host: {E2B}\r\nE2b-Sandbox-Id: {id}\r\nX-Access-Token: {token}\r\n{more}");
        write!(stream, "{request} HTTP/1.1\r\n{headers}\r\n").unwrap();

        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        (String::from_utf8_lossy(&status[9..]).into_owned(), stream)
    };
    assert_eq!(node.cli(&["exec", "-d", id, "--", "nc", "-l", "-p", "49999", "-e", "sh", "-c", SERVER]).code, Some(0));
    sh(node, id, "until grep -qi ':C34F ' /proc/net/tcp*; do sleep 0.1; done");

    let mut streams = Vec::new();
    for (request, more, expected) in [
        ("GET /socket", "E2b-Sandbox-Port: 49999\r\nConnection: upgrade\r\nUpgrade: websocket\r\n", "101"),
        (
            "POST /files?path=/tmp/f&username=root",
            "Content-Length: 9\r\nExpect: 100-continue\r\nContent-Type: application/octet-stream\r\n",
            "100",
        ),
        ("GET /files?path=/dev/zero&username=root", "", "200"),
    ] {
        let (status, stream) = open(request, more);
        assert_eq!(status, expected, "{request}");
        streams.push((request, stream));
    }

    node.json(&["user", "rm", "sdk"]);
    for (request, mut stream) in streams {
        if let Err(error) = std::io::copy(&mut stream, &mut std::io::sink()) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{request}");
        }
    }
    assert_eq!(open("GET /envs", "").0, "401");
}

fn assert_names_resolve(web: &Guest<'_>, db: &Guest<'_>, client: &Guest<'_>) {
    let resolve = |guest: &Guest<'_>, name: &str| guest.value(&format!("resolve('{name}')"));
    let address = address_of(web);
    assert!(address.starts_with("10.240."), "{address}");

    for name in ["web", "www", "web.back", "www.back", &web.value("socket.gethostname()")] {
        assert_eq!(resolve(db, name), address, "{name}");
    }
    assert_eq!(db.value(&format!("socket.getnameinfo(('{address}', 0), socket.NI_NAMEREQD)[0].split('.')[0]")), "web");

    let mut sharing = [address, address_of(client)];
    sharing.sort();
    assert_eq!(resolve(client, "www"), sharing.join(" "), "a shared alias");
    assert_eq!([resolve(db, "client"), resolve(db, "web.front")], [""; 2], "names on another network");
    assert_ne!(resolve(client, "db"), address_of(db));
}

fn assert_has_no_way_out(member: &Guest<'_>, context: &str) {
    member.assert_cannot_reach(PUBLIC, context);
    assert_eq!(member.value("resolve('any.test')"), "", "{context}");
}

fn assert_host_reaches(world: &World, member: &Guest<'_>) {
    let machine = world.node().json(&["show", &member.id])["machine"].take();
    let address = machine["ready"]["address"].as_str().unwrap();
    let mut stream = world.cluster.run_on(0, || TcpStream::connect((address, ECHO_PORT)).unwrap());
    stream.set_read_timeout(Some(GUEST_TIMEOUT)).unwrap();

    let mut echoed = [0; 4];
    stream.write_all(b"host").unwrap();
    stream.read_exact(&mut echoed).unwrap();
    assert_eq!(&echoed, b"host");
}

/// `web` is on the network `front`, and the tenant `other` has one of the same name.
fn assert_tenants_are_separate(web: &Guest<'_>, host: usize) {
    let forked = run(web.node, &format!("fork other/theirs --join front --alias stranger --on node-{host}"));
    let stranger = Guest::with_probe(web.node, only_child(&forked));
    let address = address_of(web);

    assert_eq!(stranger.value("resolve('stranger')"), address_of(&stranger));
    assert_eq!([stranger.value("resolve('web')"), web.value("resolve('stranger')")], [NAMED; 2], "the query goes upstream");
    // Tenants may have the same addresses, but only `web` has a server.
    assert_eq!(stranger.value(&format!("tcp('{address}', {ECHO_PORT}, 1), udp('{address}', {ECHO_PORT}, 1)")), "False False");
    stranger.kill();
}

fn assert_branch_joins_no_network(web: &Guest<'_>, db: &Guest<'_>) {
    let node = web.node;
    let branch = web.branch("--network");
    assert!(node.json(&["show", &branch.id])["machine"]["private_address"].is_null());
    branch.assert_cannot_reach(&address_of(db), "a branch");
    branch.assert_reaches(PUBLIC, "a branch");
    db.assert_reaches("web", "after a branch");
    branch.kill();

    let response =
        node.http("POST", &format!("/v1/machines/{}/branch", web.id), br#"{"terms":{"networks":[{"name":"back"}]}}"#);
    assert!((400..500).contains(&response.status) && response.body.contains("network"), "{response:?}");
}

/// `db` is only on an internal network.
fn assert_member_survives_a_pause_and_a_rollback(web: &Guest<'_>, db: &Guest<'_>) {
    let node = db.node;
    let address = address_of(db);
    let assert_is_unchanged = |context: &str| {
        assert_eq!([address_of(db), web.value("resolve('db')")], [address.as_str(); 2], "{context}");
        web.assert_reaches(&address, context);
        assert_has_no_way_out(db, context);
    };

    node.json(&["checkpoint", &db.id]);
    web.run("reader = Reader('db')");
    db.run("reader = Reader('web')");
    node.json(&["pause", &db.id]);
    node.json(&["resume", &db.id]);
    assert_eq!([web.value("reader.send()"), db.value("reader.send()")], ["echo"; 2], "connections between members survive");
    assert_is_unchanged("after a resume");

    node.json(&["rollback", &db.id]);
    assert_is_unchanged("after a rollback");
}

fn assert_concurrent_first_forks_meet(world: &World, network: &str) {
    let node = world.node();
    node.json(&["network", "create", network]);
    let forks = [0, 1, 0, 1].map(|host| {
        let mut command = world.cluster.node(host).command(&["fork", BASE.name, "--join", network]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    });
    for fork in forks {
        let output = CliOutput::of(fork.wait_with_output().unwrap());
        assert_eq!(output.code, Some(0), "{output:?}");
    }

    let nodes = member_field(node, network, "node");
    assert!(nodes.len() == 4 && nodes.iter().all(|id| id.is_string() && *id == nodes[0]), "{nodes:?}");
    let mut addresses = member_field(node, network, "address");
    addresses.sort_by_key(Value::to_string);
    addresses.dedup();
    assert_eq!(addresses.len(), 4, "{addresses:?}");
    node.json(&["kill", "--all"]);
}

pub(super) fn address_of(member: &Guest<'_>) -> String {
    member.node.json(&["show", &member.id])["machine"]["private_address"].as_str().unwrap().to_owned()
}

/// Returns a field of each member of a network, oldest first.
pub(super) fn member_field(node: &Node, network: &str, field: &str) -> Vec<Value> {
    let listed = node.json(&["network", "ls"]);
    let network = listed["networks"].as_array().unwrap().iter().find(|listed| listed["name"] == network).unwrap();
    network["members"].as_array().unwrap().iter().map(|member| member[field].clone()).collect()
}

/// Runs a command line that must succeed, and returns its JSON output.
pub(super) fn run(node: &Node, line: &str) -> Value {
    node.json(&words(line))
}

/// Runs a command line that must fail, and returns the code of its error.
pub(super) fn refusal(node: &Node, line: &str) -> String {
    let output = node.cli(&words(&format!("{line} --output json")));
    assert_eq!(output.code, Some(4), "{output:?}");

    // A command that takes several names lists its failures.
    let printed = serde_json::from_str::<serde_json::Value>(&output.out).unwrap_or_default();
    printed["failures"][0]["code"].as_str().map_or_else(|| output.error_code(), str::to_owned)
}
