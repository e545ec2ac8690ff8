//! The rows of steady use: forks without a rest (X9), and a long-lived machine that is branched again and again (X2, K6).

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};

use super::{
    BASE, BRANCH_MIB, MAIN, PAUSE, REPEATS, Setup, TEMPLATE, echo_file, echo_hostname, fork_on, keep, remove_images_except,
};
use crate::daemon::{self, Daemon};
use crate::failover::{Nodes, eventually};
use crate::report::{Report, Row, Samples, announce};
use crate::{images, linux};

/// A file on the parent's disk. A branch must print its content.
const TOKEN_FILE: &str = "/root/token";
/// Time after a branch, in which its memory arrives.
const BRANCH_INTERVAL: Duration = Duration::from_secs(1);
/// Number of untimed forks of each template, from which the node learns their shared code.
const LEARNING_FORKS: usize = 8;

/// Measures row X9: a fork, its first output and its kill, followed at once by the next fork.
pub(super) fn forks(report: &mut Report, setup: &Setup) -> Result<()> {
    forks_of(report, setup, TEMPLATE, "")?;
    forks_of(report, setup, BASE, "BusyBox: ")
}

fn forks_of(report: &mut Report, setup: &Setup, rootfs: &str, label: &str) -> Result<()> {
    let mut node = Daemon::start(daemon::with_spare_children(&setup.program), ["--cpu", setup.cpu_flag])?;
    let templates: Vec<String> = (0..if setup.quick { 2 } else { 8 }).map(|number| format!("{rootfs}-{number}")).collect();
    announce("X9: template builds");
    for template in &templates {
        let mut build = setup.build_request(rootfs)?;
        build["name"] = json!(template);
        node.request("POST", "/v1/templates", &build.to_string())?;
        images::make_hot(&mut node, &json!({"from": {"template": template}}))?;
        for _ in 0..LEARNING_FORKS {
            std::thread::sleep(PAUSE);
            time_fork(&mut node, template, 0)?;
        }
    }
    for (used, what) in [(&templates[..1], "one template"), (&templates[..], "several templates in turn")] {
        let what = format!("{label}fork to first output of echo, without a rest, {what}");
        announce(&format!("X9: {what}"));
        let (mut firsts, mut repeats) = (Vec::new(), Vec::new());
        for template in used.iter().cycle().take(if setup.quick { 8 } else { 144 }) {
            firsts.push(time_fork(&mut node, template, 0)?.0);
        }
        // Repeats between the forks would be a rest.
        for template in used.iter().cycle().take(if setup.quick { 2 } else { 16 }) {
            std::thread::sleep(PAUSE);
            repeats.extend(time_fork(&mut node, template, REPEATS)?.1);
        }
        let row = keep(report, "X9", &what, &firsts, &repeats, Some(1.6));
        report.add(row.with_guest(setup.guest_of(rootfs)));
    }
    Ok(())
}

/// Returns the time until a new child's first output, and the times of that many repeats. Kills the child.
fn time_fork(node: &mut Daemon, template: &str, repeats: usize) -> Result<(Duration, Vec<Duration>)> {
    let started = Instant::now();
    let id = linux::id_of(&linux::fork(node, template)?)?;
    let first = echo_hostname(node, &id)? - started;
    let repeat = |_| {
        let started = Instant::now();
        Ok(echo_hostname(node, &id)? - started)
    };
    let repeats = (0..repeats).map(repeat).collect::<Result<_>>()?;
    linux::kill(node, &id)?;
    Ok((first, repeats))
}

/// Measures row X2. The other nodes have only what earlier branches have brought them.
pub(super) fn branches(report: &mut Report, setup: &Setup) -> Result<()> {
    announce("X2: branches of long-lived machines");
    let nodes = Nodes::start(setup.program.clone(), Some(setup.cpu_flag))?;
    let mut client = Daemon::attach(&nodes.socket(0))?;
    let build = linux::build_request(&setup.guests, TEMPLATE, BRANCH_MIB, ("main", MAIN))?;
    let digest = client.request("POST", "/v1/templates", &build.to_string())?["image"]["digest"].take();
    let one = [vec![json!({})], vec![json!({"on": "node-1"})]];
    let eight = [vec![json!({"count": 8})], ["node-1", "node-2"].map(|on| json!({"count": 4, "on": on})).to_vec()];
    for (requests, what, machines) in [(one, "one branch to another node", 5), (eight, "eight branches to two other nodes", 3)]
    {
        // By the number of the branch, and then local and remote.
        let mut times: Vec<[Vec<Branch>; 2]> = vec![Default::default(); if setup.quick { 2 } else { 6 }];
        for _ in 0..if setup.quick { 1 } else { machines } {
            let parents = [fork_on(&mut client, TEMPLATE, "node-0")?, fork_on(&mut client, TEMPLATE, "node-0")?];
            for (number, times) in times.iter_mut().enumerate() {
                for side in 0..2 {
                    times[side].push(time_branch(&nodes, &parents[side], number, &requests[side])?);
                }
            }
            parents.iter().try_for_each(|parent| linux::kill(&mut client, parent))?;
            (0..3).try_for_each(|node| remove_images_except(&nodes, node, &digest).map(drop))?;
            std::thread::sleep(super::IMAGE_RELEASE_DELAY);
        }
        for (times, which, max_ratio) in [(&times[..1], "the first time", 2.5), (&times[1..], "again", 1.5)] {
            let all = |side: usize, time: fn(&Branch) -> Duration| {
                times.iter().flat_map(|of| &of[side]).map(time).collect::<Vec<_>>()
            };
            let [local, remote] = [0, 1].map(|side| all(side, |branch| branch.output));
            let row = keep(report, "X2", &format!("{what}, {which}"), &remote, &local, Some(max_ratio));
            report.add(row.with_guest(setup.guest(BRANCH_MIB)));
            let (what, settled) =
                (format!("dependence on the source: {what}, {which}"), Samples::of(&all(1, |branch| branch.settled)));
            report.keep(&format!("X2 {what}"), &settled);
            report.add(Row::new("X2", what, &settled, None).with_guest(setup.guest(BRANCH_MIB)));
        }
    }
    Ok(())
}

/// Measures row X2 for the first branch to a node that has a copy of the template in its store, as some nodes of a cluster do.
pub(super) fn branches_to_a_copy(report: &mut Report, setup: &Setup) -> Result<()> {
    announce("X2: first branches to a node that stores the template");
    let copies = vec![("FARFORK_TEMPLATE_COPIES".to_owned(), "3".to_owned())];
    let nodes = Nodes::start_with(setup.program.clone(), Some(setup.cpu_flag), 3, copies, |_| Ok(()))?;
    let mut client = Daemon::attach(&nodes.socket(0))?;
    let build = linux::build_request(&setup.guests, TEMPLATE, BRANCH_MIB, ("main", MAIN))?;
    let digest = client.request("POST", "/v1/templates", &build.to_string())?["image"]["digest"].take();
    eventually("all nodes store the template", || {
        let objects = client.request("GET", "/v1/store/objects", "")?;
        Ok(objects["objects"][0]["nodes"].as_array().is_some_and(|holders| holders.len() == 3).then_some(()))
    })?;
    let [mut local, mut remote] = [Vec::new(), Vec::new()];
    for _ in 0..if setup.quick { 1 } else { 9 } {
        for (times, request) in [(&mut local, json!({})), (&mut remote, json!({"on": "node-1"}))] {
            let parent = fork_on(&mut client, TEMPLATE, "node-0")?;
            times.push(time_branch(&nodes, &parent, 0, &[request])?.output);
            linux::kill(&mut client, &parent)?;
        }
        (0..3).try_for_each(|node| remove_images_except(&nodes, node, &digest).map(drop))?;
        std::thread::sleep(super::IMAGE_RELEASE_DELAY);
    }
    let row = keep(report, "X2", "first branch to a node that stores the template", &remote, &local, Some(2.5));
    report.add(row.with_guest(setup.guest(BRANCH_MIB)));
    Ok(())
}

/// Measures row K6: the round trips of a remote branch, as the slope of its time against a delay between the nodes.
pub(super) fn round_trips(report: &mut Report, setup: &Setup) -> Result<()> {
    /// Both are long, so that little processor time can hide in the waits of only one.
    const DELAYS: [Duration; 2] = [Duration::from_millis(40), Duration::from_millis(100)];
    announce("K6: branches over a slow network");
    let nodes = Nodes::start_relayed(setup.program.clone(), setup.cpu_flag)?;
    let mut client = Daemon::attach(&nodes.socket(0))?;
    let build = linux::build_request(&setup.guests, TEMPLATE, BRANCH_MIB, ("main", MAIN))?;
    let digest = client.request("POST", "/v1/templates", &build.to_string())?["image"]["digest"].take();
    for (has_command, how) in [(true, "with its command"), (false, "followed by a command")] {
        let mut slopes: [Vec<f64>; 2] = Default::default();
        let mut request = json!({"on": "node-1"});
        if has_command {
            request["exec"] = json!({"command": ["/bin/sh", "-c", format!("read line < {TOKEN_FILE}; echo $line")]});
        }
        for _ in 0..if setup.quick { 1 } else { 3 } {
            let mut series = |delay: Duration| -> Result<Vec<Duration>> {
                nodes.set_round_trip(delay);
                let parent = fork_on(&mut client, TEMPLATE, "node-0")?;
                let times = (0..4)
                    .map(|number| Ok(time_branch(&nodes, &parent, number, std::slice::from_ref(&request))?.output))
                    .collect();
                linux::kill(&mut client, &parent)?;
                (0..3).try_for_each(|node| remove_images_except(&nodes, node, &digest).map(drop))?;
                std::thread::sleep(super::IMAGE_RELEASE_DELAY);
                times
            };
            // The first series opens the connections.
            let (short, long) = (series(Duration::ZERO).and_then(|_| series(DELAYS[0]))?, series(DELAYS[1])?);
            for (number, (short, long)) in short.into_iter().zip(long).enumerate() {
                slopes[number.min(1)].push((long.as_secs_f64() - short.as_secs_f64()) / (DELAYS[1] - DELAYS[0]).as_secs_f64());
            }
        }
        for (which, slopes) in ["the first time", "again"].into_iter().zip(slopes) {
            let (what, slopes) = (
                format!("round trips until the first output: a branch to another node {how}, {which}"),
                Samples::from_us(slopes),
            );
            report.keep(&format!("K6 {what}"), &slopes);
            let row = Row::new("K6", what, &slopes, None).in_unit("").with_target("<= 4", slopes.p50().round() <= 4.0);
            report.add(row.with_guest(setup.guest(BRANCH_MIB)));
        }
    }
    Ok(())
}

/// The times of the branches of one instant.
#[derive(Clone)]
struct Branch {
    /// From the requests until all branches have printed.
    output: Duration,
    /// The longest time for which a node fetched the image.
    settled: Duration,
}

/// Has a machine write a file, and sends these requests for branches at once. Each branch prints the file.
fn time_branch(nodes: &Nodes, parent: &str, number: usize, requests: &[Value]) -> Result<Branch> {
    let (socket, token) = (&nodes.socket(0), &format!("{parent}-{number}"));
    let mut client = Daemon::attach(socket)?;
    linux::run_program(&mut linux::agent(&client, parent)?, &["/bin/sh", "-c", &format!("echo {token} > {TOKEN_FILE}")])?;
    std::thread::sleep(PAUSE);
    let started = Instant::now();
    let printed = in_parallel(requests, |request| {
        let branched =
            Daemon::attach(socket)?.request("POST", &format!("/v1/machines/{parent}/branch"), &request.to_string())?;
        in_parallel(branched["children"].as_array().context("the response has no children")?, |child| {
            let id = linux::id_of(child)?;
            if request.get("exec").is_some() {
                ensure!(child["exec"]["stdout"] == format!("{token}\n"), "the branch did not print {token}: {child}");
                return Ok((Instant::now(), id));
            }
            Ok((echo_file(&Daemon::attach(socket)?, &id, TOKEN_FILE, token)?, id))
        })
    })?
    .concat();
    std::thread::sleep(BRANCH_INTERVAL);
    let mut settled_us = 0;
    for (_, id) in &printed {
        let residency = eventually("the branch has its memory", || {
            let residency = client.request("GET", &format!("/v1/machines/{id}"), "")?["residency"].take();
            Ok((residency["is_settled"] != false).then_some(residency))
        })?;
        settled_us = settled_us.max(residency["settled_after_us"].as_u64().unwrap_or(0));
    }
    printed.iter().try_for_each(|(_, id)| linux::kill(&mut client, id))?;
    let output = printed.iter().map(|(at, _)| *at).max().context("no branch has started")? - started;
    Ok(Branch { output, settled: Duration::from_micros(settled_us) })
}

fn in_parallel<T: Send>(items: &[Value], work: impl Fn(&Value) -> Result<T> + Sync) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a client has panicked"))?).collect()
    })
}
