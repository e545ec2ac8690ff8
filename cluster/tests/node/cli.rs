//! Output and exit codes of the command line.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chaos::registry::{Registry, Reply};
use rustix::process::{Pid, Signal};
use serde_json::json;

use crate::support::{CliOutput, Node, PROGRAM, eventually, ids, wait};

fn without_node(arguments: &[&str]) -> CliOutput {
    let mut command = Command::new(PROGRAM);
    command.args(arguments).env("FARFORK_SOCKET", "/nonexistent/farfork.sock");
    CliOutput::of(command.output().unwrap())
}

#[test]
fn interrupted_pull_cleans_up_and_local_path_takes_precedence() {
    let work = tempfile::tempdir().unwrap();
    let registry = Registry::start(work.path(), |_| Reply::Silent);
    let temporary = work.path().join("tmp");
    std::fs::create_dir(&temporary).unwrap();
    for file in ["vmlinux", "initrd"] {
        std::fs::write(work.path().join(file), "").unwrap();
    }
    let build = || {
        let mut command = Command::new(PROGRAM);
        command.args(["template", "build", "x", "--rootfs", &format!("docker://{}/x", registry.address())]);
        command.current_dir(work.path()).env("TMPDIR", &temporary).env("FARFORK_GUESTS", work.path());
        command.env("FARFORK_SOCKET", "/nonexistent/farfork.sock").stdout(Stdio::null()).stderr(Stdio::piped());
        command
    };
    let mut child = build().spawn().unwrap();
    eventually("the registry receives a request", || !registry.asked().is_empty());
    let interrupted = Instant::now();
    rustix::process::kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_eq!(wait(&mut child).code(), Some(130));
    // The command must exit because of the interrupt, well before its 30 s timeout for an unresponsive registry.
    assert!(interrupted.elapsed() < Duration::from_secs(15), "{:?}", interrupted.elapsed());
    assert_eq!(std::fs::read_dir(&temporary).unwrap().count(), 0);
    std::fs::create_dir_all(work.path().join(format!("docker:/{}/x", registry.address()))).unwrap();
    let said = CliOutput::of(build().output().unwrap());
    assert!(said.err.contains("/nonexistent/farfork.sock"), "the local path is used, and then the node is contacted: {said:?}");
    assert_eq!((registry.asked().len(), std::fs::read_dir(&temporary).unwrap().count()), (1, 0));
}

#[test]
fn fork_branch_save_and_kill() {
    let node = Node::start("");
    let fork = node.cli(&["fork", "--guest", "probe", "-n", "3", "--ram", "64MiB", "--vcpus", "1", "--verify"]);
    assert_eq!(fork.code, Some(0), "{fork:?}");
    assert!(fork.out.contains("16128 pages") && fork.out.contains("3 of image"), "{fork:?}");
    assert_eq!(fork.err, "", "stderr is empty if it is not a terminal");
    let machines = node.machines();
    let (machine, end) = (&machines[0], &machines[0][28..]);
    assert!(node.cli(&["ls"]).out.contains(end));
    assert!(node.cli(&["show", end]).out.contains("hello from a fake"));
    let branch = node.cli(&["branch", "-n", "2", "--memory-limit", "16MiB", "--", end]);
    assert!(branch.out.contains("froze the machine: stalled 900 us"), "{branch:?}");
    let images = ids(&node.json(&["image", "ls"])["images"]);
    assert_eq!(node.json(&["show", &images[0]])["origin"], "guest");
    assert_eq!(node.cli(&["image", "save", &images[0], "warm"]).code, Some(0));
    let taken = node.cli(&["image", "save", &images[0], "warm", "--output", "json"]);
    assert_eq!((taken.code, taken.error_code().as_str()), (Some(4), "NAME_TAKEN"));
    let loaded = node.json(&["image", "load", "warm"]);
    let from_image = node.json(&["fork", "--from", loaded["id"].as_str().unwrap(), "-n", "2"]);
    assert_eq!(from_image["freeze"], json!(null));
    let from_machine = node.json(&["fork", "--from", machine]);
    assert_eq!(from_machine["freeze"]["dirty_pages"], 100);
    assert_eq!(node.json(&["image", "rm", "warm"]), json!({"removed": "name:warm"}));
    assert_eq!(node.json(&["image", "rm", &images[0]]), json!({"removed": images[0]}));
    assert_eq!(node.json(&["kill", end])["killed"], json!([machine]));
    assert!(node.cli(&["ls", "--all"]).out.contains("KILLED"));
    assert_eq!(node.cli(&["kill", "--all"]).code, Some(0));
    assert_eq!(node.cli(&["ls"]).out.lines().count(), 1, "only the header");
}

#[test]
fn tables_show_the_node_and_stages_only_with_timings() {
    let node = Node::start("");
    let cells = |said: &CliOutput, line: usize| -> Vec<String> {
        said.out.lines().nth(line).unwrap().split_whitespace().map(str::to_owned).collect()
    };
    let fork = node.cli(&["fork", "--guest", "probe"]);
    assert_eq!(cells(&fork, 0), ["MACHINE", "NODE", "READY", "ADDRESS"], "{fork:?}");
    let machine = node.machines().remove(0);
    let ls = node.cli(&["ls"]);
    assert_eq!(cells(&fork, 1)[..2], [&machine[28..], "local"], "{fork:?}");
    assert_eq!(cells(&ls, 0), ["MACHINE", "NAME", "TEMPLATE", "STATE", "NODE", "AGE", "PORTS"], "{ls:?}");
    assert_eq!(cells(&ls, 1)[..5], [&machine[28..], "-", "-", "running", "local"], "{ls:?}");
    assert!(!node.cli(&["branch", &machine]).out.contains("FIRST"));
    for arguments in [&["fork", "--guest", "probe", "--timings"][..], &["branch", machine.as_str(), "--timings"]] {
        let said = node.cli(arguments);
        assert!(said.out.contains("FIRST us") && said.out.contains("SHELL+SEND+MAP+RESTORE+RUN"), "{said:?}");
    }
}

#[test]
fn usage_errors_exit_with_2() {
    let long = "x".repeat(300);
    let digest = "a".repeat(64);
    let wrong: &[&[&str]] = &[
        &[],
        &["fly"],
        &["fork"],
        &["fork", "--guest", "probe", "-n", "0"],
        &["fork", "--guest", "probe", "-n", "10001"],
        &["fork", "--guest", "probe", "-n", "-1"],
        &["fork", "--guest", "probe", "-n", "99999999999999999999999"],
        &["fork", "--guest", "linux"],
        &["fork", "--guest", "probe", "--from", "abcd"],
        &["fork", "--from", "Abc"],
        &["fork", "--from", "../x"],
        &["fork", "--from", "abcd", "--ram", "64MiB"],
        &["fork", "--guest", "probe", "--ram", "64M"],
        &["fork", "--guest", "probe", "--ram", "64"],
        &["fork", "--guest", "probe", "--ram", "-64MiB"],
        &["fork", "--guest", "probe", "--vcpus", "0"],
        &["fork", "--guest", "probe", "--vcpus", "33"],
        &["fork", "--guest", "probe", "--memory-limit", "1GB"],
        &["branch"],
        &["branch", "abcd", "-n", "0"],
        &["show"],
        &["show", "xyz!"],
        &["kill"],
        &["kill", "--all", "abcd"],
        &["image"],
        &["image", "save", "abcd", "a/b"],
        &["image", "save", "abcd", ""],
        &["image", "save", "abcd", &long],
        &["image", "save", "abcd", ".."],
        &["image", "load", "../../etc/passwd"],
        &["image", "rm", &long],
        &["ls", "--output", "xml"],
        &["completions", "tcsh"],
        &["node", "--allow-uid", "root"],
        &["node", "--listen", "7117"],
        &["node", "--listen", "node-b:7117"],
        &["node", "--advertise", "node-b:7117"],
        &["node", "--listen", "0.0.0.0:7117", "--advertise", "node-b"],
        &["node", "--page-deadline", "0s"],
        &["node", "--page-deadline", "30"],
        &["node", "--host-image-memory", "1GB"],
        &["fork", "abcd", "--guest", "probe"],
        &["fork", "abcd", "--from", "abcd"],
        &["fork", "abcd", "--from", "192.0.2.7:7117"],
        &["fork", "--from", "192.0.2.7:7117"],
        &["fork", &digest, "--from", "192.0.2.7"],
        &["fork", &digest, "--from", "192.0.2.7:0"],
        &["fork", &digest, "--from", "192.0.2.7:1", "--on", "192.0.2.8:1"],
        &["fork", &digest.replace('a', "g"), "--from", "192.0.2.7:1"],
        &["fork", "abcd", "--on", "2001:db8::7:7117"],
        &["fork", "abcd", "--on", "192.0.2.7:7117", "--tenant", "A"],
        &["watch"],
        &["watch", "abcd", "--timeout", "60"],
        &["image", "digest", "xyz"],
        &["trust"],
        &["trust", "add"],
        &["trust", "add", "/nonexistent.pem"],
        &["trust", "add", "/nonexistent.pem", "--tenant", "-a"],
        &["trust", "rm", "abc"],
        &["ls", "--socket", ""],
        &["node", "--suspect-after", "0s"],
        &["node", "--suspect-after", "31s"],
    ];
    for arguments in wrong {
        let said = without_node(arguments);
        assert_eq!(said.code, Some(2), "{arguments:?}: {said:?}");
        assert!(!said.err.is_empty() && said.out.is_empty(), "{arguments:?}: {said:?}");
    }
    assert!(without_node(&["fork", "--guest", "probe", "--ram", "64M"]).err.contains("did you mean 64MiB?"));
}

#[test]
fn missing_node_exits_with_3_and_a_remedy() {
    let commands: &[&[&str]] = &[
        &["fork", "--guest", "probe"],
        &["fork", "--from", "abcd"],
        &["branch", "abcd"],
        &["ls"],
        &["show", "abcd"],
        &["kill", "--all"],
        &["image", "ls"],
        &["image", "save", "abcd", "a"],
        &["image", "load", "a"],
        &["image", "rm", "abcd"],
        &["image", "rm", "warm"],
        &["image", "digest", "abcd"],
        &["fork", "abcd", "--on", "192.0.2.7:7117"],
        &["watch", "abcd"],
        &["trust", "show"],
        &["trust", "ls"],
        &["trust", "rm", "abcd"],
    ];
    for arguments in commands {
        let said = without_node(arguments);
        assert_eq!(said.code, Some(3), "{arguments:?}: {said:?}");
        assert!(said.err.contains("farfork node"), "{said:?}");
    }
    assert_eq!(without_node(&["ls", "--output", "json"]).error_code(), "NO_NODE");
}

#[test]
fn refusals_exit_with_4_and_partial_success_with_5() {
    let node = Node::start("fail_every=3");
    let partial = node.cli(&["fork", "--guest", "probe", "-n", "5"]);
    assert_eq!(partial.code, Some(5), "{partial:?}");
    assert!(partial.err.contains("no memory for another machine"), "{partial:?}");
    let unknown = node.cli(&["show", "00000000", "--output", "json"]);
    assert_eq!((unknown.code, unknown.error_code().as_str()), (Some(4), "UNKNOWN_ID"));
    for subcommand in ["branch", "kill"] {
        let unknown = node.cli(&[subcommand, "00000000", "--output", "json"]);
        assert_eq!((unknown.code, unknown.error_code().as_str()), (Some(4), "UNKNOWN_MACHINE"));
    }
    let machine = &node.machines()[0];
    assert_eq!(node.cli(&["kill", machine, "00000000"]).code, Some(5));
    assert_eq!(node.cli(&["kill", machine]).code, Some(4));
    let odd = node.cli(&["fork", "--guest", "probe", "--ram", "3MiB", "--output", "json"]);
    assert_eq!(
        (odd.code, odd.error_code().as_str()),
        (Some(2), "BAD_MEMORY"),
        "invalid input exits with 2 even if the node detects it"
    );
    drop(node);
    let node = Node::start("fail_every=1");
    let none = node.cli(&["fork", "--guest", "probe", "-n", "5", "--output", "json"]);
    assert_eq!((none.code, none.error_code().as_str()), (Some(4), "EXHAUSTED"));
}

#[test]
fn a_name_that_reads_like_an_id_can_be_told_apart() {
    let node = Node::start("");
    node.json(&["fork", "--guest", "probe"]);
    let image = ids(&node.json(&["image", "ls"])["images"])[0].clone();
    let end = &image[28..];
    node.json(&["image", "save", &image, end]);
    let said = node.cli(&["image", "rm", end, "--output", "json"]);
    assert_eq!((said.code, said.error_code().as_str()), (Some(4), "AMBIGUOUS_ID"));
    assert_eq!(node.json(&["image", "rm", &format!("name:{end}")]), json!({"removed": format!("name:{end}")}));
    assert_eq!(node.json(&["image", "rm", end]), json!({"removed": image}));
}

#[test]
fn closed_stdout_is_not_a_failure() {
    let node = Node::start("");
    node.json(&["fork", "--guest", "probe", "-n", "100"]);
    let commands: &[&[&str]] =
        &[&["ls"], &["ls", "--output", "json"], &["completions", "bash"], &["fork", "--guest", "probe"], &["--help"]];
    for arguments in commands {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let child = node.command(arguments).stdout(writer).stderr(Stdio::piped()).spawn().unwrap();
        let said = CliOutput::of(child.wait_with_output().unwrap());
        assert_eq!((said.code, said.err.as_str()), (Some(0), ""), "{arguments:?}");
    }
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let child = node.command(&["doctor"]).stdout(writer).stderr(Stdio::piped()).spawn().unwrap();
    assert_eq!(CliOutput::of(child.wait_with_output().unwrap()).err, "");
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let child = node.command(&["ls"]).stdout(full).stderr(Stdio::piped()).spawn().unwrap();
    let said = CliOutput::of(child.wait_with_output().unwrap());
    assert_eq!(said.code, Some(4), "a failed write is an error: {said:?}");
}

#[test]
fn closed_stdout_does_not_hide_a_partial_result() {
    let node = Node::start("fail_every=2");
    let (_, writer) = std::io::pipe().unwrap();
    let status = node.command(&["fork", "--guest", "probe", "-n", "2"]).stdout(writer).status().unwrap();
    assert_eq!(status.code(), Some(5));
}

#[test]
fn advice_for_a_dead_socket_does_not_start_another_node() {
    let directory = Node::start("").crash();
    let socket = directory.path().join("run/farfork.sock");
    let said = without_node(&["ls", "--socket", socket.to_str().unwrap()]);
    assert!(said.code == Some(3) && said.err.contains("farfork up") && !said.err.contains("farfork node"), "{said:?}");
}

#[test]
fn refused_upload_does_not_wait_for_the_end_of_stdin() {
    let mut import = Command::new(PROGRAM);
    import.args(["template", "import", "x", "-"]).env("FARFORK_SOCKET", "/nonexistent/farfork.sock");
    assert_eq!(wait(&mut import.stdin(Stdio::piped()).spawn().unwrap()).code(), Some(3));
}

#[test]
fn suffix_of_two_images_is_ambiguous() {
    let node = Node::start("");
    let image = node.json(&["fork", "--guest", "probe"])["image"]["id"].take();
    node.json(&["image", "save", image.as_str().unwrap(), "warm"]);
    let load = || node.http("POST", "/v1/images/load", br#"{"name":"warm"}"#).json()["id"].as_str().unwrap()[32..].to_owned();
    let mut seen = std::collections::HashSet::new();
    // About 300 IDs give two with the same four digits.
    let suffix = std::iter::repeat_with(load).take(3000).find(|suffix| !seen.insert(suffix.clone())).unwrap();
    assert_eq!(node.cli(&["show", &suffix, "--output", "json"]).error_code(), "AMBIGUOUS_ID");
}

#[test]
fn job_is_not_submitted_if_its_results_cannot_be_written() {
    let node = Node::start("");
    let is_refused = |flags: &str| {
        let line = format!("run warm -n 1 {flags} -- true");
        let output = node.command(&line.split(' ').collect::<Vec<_>>()).current_dir(node.path()).output().unwrap();
        CliOutput::of(output).err.contains("cannot write")
    };
    for flags in ["--results missing/results", "--results data", "--files log/files"] {
        assert!(is_refused(flags), "{flags}");
    }
    for flags in ["--files out --results out/results", "--results results", "--results /dev/stdout", "--results -"] {
        assert!(!is_refused(flags), "{flags}");
    }
}

#[test]
fn interrupted_fork_exits_and_its_machines_are_listed() {
    let node = Node::start("fork_ms=2000");
    let mut fork = node.command(&["fork", "--guest", "probe", "-n", "3"]).stdout(Stdio::piped()).spawn().unwrap();
    eventually("the fork is on its way", || node.log().contains("origin=Guest"));
    rustix::process::kill_process(Pid::from_child(&fork), Signal::INT).unwrap();
    assert_eq!(wait(&mut fork).code(), Some(130));
    eventually("the started machines are listed", || node.machines().len() == 3);
    assert_eq!(node.cli(&["kill", "--all"]).code, Some(0));
}

#[test]
fn json_output_equals_the_api_response() {
    let node = Node::start("");
    node.json(&["fork", "--guest", "probe", "-n", "2"]);
    for (arguments, path) in
        [(&["ls"][..], "/v1/machines"), (&["ls", "--all"], "/v1/machines?state=all"), (&["image", "ls"], "/v1/images")]
    {
        assert_eq!(node.json(arguments), node.http("GET", path, b"").json());
    }
}

#[test]
fn every_help_has_an_example() {
    let commands = ["node", "fork", "branch", "ls", "show", "watch", "kill", "image", "trust", "doctor", "completions"];
    for subcommand in commands {
        let said = without_node(&[subcommand, "--help"]);
        assert_eq!(said.code, Some(0));
        assert!(said.out.contains("Example") && said.out.contains(&format!("farfork {subcommand}")), "{said:?}");
    }
    for subcommand in ["ls", "digest", "save", "load", "rm"] {
        assert!(without_node(&["image", subcommand, "--help"]).out.contains(&format!("farfork image {subcommand}")));
    }
    for subcommand in ["show", "add", "ls", "rm"] {
        assert!(without_node(&["trust", subcommand, "--help"]).out.contains(&format!("farfork trust {subcommand}")));
    }
}

#[test]
fn completions_are_scripts() {
    for (shell, mark) in [("bash", "complete -o"), ("zsh", "#compdef farfork"), ("fish", "--command farfork")] {
        let said = without_node(&["completions", shell]);
        assert_eq!(said.code, Some(0));
        assert!(said.out.contains(mark), "{shell}");
    }
}

#[test]
fn doctor_needs_no_node_and_says_what_it_found() {
    let said = without_node(&["doctor", "--output", "json"]);
    let report: serde_json::Value = serde_json::from_str(&said.out).unwrap();
    let items = report["items"].as_array().unwrap();
    assert!(items.len() >= 13);
    let fails = items.iter().any(|item| item["status"] == "fail");
    assert_eq!(said.code, Some(if fails { 4 } else { 0 }), "{said:?}");
    for item in items.iter().filter(|item| item["status"] != "ok") {
        assert!(item["remedy"].is_string(), "{item}");
    }
    let table = without_node(&["doctor"]);
    assert!(items.iter().all(|item| table.out.contains(item["id"].as_str().unwrap())), "{table:?}");
}

#[test]
fn top_shows_a_lone_node_and_needs_a_terminal() {
    let node = Node::start("");
    node.json(&["fork", "--guest", "probe", "-n", "3"]);
    let image = ids(&node.json(&["image", "ls"])["images"])[0].clone();
    node.json(&["image", "save", &image, "warm"]);
    let seen = node.json(&["top", "--once"]);
    assert_eq!((&seen["hosts"][0]["machines"], &seen["hosts"][0]["forks_per_s"]), (&json!(3), &json!(0.0)), "{seen}");
    assert_eq!((&seen["templates"][0]["name"], &seen["templates"][0]["children"]), (&json!("warm"), &json!(3)), "{seen}");
    assert_eq!((&seen["jobs"], &seen["troubles"]), (&json!([]), &json!([])));
    let text = node.cli(&["top", "--once"]);
    assert!(
        text.code == Some(0) && text.err.is_empty() && text.out.contains("this node") && text.out.contains("warm"),
        "{text:?}"
    );
    let own = node.http("GET", "/v1/node", b"").json()["node"].as_str().unwrap().to_owned();
    assert_eq!(node.http("GET", &format!("/v1/nodes/{own}"), b"").json()["running"], 3);
    node.http("GET", "/v1/nodes/node-1", b"").refused(409, "NO_CLUSTER");
    // The full-screen mode of `top` is refused when there is no terminal.
    for arguments in [&["top"][..], &["top", "--output", "json"]] {
        let said = node.cli(arguments);
        assert!(said.code == Some(2) && said.err.contains("--once"), "{said:?}");
    }
    assert_eq!(without_node(&["top", "--once"]).code, Some(3));
}

/// A template keeps the guest agent that it was built with. The fake engine's agent stands in for an early version.
#[test]
fn older_agent_supports_its_original_features() {
    let node = Node::start("");
    node.cli(&["fork", "--guest", "probe"]);
    let machine = &node.machines()[0];
    let said = node.cli(&["exec", machine, "--", "echo", "hello"]);
    assert_eq!((said.code, said.out.as_str()), (Some(0), "hello\n"), "{said:?}");
    let here = tempfile::tempdir().unwrap();
    assert_eq!(node.cli(&["cp", &format!("{machine}:/file"), here.path().to_str().unwrap()]).code, Some(0));
    assert_eq!(std::fs::read_to_string(here.path().join("file")).unwrap(), "/file");
    let piped = node.cli(&["cp", &format!("{machine}:/file"), "/dev/stdout"]);
    assert_eq!((piped.code, piped.out.as_str()), (Some(0), "/file"), "{piped:?}");
    assert_eq!(node.cli(&["cp", "/dev/null", &format!("{machine}:/root")]).code, Some(2));
    // Commands that need a newer agent fail, and the error says why.
    for (arguments, why) in [
        (vec!["exec", machine, "--", "echo", &"x".repeat(100_000)], "at most 64 KiB of arguments"),
        (vec!["exec", machine, "--as-image", "--", "true"], "an image's user and working directory"),
    ] {
        let said = node.cli(&arguments);
        assert!(said.code == Some(125) && said.err.contains(why) && said.err.contains("rebuild the template"), "{said:?}");
    }
    // Close stdout early. The command must exit quietly, although it cannot tell the old agent to stop sending.
    let mut command = node.command(&["exec", machine, "--", "flood", "100000000"]);
    let mut flooded = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(flooded.stdout.take());
    let said = CliOutput::of(flooded.wait_with_output().unwrap());
    assert!(said.code == Some(141) && said.err.is_empty(), "{said:?}");
}
