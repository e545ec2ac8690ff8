//! Quotas, usage and events in a cluster of three nodes that two tenants share.

use std::assert_matches;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Instant;

use serde_json::{Value, json};

use super::stage::Cluster;
use super::users::{HTTPS, User, port};
use crate::linux;
use crate::support::{PROGRAM, eventually, ids};

/// Arguments with which curl opens a WebSocket.
const WEBSOCKET: [&str; 4] = [
    "-HConnection: upgrade",
    "-HUpgrade: websocket",
    "-HSec-WebSocket-Version: 13",
    "-HSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==",
];

fn shared(name: &str, more: &[&str]) -> Cluster {
    with_https(name, &[more, &["--suspect-after=5s"]].concat())
}

fn with_https(name: &str, more: &[&str]) -> Cluster {
    let mut cluster = Cluster::unstarted_with_fakes(name, 3);
    cluster.node_args.extend(HTTPS.iter().chain(more).map(|text| (*text).to_owned()));
    cluster.joined(3)
}

/// Adds an admin of a tenant, who has a template `warm`. Also returns the token.
fn tenant<'a>(cluster: &'a Cluster, name: &str, host: usize) -> (User<'a>, String) {
    let (user, added) =
        (User::on(cluster, host), cluster.node(0).json(&["user", "add", name, "--level", "admin", "--tenant", name]));
    user.context("c", &added, port(cluster, host));
    let forked = user.json(&["fork", "--guest", "probe", "--ram", "64MiB"]);
    user.json(&["image", "save", forked["image"]["id"].as_str().unwrap(), "warm"]);
    user.json(&["kill", "--all"]);
    (user, added["token"].as_str().unwrap().to_owned())
}

fn count(user: &User<'_>) -> usize {
    ids(&user.json(&["ls"])["machines"]).len()
}

fn events(user: &User<'_>, after: &str) -> Vec<Value> {
    let said = user.cli(&["events", "--after", after, "--no-follow", "--output", "json"]);
    assert_eq!(said.code, Some(0), "{said:?}");
    said.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn kinds(events: &[Value]) -> Vec<&str> {
    events.iter().map(|event| event["type"].as_str().unwrap()).collect()
}

/// Sends a request with a user's token to a host. Returns the status and the body.
fn https(cluster: &Cluster, host: usize, token: &str, method: &str, path: &str, body: &str) -> (u16, String) {
    let url = format!("https://{}:{}{path}", cluster.host_address(host), port(cluster, host));
    let mut curl = cluster.program(host, "curl");
    curl.args(["-sk", "--noproxy", "*", "-m", "60", "-w", "%{http_code}", "-X", method, "--oauth2-bearer", token, &url]);
    curl.args(WEBSOCKET.iter().filter(|_| path.contains("/terminal")));
    let mut text =
        String::from_utf8(curl.args((!body.is_empty()).then_some(["-d", body]).iter().flatten()).output().unwrap().stdout)
            .unwrap();
    (text.split_off(text.len() - 3).parse().unwrap(), text)
}

#[test]
fn submit_builds_allows_only_the_templates_of_dockers_images() {
    let cluster = shared("submit-builds", &[]);
    let node = cluster.node(0);
    let (_, admin_token) = tenant(&cluster, "a", 0);
    let ann = User::on(&cluster, 1);
    let added = node.json(&["user", "add", "ann", "--level", "submit", "--tenant", "a"]);
    ann.context("c", &added, port(&cluster, 1));
    let machine = ids(&node.json(&["fork", "a/warm", "--on", "node-2"])["children"]).remove(0);
    let build = |name: &str| {
        let request = json!({ "from": { "dockerfile": { "text": "" } }, "name": name });
        https(&cluster, 1, added["token"].as_str().unwrap(), "POST", "/v1/builds", &request.to_string())
    };

    // Neither a tenant's admin nor another tenant's permission turns it on.
    assert_eq!(https(&cluster, 0, &admin_token, "PUT", "/v1/permissions/a", r#"{"submit_builds":true}"#).0, 403);
    node.json(&["quota", "set", "b", "--submit-builds"]);
    let (status, refusal) = build("docker.image.one");
    assert!(status == 403 && refusal.contains("quota set a --submit-builds"), "{refusal}");
    assert_eq!(ann.refused(&["snapshot", &machine, "docker.image.one"]), "FORBIDDEN");
    assert_eq!(ann.refused(&["template", "prune"]), "FORBIDDEN");

    node.json(&["quota", "set", "a", "--submit-builds"]);
    node.json(&["quota", "set", "a", "--machines", "5"]);
    assert_eq!(ann.json(&["quota", "ls"])["tenants"][0]["submit_builds"], true);
    assert_eq!(["docker.image.one", "warm", "b/docker.image.one"].map(|name| build(name).0 == 403), [false, true, true]);
    for name in ["docker.image.one", "docker.image.two"] {
        ann.json(&["snapshot", &machine, name]);
    }
    ann.json(&["template", "rm", "docker.image.one"]);
    ann.json(&["template", "prune"]);
    assert_eq!(ann.refused(&["snapshot", &machine, "other"]), "FORBIDDEN");
    assert_eq!(ann.refused(&["template", "rm", "warm"]), "FORBIDDEN");

    node.json(&["quota", "rm", "a", "submit-builds"]);
    assert_eq!(ann.refused(&["template", "rm", "docker.image.two"]), "FORBIDDEN");
}

#[test]
fn quotas_hold_under_a_hundred_concurrent_forks_at_three_nodes() {
    // Quotas are exact only while the nodes respond to each other within a fifth of this time.
    let cluster = with_https("quotas", &["--suspect-after=30s"]);
    let ((ann, _), (ben, _), node) = (tenant(&cluster, "a", 0), tenant(&cluster, "b", 1), cluster.node(0));
    assert_eq!(ann.refused(&["quota", "set", "a", "--machines", "1000"]), "FORBIDDEN");
    let limits = [("--machines", "30", "machines", 30), ("--ram", "1280MiB", "memory_bytes", 20), ("--vcpus", "7", "vcpus", 7)];
    for (flag, value, name, most) in limits {
        node.json(&["quota", "set", "a", flag, value]);
        let responses: Vec<_> = std::thread::scope(|scope| {
            let fork = |number: usize| {
                let (node, body) = (
                    cluster.node(number % 3),
                    json!({ "from": { "template": "a/warm" }, "on": format!("node-{}", number % 3) }),
                );
                scope.spawn(move || node.http("POST", "/v1/forks", body.to_string().as_bytes()))
            };
            (0..100).map(fork).collect::<Vec<_>>().into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        for refusal in responses.iter().filter(|response| response.status != 200) {
            refusal.refused(429, "QUOTA_EXCEEDED");
            assert!(refusal.body.contains(&format!("`{name}`")), "{refusal:?}");
        }
        assert_eq!((count(&ann), &ann.json(&["quota", "ls"])["tenants"][0]["used"]["machines"]), (most, &json!(most)));
        ben.json(&["fork", "warm"]);
        ann.json(&["kill", "--all"]);
    }

    // A fork that does not fit starts nothing, or waits.
    let held = ids(&ann.json(&["fork", "warm", "-n", "6"])["children"]);
    node.json(&["quota", "set", "a", "--machines", "7"]);
    assert_eq!((ann.refused(&["fork", "warm", "-n", "3", "--wait", "200ms"]), count(&ann)), ("QUOTA_EXCEEDED".to_owned(), 6));
    let mut waiting = node.command(&["fork", "a/warm", "-n", "3", "--wait", "5m"]).stdout(Stdio::null()).spawn().unwrap();
    ann.json(&["kill", &held[0]]);
    assert!(count(&ann) == 5 && waiting.try_wait().unwrap().is_none());
    ann.json(&["kill", &held[1]]);
    assert!(crate::support::wait(&mut waiting).success() && count(&ann) == 7);

    // Tasks wait for room too, and fail only if they can never fit.
    ann.json(&["kill", &held[2], &held[3]]);
    let start = events(&ann, "0").pop().unwrap()["id"].take();
    assert_eq!(ann.cli(&["run", "warm", "-n", "20", "--", "sleep", "20"]).code, Some(0));
    let change = |kind: &&str| i32::from(*kind == "machine.started") - i32::from(*kind == "machine.ended");
    let peak = kinds(&events(&ann, start.as_str().unwrap()))
        .iter()
        .scan(5, |sum, kind| Some(*sum + change(kind)).inspect(|new| *sum = *new))
        .max();
    assert_matches!(peak, Some(6 | 7));
    node.json(&["quota", "set", "a", "--ram", "1MiB"]);
    let said = ann.cli(&["run", "warm", "-n", "1", "--retries", "0", "--", "true"]);
    assert!(said.code == Some(5) && said.out.contains("`memory_bytes`"), "{said:?}");
    node.json(&["quota", "rm", "a"]);
    ann.json(&["fork", "warm", "-n", "8"]);
}

#[test]
fn a_fork_under_its_quota_needs_no_write_to_the_log() {
    let mut cluster = shared("noquorum", &[]);
    tenant(&cluster, "a", 0);
    cluster.node(0).json(&["quota", "set", "a", "--machines", "3"]);
    // Without a quorum, nothing can be written.
    [1, 2].into_iter().for_each(|host| cluster.crash(host));
    let fork = || cluster.node(0).http("POST", "/v1/forks", br#"{"from":{"template":"a/warm"}}"#);
    assert_eq!([(); 3].map(|()| fork().status), [200; 3]);
    fork().refused(429, "QUOTA_EXCEEDED");
}

#[test]
fn mistakes_are_named() {
    let cluster = Cluster::unstarted_with_fakes("mistakes", 1).joined(1);
    let (node, file) = (cluster.node(0), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, "Bearer key").unwrap();
    for (arguments, code, text) in [
        ("quota rm team7", 2, "no quota is set"),
        ("quota set team7 --machines 2 --vcpus 3", 0, "belongs to tenant \"team7\""),
        ("quota rm team7 machines", 0, ""),
        ("events --no-follow --type job,machines", 2, "begins with \"machines\""),
        ("usage --until 26-12-28", 2, "invalid date"),
        ("usage --since 2026-12-20 --until 2026-12-01", 2, "is after"),
        ("usage --label team=b", 2, "has a value"),
        ("secret set a --host a.test --from-file FILE", 2, "sent twice"),
        ("secret set a --host a.test --from-file /dev/null", 2, "it is empty"),
        ("secret set a --host a.test --header key --from-file FILE", 0, ""),
        ("secret set b --host A.test --header Key --from-file FILE", 2, "secret a already sets"),
        ("secret set team8/a --host a.test --header key --from-file FILE", 0, "belongs to tenant \"team8\""),
    ] {
        let said = node.cli(&arguments.replace("FILE", file.path().to_str().unwrap()).split(' ').collect::<Vec<_>>());
        assert!(said.code == Some(code) && said.err.contains(text), "{arguments}: {said:?}");
    }
    let own = node.json(&["quota", "ls"])["tenants"][1]["own"].take();
    assert_eq!((&own["machines"], &own["vcpus"]), (&Value::Null, &json!(3)));
}

#[test]
fn pasted_secret_is_stored_whole_or_refused_and_never_reaches_the_shell() {
    const PASTE: &str = "
import os, subprocess, sys
user, terminal = os.openpty()
command = [sys.argv[1], 'secret', 'set', 'key', '--host', 'a.test']
child = subprocess.Popen(command, stdin=terminal, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
assert child.stderr.read(5) == b'value'
os.write(user, sys.argv[2].encode())
error = child.communicate()[1]
os.write(user, b'next command\\n')
assert os.read(terminal, 100) == b'next command\\n'
print(error if child.returncode else 'stored')";
    let cluster = Cluster::unstarted_with_fakes("paste", 1).joined(1);
    for (pasted, outcome) in [("one\n\n", "stored"), ("one\ntwo", "several lines"), (&("x".repeat(5000) + "\n"), "too long")] {
        let mut python = cluster.program(0, "python3");
        let output =
            python.args(["-c", PASTE, PROGRAM, pasted]).env("FARFORK_SOCKET", &cluster.node(0).socket).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(outcome), "{outcome}: {output:?}");
    }
}

#[test]
fn by_default_no_tenant_shuts_out_another() {
    let cluster = shared("shares", &["--machine-memory", "128MiB"]);
    let ((ann, _), (ben, _)) = (tenant(&cluster, "a", 0), tenant(&cluster, "b", 1));
    let bens_turn = || {
        assert_eq!(ben.cli(&["run", "warm", "-n", "3", "--deadline", "60s", "--", "true"]).code, Some(0));
        ben.json(&["fork", "warm"]);
        ben.json(&["kill", "--all"]);
    };
    let job = ann.cli(&["run", "warm", "-n", "1000", "--detach", "--", "sleep", "1000000"]).out;
    eventually("the sleeping job runs", || count(&ann) > 10);
    bens_turn();
    ann.json(&["job", "cancel", job.trim()]);
    eventually("its machines are gone", || count(&ann) == 0);

    ann.cli(&["fork", "warm", "-n", "10000"]);
    let refusal = (0..1000).map(|_| ann.cli(&["fork", "warm"])).find(|said| said.code != Some(0)).unwrap();
    assert!(refusal.err.contains("`share_percent` is 75") && count(&ann) > 10, "{refusal:?}");
    bens_turn();
}

#[test]
fn the_request_rate_counts_the_requests_at_all_nodes() {
    const RATE: f64 = 5.0;
    let cluster = shared("rates", &[]);
    let ((user, ann), (_, ben)) = (tenant(&cluster, "a", 0), tenant(&cluster, "b", 1));
    cluster.node(0).json(&["quota", "set", "a", "--requests", "5"]);
    let (began, mut admitted, mut sent) = (Instant::now(), 0.0, 0);
    while began.elapsed().as_secs() < 8 || sent < 30 {
        // One process sends several requests, since starting it takes longer than a request.
        let url = format!("https://{}:{}/v1/whoami#[1-10]", cluster.host_address(sent % 3), port(&cluster, sent % 3));
        let output =
            cluster.program(sent % 3, "curl").args(["-sk", "--noproxy", "*", "--oauth2-bearer", &ann, &url]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let (good, refused) = (text.matches("user a").count(), text.matches("`requests_per_second` is 5").count());
        assert_eq!(good + refused, 10, "{text}");
        (admitted, sent) = (admitted + good as f64, sent + 1);
    }
    let seconds = began.elapsed().as_secs_f64();
    assert!(admitted >= RATE && admitted <= RATE * (seconds + 3.0 * 2.0), "{admitted} requests in {seconds} s");
    // A run sends more requests than that, and repeats those that are refused.
    cluster.node(0).json(&["quota", "set", "a", "--requests", "1"]);
    let said = user.cli(&["run", "--template", "{input}", "--input", "warm", "--", "true"]);
    assert_eq!(said.code, Some(0), "{said:?}");
    assert!((0..20).all(|_| https(&cluster, 0, &ben, "GET", "/v1/whoami", "").0 == 200));
}

#[test]
fn events_and_usage_cover_the_cluster_and_only_the_own_tenant() {
    let mut cluster = shared("events", &[]);
    let mut follower =
        cluster.node(1).command(&["events", "--all", "--output", "json"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut followed = BufReader::new(follower.stdout.take().unwrap())
        .lines()
        .map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    let last = {
        let ((ann, _), (ben, bens_token)) = (tenant(&cluster, "a", 0), tenant(&cluster, "b", 2));
        let forked = ["node-0", "node-1", "node-2"].map(|on| ann.json(&["fork", "warm", "--on", on, "--label", "team=<x>"]));
        let machine = ids(&forked[1]["children"]).remove(0);
        let child = ids(&ann.json(&["branch", &machine])["children"]).remove(0);
        assert_eq!(ann.cli(&["run", "warm", "--name", "hers", "--input", "1", "--", "exit", "{input}"]).code, Some(5));
        ann.cli(&["secret", "set", "key", "--host", "a.test", "--from-file", "/proc/sys/kernel/ostype"]);
        assert_eq!(ann.json(&["secret", "ls"])["secrets"][0]["hosts"], json!(["a.test"]));

        // Another tenant's machines, images, secrets and figures do not exist.
        let digest = forked[0]["image"]["digest"].as_str().unwrap();
        for (method, path, body) in [
            ("POST", format!("/v1/machines/{machine}/exec"), r#"{"command":["true"]}"#),
            ("POST", format!("/v1/machines/{machine}/eval"), r#"{"code":"1"}"#),
            ("GET", format!("/v1/machines/{machine}/files?path=/a"), ""),
            ("PUT", format!("/v1/machines/{machine}/files?path=/a"), "a"),
            ("DELETE", format!("/v1/machines/{machine}/files?path=/a"), ""),
            ("GET", format!("/v1/machines/{machine}/directory?path=/"), ""),
            ("GET", format!("/v1/machines/{machine}/terminal"), ""),
            ("GET", format!("/v1/images/{}/extents?on=node-0", forked[0]["image"]["id"].as_str().unwrap()), ""),
            ("DELETE", "/v1/secrets/key".to_owned(), ""),
        ] {
            assert_eq!(
                [1, 2].map(|host| https(&cluster, host, &bens_token, method, &path, body).0),
                [404; 2],
                "{method} {path} {digest}"
            );
        }
        assert_eq!([ben.refused(&["secret", "rm", "a/key"]), ben.refused(&["usage", "--tenant", "a"])], ["FORBIDDEN"; 2]);
        for path in ["/v1/quotas", "/v1/usage?label=team", "/v1/secrets", "/v1/events?after=0&follow=false"] {
            let (status, body) = https(&cluster, 1, &bens_token, "GET", path, "");
            assert!(status == 200 && !body.contains(r#""a""#) && !body.contains("<x>"), "{path}: {body}");
        }

        let url = format!("https://{}:{}/v1/events", cluster.host_address(0), port(&cluster, 0));
        let mut curl = cluster.program(0, "curl");
        let mut curl =
            curl.args(["-sNk", "--noproxy", "*", "--oauth2-bearer", &bens_token, &url]).stdout(Stdio::piped()).spawn().unwrap();
        assert!(BufReader::new(curl.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap().starts_with("id: "));
        cluster.node(0).json(&["user", "rm", "b"]);
        eventually("the stream of a removed user ends", || curl.try_wait().unwrap().is_some());

        ann.json(&["kill", "--all"]);
        ann.json(&["template", "rm", "warm"]);
        eventually("the removal is reported", || kinds(&events(&ann, "0")).contains(&"template.removed"));
        let all = events(&ann, "0");
        for kind in ["node.up", "template.created", "job.submitted", "job.finished"] {
            assert!(kinds(&all).contains(&kind), "{kind}: {all:#?}");
        }
        let of_child: Vec<Value> = all.iter().filter(|event| event["machine"] == *child).cloned().collect();
        assert_eq!((kinds(&of_child), &of_child[0]["parent"]), (vec!["machine.started", "machine.ended"], &json!(machine)));
        assert_eq!(kinds(&all).iter().filter(|kind| **kind == "machine.ended").count(), 6);
        // Every node has the same stream, and resumes it from any ID.
        let of_ann = |event: &Value| event["tenant"] != "b";
        assert_eq!(followed.by_ref().filter(of_ann).take(all.len()).collect::<Vec<_>>(), all);
        assert!(all.is_sorted_by_key(|event| event["id"].as_str()));
        assert_eq!(events(&ann, all[all.len() / 2]["id"].as_str().unwrap()), all[all.len() / 2 + 1..]);
        all.last().unwrap()["id"].as_str().unwrap().to_owned()
    };

    let usage = |cluster: &Cluster| cluster.node(0).json(&["usage", "--tenant", "a", "--label", "team"])["rows"].take();
    let rows = usage(&cluster);
    assert_eq!(
        [0, 1].map(|row| (rows[row]["value"].as_str(), rows[row]["starts"].as_u64())),
        [(None, Some(3)), (Some("<x>"), Some(3))]
    );
    let [seconds, gib_seconds] = ["machine_seconds", "gib_seconds"].map(|of| rows[1][of].as_f64().unwrap());
    assert!(seconds > 0.0 && (seconds / 16.0 - gib_seconds).abs() < 1e-6, "{rows}");
    assert_eq!(cluster.node(0).json(&["usage", "--until", "2020-01-01"])["rows"], json!([]));

    // A lost node is reported and holds nobody up. Its usage survives.
    cluster.crash(2);
    assert!(followed.any(|event| event["type"] == "events.missed" && event["reason"] == "UNREACHABLE"));
    eventually("a fork succeeds", || cluster.node(1).cli(&["fork", "--guest", "probe", "--label", "late=1"]).code == Some(0));
    assert!(followed.any(|event| event["labels"]["late"] == "1"));
    cluster.start(2);
    cluster.wait_for_nodes(3, 3);
    eventually("the restart is reported", || {
        cluster.node(0).cli(&["events", "--after", &last, "--no-follow"]).out.contains("RESTARTED")
    });
    assert_eq!(usage(&cluster)[1]["starts"], 3);
    // The command continues after its own node has restarted.
    cluster.crash(1);
    cluster.start(1);
    cluster.wait_for_nodes(3, 3);
    cluster.node(0).json(&["fork", "--guest", "probe", "--label", "late=2"]);
    assert!(followed.any(|event| event["labels"]["late"] == "2"));
    follower.kill().unwrap();
    follower.wait().unwrap();

    // The voters have the usage of a revoked node. Without their copies, the report is partial.
    cluster.node(0).json(&["node", "revoke", "node-2"]);
    eventually("the report is complete", || cluster.node(0).cli(&["usage"]).code == Some(0));
    assert_eq!(usage(&cluster)[1]["starts"], 3);
    eventually("the report is marked as partial", || {
        (0..2).for_each(|host| _ = std::fs::remove_dir_all(cluster.node(host).path().join("data/usage/copies")));
        let said = cluster.node(0).cli(&["usage"]);
        said.code == Some(5) && said.err.contains("has left the cluster")
    });
    eventually("later days are complete", || cluster.node(0).cli(&["usage", "--since", "2999-01-01"]).code == Some(0));
}

#[test]
fn real_open_connections_end_with_their_user() {
    let mut cluster = Cluster::unstarted("revoked", 2);
    cluster.node_args = vec![HTTPS.join("="), linux::cpu(), "--suspect-after=15s".to_owned()];
    let cluster = cluster.joined(1);
    let node = cluster.node(0);
    linux::provide(node, linux::BASE);
    let machine = ids(&node.json(&["fork", linux::BASE.name, "--on", "node-0"])["children"]).remove(0);
    let add = |name: &str, host: usize| {
        let (user, added) = (User::on(&cluster, host), node.json(&["user", "add", name, "--level", "admin"]));
        user.context("c", &added, port(&cluster, host));
        let exec = user.command(&["exec", &machine, "--", "sleep", "1000"]).stdin(Stdio::null()).spawn().unwrap();
        let request = |route: &str, more: &[&str]| {
            let url = format!("https://{}:{}/v1/machines/{machine}/{route}", cluster.host_address(host), port(&cluster, host));
            let mut curl = cluster.program(host, "curl");
            curl.args(["-sk", "--noproxy", "*", "--oauth2-bearer", added["token"].as_str().unwrap(), &url]);
            curl.args(more).stdout(Stdio::null()).spawn().unwrap()
        };
        let terminal = request("terminal?command=exec+sleep+1000", &WEBSOCKET);
        (user, [exec, terminal, request("exec", &["-d", r#"{"command":["sleep","1000"]}"#])])
    };
    let programs = || linux::sh(node, &machine, "pidof sleep | wc -w");
    // Ben's requests are forwarded to the machine's node.
    let users = [("ann", add("ann", 0), "4"), ("ben", add("ben", 1), "2")];
    linux::in_time("all programs run", || programs() == "6");
    for (name, (_user, mut clients), left) in users {
        assert!(clients.iter_mut().all(|client| client.try_wait().unwrap().is_none()), "{name}");
        node.json(&["user", "rm", name]);
        eventually("the connections are closed", || clients.iter_mut().all(|client| client.try_wait().unwrap().is_some()));
        eventually("only the program of `farfork exec` is left", || programs() == left);
    }
}
