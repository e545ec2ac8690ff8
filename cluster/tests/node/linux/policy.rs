//! The policy for guests' traffic, which is the same with taps and with the router.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::PYTHON;
use super::network::gateway;
use super::world::{
    ALL_PROTOCOLS, CLOSED, E2B, E2bClient, ECHO_PORT, Guest, NAMED, OPENED, PRIVATE, PUBLIC, Protocol, TCP_AND_UDP, Uplink,
    World, echo_server,
};
use crate::support::eventually;

/// The node's address, which is also in a range of `--guest-open`.
const HOST: &str = "10.77.0.1";
/// Another host on the node's own network.
const NEIGHBOUR: &str = "10.77.0.2";
/// A public address of the node's host.
const HOST_PUBLIC: &str = "203.0.113.8";
/// An address of the node's host that is opened with all its ports.
const HOST_OPENED: &str = "203.0.113.9";
/// The address and the name at which guests reach the host's loopback.
const LOOPBACK: &str = "169.254.0.1";
const LOOPBACK_NAME: &str = "host.farfork.internal";
/// The only port that is opened at [`HOST`] and on the loopback.
const OPENED_PORT: u16 = 8;
/// The response code of a DNS query that the policy forbids.
const NXDOMAIN: &str = "3";

struct Case {
    host: &'static str,
    port: u16,
    protocols: &'static [Protocol],
    is_open: bool,
}

const fn open(host: &'static str) -> Case {
    Case { host, port: ECHO_PORT, protocols: ALL_PROTOCOLS, is_open: true }
}

const fn closed(host: &'static str) -> Case {
    Case { is_open: false, ..open(host) }
}

const fn open_port(host: &'static str, port: u16) -> Case {
    Case { host, port, protocols: TCP_AND_UDP, is_open: true }
}

const fn closed_port(host: &'static str, port: u16) -> Case {
    Case { is_open: false, ..open_port(host, port) }
}

/// The flags of a fork, and what its guest then reaches, in the order of its attempts.
const POLICY: &[(&str, &[Case])] = &[
    (
        "",
        &[
            open(PUBLIC),
            open("any.test"),
            open(OPENED),
            closed(CLOSED),
            closed(NEIGHBOUR),
            closed(PRIVATE[0]),
            closed(PRIVATE[1]),
            closed(PRIVATE[2]),
            closed_port(HOST, ECHO_PORT),
            closed_port(HOST_PUBLIC, ECHO_PORT),
            closed_port(HOST_PUBLIC, OPENED_PORT),
            closed_port(LOOPBACK, ECHO_PORT),
            open_port(HOST, OPENED_PORT),
            open_port(HOST_OPENED, ECHO_PORT),
            open_port(HOST_OPENED, OPENED_PORT),
            open_port(LOOPBACK, OPENED_PORT),
            open_port(LOOPBACK_NAME, OPENED_PORT),
        ],
    ),
    // An allow list cannot open what the node closes.
    (
        "--allow 0.0.0.0/0",
        &[
            open(PUBLIC),
            open(OPENED),
            closed(CLOSED),
            closed(NEIGHBOUR),
            closed_port(HOST, ECHO_PORT),
            closed_port(HOST_PUBLIC, ECHO_PORT),
            closed_port(LOOPBACK, ECHO_PORT),
        ],
    ),
    ("--deny 203.0.113.1", &[closed(PUBLIC), open(NAMED), open(OPENED)]),
    ("--deny 203.0.113.0/24 --allow 203.0.113.1", &[open(PUBLIC), closed(NAMED), open(OPENED)]),
    // What the node opens is still subject to the guest's lists.
    (
        "--allow 203.0.113.1",
        &[
            open(PUBLIC),
            closed(NAMED),
            closed(OPENED),
            closed_port(HOST, OPENED_PORT),
            closed_port(HOST_OPENED, ECHO_PORT),
            closed_port(LOOPBACK, OPENED_PORT),
        ],
    ),
    // An allowed name opens its address once the guest has resolved it.
    ("--allow *.good.test", &[closed(NAMED), open("a.good.test"), open(NAMED), closed("bad.test"), closed(PUBLIC)]),
];

#[test]
fn real_policy_holds_with_taps() {
    assert_policy_holds(Uplink::Taps);
}

#[test]
fn real_policy_holds_with_the_router_of_an_ordinary_user() {
    assert_policy_holds(Uplink::UnprivilegedRouter);
}

fn assert_policy_holds(uplink: Uplink) {
    let Some(mut world) = World::new("policy", &[uplink]) else { return };
    assert_eq!([0, 1].map(|host| world.cluster.host_address(host).to_string()), [HOST, NEIGHBOUR]);
    world.on(0, &format!("ip address add {HOST_PUBLIC}/32 dev lo; ip address add {HOST_OPENED}/32 dev lo"));
    for port in [ECHO_PORT, OPENED_PORT] {
        world.cluster.run_on(0, || echo_server(&[HOST, HOST_PUBLIC, HOST_OPENED, "127.0.0.1"], port));
    }
    world.start(&format!(
        "--e2b={E2B} --guest-open={HOST}/32 --guest-open-host={HOST_OPENED} \
        --guest-open-host={HOST}:{OPENED_PORT} --guest-open-host=127.0.0.1:{OPENED_PORT}"
    ));
    world.provide_python();

    for (flags, cases) in POLICY {
        let guest = world.fork(&format!("--network {flags}"));
        for case in *cases {
            guest.assert_reach(case.host, case.port, case.protocols, case.is_open, flags);
        }
        guest.kill();
    }

    let guest = world.fork("--network");
    assert!(guest.value("http('GET', 'any.test', '/request')").contains(&format!("from {HOST}\n")), "the source is the host");
    assert_eq!(guest.value(&format!("query('{PUBLIC}', 'any.test')")), NAMED, "queries to any DNS server are answered");
    assert_guests_are_separate(&world, &guest);
    assert_one_claim_wins(&guest);
    assert_ledger_has_names(&world);
    assert_deny_all_resolves_only_allowed_names(&world);
    assert_copies_reach_no_more_than_their_parent(&world);
    assert_rate_is_limited(&world);
    assert_new_rules_cut_a_connection(&world);
    assert_secret_reaches_only_its_host(&world);
}

fn assert_guests_are_separate(world: &World, guest: &Guest<'_>) {
    let other = world.fork("--network");
    other.run("serve()");
    let address = other.value(&format!("own_address('{PUBLIC}')"));
    other.assert_reach(&address, ECHO_PORT, TCP_AND_UDP, true, "its own server");
    guest.assert_reach(&address, ECHO_PORT, TCP_AND_UDP, false, "another guest");

    other.assert_reach(&gateway(&address), ECHO_PORT, TCP_AND_UDP, false, "the gateway");
    other.assert_reach(&gateway(&address), 0, &[Protocol::Ping], true, "the gateway");
    other.kill();
}

fn assert_one_claim_wins(guest: &Guest<'_>) {
    let claim = "http('POST', '169.254.0.53', '/claims/mail').split()[1]";
    let branch = guest.branch("--network");
    assert_eq!([branch.value(claim), guest.value(claim)], ["201", "409"]);
    branch.kill();
}

fn assert_ledger_has_names(world: &World) {
    let guest = world.fork("--network");
    guest.assert_reach("mail.test", ECHO_PORT, TCP_AND_UDP, true, "for the ledger");
    guest.assert_reach(CLOSED, ECHO_PORT, &[Protocol::Tcp], false, "a refused connection is no effect");

    let log = world.node().json(&["log", &guest.id]);
    let fields = ["protocol", "name", "address", "port", "sent_bytes", "received_bytes"];
    let row = |effect: &Value| json!(fields.map(|field| &effect[field]));
    let mut effects: Vec<Value> = log["effects"].as_array().unwrap().iter().map(row).collect();
    effects.sort_by_key(Value::to_string);
    assert_eq!(effects, ["tcp", "udp"].map(|protocol| json!([protocol, "mail.test", NAMED, ECHO_PORT, 5, 5])));
    guest.kill();
}

fn assert_deny_all_resolves_only_allowed_names(world: &World) {
    let guest = world.fork("--network --deny 0.0.0.0/0 --allow good.test");
    for server in [PUBLIC, "169.254.0.53"] {
        let responses =
            ["good.test", "bad.test", "a.good.test"].map(|name| guest.value(&format!("query('{server}', '{name}')")));
        assert_eq!(responses, [NAMED, NXDOMAIN, NXDOMAIN], "{server}");
    }
    guest.kill();
}

fn assert_copies_reach_no_more_than_their_parent(world: &World) {
    let parent = world.fork(&format!("--network --deny {PUBLIC}"));
    let node = world.node();
    let checkpoint = node.json(&["checkpoint", &parent.id]);
    node.json(&["snapshot", &parent.id, "restricted"]);

    let branch = ["branch", parent.id.as_str()];
    for source in [branch, ["fork", checkpoint["template"].as_str().unwrap()], ["fork", "restricted"]] {
        let forked = node.json(&[source[0], source[1], "--network", "--deny", NAMED]);
        let child = Guest { node, id: forked["children"][0]["id"].as_str().unwrap().to_owned() };
        for (host, is_open) in [(PUBLIC, false), (NAMED, false), (OPENED, true)] {
            child.assert_reach(host, ECHO_PORT, &[Protocol::Tcp], is_open, source[1]);
        }
        child.kill();
    }
    parent.kill();
}

fn assert_rate_is_limited(world: &World) {
    let guest = world.fork("--network --network-rate 64KiB");
    let began = Instant::now();
    assert_eq!(guest.value(&format!("transfer('{PUBLIC}', 192 << 10)")), "True");
    assert!(began.elapsed() > Duration::from_secs(2), "192 KiB passed in {:?}", began.elapsed());
    guest.kill();
}

/// Only E2B's API changes the rules of a running machine.
fn assert_new_rules_cut_a_connection(world: &World) {
    let node = world.node();
    let sdk = E2bClient::new(world);

    node.json(&["kill", "--all"]);
    eventually("no machine runs", || node.machines().is_empty());
    let sandbox = sdk.request("POST", "/sandboxes", &json!({ "templateID": PYTHON.name, "timeout": 3600 }));
    let guest = Guest::with_probe(node, node.machines().remove(0));
    guest.run(&format!("denied = Reader('{PUBLIC}'); kept = Reader('{NAMED}')"));

    let path = format!("/sandboxes/{}/network", sandbox["sandboxID"].as_str().unwrap());
    sdk.request("PUT", &path, &json!({ "denyOut": [PUBLIC] }));
    let outcome = guest.value("denied.send()");
    assert!(["ECONNRESET", "EPIPE", "EOF"].contains(&outcome.as_str()), "{outcome}");
    assert_eq!(guest.value("kept.send()"), "echo");
    guest.assert_cannot_reach(PUBLIC, "after the change");
    guest.kill();
}

fn assert_secret_reaches_only_its_host(world: &World) {
    const VALUE: &str = "sk-5d1c7a90";

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, VALUE).unwrap();
    let path = file.path().to_str().unwrap();
    world.node().json(&["secret", "set", "api", "--host", "api.test", "--allow-http", "--from-file", path]);

    let guest = world.fork("--network");
    let requests = ["api.test", "any.test"].map(|host| guest.value(&format!("http('GET', '{host}', '/request')")));
    assert_eq!(requests.each_ref().map(|request| request.contains(VALUE)), [true, false], "{requests:?}");
}
