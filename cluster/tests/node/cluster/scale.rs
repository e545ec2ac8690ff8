//! A cluster of 21 real nodes (5 in `make test`), in which requests and datagrams are counted.

use std::collections::BTreeSet;
use std::io::Write;
use std::thread::sleep;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use super::stage::Cluster;
use crate::linux::{BASE, provide, sh};
use crate::support::{connect, ids};

/// Returns the number of requests that the nodes have served, apart from those for their metrics and the copies of their usage.
fn served(cluster: &Cluster, nodes: usize) -> u64 {
    let is_background = |line: &str| line.contains("/metrics") || line.contains("/between/usage");
    let of_node = |host| {
        let metrics = cluster.node(host).http("GET", "/metrics", b"").body;
        let lines = metrics.lines().filter(|line| line.starts_with("farfork_api_requests_total{") && !is_background(line));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    (0..nodes).map(of_node).sum()
}

/// Returns the number of datagrams that the hosts send in 5 s.
fn datagrams(cluster: &Cluster, nodes: usize) -> u64 {
    let of_host = |host| {
        let counters = cluster.run_in(host, || std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap());
        let udp = counters.lines().filter(|line| line.starts_with("Udp:")).nth(1).unwrap();
        udp.split(' ').nth(4).unwrap().parse::<u64>().unwrap()
    };
    let before: u64 = (0..nodes).map(of_host).sum();
    sleep(Duration::from_secs(5));
    (0..nodes).map(of_host).sum::<u64>() - before
}

#[test]
fn real_nodes_share_the_work_and_leave_bystanders_alone() {
    let is_full = std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full");
    let nodes = if is_full { 21 } else { 5 };
    let mut cluster = Cluster::unstarted("scale", nodes);
    // All nodes fetch the image at once, on the processors of one host.
    cluster.node_args = vec![crate::linux::cpu(), "--cores=2".to_owned(), "--suspect-after=20s".to_owned()];
    let cluster = cluster.joined(3);
    let fresh = is_full.then(|| {
        sleep(Duration::from_secs(15));
        datagrams(&cluster, nodes)
    });
    let (entry, bystander) = (cluster.node(nodes - 1), nodes - 2);
    provide(cluster.node(0), BASE);

    let busy = "timeout 2 sh -c 'while :; do :; done'; echo {index}";
    let job = entry.cli(&["run", BASE.name, "-n", &(2 * nodes).to_string(), "--detach", "--", "sh", "-c", busy]).out;
    assert_eq!(entry.cli(&["job", "wait", job.trim(), "--quiet"]).code, Some(0));
    let node_of = |line| serde_json::from_str::<Value>(line).unwrap()["run"]["node"].to_string();
    let used: BTreeSet<String> = entry.cli(&["job", "results", job.trim()]).out.lines().map(node_of).collect();
    println!("N1: {} tasks have used {} of {nodes} nodes", 2 * nodes, used.len());
    assert!(used.len() * 21 >= nodes * 18 - 6, "{used:?}");

    let machine = ids(&cluster.node(0).json(&["fork", BASE.name, "--on", "node-1"])["children"]).remove(0);
    sleep(Duration::from_secs(2));
    let before = served(&cluster, nodes);
    (0..10).for_each(|_| assert_eq!(sh(entry, &machine[28..], "echo found"), "found"));
    let for_execs = served(&cluster, nodes) - before;
    let mut reader = connect(&entry.socket);
    reader.write_all(b"GET /v1/events HTTP/1.1\r\nHost: farfork\r\n\r\n").unwrap();
    sleep(Duration::from_secs(5));
    let for_reader = served(&cluster, nodes) - before - for_execs;
    drop(reader);
    println!("N2: {for_execs} requests for 10 execs, and {for_reader} for an idle event reader in 5 s");
    assert!(for_execs <= 35 && for_reader <= 2 * nodes as u64);

    cluster.signal(bystander, Signal::STOP);
    assert_eq!(sh(cluster.node(2), &machine, "echo found"), "found");
    cluster.signal(bystander, Signal::CONT);

    // `pages` tests that connections close, without this wait.
    let Some(fresh) = fresh.filter(|_| cluster.is_isolated()) else { return };
    (0..nodes).for_each(|host| assert_eq!(cluster.node(host).machines(), [machine.as_str()]));
    sleep(Duration::from_secs(55));
    let later = datagrams(&cluster, nodes);
    println!("N3: {fresh} datagrams in 5 s at first, and {later} a minute after all nodes have talked");
    assert!(later * 10 <= fresh * 13);
}
