//! Builds in a cluster: users over HTTPS, a template for each task, and the loss of a node.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;

use serde_json::{Value, json};

use super::{Images, build_command, in_fork};
use crate::cluster::stage::Cluster;
use crate::linux;
use crate::support::{CliOutput, Node, PROGRAM, is_root};

/// Starts a registry, and a cluster whose nodes all reach it on their loopback interface.
pub(super) fn cluster(nodes: usize, more: &[&str]) -> (Images, Cluster) {
    let (images, mut cluster) = (Images::start(false), Cluster::unstarted("builds", nodes));
    cluster.node_args =
        [&[linux::cpu().as_str(), "--suspect-after=10s"], more].concat().into_iter().map(str::to_owned).collect();
    for host in (0..nodes).filter(|_| cluster.is_isolated()) {
        cluster.run_in(host, || images.registry.listen_here());
    }
    (images, cluster.joined(nodes))
}

/// Runs one task for each image, and checks that each sees its own image and number. The image `missing` does not exist.
fn run_per_image(node: &Node, images: &Images, tags: &[String]) {
    let config = json!({ "WorkingDir": "/work", "User": "nobody", "Cmd": ["touch", "/tmp/command"] });
    let push = |tag: &String| match tag.as_str() {
        "missing" => format!("{}/team/app:missing", images.registry.address()),
        _ => images.push(tag, tag, config.clone()),
    };
    let (tasks, kept) = (images.work.path().join("tasks.jsonl"), images.work.path().join("kept"));
    fs::write(&tasks, tags.iter().map(|tag| format!("{}\n", json!({ "image": push(tag) }))).collect::<String>()).unwrap();
    let script = "echo $(cat /version) {index} $FARFORK_TASK $PWD $(id -un) $(ls /tmp)";
    let (tasks, files) = (tasks.to_str().unwrap(), kept.to_str().unwrap());
    let template = "docker://{input.image}";
    let flags = ["run", "--jsonl", tasks, "--template", template, "--ram", "128MiB", "--keep", "/version", "--files", files];
    let said = node.cli(&[&flags[..], &["--key", "run", "--", "sh", "-c", script]].concat());
    let mut results: Vec<Value> = said.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    results.sort_by_key(|result| result["task"].as_u64());
    assert_eq!((said.code, results.len()), (Some(5), tags.len()), "{said:?}");
    for (task, (result, tag)) in results.iter().zip(tags).enumerate() {
        if tag == "missing" {
            assert!(result["reason"] == "BUILD_FAILED" && result["detail"].as_str().unwrap().contains("not found"), "{result}");
        } else {
            assert_eq!(result["stdout"], format!("{tag} {task} {task} /work nobody\n"), "{result}");
            assert_eq!(&fs::read_to_string(kept.join(format!("{task}/version"))).unwrap(), tag);
        }
    }
}

/// Calls a tool of `farfork mcp`, and returns the text of its result.
fn mcp(node: &Node, tool: &str, arguments: Value) -> String {
    let mut server = node.command(&["mcp"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let call = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": { "name": tool, "arguments": arguments } });
    writeln!(server.stdin.as_mut().unwrap(), "{call}").unwrap();
    let response = BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    server.wait().unwrap();
    let result = serde_json::from_str::<Value>(&response).unwrap()["result"].take();
    assert_eq!(result["isError"], false, "{response}");
    result["content"][0]["text"].as_str().unwrap().to_owned()
}

#[test]
fn real_node_without_guest_files_leaves_builds_to_others() {
    let images = Images::start(false);
    let no_guests = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::unstarted("builds", 2);
    cluster.node_args = vec![linux::cpu(), "--suspect-after=10s".to_owned()];
    if cluster.is_isolated() {
        cluster.run_in(0, || images.registry.listen_here());
    }

    cluster.init(0);
    cluster.node_env.push(("FARFORK_GUESTS", no_guests.path().to_owned()));
    cluster.add_node(1, false);
    cluster.wait_for_nodes(2, 1);
    cluster.wait_for_log(1);
    assert!(cluster.node(1).log().contains("leaves builds to others"));

    // Each name has its own choice of node. A build that gets the registry's response has run on the node with guest files.
    for tag in 0..10 {
        let image = format!("docker://{}/team/app:missing-{tag}", images.registry.address());
        let refused = cluster.node(1).cli(&["fork", &image]);
        assert!(refused.err.contains("not found") && !refused.err.contains("guest files"), "{refused:?}");
    }
}

#[test]
fn real_each_task_has_its_own_image_and_a_missing_one_fails_only_its_tasks() {
    let (images, cluster) = cluster(2, &[]);
    // The images wait for each other.
    cluster.node(0).json(&["quota", "set", "default", "--builds", "1"]);
    run_per_image(cluster.node(0), &images, &["a", "missing", "b", "a"].map(str::to_owned));
    // The other node finds the images in the cluster's cache.
    images.registry.take_requests();
    let image = format!("docker://{}/team/app:b", images.registry.address());
    let said = cluster.node(1).cli(&["run", &image, "--ram", "128MiB", "-n", "1", "--", "cat", "/version"]);
    assert!(said.code == Some(0) && said.out.contains(r#""stdout":"b""#), "{said:?}");
    assert_eq!(images.registry.take_requests().len(), 0);
    assert!(
        mcp(cluster.node(1), "job", json!({ "template": image, "command": "cat /version", "inputs": [""] }))
            .contains(r#""stdout":"b""#)
    );
    let forked = mcp(cluster.node(1), "fork", json!({ "template": image }));
    let forked: Value = serde_json::from_str(&forked).unwrap();
    let machine = forked["machines"][0]["id"].as_str().unwrap();
    // Relative paths start in the image's working directory: always in MCP, and over HTTP on request.
    let written = mcp(cluster.node(1), "write_file", json!({ "machine": machine, "path": "note", "text": "relative" }));
    assert!(written.contains(r#""/work/note""#), "{written}");
    assert_eq!(mcp(cluster.node(1), "read_file", json!({ "machine": machine, "path": "note" })), r#""relative""#);
    let read = |more: &str| cluster.node(1).http("GET", &format!("/v1/machines/{machine}/files?path=note{more}"), b"").status;
    assert_eq!((read(""), read("&from_cwd=true")), (404, 200));
    cluster.node(1).json(&["kill", "--all"]);
    let said = cluster.node(1).cli(&["fork", "python:3.13"]);
    assert!(said.code == Some(2) && said.err.contains("is written docker://python:3.13"), "{said:?}");
    // A build that can never fit fails its tasks.
    cluster.node(0).json(&["quota", "set", "default", "--builds", "0"]);
    let run = ["run", "-n", "2", "--template", &format!("{image}{{index}}"), "--max-parallel", "1"];
    let said = cluster.node(0).cli(&[&run[..], &["--", "true"]].concat());
    assert!(said.out.matches("`builds`").count() == 2 && said.err.contains("repeat it with --key"), "{said:?}");
    assert_eq!(cluster.node(0).cli(&[&run[..], &["--detach", "--", "true"]].concat()).code, Some(2));
    let mut waiting = cluster.node(0).command(&["fork", &image, "--ram", "64MiB", "--wait", "4m"]).spawn().unwrap();
    std::thread::sleep(std::time::Duration::from_secs(1));
    cluster.node(0).json(&["quota", "rm", "default"]);
    assert!(waiting.wait().unwrap().success(), "a fork waits for room for its build");
    cluster.node(0).json(&["kill", "--all"]);
    // A repeated run finds its jobs, and does not pull their pruned images again.
    cluster.node(0).json(&["template", "prune"]);
    run_per_image(cluster.node(0), &images, &["a", "missing", "b", "a"].map(str::to_owned));
    assert!(
        images.registry.take_requests().iter().all(|request| request.url().ends_with("/missing") || request.url() == "/v2/")
    );
}

#[test]
fn real_many_images_on_one_base_download_it_once_for_each_node() {
    let (images, cluster) = cluster(3, &[]);
    let tags = (0..vm::harness::count(12, 24)).map(|number| format!("v{number}")).chain(["missing".to_owned()]);
    run_per_image(cluster.node(0), &images, &tags.collect::<Vec<_>>());
    assert!((1..=3).contains(&images.base_downloads()));
}

#[test]
fn real_private_addresses_and_named_builds_need_their_rights() {
    if !is_root() {
        return println!("SKIPPED: builds over HTTPS, which take a namespace");
    }
    let (images, mut cluster) = cluster(1, &["--https", "127.0.0.1:7443"]);
    let (name, work) = (images.push("1", "one", json!({})), images.work.path());
    let image = format!("docker://{name}");
    let as_user = |cluster: &Cluster, user: &str, arguments: &[&str]| {
        let mut command = cluster.program(0, PROGRAM);
        command.args(arguments).current_dir(work).env("FARFORK_CONFIG", work.join(format!("{user}.toml")));
        CliOutput::of(command.env_remove("FARFORK_SOCKET").output().unwrap())
    };
    for level in ["submit", "admin"] {
        let added = cluster.node(0).json(&["user", "add", level, "--level", level, "--tenant", "team"]);
        fs::write(work.join("token"), added["token"].as_str().unwrap()).unwrap();
        let (url, authority) = ("https://127.0.0.1:7443", added["authority"].as_str().unwrap());
        let flags = ["context", "add", "team", "--url", url, "--authority", authority, "--token-file", "token"];
        assert_eq!(as_user(&cluster, level, &flags).code, Some(0));
    }
    fs::write(work.join("Dockerfile"), format!("FROM scratch\nADD http://{}/v2/ /file", images.registry.address())).unwrap();
    let fork = ["fork", &image, "--ram", "128MiB"];
    let named = ["template", "build", "app", "--rootfs", &image, "--ram", "128MiB"];
    for (user, arguments, why) in [
        ("submit", &fork[..], "private or loopback address"),
        ("submit", &named, "only admins"),
        ("submit", &["template", "build", "app", "."], "only admins"),
        ("admin", &["template", "build", "app", "."], "private or loopback address"),
        ("admin", &["template", "build", "other/app", "."], "no template"),
    ] {
        let said = as_user(&cluster, user, arguments);
        assert!(said.code == Some(4) && said.err.contains(why), "{arguments:?}: {said:?}");
    }
    assert_eq!(images.registry.take_requests().len(), 0);

    cluster.crash(0);
    cluster.start_with(0, &["--build-private-addresses"]);
    cluster.wait_for_nodes(1, 1);
    for (user, arguments) in [("submit", &fork[..]), ("admin", &named)] {
        let said = as_user(&cluster, user, arguments);
        assert_eq!(said.code, Some(0), "{said:?}");
    }
    assert_eq!(in_fork(cluster.node(0), &["team/app"], "cat /version"), "one");
}

#[test]
fn real_build_continues_on_another_node_when_its_node_dies() {
    let (images, mut cluster) = cluster(3, &[]);
    let context = tempfile::tempdir().unwrap();
    let text = format!("FROM {}\nRUN echo started; sleep 10; echo done >/result", images.push("1", "one", json!({})));
    let start = |cluster: &Cluster, host: usize| {
        let mut command = build_command(cluster.node(host), "app", context.path(), &text, &[]);
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut log = BufReader::new(child.stderr.take().unwrap());
        assert!((&mut log).lines().any(|line| line.unwrap() == "started"));
        (child, log)
    };
    // A first attempt shows which node builds on this base.
    let (mut probe, _log) = start(&cluster, 0);
    let node = cluster.node(0).json(&["ls"])["machines"][0]["node"].clone();
    let builder = (0..3).find(|host| cluster.row(0, *host)["id"] == node).unwrap();
    probe.kill().unwrap();
    probe.wait().unwrap();

    let asked = (builder + 1) % 3;
    let ((mut child, mut log), mut rest) = (start(&cluster, asked), String::new());
    cluster.crash(builder);
    log.read_to_string(&mut rest).unwrap();
    assert!(child.wait().unwrap().success() && rest.contains("retrying"), "{rest}");
    assert_eq!(in_fork(cluster.node(asked), &["app"], "cat /result"), "done");
}

#[test]
fn real_build_continues_on_another_node_when_its_node_is_drained() {
    let ((images, cluster), context) = (cluster(2, &[]), tempfile::tempdir().unwrap());
    let (node, base) = (cluster.node(0), images.push("1", "one", json!({})));
    let text = format!("FROM {base}\nRUN echo started; until test -e /go; do sleep 0.1; done\nRUN echo done >/result");
    let mut child = build_command(node, "app", context.path(), &text, &[]).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(log.any(|line| line == "started"));
    let step = node.json(&["ls"])["machines"][0].take();
    let [machine, builder] = ["id", "node"].map(|field| step[field].as_str().unwrap());
    node.json(&["node", "drain", builder]);
    // The upgrade playbook tries to pause whatever is left.
    assert!(node.cli(&["pause", machine]).err.contains("belongs to a build"));
    node.cli(&["exec", machine, "--", "touch", "/go"]);
    let rest: Vec<String> = log.inspect(|line| assert_ne!(line, "started")).collect();
    assert!(child.wait().unwrap().success() && rest.iter().any(|line| line.contains("retrying")), "{rest:?}");
    assert_eq!(in_fork(node, &["app"], "cat /result"), "done");
}

#[test]
fn real_template_from_before_the_cluster_can_be_resized_and_rebuilt() {
    let (node, context) = (linux::node(&[]), tempfile::tempdir().unwrap());
    let built = |node: &Node| super::build(node, "app", context.path(), "FROM scratch\nCOPY app.Dockerfile /", &[]);
    super::steps_run(&built(&node));
    let mut cluster = Cluster::unstarted("builds", 1);
    cluster.node_args = vec![linux::cpu()];
    cluster.adopt(0, node.crash());
    let cluster = cluster.joined(1);
    assert_eq!(cluster.node(0).json(&["fork", "app", "--ram", "160MiB"])["image"]["memory_bytes"], 160 << 20);
    super::steps_run(&built(cluster.node(0)));
}
