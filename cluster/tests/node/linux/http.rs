//! Programs, code, files and terminals over plain HTTP, through a node that does not run the machine.

use std::io::{Read, Write};
use std::time::Duration;

use serde_json::{Value, json};
use tungstenite::Message;

use super::disks::only_child;
use super::links::check_links;
use super::{BASE, PYTHON, exec, in_time, provide, sh};
use crate::cluster::stage::Cluster;
use crate::stored::Stored;
use crate::support::{HttpResponse, Node, connect};

fn post(node: &Node, machine: &str, route: &str, body: &Value) -> HttpResponse {
    node.http("POST", &format!("/v1/machines/{machine}/{route}"), body.to_string().as_bytes())
}

/// Returns the JSON lines of a chunked response.
fn lines(response: &HttpResponse) -> Vec<Value> {
    response.body.lines().filter(|line| line.starts_with('{')).map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn real_programs_files_and_terminals_work_over_plain_http() {
    let cluster = Cluster::for_linux("http", 2, 1);
    provide(cluster.node(0), BASE);
    let (id, node) = (only_child(&cluster.node(0).json(&["fork", BASE.name, "--on", "node-0"])), cluster.node(1));
    let run = |body: Value| post(node, &id, "exec", &body);
    let script = r#"cat; echo "$A" $PWD $(id -u) >&2; exit 3"#;
    let done =
        run(json!({ "command": ["sh", "-c", script], "stdin": "ü\n", "env": { "A": "$(x) 'y" }, "cwd": "/tmp", "user": "7" }))
            .json();
    assert_eq!((&done["status"], &done["stdout"], &done["stderr"]), (&json!(3), &json!("ü\n"), &json!("$(x) 'y /tmp 7\n")));
    assert_eq!(run(json!({ "command": ["cat"], "stdin": "AP/+", "encoding": "base64" })).json()["stdout"], "AP/+");
    assert_eq!(run(json!({ "command": ["wc", "-c"], "stdin": "x".repeat(900_000) })).json()["stdout"], "900000\n");
    let late = run(json!({ "command": ["sleep", "1000"], "timeout_ms": 100 })).json();
    assert_eq!((&late["status"], &late["signal"], &late["timed_out"]), (&json!(137), &json!(9), &json!(true)));
    let large = run(json!({ "command": ["head", "-c", "8400000", "/dev/zero"], "encoding": "base64" })).json();
    assert!(large["truncated"] == true && large["status"] == 0);
    run(json!({ "command": ["missing"] })).refused(422, "PROGRAM_NOT_STARTED");
    assert!(run(json!({ "command": ["true"], "user": "nope" })).body.contains("no such user"));
    assert!(node.http("PUT", &format!("/v1/machines/{id}/files?path=/a&user=nope"), b"a").body.contains("no such user"));
    node.http("PUT", &format!("/v1/machines/{id}/files?path=/srv/new/"), b"a").refused(400, "BAD_REQUEST");
    run(json!({ "command": [] })).refused(400, "BAD_REQUEST");
    let streamed = lines(&run(json!({ "command": ["sh", "-c", "echo a; exit 1"], "stream": true })));
    assert!(streamed[0] == json!({ "stdout": "a\n" }) && streamed[1]["exit"]["status"] == 1, "{streamed:?}");

    // A program ends with its client, unless it runs in the background.
    let pid = run(json!({ "command": ["sleep", "1000"], "background": true })).json()["pid"].take();
    let is_running = |marker: &str| exec(node, &id, &format!("ps | grep -q 'slee[p] {marker}'")).code == Some(0);
    for stream in [false, true] {
        let (mut client, body) = (connect(&node.socket), json!({ "command": ["sleep", "2000"], "stream": stream }).to_string());
        write!(client, "POST /v1/machines/{id}/exec HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            .unwrap();
        in_time("the program runs", || is_running("2000"));
        drop(client);
        in_time("the program is killed", || !is_running("2000"));
    }
    sh(node, &id, &format!("kill {pid}"));

    let (file, content) = (format!("/v1/machines/{id}/files?path=/new/a%20%26%C3%BC"), "line\n".repeat(500_000));
    assert_eq!(node.http("PUT", &file, content.as_bytes()).json()["size"], content.len());
    assert_eq!(sh(node, &id, "wc -l < '/new/a &ü'"), "500000");
    let mut download = connect(&node.socket);
    write!(download, "GET {file} HTTP/1.0\r\n\r\n").unwrap();
    let mut text = String::new();
    download.read_to_string(&mut text).unwrap();
    assert!(text.split_once("\r\n\r\n").is_some_and(|(head, body)| head.contains("nosniff") && body == content));
    let listed = node.http("GET", &format!("/v1/machines/{id}/directory?path=/new"), b"").json();
    assert_eq!((&listed["entries"][0]["path"], &listed["entries"][0]["kind"]), (&json!("/new/a &ü"), &json!("file")));
    for _ in 0..5 {
        node.http("PUT", &format!("/v1/machines/{id}/files?unknown=1"), content.as_bytes()).refused(400, "BAD_REQUEST");
    }
    assert_eq!(node.http("DELETE", &file, b"").status, 200);
    node.http("GET", &file, b"").refused(404, "UNKNOWN_FILE");
    node.http("GET", &format!("/v1/machines/{id}/files?path=/new"), b"").refused(422, "GUEST");
    node.http("PUT", &format!("/v1/machines/{id}/files?path=/new"), b"a").refused(422, "GUEST");

    let open = || tungstenite::client(format!("ws://x/v1/machines/{id}/terminal?rows=30"), connect(&node.socket)).unwrap().0;
    let mut terminal = open();
    terminal.send(Message::text(r#"{"resize":{"rows":31,"columns":101}}"#)).unwrap();
    terminal.send(Message::binary(&b"stty size; exit 4\n"[..])).unwrap();
    let mut screen = Vec::new();
    let last = loop {
        match terminal.read().unwrap() {
            Message::Text(text) => break serde_json::from_str::<Value>(&text).unwrap(),
            other => screen.extend(other.into_data()),
        }
    };
    assert!(last["exit"]["status"] == 4 && String::from_utf8_lossy(&screen).contains("31 101"), "{last} {screen:?}");
    // Unread input fills nothing, the agent's buffer, or every buffer on the way.
    for messages in [0, 23, 5000] {
        let mut terminal = open();
        terminal.send(Message::binary(&b"stty -echo; sleep 3000\n"[..])).unwrap();
        in_time("the terminal's program runs", || is_running("3000"));
        terminal.get_ref().set_write_timeout(Some(Duration::from_secs(1))).unwrap();
        for _ in 0..messages {
            if terminal.send(Message::binary(b"# unread.\n".repeat(1000))).is_err() {
                break;
            }
        }
        drop(terminal);
        in_time(&format!("the terminal is hung up behind {messages} messages"), || !is_running("3000"));
    }
    assert!(node.cli(&["audit", "ls"]).out.contains("/terminal"));

    check_links(node, &id);

    let ended = lines(&run(json!({ "command": ["sh", "-c", "sleep 1; poweroff -f; sleep 1000"], "stream": true })));
    assert_eq!(ended[0]["error"]["code"], "ENDED", "{ended:?}");
    in_time("the machine has ended", || node.machines().is_empty());
    run(json!({ "command": ["true"] })).refused(409, "ENDED");
}

#[test]
fn real_code_is_evaluated_and_interrupted_over_plain_http() {
    let node = super::node_with(PYTHON);
    let id = &super::fork(&node, PYTHON, 1)[0];
    let eval = |body: Value| post(&node, id, "eval", &body);
    let done = eval(json!({ "code": "x = 6; print('a')" })).json();
    assert_eq!((&done["ok"], &done["stdout"]), (&json!(true), &json!("a\n")));
    let late = eval(json!({ "code": "while True: pass", "timeout_ms": 3000 })).json();
    assert!(
        late["ok"] == false && late["timed_out"] == true && late["error"].as_str().unwrap().contains("Interrupt"),
        "{late}"
    );
    assert_eq!(lines(&eval(json!({ "code": "x * 7", "stream": true })))[0]["result"]["value"], "42");
}

#[test]
fn real_stored_bytes_and_builds_have_quotas_and_events() {
    let cluster = Cluster::for_linux("stored", 1, 1);
    let node = cluster.node(0);
    provide(node, BASE);
    let id = only_child(&node.json(&["fork", BASE.name]));
    let refusal = |arguments: &[&str], quota: &str| {
        let said = node.cli(arguments);
        assert!(said.code == Some(4) && said.err.contains(quota), "{arguments:?}: {said:?}");
    };
    node.json(&["checkpoint", &id]);
    node.json(&["volume", "create", "data", "--size", "16MiB"]);
    node.json(&["quota", "set", "default", "--stored", "1MiB", "--machines", "1"]);
    let derive = ["template", "build", "derived", "--from", BASE.name, "--warm", "true"];
    for arguments in [&["pause", &id][..], &["checkpoint", &id], &["snapshot", &id, "x"], &["volume", "create", "v"], &derive] {
        refusal(arguments, "`stored_bytes`");
    }
    refusal(&["run", BASE.name, "-n", "1", "--", "true"], "`stored_bytes`");
    // Of the machines with a volume, only a writer stores more.
    refusal(&["fork", BASE.name, "--volume", "data:/data"], "`stored_bytes`");
    refusal(&["fork", BASE.name, "--volume", "data:/data:ro"], "`machines`");
    // A rollback and a diff start machines, but add none.
    node.json(&["rollback", &id]);
    node.json(&["diff", &id]);

    // An adoption cannot save the parent's work. A rollback works without saving the state at the branch.
    node.json(&["quota", "set", "default", "--stored", "1MiB", "--machines", "2"]);
    let stored_bytes = Stored::of(node.path()).bytes();
    sh(node, &id, "head -c 100000 /dev/urandom >/root/data");
    let child = only_child(&node.json(&["branch", &id]));
    refusal(&["adopt", &child, "--as", &id], "`stored_bytes`");
    node.json(&["kill", &child]);
    node.json(&["rollback", &id]);
    assert!(Stored::of(node.path()).bytes() <= stored_bytes, "{:?}", Stored::of(node.path()).names());

    // The files of builds are outside the store, and count too.
    let mounts = node.path().join("data/builds/default/mounts");
    std::fs::create_dir_all(&mounts).unwrap();
    std::fs::File::create(mounts.join("cache")).unwrap().set_len(1 << 30).unwrap();
    let quotas = node.json(&["quota", "ls"]);
    assert!(quotas["tenants"][0]["used"]["stored_bytes"].as_u64() > Some(1 << 30), "{quotas}");
    std::fs::remove_file(mounts.join("cache")).unwrap();

    node.json(&["quota", "rm", "default"]);
    node.json(&["pause", &id]);
    node.json(&["quota", "set", "default", "--builds", "1", "--machines", "1"]);
    let slow = ["template", "build", "slow", "--from", BASE.name, "--warm", "until test -e /go; do sleep 0.1; done"];
    let mut building = node.command(&slow).spawn().unwrap();
    in_time("the build runs", || node.machines().first().is_some_and(|machine| exec(node, machine, "true").code == Some(0)));
    refusal(&derive, "`builds`");
    refusal(&["resume", &id], "`machines`");
    exec(node, &node.machines()[0], "touch /go");
    assert!(crate::support::wait(&mut building).success());
    node.json(&["resume", &id]);
    refusal(&derive, "`machines`");

    let events = node.cli(&["events", "--no-follow", "--type", "build,machine.p,machine.r"]).out;
    let kinds: Vec<&str> = events.lines().map(|line| line.split_whitespace().nth(1).unwrap()).collect();
    let expected = "machine.replaced machine.paused build.started build.finished machine.resumed build.started build.failed";
    assert!(kinds.join(" ").ends_with(expected), "{events}");

    // Another size is booted, which is one build and one more machine.
    let larger = ["fork", BASE.name, "--ram", "96MiB"];
    refusal(&larger, "`machines`");
    node.json(&["quota", "set", "default", "--machines", "3", "--ram", "200MiB"]);
    refusal(&["fork", BASE.name, "--ram", "1GiB"], "`memory_bytes`");
    node.json(&["quota", "set", "default", "--ram", "1GiB"]);
    node.json(&larger);
}
