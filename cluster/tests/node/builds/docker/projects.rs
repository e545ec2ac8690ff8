//! Compose projects with several services.

use super::{SCRIPTS, Stage};

/// Each copy of the client goes on counting on the connection that the original has opened.
const PROJECT: &str = r#"
services:
  store:
    image: box
    init: true
    volumes: [data:/data]
    command: sh -c 'touch /data/rows; exec nc -l -p 7000 -e sh -c "while read row; do echo \$$row >>/data/rows; done"'
    healthcheck: {test: netstat -ltn | grep 7000, interval: 1h, start_interval: 200ms, start_period: 1h}
  app:
    image: box
    init: true
    depends_on: {store: {condition: service_healthy}}
    command: sh -c 'touch /rows; tail -f /rows | nc store 7000'
volumes:
  data:
"#;

#[test]
fn real_compose_the_python_sdk_and_testcontainers_work_unchanged() {
    let Some(stage) = Stage::start() else { return };
    stage.sh(1, &format!("{SCRIPTS}/compose.sh"));
    stage.sh(2, &format!("python {SCRIPTS}/clients.py; python {SCRIPTS}/with_testcontainers.py"));

    // The socket takes the place of Testcontainers' reaper.
    stage.sh(2, "docker run -d --label org.testcontainers.session-id=1 box sleep 999");
    assert_eq!(stage.machines(), [0, 0]);
}

#[test]
fn real_compose_project_branches_to_another_node() {
    let Some(stage) = Stage::start() else { return };
    std::fs::write(stage.images.work.path().join("compose.yaml"), PROJECT).unwrap();
    let node = stage.cluster.node(0);
    let send = |machine: &str, row: &str| node.cli(&["exec", machine, "--", "sh", "-c", &format!("echo {row} >>/rows")]);
    let rows = |machine: &str, last: &str| {
        let script = format!("until grep -q {last} /data/rows; do sleep 0.1; done; xargs </data/rows");
        node.cli(&["exec", machine, "--", "timeout", "60", "sh", "-c", &script]).out
    };

    let show = "docker inspect -f {{.GraphDriver.Data.Machine}} shop-app-1 shop-store-1";
    let machines = stage.sh(1, &format!("docker compose -p shop up --detach --wait >&2; {show}"));
    let [app, store] = machines.lines().collect::<Vec<_>>()[..] else { panic!("{machines}") };
    send(app, "both");
    assert_eq!(rows(store, "both"), "both\n");

    let home = node.json(&["network", "ls"])["networks"][0]["members"][0]["node"].take();
    let home = (0..3).find(|host| stage.cluster.row(0, *host)["id"] == home);
    let other = format!("node-{}", (home.unwrap() + 1) % 3);
    let said = node.cli(&["network", "branch", "shop_default", "--on", &other]);
    let copy = |service: &str| {
        let row = said.out.lines().find(|line| line.starts_with(service)).unwrap_or_else(|| panic!("{said:?}"));
        row.split_whitespace().nth(1).unwrap().to_owned()
    };

    send(&copy("app"), "copy");
    send(app, "original");
    assert_eq!([rows(&copy("store"), "copy"), rows(store, "original")], ["both copy\n", "both original\n"]);

    stage.sh(1, "docker compose -p shop down --volumes --timeout 0");
    assert_eq!(stage.machines(), [2, 0]);
}

#[test]
fn real_cluster_without_a_guest_network_runs_only_single_services() {
    let Some(stage) = Stage::of(1, &[]) else { return };
    let script = "docker network create one >&2; docker run --name a --network one --network-alias own box grep -c own /etc/hosts; \
                  docker create --network one box true 2>&1 | grep -o -e --guest-router; docker rm a; docker network rm one";
    assert_eq!(stage.sh(0, script), "1\n--guest-router\na\none\n");
}
