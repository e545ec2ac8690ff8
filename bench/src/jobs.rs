//! Rows C1, C2 in a cluster, and the last part of C4, on three real nodes on loopback with a Linux template. They time `farfork
//! run` until all results have arrived, a fork through a cluster node, and the rescheduling of a dead node's tasks.

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::failover::{NODES, Nodes, eventually};
use crate::linux::Given;
use crate::report::{Report, Row, Samples, announce};
use crate::{daemon, http, linux};

/// Maximum number of rounds for row C1. On hosts whose KVM emulates guest kernels, a single round takes five minutes and uses
/// up the time budget.
const ROUNDS: usize = 3;
const ROUNDS_BUDGET: Duration = Duration::from_secs(240);
const WARM_TASKS: u64 = 6;
const REAP_DELAY: Duration = Duration::from_millis(200);
/// Number of times that a node is killed while it runs tasks. The series runs once for the leader and once for a follower.
const KILLED: usize = 5;

pub(crate) fn run(report: &mut Report, program: Option<&Path>, given: &Given, quick: bool) -> Result<()> {
    let program = daemon::program(program)?;
    let mut nodes = Nodes::start(program.clone(), None)?;
    announce("C1: a Linux template");
    match given.template.as_deref().filter(|file| file.exists()) {
        Some(file) => linux::run_subcommand(&program, &nodes.socket(0), &["template", "import", "python"], file)?,
        None => {
            let body =
                linux::build_request(&given.guests()?, "python", 192, ("main", "python3 /usr/lib/farfork/main.py json"))?;
            nodes.request(0, "POST", "/v1/templates", &body.to_string())?;
        }
    }
    // Submit a job that never ends, so that every node keeps a copy of the image, including a node that has just restarted.
    let keeps = json!({ "template": "python", "inputs": { "count": 1 }, "work": { "eval": "__import__('time').sleep(100000)" }, "replicas": NODES, "retries": 100, "cpu_millis": 1 });
    nodes.request(0, "POST", "/v1/jobs", &keeps.to_string())?;
    announce("C1: farfork run");
    tasks(report, &nodes, &program, if quick { 6 } else { 300 })?;
    announce("C2: a fork through a node of a cluster");
    forks(report, &mut nodes, if quick { 30 } else { 300 })?;
    if quick {
        return Ok(());
    }
    announce("C4: the first child of a dead node's tasks elsewhere");
    rescheduled(report, &mut nodes)
}

/// Measures row C1: the time from the start of `farfork run` until it has written every result and exited.
fn tasks(report: &mut Report, nodes: &Nodes, program: &Path, each: u64) -> Result<()> {
    let (mut walls, mut overheads) = (Vec::new(), Vec::new());
    let cores = std::thread::available_parallelism()?.get();
    all_have_the_image(nodes)?;
    job(nodes, program, WARM_TASKS)?;
    let all = Instant::now();
    while walls.is_empty() || (walls.len() < ROUNDS && all.elapsed() < ROUNDS_BUDGET) {
        // Wait first: the kernel adds a machine's CPU time to the total only after its parent process (the zygote) has reaped
        // it.
        std::thread::sleep(REAP_DELAY);
        let (before, began) = (children_cpu(nodes)?, Instant::now());
        job(nodes, program, each)?;
        let wall = began.elapsed();
        std::thread::sleep(REAP_DELAY);
        let cpu = children_cpu(nodes)? - before;
        ensure!(!cpu.is_zero(), "the children of {each} tasks used no CPU time");
        let busy = cpu.as_secs_f64() / f64::from(u32::try_from(cores)?);
        overheads.push((wall.as_secs_f64() - busy) / wall.as_secs_f64() * 100.0);
        walls.push(wall);
    }
    let (walls, overheads) = (Samples::of(&walls), Samples::from_us(overheads));
    report.keep("C1 wall", &walls);
    report.keep("C1 overhead, percent", &overheads);
    report.add(Row::new(
        "C1",
        format!("farfork run -n {each} of a Linux guest, {NODES} nodes: until all results"),
        &walls,
        None,
    ));
    let is_met = overheads.p50() <= 25.0;
    report.add(
        Row::new("C1", "(wall - CPU of the children / cores) / wall", &overheads, None)
            .in_unit("%")
            .with_target("<= 25 %", is_met),
    );
    Ok(())
}

/// Runs a job, and checks that each task has exactly one correct result.
fn job(nodes: &Nodes, program: &Path, tasks: u64) -> Result<()> {
    let results: PathBuf = nodes.directory().join("results");
    let status = Command::new(program)
        .env("FARFORK_SOCKET", nodes.socket(0))
        .args(["run", "python", "--quiet", "-n", &tasks.to_string(), "--eval", "{index} * {index} + 7", "--results"])
        .arg(&results)
        .status()?;
    ensure!(status.success(), "farfork run exited with {status}");
    let text = std::fs::read_to_string(&results)?;
    std::fs::remove_file(&results)?;
    let mut seen = vec![false; usize::try_from(tasks)?];
    let mut ran_on = BTreeSet::new();
    for line in text.lines() {
        let result: Value = serde_json::from_str(line)?;
        let task = result["task"].as_u64().context("a result has no task number")?;
        let right = (task * task + 7).to_string();
        ensure!(result["value"].as_str() == Some(&right), "wrong task result: {result}");
        ran_on.insert(result["run"]["node"].as_str().context("a result names no node")?.to_owned());
        ensure!(!std::mem::replace(&mut seen[usize::try_from(task)?], true), "task {task} has two results");
    }
    ensure!(seen.iter().all(|seen| *seen), "a task has no result");
    ensure!(ran_on.len() == NODES, "tasks ran only on {ran_on:?}, not on all nodes");
    Ok(())
}

fn all_have_the_image(nodes: &Nodes) -> Result<()> {
    eventually("all nodes have all of the image", || {
        let explained = nodes.request(0, "GET", "/v1/explain/python", "")?;
        let settled = explained["nodes"].as_array().into_iter().flatten().filter(|node| node["settled_percent"] == 100);
        Ok((settled.count() == NODES).then_some(()))
    })
}

/// Returns the CPU time of all exited machines, which is the time of the children that the nodes' zygotes have reaped.
fn children_cpu(nodes: &Nodes) -> Result<Duration> {
    // Processes that exit during the scan are not zygotes, so they are skipped.
    let stats = procfs::process::all_processes()?.filter_map(|process| process.ok()?.stat().ok());
    let zygotes = stats.filter(|stat| nodes.pids().any(|pid| pid.cast_signed() == stat.ppid));
    let ticks: i64 = zygotes.map(|stat| stat.cutime + stat.cstime).sum();
    Ok(Duration::from_millis(u64::try_from(ticks)? * 1000 / procfs::ticks_per_second()))
}

/// Measures row C2: one fork of the probe guest, requested from a cluster node that has the image and from a node that does
/// not.
fn forks(report: &mut Report, nodes: &mut Nodes, n: usize) -> Result<()> {
    let warm = nodes.request(0, "POST", "/v1/forks", r#"{"from":{"guest":"probe"},"memory_bytes":536870912,"verify":true}"#)?;
    let image = warm["image"]["id"].as_str().context("the response has no image ID")?.to_owned();
    nodes.request(0, "POST", &format!("/v1/images/{image}/save"), r#"{"name":"probe"}"#)?;
    let mut rows = Vec::new();
    let template = json!({"from": {"template": "probe"}});
    for (what, asked, body, most_ms) in [
        ("of an image that only the node asked has", 0, &json!({"from": {"image": image}}), 1.0),
        ("of a template that the node asked has, out of its lease", 0, &template, 1.0),
        ("of a template that another node has, where the cluster places it", 1, &template, 2.0),
    ] {
        let (mut trips, mut firsts) = (Vec::with_capacity(n), Vec::with_capacity(n));
        let mut connection = UnixStream::connect(nodes.socket(asked))?;
        for _ in 0..n {
            std::thread::sleep(Duration::from_millis(10));
            let started = Instant::now();
            let response = http::request(&mut connection, "POST", "/v1/forks", &body.to_string())?;
            trips.push(started.elapsed());
            let child = http::json(&response)?["children"][0].clone();
            firsts.push(child["first_us"].as_f64().context("the response has no child")?);
            let id = child["id"].as_str().context("the response has no ID")?;
            nodes.request(0, "DELETE", &format!("/v1/machines/{id}"), "")?;
        }
        rows.push((what, Samples::of(&trips), Samples::from_us(firsts), most_ms));
    }
    for (what, trips, firsts, most_ms) in rows {
        report.keep(&format!("C2 in a cluster, {what}"), &trips);
        let met = trips.p50() <= most_ms * 1000.0;
        let what = format!("in a cluster of {NODES}: API round trip of one fork {what}; control: the fork alone");
        report.add(Row::new("C2", what, &trips, Some(firsts.p50())).with_target(format!("p50 <= {most_ms} ms"), met));
    }
    Ok(())
}

/// Measures row C4: the time from killing a node until one of that node's tasks is restarted on another node.
fn rescheduled(report: &mut Report, nodes: &mut Nodes) -> Result<()> {
    let (mut leaders, mut followers) = (Vec::new(), Vec::new());
    for of_leader in [true, false] {
        for _ in 0..KILLED {
            all_have_the_image(nodes)?;
            let leader = nodes.leader(0)?;
            let victim = if of_leader { leader } else { (leader + 1) % NODES };
            let at = (victim + 1) % NODES;
            let body = json!({
                "template": "python", "inputs": {"count": 2 * NODES}, "work": {"eval": "__import__('time').sleep(1000)"}, "replicas": NODES,
                // Reserve enough CPU per task that each node gets two tasks and has room for one more.
                "cpu_millis": 600,
            });
            let id = nodes.request(at, "POST", "/v1/jobs", &body.to_string())?["job"]["id"]
                .as_str()
                .context("the response has no ID")?
                .to_owned();
            let path = format!("/v1/jobs/{id}");
            let name = format!("node-{victim}");
            let forked = |job: &Value| -> u64 {
                let nodes = job["nodes"].as_array().into_iter().flatten();
                nodes.filter(|node| node["name"] != *name).filter_map(|node| node["here"]["forked"].as_u64()).sum()
            };
            let running = |job: &Value| -> u64 {
                job["nodes"].as_array().into_iter().flatten().filter_map(|node| node["here"]["running"].as_u64()).sum()
            };
            let before = eventually("all tasks run, some on the node to be killed", || {
                let job = nodes.request(at, "GET", &path, "")?;
                let is_there = job["nodes"].as_array().is_some_and(|nodes| nodes.iter().any(|node| node["name"] == *name));
                Ok((is_there && running(&job) == 2 * NODES as u64).then(|| forked(&job)))
            })?;
            let killed = Instant::now();
            nodes.kill(victim)?;
            let took = eventually("a child of its tasks is forked elsewhere", || {
                let job = nodes.request(at, "GET", &path, "").ok();
                Ok(job.filter(|job| forked(job) > before).map(|_| killed.elapsed()))
            })?;
            if of_leader { &mut leaders } else { &mut followers }.push(took);
            nodes.run(victim)?;
            nodes.settle()?;
            nodes.request(at, "POST", &format!("{path}/cancel"), "")?;
        }
    }
    for (what, took, most) in [("the leader dies", leaders, 23.0), ("another node dies", followers, 18.0)] {
        let samples = Samples::of(&took);
        report.keep(&format!("C4 first child elsewhere, {what}"), &samples);
        let is_met = samples.percentile(99) <= most * 1e6;
        let row =
            Row::new("C4", format!("{what}, until a child of one of its tasks has been forked elsewhere"), &samples, None);
        report.add(row.with_target(format!("<= {most} s"), is_met));
    }
    Ok(())
}
