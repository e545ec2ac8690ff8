//! Clusters that form from shared secrets, nodes whose addresses change, and probes.

use std::fs;
use std::process::{Child, Stdio};

use super::stage::Cluster;
use crate::support::{CliOutput, eventually};

fn voters(cluster: &Cluster) -> Vec<String> {
    (0..3).map(|host| format!("--voters={}", cluster.address(host))).collect()
}

fn join_secret(cluster: &Cluster) -> String {
    format!("--join-secret-file={}.join", cluster.passphrase_file().display())
}

fn form(cluster: &Cluster, host: usize, flags: &[&str]) -> Child {
    let mut command = cluster.command(host);
    command.args(["cluster", "form", &format!("--name=node-{host}"), "--data"]).arg(cluster.directory(host).join("data"));
    command.args(voters(cluster)).args(flags).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn form_voter(cluster: &Cluster, host: usize, flags: &[&str]) -> Child {
    form(cluster, host, &[&["--expect-voters=3", "--listen", &cluster.address(host)], flags].concat())
}

fn start(cluster: &mut Cluster, host: usize) {
    let flags = [voters(cluster), vec![join_secret(cluster), format!("--monitor={}", cluster.address(host))]].concat();
    cluster.start_with(host, &flags.iter().map(String::as_str).collect::<Vec<_>>());
}

fn assert_exits(child: Child, succeeds: bool, text: &str) {
    let said = CliOutput::of(child.wait_with_output().unwrap());
    assert!((said.code == Some(0)) == succeeds && (said.out.contains(text) || said.err.contains(text)), "{said:?}");
}

/// Returns the body of a response, followed by its status.
fn get(cluster: &Cluster, host: usize, path: &str) -> String {
    let url = format!("http://{}{path}", cluster.address(host));
    CliOutput::of(cluster.program(host, "curl").args(["-sm20", "--noproxy", "*", "-w%{http_code}", &url]).output().unwrap()).out
}

fn wait_until_ready(cluster: &Cluster) {
    (0..4).for_each(|host| eventually(&format!("node {host} is ready"), || get(cluster, host, "/readyz") == "ok\n200"));
}

#[test]
fn cluster_forms_once_from_its_secrets_and_survives_new_addresses() {
    let mut cluster = Cluster::unstarted_with_fakes("form", 4);
    let secret = cluster.passphrase_file().with_extension("join");
    let from_windows = secret.with_extension("txt");
    fs::write(cluster.passphrase_file(), "the passphrase of the CA\n").unwrap();
    fs::write(&secret, "the secret of the workers").unwrap();
    fs::write(&from_windows, "\u{FEFF}the secret of the workers\r\n").unwrap();
    let forming: Vec<Child> = (0..3).map(|host| form_voter(&cluster, host, &["--timeout=90s"])).collect();
    for (host, child) in forming.into_iter().enumerate() {
        assert_exits(child, true, "is a voter");
        start(&mut cluster, host);
    }
    let as_voter = form_voter(&cluster, 3, &["--timeout=1ms", "--ca-passphrase-file", secret.to_str().unwrap()]);
    assert_exits(as_voter, false, "another CA passphrase");
    assert_exits(
        form(&cluster, 3, &["--timeout=90s", "--join-secret-file", from_windows.to_str().unwrap()]),
        true,
        "is a learner",
    );
    start(&mut cluster, 3);
    wait_until_ready(&cluster);
    cluster.wait_for_nodes(4, 3);
    assert!(get(&cluster, 3, "/metrics").contains("farfork_cluster_quorum 1"));
    assert_eq!(get(&cluster, 0, "/v1/machines"), "404");

    for host in 0..4 {
        cluster.crash(host);
        cluster.change_port(host);
    }
    assert_exits(form_voter(&cluster, 1, &["--timeout=1ms"]), true, "is a voter");
    start(&mut cluster, 1);
    assert!(get(&cluster, 1, "/readyz").ends_with("503") && get(&cluster, 1, "/livez") == "ok\n200");

    // The first voter loses its disk while there is no quorum. It must not create a second cluster.
    fs::remove_dir_all(cluster.directory(0).join("data")).unwrap();
    assert_exits(form_voter(&cluster, 0, &["--timeout=1ms"]), false, "no quorum");
    [2, 3].into_iter().for_each(|host| start(&mut cluster, host));
    let replacement = form_voter(&cluster, 0, &["--timeout=90s"]);
    eventually("the old node is lost", || cluster.row(1, 0)["life"] == "lost");
    cluster.node(1).json(&["node", "rm", "node-0"]);
    assert_exits(replacement, true, "farfork node rm node-0");
    start(&mut cluster, 0);
    wait_until_ready(&cluster);
}

#[test]
fn leader_reaches_a_node_at_its_new_address() {
    let mut cluster = Cluster::with_fakes("readdress", 2, 1);
    cluster.crash(1);
    cluster.change_port(1);
    cluster.start(1);
    eventually("the node has the log with its new address", || cluster.row(1, 1)["address"] == cluster.address(1));
}
