//! Starts a cluster and runs the browser tests in `cluster/tests/dashboard`. Needs root, `make setup-sdks` and `make guest`.

use std::path::{Path, PathBuf};

use super::stage::Cluster;
use crate::linux;
use crate::support::{PROGRAM, is_root};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/dashboard");
const HTTPS_PORT: u16 = 7443;

#[test]
fn real_every_view_works_in_a_browser() {
    if !is_root() {
        return println!("SKIPPED: the dashboard, which takes namespaces");
    }
    let mut cluster = Cluster::unstarted("dashboard", 3);
    cluster.node_args.push(linux::cpu());
    let cluster = start(cluster);
    linux::provide(cluster.node(0), linux::BASE);
    run_suites(&cluster, &["modules", "views"]);
    // Node.js sorts the suites of one run, and `views` needs an unused cluster.
    run_suites(&cluster, &["staleness"]);
    for host in 0..3 {
        let written = cluster.node(host).log() + &cluster.node(host).cli(&["audit", "ls", "--count", "1000"]).out;
        assert!(!written.contains("ffuser_"), "node {host} has logged a token");
    }
}

#[test]
fn page_stays_responsive_with_ten_thousand_machines() {
    if !is_root() {
        return println!("SKIPPED: the dashboard, which takes namespaces");
    }
    // A node admits 1,000 machines for each CPU of its host.
    let mut cluster = Cluster::unstarted_with_fakes("dashboard-crowd", 6);
    cluster.node_args.push("--machine-memory=1024GiB".to_owned());
    let cluster = start(cluster);
    cluster.template(0, "base");
    run_suites(&cluster, &["crowd"]);
}

fn start(mut cluster: Cluster) -> Cluster {
    assert!(cluster.is_isolated(), "the browser may only run in an isolated network");
    // The browser competes with the nodes for CPU time.
    cluster.node_args.extend([format!("--https=0.0.0.0:{HTTPS_PORT}"), "--suspect-after=15s".to_owned()]);
    cluster.joined(3)
}

fn run_suites(cluster: &Cluster, suites: &[&str]) {
    let home = || Path::new(&std::env::var_os("HOME").unwrap()).join(".cache");
    let modules = std::env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from).join("farfork/node/node_modules");
    assert!(modules.join("playwright-core").exists(), "run `make setup-sdks` first");
    let mut node = cluster.program(0, "node");
    node.args(["--test", "--test-concurrency=1", "--test-reporter=spec"]);
    node.args(suites.iter().map(|suite| format!("{TESTS}/{suite}.test.cjs")));
    node.env("NODE_PATH", modules).env("FARFORK", PROGRAM).env("FARFORK_SOCKET", &cluster.node(0).socket);
    node.env("NODE_URL", format!("https://{}:{HTTPS_PORT}", cluster.host_address(1)));
    assert!(node.status().unwrap().success());
}
