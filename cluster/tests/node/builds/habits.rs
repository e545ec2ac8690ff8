//! The command lines that users of Docker write.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::Images;
use crate::linux;
use crate::support::{CliOutput, Node};

#[track_caller]
fn output(said: CliOutput) -> String {
    assert_eq!(said.code, Some(0), "{said:?}");
    said.out
}

fn with_input(mut command: Command, input: &str) -> CliOutput {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    CliOutput::of(child.wait_with_output().unwrap())
}

fn completions(node: &Node, words: &[&str]) -> String {
    let mut command = Command::new(crate::support::PROGRAM);
    command.env("FARFORK_COMPLETE", "fish").args(["--", "farfork", "--socket"]).arg(&node.socket).args(words);
    output(CliOutput::of(command.output().unwrap()))
}

#[test]
fn real_container_image_is_run_built_on_and_named_as_in_docker() {
    let (images, node, work) = (Images::start(false), linux::node(&[]), tempfile::tempdir().unwrap());
    let config = json!({"User": "nobody", "WorkingDir": "/tmp", "Cmd": ["sh", "-c", "echo $A >/tmp/started; exec sleep 999"]});
    let image = images.push("app", "one", config);
    let run = |line: &[&str]| output(CliOutput::of(node.command(line).current_dir(work.path()).output().unwrap()));

    let shell = node.command(&["run", "-it", "--rm", "--ram", "128MiB", "-e", "A=b", &image]);
    let said = with_input(shell, "echo $A-$(id -un)-$PWD-$(ls /tmp); exit 7\n");
    assert!(said.code == Some(7) && said.out.contains("b-nobody-/tmp-\r"), "{said:?}");
    assert!(node.machines().is_empty());
    let mixed = node.cli(&["run", "--rm", "-n", "2", &image, "true"]);
    assert!(mixed.code == Some(125) && mixed.err.contains("is for a job"), "{mixed:?}");
    let missing = node.cli(&["run", "--rm", "team-7/grader", "true"]);
    assert!(missing.code == Some(125) && missing.err.contains("write docker://team-7/grader"), "{missing:?}");

    // An image whose command cannot start can be built, but not started. Later commands find the cache entries of earlier ones.
    let broken = images.push("broken", "one", json!({"Cmd": ["/no/such/server"]}));
    fs::write(work.path().join("Dockerfile"), format!("FROM {broken}\n")).unwrap();
    run(&["build", "-t", "broken", "--ram", "128MiB", "."]);
    let url = format!("docker://{broken}");
    let starts: [(&[&str], i32); 3] = [
        (&["run", "-d", "--ram", "128MiB", &broken], 127),
        (&["fork", "--ram", "128MiB", &url], 4),
        (&["run", "-d", "broken"], 127),
    ];
    for (line, code) in starts {
        let said = node.cli(line);
        assert!(said.code == Some(code) && said.out.is_empty() && said.err.contains("/no/such/server"), "{line:?}: {said:?}");
    }
    assert!(node.machines().is_empty());

    // The image's command is restarted with the variables of a fork, but not with those of a branch.
    run(&["run", "--name", "own", "--ram", "128MiB", "-e", "A=given", "-d", &image]);
    linux::in_time("the command has its variable", || node.cli(&["exec", "own", "cat", "/tmp/started"]).out == "given\n");
    run(&["branch", "own", "-q", "--name", "copy", "-e", "A=other"]);
    assert_eq!(run(&["exec", "copy", "sh", "-c", "sleep 0.5; cat /tmp/started"]), "given\n");
    run(&["rm", "copy", "own"]);

    run(&["run", "--name", "a", "--ram", "128MiB", "-e", "A=b", "-d", &image, "sleep", "999"]);
    let id = run(&["branch", "a", "-q", "--name", "b", "-e", "C=d"]);
    assert_eq!(run(&["exec", "b", "sh", "-c", "echo $A $C"]), "b d\n");
    let listed = run(&["ps"]);
    assert_eq!(listed.matches(&format!("  docker://{image}  running")).count(), 2, "{listed}");
    assert!(![run(&["tree"]), run(&["log", "b"]), run(&["show", "b"])].concat().contains("cache."));
    assert_eq!(serde_json::from_str::<Value>(&run(&["inspect", "b"])).unwrap()["machine"]["id"], id.trim());

    fs::write(work.path().join("note"), "text").unwrap();
    run(&["cp", "note", "b:renamed"]);
    run(&["merge", "b", "--into", "a"]);
    std::os::unix::fs::symlink("back", work.path().join("link")).unwrap();
    run(&["cp", "a:/renamed", "link"]);
    assert_eq!(fs::read_to_string(work.path().join("back")).unwrap(), "text");
    run(&["exec", "-d", "--name", "server", "a", "sleep", "999"]);
    assert!(run(&["ps", "a"]).contains("server"));

    let follower = node.command(&["logs", "-f", "b"]).stdout(Stdio::piped()).spawn().unwrap();
    run(&["exec", "b", "sh", "-c", "for n in 1 2 3; do echo line $n >/dev/console; sleep 0.3; done"]);
    run(&["rm", "b"]);
    assert!(output(CliOutput::of(follower.wait_with_output().unwrap())).ends_with("line 1\nline 2\nline 3\n"));

    fs::write(work.path().join("Dockerfile"), format!("FROM {image}\nCOPY note /\n")).unwrap();
    run(&["build", "-t", "app:latest", "--ram", "128MiB", "."]);
    fs::create_dir(work.path().join("app")).unwrap();
    fs::write(work.path().join("app/Dockerfile"), format!("FROM {image}\n")).unwrap();
    let namesake = node.cli(&["build", "--ram", "128MiB", work.path().join("app").to_str().unwrap()]);
    assert!(namesake.code == Some(2) && namesake.err.contains("-t app"), "{namesake:?}");
    assert_eq!(run(&["run", "--rm", "app", "cat", "/note"]), "text");
    assert_eq!([completions(&node, &["exec", "a"]), completions(&node, &["fork", "a"])], ["a\n", "a\napp\n"]);
}

#[test]
fn real_agent_builds_a_template_from_a_built_in_one_and_names_its_machine() {
    let node = linux::node(&[]);
    let call = |tool: &str, arguments: Value| {
        let request =
            json!({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": tool, "arguments": arguments}});
        let response = output(with_input(node.command(&["mcp"]), &format!("{request}\n")));
        serde_json::from_str::<Value>(&response).unwrap()["result"].to_string()
    };
    let built = call("build_template", json!({"name": "warm", "from": "base", "warm": "echo warm >/file"}));
    let forked = call("fork", json!({"template": "warm", "name": "a", "env": {"A": "b"}, "memory_limit": "64MiB"}));
    let ran = call("run", json!({"machines": ["a"], "command": "echo $A-$(cat /file)"}));
    assert!(ran.contains("b-warm"), "{built}\n{forked}\n{ran}");
    assert_eq!(node.json(&["show", "a"])["machine"]["limit_bytes"], 64 << 20);
    output(node.cli(&["exec", "a", "rm", "-rf", "/root"]));
    assert_eq!(output(node.cli(&["branch", "a", "--", "pwd"])), "/\n");
    assert_eq!(output(node.cli(&["run", "--rm", "warm", "cat", "/file"])), "warm\n");
    // The server's user has given the agent no network.
    assert!(call("build_template", json!({"name": "other", "dockerfile": "FROM scratch"})).contains("needs a network"));
    assert!(call("fork", json!({"template": "warm", "allow": ["example.com"]})).contains("need a network"));
}
