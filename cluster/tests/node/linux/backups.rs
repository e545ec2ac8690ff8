//! Backups and exports of everything that Linux guests leave in a cluster.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use artifact::testing::Registry;
use serde_json::{Value, json};

use super::disks::only_child;
use super::{BASE, in_time, provide, sh};
use crate::cluster::stage::Cluster;
use crate::cluster::users::{self, HTTPS, User};
use crate::support::Node;

const COUNTER: &str =
    "(i=0; while :; do i=$((i + 1)); echo $i >/dev/shm/new; mv /dev/shm/new /dev/shm/count; sleep 0.1; done) >/dev/null 2>&1 &";

/// Responds to a few requests with their `Authorization` header.
fn echo_authorization(listener: TcpListener) {
    std::thread::spawn(move || {
        for mut stream in listener.incoming().take(10).map(Result::unwrap) {
            let head: Vec<String> =
                BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let value = head.iter().find_map(|line| line.to_lowercase().strip_prefix("authorization: ").map(str::to_owned));
            let body = value.unwrap_or_default();
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len()).unwrap();
        }
    });
}

/// Returns the results of a job, without the names of the nodes that ran its tasks.
fn results(node: &Node, job: &str) -> Vec<Value> {
    let parse = |line| {
        let mut result: Value = serde_json::from_str(line).unwrap();
        result["run"].get_mut("node").map(Value::take);
        result
    };
    node.cli(&["job", "results", job]).out.lines().map(parse).collect()
}

fn count(node: &Node, machine: &str) -> u64 {
    sh(node, machine, "until cat /dev/shm/count 2>/dev/null; do sleep 0.1; done").parse().unwrap()
}

#[test]
fn real_cluster_of_three_is_restored_into_one_node() {
    let (mut cluster, files) = (Cluster::unstarted("restored", 5), tempfile::tempdir().unwrap());
    if !cluster.is_isolated() {
        return println!("SKIPPED: NAT takes network namespaces");
    }
    let path = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
    let std::net::IpAddr::V4(address) = cluster.host_address(4) else { panic!("the hosts have IPv4 addresses") };
    let flags = format!(
        "--guest-network=10.90.0.0/24 --guest-nat --guest-dns=127.0.0.1:5353 --guest-open={address}/32 --suspect-after=15s"
    );
    cluster.node_args = flags.split(' ').chain(HTTPS).map(str::to_owned).chain([super::cpu()]).collect();
    // With this many cores, several threads send and receive pages.
    cluster.node_args.push("--cores=32".to_owned());
    echo_authorization(cluster.run_on(4, || TcpListener::bind((address, 80)).unwrap()));
    super::world::name_server(cluster.run_on(3, || std::net::UdpSocket::bind("127.0.0.1:5353").unwrap()), address);
    cluster.init(0);
    (1..3).for_each(|host| cluster.add_node(host, host == 1));
    cluster.wait_for_nodes(3, 2);
    let node = cluster.node(0);
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid().as_raw_nonzero())).unwrap();
    let names: Vec<String> = threads.filter_map(|of| std::fs::read_to_string(of.unwrap().path().join("comm")).ok()).collect();
    let threads = |name: &str| names.iter().filter(|other| other.trim() == name).count();
    assert!(threads("pager") >= 4 && threads("server") >= 3 && threads("raft") >= 2, "{names:?}");

    // One object of each kind, most of them on nodes other than the one that makes the backup.
    provide(cluster.node(1), BASE);
    cluster.template(2, "team/probe");
    let user = node.json(&["user", "add", "ann", "--tenant", "default", "--level", "submit"]);
    node.json(&["quota", "set", "team", "--machines", "7", "--submit-builds"]);
    std::fs::write(path("value"), "sk-7f3a9c1e").unwrap();
    node.json(&["secret", "set", "api", "--from-file", &path("value"), "--host", "api.example.test", "--allow-http"]);
    node.json(&["volume", "create", "data", "--size", "32MiB"]);
    let writer = only_child(&node.json(&["fork", BASE.name, "--volume", "data:/data", "--on", "node-2"]));
    sh(node, &writer, "echo first >/data/note; sync");
    let machine = only_child(&node.json(&["fork", BASE.name, "--volume", "data:/data:ro", "--on", "node-1"]));
    sh(node, &machine, &format!("echo checkpoint >/tmp/note; {COUNTER}"));
    node.json(&["claim", &machine, "once"]);
    node.json(&["claim", &machine, "once", "--result", "paid"]);
    let checkpoint = node.json(&["checkpoint", &machine])["id"].as_str().unwrap().to_owned();
    sh(node, &machine, "echo paused >/tmp/note");
    node.json(&["snapshot", &machine, "mounted"]);
    let counted = count(node, &machine);
    node.json(&["pause", &machine]);
    sh(node, &writer, "echo second >/data/note; head -c 3000000 /dev/urandom >/data/random; sync");
    let checksum = sh(node, &writer, "md5sum </data/random");
    let submit = |more: &[&str]| node.cli(&[&["run", BASE.name, "--detach"], more].concat()).out.trim().to_owned();
    let (finished, cancelled) = (
        submit(&["-n", "4", "--env", "KEY=sk-of-the-job", "--", "sh", "-c", "echo {index}; exit {index}"]),
        submit(&["-n", "1", "--", "sh", "-c", "echo begun; sleep 999"]),
    );
    in_time("the task has begun", || node.cli(&["job", "logs", &cancelled, "0"]).out.contains("begun"));
    node.cli(&["job", "cancel", &cancelled]);
    let expected = [&finished, &cancelled].map(|job| (node.cli(&["job", "wait", job, "--quiet"]), results(node, job)).1);
    assert!(expected[0][3]["stdout"] == "3\n" && expected[1][0]["stdout"] == "begun\n", "{expected:?}");
    let running = submit(&["-n", "2", "--", "sleep", "999"]);

    let made = node.json(&["backup", &path("backups")]);
    let objects = json!({
        "user": 1, "quota": 2, "secrets_ca": 1, "secret": 1, "claims": 1, "template": 3, "volume": 1, "paused": 1, "checkpoint": 2, "job": 2
    });
    assert_eq!((&made["backup"]["objects"], &made["backup"]["missing"]), (&objects, &json!([])), "{running} is not in it");
    assert_eq!(cluster.node(2).cli(&["backup", &path("backups"), "--output", "json"]).error_code(), "AUTHORITY_SEALED");
    let grep = std::process::Command::new("grep")
        .args(["-rlE", "sk-7f3a9c1e|BEGIN PRIVATE KEY", &path("backups/farfork-backup/backups")])
        .status();
    assert_eq!(grep.unwrap().code(), Some(1), "secrets are encrypted");
    let grep = std::process::Command::new("grep").args(["-rl", "sk-of-the-job", &path("backups")]).status();
    assert_eq!(grep.unwrap().code(), Some(1), "the variables of jobs are encrypted");

    // The second backup writes what has changed.
    sh(node, &writer, "head -c 10485760 /dev/urandom >/data/more; echo running >/tmp/note");
    let again = node.json(&["backup", &path("backups"), "--keep", "1"]);
    let written = again["written_bytes"].as_u64().unwrap();
    println!("the first backup wrote {} bytes, and the second {written}", made["written_bytes"]);
    assert!((10 << 20..60 << 20).contains(&written) && again["removed"] == json!([made["backup"]["id"]]), "{again}");
    node.json(&["backup", "verify", &path("backups")]);

    (0..3).for_each(|host| cluster.crash(host));
    (0..3).for_each(|host| std::fs::remove_dir_all(cluster.directory(host).join("data")).unwrap());
    cluster.init(3);
    let node = cluster.node(3);
    let restored = node.json(&["restore", &path("backups")]);
    assert_eq!((&restored["restored"], &restored["held"]), (&objects, &json!([machine])), "{restored}");
    assert!(node.cli(&["resume", &machine]).err.contains("--take-over"));
    assert!(node.cli(&["rollback", &machine, &checkpoint]).code != Some(0) && node.machines().is_empty());
    assert_eq!(node.json(&["restore", &path("backups"), "--take-over"])["restored"], json!({ "paused": 1 }));
    std::fs::remove_dir_all(path("backups")).unwrap();
    cluster.crash(3);
    cluster.start(3);
    cluster.wait_for_nodes(1, 1);
    let node = cluster.node(3);

    node.json(&["resume", &machine]);
    assert_eq!(sh(node, &machine, "cat /tmp/note /data/note"), "paused\nfirst");
    let resumed = count(node, &machine);
    assert!(resumed >= counted);
    in_time("the process continues", || count(node, &machine) > resumed);
    node.json(&["rollback", &machine, &checkpoint]);
    assert_eq!(sh(node, &machine, "cat /tmp/note"), "checkpoint");
    assert!(node.cli(&["claim", &machine, "once"]).out.contains("paid"));
    assert_eq!([&finished, &cancelled].map(|job| results(node, job)), expected);
    let quotas = node.json(&["quota", "ls"]).to_string();
    assert!(quotas.contains(r#""machines":7"#) && quotas.contains(r#""submit_builds":true"#), "{quotas}");
    node.json(&["fork", "team/probe"]);
    let of_snapshot = only_child(&node.json(&["fork", "mounted"]));
    assert_eq!(sh(node, &of_snapshot, "echo 3 >/proc/sys/vm/drop_caches; cat /data/note"), "first");
    node.json(&["rollback", &writer]);
    assert_eq!(sh(node, &writer, "cat /tmp/note /data/note"), "running\nsecond");
    node.json(&["kill", &writer]);
    let ann = User::on(&cluster, 3);
    let authority = node.json(&["user", "add", "other", "--tenant", "default", "--level", "submit"])["authority"].take();
    assert_eq!(
        ann.context("new", &json!({ "token": user["token"], "authority": authority }), users::port(&cluster, 3)).code,
        Some(0)
    );
    let reader = only_child(&ann.json(&["--context", "new", "fork", BASE.name, "--network", "--volume", "data:/data"]));
    assert_eq!(
        sh(node, &reader, "cat /data/note; md5sum </data/random; wc -c </data/more"),
        format!("second\n{checksum}\n10485760")
    );
    assert_eq!(sh(node, &reader, "wget -qO- http://api.example.test/"), "bearer sk-7f3a9c1e");
    assert_eq!(node.json(&["store", "scrub"])["damaged"], json!([]));
}

#[test]
fn real_volumes_and_snapshots_that_mount_them_leave_their_cluster() {
    let [old, new] = ["exported", "imported"].map(|name| Cluster::for_linux(name, 1, 1));
    let files = tempfile::tempdir().unwrap();
    let path = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
    let node = old.node(0);
    provide(node, BASE);
    node.json(&["volume", "create", "data", "--size", "16MiB"]);
    let writer = only_child(&node.json(&["fork", BASE.name, "--volume", "data:/data"]));
    sh(node, &writer, "echo first >/data/note; sync");
    let reader = only_child(&node.json(&["fork", BASE.name, "--volume", "data:/a:ro", "--volume", "data:/b:cow"]));
    sh(node, &reader, "echo own >/b/note; sync");
    node.json(&["snapshot", &reader, "mounted"]);
    sh(node, &writer, "echo second >/data/note");
    node.export("mounted", &files.path().join("template"));
    assert_eq!(node.cli(&["volume", "export", "data", &path("volume")]).code, Some(0));
    let state = |node: &Node, template: &str| {
        let machine = only_child(&node.json(&["fork", template]));
        let state = sh(node, &machine, "echo 3 >/proc/sys/vm/drop_caches; cat /a/note /b/note");
        node.json(&["kill", &machine]);
        state
    };

    // Only what continues a machine gets its variables.
    let keyed = only_child(&node.json(&["fork", BASE.name, "--env", "KEY=sk-1"]));
    sh(node, &keyed, "echo kept >/dev/shm/note");
    node.json(&["snapshot", &keyed, "keyed"]);
    let checkpoint = node.json(&["checkpoint", &keyed])["template"].as_str().unwrap().to_owned();
    for (arguments, expected) in [
        (&["fork", "keyed"][..], "[] []"),
        (&["fork", "keyed", "--env", "OWN=1"], "[] [1]"),
        (&["fork", checkpoint.as_str()], "[sk-1] []"),
        (&["branch", keyed.as_str()], "[sk-1] []"),
    ] {
        let child = only_child(&node.json(arguments));
        assert_eq!(sh(node, &child, r#"echo "[$KEY] [$OWN]""#), expected, "{arguments:?}");
        node.json(&["kill", &child]);
    }
    // The pattern does not match itself, since the agent has the command too.
    let search = r#"grep " rw" /proc/1/maps | while read range rest; do
        first=$((0x${range%-*} / 4096)); end=$((0x${range#*-} / 4096))
        [ $((end - first)) -gt 256 ] || dd if=/proc/1/mem bs=4096 skip=$first count=$((end - first)) 2>/dev/null
    done | tr -d '\0' | grep -c 'sk-[1]' || true"#;
    let child = only_child(&node.json(&["fork", "keyed"]));
    assert_eq!(sh(node, &child, search), "0", "copies in the agent's memory");
    node.json(&["kill", &child]);

    for (template, expected) in [("keyed", "[]"), (checkpoint.as_str(), "[sk-1]")] {
        let said = node.cli(&["run", template, "-n", "1", "--quiet", "--", "sh", "-c", r#"printf %s "[$KEY]""#]);
        assert!(said.out.contains(&format!(r#""stdout":"{expected}""#)), "{template}: {said:?}");
    }

    // No fork could take the variables from a running program.
    assert_eq!(node.cli(&["exec", "-d", &keyed, "--", "sleep", "999"]).code, Some(0));
    let held = node.cli(&["snapshot", &keyed, "held"]);
    assert!(held.code != Some(0) && held.err.contains("(sleep) holds KEY") && !held.err.contains("sk-1"), "{held:?}");
    node.json(&["snapshot", &keyed, "held", "--allow-variables"]);

    // An image keeps the program, whatever happens in its machines later.
    let branched = node.json(&["branch", &keyed]);
    node.json(&["kill", &only_child(&branched)]);
    sh(node, &keyed, "killall -9 sleep; mv /run/farfork-variables /run/aside");
    let held = node.cli(&["image", "save", branched["image"]["id"].as_str().unwrap(), "late"]);
    assert!(held.code == Some(2) && held.err.contains("(sleep) holds KEY"), "{held:?}");
    sh(node, &keyed, "mv /run/aside /run/farfork-variables");

    let resized = node.cli(&["fork", "keyed", "--ram", "96MiB"]);
    assert!(resized.code != Some(0) && resized.err.contains("/dev/shm/note"), "{resized:?}");

    let other = new.node(0);
    let refused = |arguments: &[&str], cause: &str| {
        let said = other.cli(arguments);
        assert!(matches!(said.code, Some(2 | 4)) && said.err.contains(cause), "{arguments:?}: {said:?}");
    };
    refused(&["volume", "import", "data", &path("template")], "has a template");
    refused(&["template", "import", "data", &path("volume")], "has a volume");
    for (kind, cause) in [("volume", "truncated"), ("template", "truncated")] {
        let bytes = std::fs::read(path(kind)).unwrap();
        std::fs::write(path("cut"), &bytes[..bytes.len() - 1]).unwrap();
        refused(&[kind, "import", "cut", &path("cut")], cause);
    }
    assert_eq!(other.json(&["store", "ls"])["objects"], json!([]));
    other.json(&["template", "import", "mounted", &path("template")]);
    assert_eq!(state(other, "mounted"), "first\nown");
    // Two volumes from one archive are independent.
    for name in ["one", "two"] {
        other.json(&["volume", "import", name, &path("volume")]);
    }
    refused(&["volume", "import", "one", &path("volume")], "exists");
    let machine = only_child(&other.json(&["fork", "mounted", "--volume", "one:/one", "--volume", "two:/two"]));
    sh(other, &machine, "echo changed >/one/note");
    other.json(&["kill", &machine]);
    other.json(&["volume", "rm", "one"]);
    let machine = only_child(&other.json(&["fork", "mounted", "--volume", "two:/two:ro"]));
    assert_eq!(sh(other, &machine, "cat /two/note"), "second");

    // Each cluster reaches the same registry's files through a server on its own host.
    let storage = tempfile::tempdir().unwrap();
    let registry = old.run_in(0, || Registry::start(storage.path(), false));
    node.json(&["template", "push", "mounted", &registry.url("mounted")]);
    drop(registry);
    let third = Cluster::for_linux("pulled", 1, 1);
    let registry = third.run_in(0, || Registry::start(storage.path(), false));
    third.node(0).json(&["template", "pull", "pulled", &registry.url("mounted")]);
    assert_eq!(state(third.node(0), "pulled"), "first\nown");
}
