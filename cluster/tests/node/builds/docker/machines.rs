//! Containers whose machines are changed by farfork's own commands, by restarts and restores, or while no socket runs.

use rustix::process::Signal;
use serde_json::json;

use super::{SCRIPTS, Stage};
use crate::cluster::stage::Cluster;
use crate::linux;
use crate::support::eventually;

#[test]
fn real_containers_follow_their_machines() {
    let Some(stage) = Stage::start() else { return };
    stage.sh(1, &format!("timeout 300 {SCRIPTS}/machines.sh"));
    assert_eq!(stage.machines(), [0, 0]);
}

#[test]
fn real_containers_restart_and_release_volumes_without_a_socket() {
    let Some(stage) = Stage::start() else { return };
    let node = stage.cluster.node(0);
    let program = "until test -e /go; do sleep 0.1; done; echo run >>/data/runs; test $(wc -l </data/runs) = 3 && touch /done";
    stage.sh(0, &format!("docker run -d --name job --restart on-failure -v data:/data box sh -c '{program}'"));
    let machine = node.machines().remove(0);

    // The exit of each run kills the other programs too.
    node.cli(&["exec", &machine, "touch", "/go"]);
    eventually("the third run has succeeded", || node.cli(&["exec", &machine, "test", "-e", "/done"]).code == Some(0));

    let script = "docker wait job; docker run --rm -v data:/data box wc -l /data/runs; docker inspect -f {{.RestartCount}} job";
    assert_eq!(stage.sh(1, script), "0\n3 /data/runs\n2\n");
}

#[test]
fn real_idle_socket_makes_no_requests_for_each_container() {
    let Some(stage) = Stage::start() else { return };
    let checked = "--health-cmd true --health-interval 100ms box sleep 999";
    let script = format!(
        "docker run --name stopped box true; for name in a b paused; do docker run -d --name $name {checked}; done; \
         farfork pause $(docker inspect -f {{{{.GraphDriver.Data.Machine}}}} paused)"
    );
    stage.sh(0, &script);

    let requests = |route: &str| -> u64 {
        let metrics = stage.cluster.node(1).http("GET", "/metrics", b"").body;
        let lines = metrics.lines().filter(|line| line.starts_with("farfork_api_requests_total") && line.contains(route));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    let mut server = stage.listen(1);
    let ps = || crate::support::http(&stage.socket(), "GET", "/containers/json", b"").body;
    eventually("both containers are healthy", || ps().matches("(healthy)").count() == 2);

    // Each round lists the records once.
    let rounds = requests("/v1/records");
    let about_machines = requests("/v1/machines");
    eventually("two rounds have passed", || requests("/v1/records") >= rounds + 2);
    assert_eq!(requests("/v1/machines"), about_machines);
    assert!(about_machines > 0);
    server.kill().and_then(|()| server.wait()).unwrap();
}

#[test]
fn real_containers_and_images_survive_a_restart_and_a_restore() {
    let Some(mut stage) = Stage::of(1, &["--on-stop=preserve"]) else { return };
    let count = "echo >>/own; echo >>/data/runs; echo $(cat /version) $(wc -l </own) $(wc -l </data/runs)";
    let script =
        format!("docker run --name counter -v data:/data box sh -c '{count}'; docker run -d --name web box sleep 999 >&2");
    assert_eq!(stage.sh(0, &script), "one 1 1\n");
    stage.sh(0, "docker exec web sh -c 'echo draft >/note'");
    assert_eq!(stage.machines(), [1, 1]);

    stage.cluster.signal(0, Signal::TERM);
    stage.cluster.wait(0);
    stage.cluster.start(0);
    eventually("the node registers", || stage.cluster.node(0).log().contains("registered incarnation"));
    stage.cluster.wait_for_nodes(1, 1);
    let script = "docker start web; docker exec web cat /note; docker start -a counter; docker rm -f web";
    assert_eq!(stage.sh(0, script), "web\ndraft\none 2 2\nweb\n");

    // Each line is an entry of the log, so the tails lie within, across and beyond the first part that is read.
    let script = "docker run --name long box sh -c 'for n in $(seq 60); do echo $n; usleep 5000; done' >/dev/null
        for count in 2 30 99; do docker logs --tail $count long | sed -n '1p;$p' | xargs; done; docker rm long";
    assert_eq!(stage.sh(0, script), "59 60\n31 60\n1 60\nlong\n");

    let place = stage.images.work.path().join("backup").to_str().unwrap().to_owned();
    let passphrase = stage.cluster.passphrase_file().to_str().unwrap().to_owned();
    stage.cluster.node(0).json(&["template", "prune"]);
    stage.cluster.node(0).json(&["backup", &place, "--passphrase-file", &passphrase]);
    let id = stage.sh(0, "docker images -q box");

    // The tag now means other bytes, and the new cluster cannot reach the registry at all.
    stage.images.push("box", "two", json!({"Cmd": ["sh"]}));
    let mut restored = Cluster::unstarted("restored", 1);
    restored.node_args = vec![linux::cpu()];
    let old = std::mem::replace(&mut stage.cluster, restored.joined(1));
    stage.cluster.node(0).json(&["restore", &place, "--passphrase-file", &passphrase, "--take-over"]);
    drop(old);

    let script = "docker start -a counter; docker run --rm box cat /version; echo; docker images -q box";
    assert_eq!(stage.sh(0, script), format!("one 3 3\none\n{id}"));
}
