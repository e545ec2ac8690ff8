//! Remote forks between two node processes with fake engines.

use std::process::Stdio;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use node::offer::ImageServer;
use node::peers::{Serve, Stream};
use node::quic::{self, Credentials, Listener};
use node::{DataDirectory, Network, NetworkSettings};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;

use crate::support::{CliOutput, DEADLINE, Node, eventually, ids};

/// Starts two listening nodes that trust each other.
fn two(fake_a: &str, fake_b: &str) -> (Node, Node) {
    let listening = ["--listen", "127.0.0.1:0"];
    let (a, b) = (Node::start_with(fake_a, &listening), Node::start_with(fake_b, &listening));
    trust(&a, &b, &["default"]);
    trust(&b, &a, &["default"]);
    (a, b)
}

/// Makes `node` trust `other` for the given tenants.
fn trust(node: &Node, other: &Node, tenants: &[&str]) {
    let own = other.json(&["trust", "show"])["pem"].clone();
    let body = json!({"certificate": own, "tenants": tenants}).to_string();
    assert_eq!(node.http("POST", "/v1/trust", body.as_bytes()).status, 200);
}

fn address(node: &Node) -> String {
    node.http("GET", "/v1/node", b"").json()["network"]["listening"].as_str().unwrap().to_owned()
}

fn image_of(node: &Node, more: &[&str]) -> String {
    node.json(&[&["fork", "--guest", "probe"], more].concat())["image"]["id"].as_str().unwrap().to_owned()
}

/// Returns a loopback address with no listener.
fn nowhere() -> String {
    chaos::launcher::free_address().unwrap().to_string()
}

fn refused(said: &CliOutput, exit: i32, code: &str) {
    assert_eq!((said.code, said.error_code().as_str()), (Some(exit), code), "{said:?}");
}

#[test]
fn children_are_forked_on_another_node_and_settle_there() {
    let (a, b) = two("", "settle_ms=1500");
    let image = image_of(&a, &[]);
    let there = a.json(&["fork", &image[28..], "-n", "8", "--on", &address(&b), "--verify"]);
    assert_eq!(there["on"], json!({"node": b.json(&["trust", "show"])["node"], "address": address(&b)}));
    assert_eq!((ids(&there["children"]).len(), &there["children"][0]["verified_pages"]), (8, &json!(16_128)));
    assert_eq!(b.machines(), ids(&there["children"]));
    assert_eq!(a.machines().len(), 1, "the remote children belong to the other node");

    // The children run before their memory has arrived.
    let machine = &b.machines()[0];
    let early = b.json(&["show", machine]);
    assert!(early["residency"]["remote_bytes"].as_u64().unwrap() > 0, "{early}");
    assert_eq!(early["residency"]["sources"][0]["address"].as_str(), Some(address(&a).as_str()));
    assert_eq!((&early["usage"]["faults"], &early["residency"]["children"]), (&json!(5), &json!(8)));
    let listed = b.cli(&["ls", "--wide"]).out;
    assert!(listed.contains("SETTLED") && listed.contains(" %"), "{listed}");
    let watched = b.cli(&["watch", machine, "--output", "json"]);
    let lines: Vec<Value> = watched.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.len() >= 2 && watched.code == Some(0), "{watched:?}");
    let percent = |line: &Value| line["settled_percent"].as_u64().unwrap();
    assert!(lines.windows(2).all(|pair| percent(&pair[0]) <= percent(&pair[1])), "{lines:?}");
    assert!(lines.last().is_some_and(|last| percent(last) == 100 && last["is_settled"] == true), "{lines:?}");
    let shown = b.cli(&["show", machine]).out;
    assert!(shown.contains("settled   yes, 1.50 s after it was opened") && shown.contains("good, 256 extents"), "{shown}");
    assert!(b.cli(&["ls", "--wide"]).out.contains("yes"));

    // A second fork reuses the image.
    let again = a.cli(&["fork", &image, "--on", &address(&b)]);
    assert!(again.out.contains("they run on node") && again.code == Some(0), "{again:?}");
    let images = b.json(&["image", "ls"])["images"].clone();
    assert_eq!((images.as_array().unwrap().len(), &images[0]["origin"]), (1, &json!("remote")));
    assert_eq!(b.machines().len(), 9);
    let digest = images[0]["digest"].as_str().unwrap();
    let table = b.cli(&["image", "ls"]).out;
    assert!(table.contains(&digest[..12]) && table.contains("yes"), "{table}");
    assert_eq!(a.cli(&["image", "digest", &image]).out, format!("{digest}\n"), "the digest is the same on both nodes");
}

#[test]
fn children_are_forked_from_an_image_on_another_node() {
    let (a, b) = two("", "settle_ms=300");
    let digest = a.cli(&["image", "digest", &image_of(&a, &[])]).out.trim_end().to_owned();
    let there = address(&a);
    let fork = b.cli(&["fork", &digest, "-n", "8", "--from", &there, "--from", &nowhere()]);
    assert!(fork.code == Some(0) && fork.out.contains("8 of image"), "{fork:?}");
    assert_eq!(b.machines().len(), 8);
    let watched = b.cli(&["watch", &digest, "--timeout", "60s"]);
    assert!(watched.code == Some(0) && watched.out.contains("settled: yes, 16 MiB of 16 MiB"), "{watched:?}");
    // Node `b` now has the whole image, so it can fork by digest without `--from`, both locally and onto another node.
    assert_eq!(b.cli(&["fork", &digest]).code, Some(0));
    assert_eq!(b.cli(&["fork", &digest, "--on", &there]).code, Some(0), "{}", a.log());
    let metrics = b.http("GET", "/metrics", b"").body;
    for expected in
        ["farfork_host_images{state=\"settled\"} 1", "farfork_page_bytes_total{kind=\"demand\"} 0", "farfork_hedges_total 0"]
    {
        assert!(metrics.contains(expected), "{expected} is not in\n{metrics}");
    }
    let machine = b.machines()[0].clone();
    let branched = b.json(&["branch", &machine]);
    assert_eq!(branched["image"]["parent"].as_str(), Some(machine.as_str()));

    let said = b.cli(&["fork", &"0".repeat(64), "--output", "json"]);
    refused(&said, 4, "UNKNOWN_IMAGE");
    let said = b.cli(&["fork", &"0".repeat(64), "--from", &nowhere(), "--output", "json"]);
    refused(&said, 3, "UNREACHABLE");
    let said = b.cli(&["fork", &"0".repeat(64), "--from", "no-such-host.invalid:7117", "--output", "json"]);
    refused(&said, 3, "UNREACHABLE");
}

#[test]
fn watch_exits_when_the_image_is_lost_or_on_timeout() {
    let (a, b) = two("", "settle_ms=600,loses_sources=1");
    let digest = a.json(&["image", "digest", &image_of(&a, &[])])["digest"].as_str().unwrap().to_owned();
    let image = b.json(&["fork", &digest, "--from", &address(&a)])["image"]["id"].as_str().unwrap().to_owned();
    let lost = b.cli(&["watch", &image, "--output", "json"]);
    refused(&lost, 4, "LOST");
    assert!(lost.err.contains("PAGE_SOURCE_LOST") && lost.out.lines().last().unwrap().contains("gone"), "{lost:?}");
    assert!(b.cli(&["image", "ls"]).out.contains("no: PAGE_SOURCE_LOST"));
    assert!(b.cli(&["show", &image]).out.contains("no: PAGE_SOURCE_LOST: all holders are gone"));

    let slow = Node::start("settle_ms=3600000");
    trust(&a, &slow, &["default"]);
    trust(&slow, &a, &["default"]);
    let image = slow.json(&["fork", &digest, "--from", &address(&a)])["image"]["id"].as_str().unwrap().to_owned();
    let said = slow.cli(&["watch", &image, "--timeout", "300ms", "--output", "json"]);
    assert_eq!(said.code, Some(4), "{said:?}");
    assert!(said.err.contains("DEADLINE_EXCEEDED"), "{said:?}");
    let machine = slow.machines()[0].clone();
    let watch = slow.command(&["watch", &machine]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    slow.json(&["kill", &machine]);
    let said = CliOutput::of(watch.wait_with_output().unwrap());
    assert!(said.code == Some(4) && said.err.contains("has exited or was removed"), "{said:?}");
}

#[test]
fn untrusted_nodes_cannot_request_forks() {
    let listening = ["--listen", "127.0.0.1:0"];
    let (a, b) = (Node::start_with("", &listening), Node::start_with("", &listening));
    let image = image_of(&a, &[]);
    let on = address(&b);
    let fork = ["fork", image.as_str(), "--on", on.as_str(), "--output", "json"];
    trust(&a, &b, &["default", "team-7"]);
    refused(&a.cli(&fork), 4, "NOT_TRUSTED");
    trust(&b, &a, &["team-7"]);
    let said = a.cli(&fork);
    refused(&said, 4, "REFUSED");
    assert!(said.err.contains("is not trusted with images of tenant default") && said.err.contains("trust add"), "{said:?}");

    let of_team = image_of(&a, &["--tenant", "team-7"]);
    assert_eq!(a.cli(&["fork", &of_team, "--on", &on]).code, Some(0), "without a restart");
    assert_eq!(b.json(&["image", "ls"])["images"][0]["tenant"], "team-7");
    let other = a.cli(&["fork", &of_team, "--on", &on, "--tenant", "default", "--output", "json"]);
    refused(&other, 4, "OTHER_TENANT");
    b.cli(&["trust", "rm", a.json(&["trust", "show"])["node"].as_str().unwrap()]);
    refused(&a.cli(&["fork", &of_team, "--on", &on, "--output", "json"]), 4, "NOT_TRUSTED");
    assert_eq!(b.machines().len(), 1);
}

#[test]
fn tenants_with_the_same_image_each_fork_their_own() {
    let listening = ["--listen", "127.0.0.1:0"];
    let (a, b) = (Node::start_with("", &listening), Node::start(""));
    trust(&a, &b, &["default", "team-7"]);
    trust(&b, &a, &["default"]);
    let (image, from) = (image_of(&a, &[]), address(&a));
    let archive = a.path().join("archive");
    a.json(&["image", "save", &image, "warm"]);
    a.export("warm", &archive);
    a.json(&["template", "import", "team-7/warm", archive.to_str().unwrap()]);
    let image = a.json(&["image", "digest", &image])["digest"].as_str().unwrap().to_owned();
    for tenant in ["default", "team-7"] {
        b.json(&["fork", &image, "--tenant", tenant, "--from", &from]);
    }
    for (tenant, count) in [("default", 2), ("team-7", 2)] {
        b.json(&["fork", &image, "--tenant", tenant]);
        let machines = b.json(&["ls"]);
        let of_tenant = machines["machines"].as_array().unwrap().iter().filter(|machine| machine["tenant"] == tenant);
        assert_eq!(of_tenant.count(), count, "{machines}");
    }
    refused(&b.cli(&["fork", &image, "--tenant", "team-8", "--output", "json"]), 4, "OTHER_TENANT");
}

#[test]
fn remote_fork_errors_name_the_cause() {
    let (a, b) = two("", "fail_every=3");
    let (image, on) = (image_of(&a, &[]), address(&b));
    let partial = a.cli(&["fork", &image, "-n", "4", "--on", &on]);
    assert_eq!(partial.code, Some(5), "{partial:?}");
    assert!(partial.err.contains("no memory for another machine"), "{partial:?}");
    assert_eq!(b.machines().len(), 3);
    let said = a.cli(&["fork", &image, "--on", &nowhere(), "--output", "json"]);
    refused(&said, 3, "UNREACHABLE");
    let said = a.cli(&["fork", "--guest", "probe", "--on", &nowhere(), "--output", "json"]);
    refused(&said, 3, "UNREACHABLE");
    assert_eq!(ids(&a.json(&["image", "ls"])["images"]), [image], "the image created for the failed fork is removed");
    assert_eq!(a.cli(&["fork", "--guest", "probe", "--on", &on]).code, Some(0), "a guest is warmed up here, and runs there");

    let silent = Node::start("");
    let image = image_of(&silent, &[]);
    refused(&silent.cli(&["fork", &image, "--on", &on, "--output", "json"]), 4, "NOT_LISTENING");
    let anywhere = Node::start_with("", &["--listen", "0.0.0.0:0"]);
    let image = image_of(&anywhere, &[]);
    refused(&anywhere.cli(&["fork", &image, "--on", &on, "--output", "json"]), 4, "NOT_ADVERTISED");
    assert_eq!(anywhere.cli(&["fork", &image]).code, Some(0), "a local fork needs no advertised address");
}

#[test]
fn abandoned_fork_leaves_no_machine() {
    let (a, b) = two("", "fork_ms=300");
    let peer = RawPeer::trusted_by(&b);
    let digest = &a.json(&["image", "digest", &image_of(&a, &[])])["digest"];
    let remote = json!({"remote": {"image": digest, "holders": [address(&a)]}});
    let request = |from: &Value, more: Value, within_ms: u64| {
        let mut body = json!({"from": from, "count": 3});
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let body = body.to_string();
        let head = format!("farfork-within-ms: {within_ms}\r\ncontent-length: {}\r\n", body.len());
        format!("POST /v1/forks HTTP/1.1\r\nhost: farfork\r\nconnection: close\r\n{head}\r\n{body}")
    };
    let fork = |from: &Value, more: Value, within_ms: u64| peer.request(&b, &request(from, more, within_ms));
    assert!(fork(&remote, json!({}), 1).contains("DEADLINE_EXCEEDED"));
    eventually("the children are killed", || b.machines().is_empty());
    assert_eq!(b.json(&["ls", "--all"])["machines"].as_array().unwrap().len(), 3, "the children had started");
    // The children are also killed if the caller disconnects. The node drops a request that is closed before it starts, so keep
    // the connection open longer on each attempt.
    let mut held = std::time::Duration::ZERO;
    eventually("more children have started", || {
        let said = peer.send(&b, &request(&remote, json!({}), 100));
        held += std::time::Duration::from_millis(20);
        std::thread::sleep(held);
        drop(said);
        b.json(&["ls", "--all"])["machines"].as_array().unwrap().len() > 3
    });
    eventually("the children are killed", || b.machines().is_empty());

    // A trusted node may request forks of remote images, and nothing else.
    assert!(fork(&remote, json!({"tenant": "team-7"}), 60_000).contains("NOT_TRUSTED"));
    for (from, more) in [(json!({"guest": "probe"}), json!({})), (remote.clone(), json!({"on": "192.0.2.7:1"}))] {
        assert!(fork(&from, more, 60_000).contains("BAD_REQUEST"));
    }
    for route in ["GET /v1/machines", "GET /v1/trust", "POST /v1/machines/kill", "GET /v1/node", "GET /metrics"] {
        let said = peer.request(&b, &format!("{route} HTTP/1.1\r\nhost: farfork\r\nconnection: close\r\n\r\n"));
        assert!(said.contains("404") && said.contains("UNKNOWN_ROUTE"), "{route}: {said}");
    }
    eventually("no machine is left", || b.machines().is_empty());
    for garbage in ["\u{7}\r\n\r\n", "POST /v1/forks HTTP/1.1\r\ncontent-length: 3\r\nconnection: close\r\n\r\n{}}"] {
        assert!(peer.request(&b, garbage).contains(" 400 "), "{garbage:?}");
    }
    assert_eq!(b.http("GET", "/v1/node", b"").status, 200);
}

#[test]
fn responses_of_other_nodes_are_validated() {
    let node = Node::start_with("", &["--listen", "127.0.0.1:0"]);
    let image = image_of(&node, &[]);
    let fork = |response: &[u8]| {
        let peer = RawPeer::trusted_by(&node);
        let on = peer.respond_with(response);
        node.cli(&["fork", &image, "-n", "2", "--on", &on])
    };
    let http = |status: &str, body: &Value| {
        let body = body.to_string();
        format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes()
    };
    let text = "\u{1b}[2Jgone";
    let said = fork(&http("409 Conflict", &json!({"error": {"code": "REFUSED", "message": text, "remedy": text}})));
    assert!(said.code == Some(4) && said.err.contains("\u{FFFD}[2Jgone") && !said.err.contains('\u{1b}'), "{said:?}");
    let mut none = node.json(&["fork", &image]);
    none["children"] = json!([]);
    let responses =
        [http("200 OK", &none), http("200 OK", &json!({})), http("500 No", &json!([])), b"garbage".to_vec(), Vec::new()];
    for response in responses {
        let said = fork(&response);
        assert!(said.code == Some(3) && said.err.contains("children may be running there"), "{said:?}");
    }
    assert_eq!(node.http("GET", "/v1/node", b"").status, 200);
}

/// A trusted node that sends and responds with arbitrary bytes.
struct RawPeer {
    network: Network,
    listener: Listener,
    runtime: Runtime,
    _data: TempDir,
}

impl RawPeer {
    fn trusted_by(node: &Node) -> Self {
        let runtime = Runtime::new().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(directory.path()).unwrap();
        let credentials = Credentials::open(&data, None).unwrap();
        let offers = ImageServer::empty(credentials.trust.clone());
        let settings = NetworkSettings { listen: Some(([127, 0, 0, 1], 0).into()), ..Default::default() };
        let handle = runtime.handle().clone();
        let _entered = handle.enter();
        let (network, _, listener) = quic::open(&settings, &data, &credentials, &offers, Vec::new()).unwrap();
        network.trust.add(&node.cli(&["trust", "show"]).out, [Default::default()].into()).unwrap();
        let body = json!({"certificate": network.trust.own().pem}).to_string();
        assert_eq!(node.http("POST", "/v1/trust", body.as_bytes()).status, 200);
        Self { network, listener, runtime, _data: directory }
    }

    /// Responds to all requests with these bytes. Returns the address.
    fn respond_with(&self, response: &[u8]) -> String {
        self.runtime.block_on(async { self.listener.serve_with(Arc::new(FixedResponse(response.to_vec()))) });
        self.network.listening.unwrap().to_string()
    }

    fn send(&self, node: &Node, text: &str) -> Box<dyn Stream> {
        self.runtime.block_on(async {
            let mut stream = self.network.peers.connect(address(node).parse().unwrap()).await.unwrap();
            stream.write_all(text.as_bytes()).await.unwrap();
            stream
        })
    }

    fn request(&self, node: &Node, text: &str) -> String {
        let mut stream = self.send(node, text);
        let mut response = Vec::new();
        // Ignore a read error: the node may reset the stream.
        let _ =
            self.runtime.block_on(async { tokio::time::timeout(DEADLINE, stream.read_to_end(&mut response)).await.unwrap() });
        String::from_utf8_lossy(&response).into_owned()
    }
}

struct FixedResponse(Vec<u8>);

impl Serve for FixedResponse {
    fn serve(&self, _peer: types::NodeId, _role: identity::Role, mut stream: Box<dyn Stream>) -> BoxFuture<'static, ()> {
        let response = self.0.clone();
        Box::pin(async move {
            stream.write_all(&response).await.unwrap();
            stream.shutdown().await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        })
    }
}

#[test]
fn invalid_remote_and_trust_requests_return_400() {
    let node = Node::start("");
    let digest = "a".repeat(64);
    let fork = |body: Value, code| node.http("POST", "/v1/forks", body.to_string().as_bytes()).refused(400, code);
    let remote = |image: &str, holders: Value| json!({"from": {"remote": {"image": image, "holders": holders}}});
    fork(remote("abcd", json!(["192.0.2.7:1"])), "BAD_DIGEST");
    fork(remote(&digest.replace('a', "g"), json!(["192.0.2.7:1"])), "BAD_DIGEST");
    fork(remote(&digest, json!([])), "BAD_HOLDERS");
    fork(remote(&digest, json!(vec!["192.0.2.7:1"; 17])), "BAD_HOLDERS");
    for bad in ["", "192.0.2.7", "192.0.2.7:0", "::1:1", "a b:1", "192.0.2.7:65536", &"x".repeat(300)] {
        fork(remote(&digest, json!([bad])), "BAD_ADDRESS");
        fork(json!({"from": {"image": "abcd"}, "on": bad}), "BAD_ADDRESS");
    }
    fork(json!({"from": {"image": "abcd"}, "tenant": "A"}), "BAD_TENANT");
    let mut both = remote(&digest, json!(["192.0.2.7:1"]));
    both["on"] = json!("192.0.2.8:1");
    fork(both, "BAD_REQUEST");
    let mut class = remote(&digest, json!(["192.0.2.7:1"]));
    class["vcpus"] = json!(1);
    fork(class, "BAD_REQUEST");
    fork(json!({"from": {"remote": {"image": digest}}}), "BAD_JSON");
    let trust = |body: Value, code| node.http("POST", "/v1/trust", body.to_string().as_bytes()).refused(400, code);
    trust(json!({}), "BAD_JSON");
    trust(json!({"certificate": "x".repeat(20_000)}), "BAD_CERTIFICATE");
    trust(json!({"certificate": "no"}), "BAD_CERTIFICATE");
    trust(json!({"certificate": "no", "tenants": ["-"]}), "BAD_TENANT");
    trust(json!({"certificate": "no", "tenants": []}), "BAD_TENANT");
    node.http("DELETE", "/v1/trust/abc", b"").refused(400, "BAD_ID");
    node.http("DELETE", "/v1/trust/0000", b"").refused(404, "UNKNOWN_NODE");
    node.http("POST", "/v1/images/0000/digest", b"").refused(404, "UNKNOWN_IMAGE");
}
