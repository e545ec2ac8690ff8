//! The recipes in `recipes/`, each built with the command in its header, on a base that has their packages.

use std::process::Command;

use serde_json::json;

use super::{Images, steps_run};
use crate::cluster::stage::Cluster;
use crate::linux;
use crate::support::{CliOutput, Node, ids, is_root};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Builds a recipe, and calls `check` with two forks of it.
fn with_forks(name: &str, check: impl FnOnce(&Node, &str, &str)) {
    if !is_root() {
        return println!("SKIPPED: the recipes, whose base needs root");
    }
    let directory = format!("{ROOT}/recipes/{name}");
    let text = std::fs::read_to_string(format!("{directory}/Dockerfile")).unwrap();
    let script = format!("{ROOT}/cluster/tests/recipes-base.sh");
    let made = Command::new("flock").args([ROOT, &script, &directory]).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let (images, node) = (Images::start(false), linux::node(&[]));
    let debian = std::fs::read(String::from_utf8(made.stdout).unwrap().trim()).unwrap();
    let base = images.registry.push_image("debian", &[(&debian, &debian)], &json!({ "Cmd": ["bash"] }));
    drop(debian);
    let words = shlex::split(text.lines().find_map(|line| line.strip_prefix("#   farfork ")).unwrap()).unwrap();
    let mut command = node.command(&words.iter().map(String::as_str).collect::<Vec<_>>());
    steps_run(&CliOutput::of(command.args(["--build-arg", &format!("BASE={base}")]).current_dir(ROOT).output().unwrap()));
    let forks = ids(&node.json(&["fork", name, "-n", "2"])["children"]);
    check(&node, &forks[0], &forks[1]);
}

#[test]
fn real_python_has_numpy_imported() {
    with_forks("python", |node, one, other| {
        assert_eq!(linux::eval(node, one, "int(numpy.arange(4).sum())"), "6");
        assert_ne!(linux::eval(node, one, "numpy.random.rand()"), linux::eval(node, other, "numpy.random.rand()"));
    });
}

#[test]
fn real_node_is_running() {
    with_forks("node", |node, one, _| assert_eq!(linux::eval(node, one, "[1, 2, 3].length * 14"), "42"));
}

#[test]
fn real_postgres_gives_each_fork_its_own_database() {
    with_forks("postgres", |node, one, other| {
        linux::sh(node, one, "psql -c \"INSERT INTO notes (body) VALUES ('new')\"");
        assert_eq!([one, other].map(|machine| linux::sh(node, machine, "psql -Atc 'SELECT count(*) FROM notes'")), ["2", "1"]);
    });
}

#[test]
fn real_postgres_and_its_client_commit_an_open_transaction_in_each_copy() {
    with_forks("postgres", |node, _, _| {
        let file = node.path().join("postgres.img");
        node.json(&["kill", "--all"]);
        node.export("postgres", &file);
        let mut cluster = Cluster::unstarted("transaction", 2);
        cluster.node_args = vec![linux::cpu(), "--guest-router".to_owned()];
        let cluster = cluster.joined(1);
        let node = cluster.node(0);
        node.json(&["template", "import", "postgres", file.to_str().unwrap()]);

        node.json(&["network", "create", "shop", "--internal"]);
        let [db, app] = ["db", "app"].map(|name| {
            ids(&node.json(&["fork", "postgres", "--name", name, "--join", "shop", "--on", "node-0"])["children"]).remove(0)
        });
        let listen = "echo 'host all all 10.240.0.0/16 trust' >>/etc/postgresql/15/main/pg_hba.conf \
                      && pg_conftool 15 main set listen_addresses '*' \
                      && setsid pg_ctlcluster 15 main restart </dev/null >/dev/null 2>&1";
        linux::sh(node, &db, listen);

        // The client opens the pipe for writing too, so that it never reads an end.
        linux::sh(node, &app, "mkfifo /in && touch /out; setsid psql -h db -Atq -v ON_ERROR_STOP=1 <>/in >/out 2>&1 &");
        let ask = |client: &str, statements: &str, marker: &str| {
            linux::sh(node, client, &format!("echo \"{statements}; SELECT '{marker}', pg_backend_pid();\" 1<>/in"));
            let find = || linux::sh(node, client, &format!("grep -e '^{marker}|' -e ERROR -e error /out || true"));
            linux::in_time("the server has responded", || !find().is_empty());
            find().strip_prefix(marker).unwrap_or_else(|| panic!("{}", find())).to_owned()
        };
        let backend = ask(&app, "BEGIN; INSERT INTO notes (body) VALUES ('before')", "open");

        let branched = node.json(&["network", "branch", "shop", "--on", "node-1"]);
        let copy = |service: &str| {
            let members = branched["copies"][0]["members"].as_array().unwrap();
            members.iter().find(|member| member["service"] == service).unwrap()["machine"].as_str().unwrap().to_owned()
        };
        let groups = [(app, db, "original"), (copy("app"), copy("db"), "copy")];
        for (client, _, row) in &groups {
            let statements = format!("INSERT INTO notes (body) VALUES ('{row}'); COMMIT");
            assert_eq!(ask(client, &statements, "committed"), backend, "the {row} has its first connection");
        }
        for (_, server, row) in &groups {
            let rows = linux::sh(node, server, "psql -Atc 'SELECT body FROM notes ORDER BY id'");
            assert_eq!(rows, format!("from the fixture\nbefore\n{row}"));
        }
    });
}

#[test]
fn real_chromium_opens_a_page_in_one_fork() {
    with_forks("chromium", |node, one, other| {
        linux::sh(node, one, "curl -sf -X PUT 'http://127.0.0.1:9222/json/new?data:text/html,<title>forked</title>'");
        let has_page =
            |machine| linux::sh(node, machine, "curl -sf http://127.0.0.1:9222/json/list").contains(r#""title": "forked""#);
        linux::in_time("the page has loaded", || has_page(one));
        assert!(!has_page(other));
    });
}

#[test]
fn real_agent_can_compile_and_commit() {
    with_forks("agent", |node, one, _| {
        let script = "echo 'int main() { return 0; }' >a.c && gcc a.c && ./a.out && git init -q && git add a.c && git commit -qm a \
                      && rg -l main -g '*.c' . && sudo id -u";
        let said = node.cli(&["exec", one, "-u", "agent", "-w", "/workspace", "--", "sh", "-c", script]);
        assert_eq!(said.out, "./a.c\n0\n", "{said:?}");
    });
}

#[test]
fn real_compose_stack_keeps_running_in_a_branch_on_another_node() {
    with_forks("docker", |node, _, _| {
        let file = node.path().join("docker.img");
        node.json(&["kill", "--all"]);
        node.export("docker", &file);
        let cluster = Cluster::for_linux("compose", 2, 1);
        let node = cluster.node(0);
        node.json(&["template", "import", "docker", file.to_str().unwrap()]);
        let parent = &ids(&node.json(&["fork", "docker", "--on", "node-0"])["children"])[0];
        let run = |machine: &str, service: &str, command: &str| {
            linux::sh(node, machine, &format!("docker exec stack-{service}-1 /bin/busybox sh -c '{command}'"))
        };
        run(parent, "web", "echo before >/www/index.html");
        let child = &ids(&node.json(&["branch", parent, "--on", "node-1"])["children"])[0];
        run(parent, "web", "echo after >/www/index.html");
        assert_eq!([parent, child].map(|machine| run(machine, "client", "wget -qO- http://web")), ["after", "before"]);
        assert_eq!(linux::sh(node, child, "busybox wget -qO- http://127.0.0.1:8080"), "before");
        let status = linux::sh(node, child, "cd /stack && docker compose ps --format '{{.Service}} {{.State}} {{.Health}}'");
        assert_eq!(status, "client running \nweb running healthy");
    });
}
