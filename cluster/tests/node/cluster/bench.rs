//! Tests of the output and cleanup of `farfork bench`. They never check speed.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use rustix::process::{Pid, Signal};
use serde_json::Value;

use super::stage::Cluster;
use crate::support::{CliOutput, Node, eventually, ids, wait};

/// Returns the IDs of all machines and jobs, and of each node's images.
fn all(cluster: &Cluster, nodes: usize) -> Vec<Vec<String>> {
    let mut all = vec![cluster.node(0).machines(), ids(&cluster.node(0).json(&["job", "ls"])["jobs"])];
    all.extend((0..nodes).map(|node| ids(&cluster.node(node).json(&["image", "ls"])["images"])));
    all
}

/// Checks that each measurement in a benchmark report is consistent, and returns the measurements' distinct names.
fn figures(report: &Value) -> Vec<&str> {
    let mut names = Vec::new();
    for figure in report["figures"].as_array().unwrap() {
        let number = |key: &str| figure[key].as_u64().unwrap_or_else(|| panic!("{key}: {figure}"));
        assert!(number("n") > 0 && number("p50_us") <= number("p99_us"), "{figure}");
        let counted = figure["histogram"].as_array().unwrap().iter().map(|bar| bar["count"].as_u64().unwrap());
        assert_eq!(counted.sum::<u64>(), number("n"), "{figure}");
        let name = figure["name"].as_str().unwrap();
        assert!(figure["ratio"].is_number() == (name != "request"), "every figure except the control has a ratio: {figure}");
        assert!(!figure["method"].as_str().unwrap().is_empty());
        names.push(name);
    }
    names.dedup();
    names
}

#[test]
fn bench_without_templates_leaves_nothing_behind() {
    let cluster = Cluster::with_fakes("bench", 2, 1);
    // Machines that the benchmark must leave alone. They run the same guest as the benchmark.
    cluster.node(0).json(&["fork", "--guest", "probe", "-n", "2"]);
    cluster.node(1).json(&["fork", "--guest", "probe"]);
    let before = all(&cluster, 2);
    let page = cluster.node(0).path().join("latency.html");
    let said = cluster.node(0).cli(&["bench", "--quick", "--output", "json", "--report", page.to_str().unwrap()]);
    assert_eq!(said.code, Some(0), "{said:?}");
    assert_eq!(said.err, "", "with JSON output, stderr is only for errors");
    let report: Value = serde_json::from_str(&said.out).unwrap();
    assert_eq!(figures(&report), ["fork", "fork-elsewhere", "first-fork", "settled", "fan-out", "request"], "{report}");
    assert_eq!((&report["node"]["name"], &report["others"][0]["name"]), (&"node-0".into(), &"node-1".into()));
    assert_eq!(all(&cluster, 2), before);
    let page = std::fs::read_to_string(page).unwrap();
    assert!(page.starts_with("<!DOCTYPE html>") && page.matches("<svg").count() == 6, "{page}");
    assert!(!page.contains("<script") && !page.contains("http://") && !page.contains("src="), "the report is self-contained");
}

#[test]
fn bench_of_a_template_measures_exec_and_jobs_and_leaves_nothing_behind() {
    let mut cluster = Cluster::unstarted_with_fakes("bench-t", 2);
    // With few cores, placement would also copy the template to the other node.
    cluster.node_args.push("--cores=256".to_owned());
    let cluster = cluster.joined(1);
    cluster.template(0, "warm");
    cluster.node(0).json(&["fork", "warm", "-n", "2"]);
    let before = all(&cluster, 2);
    let said = cluster.node(0).cli(&["bench", "--quick", "--template", "warm", "--on", "node-1", "--output", "json"]);
    assert_eq!(said.code, Some(0), "{said:?}");
    let report: Value = serde_json::from_str(&said.out).unwrap();
    assert_eq!(
        figures(&report),
        ["fork", "first-fork", "settled", "fan-out", "exec", "first-exec", "job", "request"],
        "{report}"
    );
    assert_eq!(all(&cluster, 2), before);
    let unknown = cluster.node(0).cli(&["bench", "--template", "cold", "--output", "json"]);
    assert_eq!((unknown.code, unknown.err.contains("UNKNOWN_TEMPLATE")), (Some(4), true), "{unknown:?}");
    let unknown = cluster.node(0).cli(&["bench", "--on", "node-7", "--output", "json"]);
    assert_eq!((unknown.code, unknown.err.contains("UNKNOWN_NODE")), (Some(4), true), "{unknown:?}");
}

/// The cluster may not have noticed the crash yet, so the benchmark may exit with either 0 or 5.
#[test]
fn bench_reports_an_unreachable_node_and_measures_the_others() {
    let mut cluster = Cluster::with_fakes("bench-a", 2, 1);
    cluster.crash(1);
    let said = cluster.node(0).cli(&["bench", "--quick", "--output", "json"]);
    assert!(matches!(said.code, Some(0 | 5)), "{said:?}");
    let report: Value = serde_json::from_str(&said.out).unwrap();
    assert_eq!(figures(&report), ["fork", "fan-out", "request"], "{report}");
    assert!(report["left_out"].to_string().contains("node-1"), "{report}");
    assert_eq!(cluster.node(0).json(&["image", "ls"])["images"].as_array().unwrap().len(), 0, "{said:?}");
    assert!(cluster.node(0).machines().is_empty());
    let named = cluster.node(0).cli(&["bench", "--on", "node-1", "--output", "json"]);
    assert!(matches!(named.error_code().as_str(), "UNREACHABLE" | "NO_ANSWER"), "{named:?}");
}

#[test]
fn bench_cleans_up_after_an_interrupt_at_any_point() {
    let node = Node::start("fork_ms=40");
    let forked = node.json(&["fork", "--guest", "probe", "-n", "2"]);
    let before = (ids(&forked["children"]), ids(&node.json(&["image", "ls"])["images"]));
    // Interrupt the benchmark after this many forks. At 40, the benchmark is in the middle of forking 100 machines at once.
    for forks in [0_u64, 1, 4, 40] {
        let count = || {
            let text = node.http("GET", "/metrics", b"").body;
            let line = text.lines().find(|line| line.starts_with("farfork_forks_total")).map(str::to_owned);
            line.and_then(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).unwrap_or(0)
        };
        let first = count();
        let mut command = node.command(&["bench", "--quick"]);
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        eventually("the benchmark has forked", || count() >= first + forks);
        if forks == 0 {
            let lines = BufReader::new(child.stderr.as_mut().unwrap()).lines().take(3);
            let said: Vec<String> = lines.map(Result::unwrap).collect();
            assert!(
                said[0].contains("forks of the built-in probe guest") && said[2].contains("at most, and 400 MiB"),
                "{said:?}"
            );
        }
        rustix::process::kill_process(Pid::from_child(&child), Signal::INT).unwrap();
        assert_eq!(wait(&mut child).code(), Some(130), "after {forks} forks");
        assert_eq!((node.machines(), ids(&node.json(&["image", "ls"])["images"])), before, "after {forks} forks");
    }
}

#[test]
fn bench_handles_a_full_node_and_invalid_arguments_cleanly() {
    let node = Node::start("machines_max=12");
    let said = node.cli(&["bench", "--quick", "--output", "json"]);
    assert_eq!(said.code, Some(0), "{said:?}");
    let report: Value = serde_json::from_str(&said.out).unwrap();
    let crowd = report["figures"].as_array().unwrap().iter().find(|figure| figure["name"] == "fan-out").unwrap();
    assert_eq!(crowd["what"], "12 forks at once", "100, 50 and 25 do not fit");
    assert!(node.machines().is_empty() && node.json(&["image", "ls"])["images"].as_array().unwrap().is_empty());
    drop(node);
    let node = Node::start("machines_max=1");
    node.json(&["fork", "--guest", "probe"]);
    let full = node.cli(&["bench", "--output", "json"]);
    assert!(full.code == Some(4) && full.err.contains("EXHAUSTED"), "{full:?}");
    assert_eq!((node.machines().len(), node.json(&["image", "ls"])["images"].as_array().unwrap().len()), (1, 1));
    // The parent of this path is a file, not a directory.
    let beneath_a_file = node.path().join("log/x.html");
    for (flag, value) in [("--report", beneath_a_file.to_str().unwrap()), ("--report", "/"), ("--template", "../x")] {
        let said: CliOutput = node.cli(&["bench", flag, value]);
        assert_eq!((said.code, said.out.as_str()), (Some(2), ""), "{flag} {value}: {said:?}");
    }
}
