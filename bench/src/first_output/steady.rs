//! The rows of steady use: forks without a rest (X9), and a long-lived machine that is branched again and again (X2).

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};

use super::{
    BRANCH_MIB, FORK_MIB, MAIN, PAUSE, REPEATS, Setup, TEMPLATE, echo_file, echo_hostname, fork_on, keep, remove_images_except,
};
use crate::daemon::{self, Daemon};
use crate::failover::Nodes;
use crate::report::{Report, announce};
use crate::{images, linux};

/// A file on the parent's disk. A branch must print its content.
const TOKEN_FILE: &str = "/root/token";
/// Time after a branch, in which its memory arrives.
const BRANCH_INTERVAL: Duration = Duration::from_secs(1);
/// Number of untimed forks of each template, from which the node learns their shared code.
const LEARNING_FORKS: usize = 8;

/// Measures row X9: a fork, its first output and its kill, followed at once by the next fork.
pub(super) fn forks(report: &mut Report, setup: &Setup) -> Result<()> {
    let mut node = Daemon::start(daemon::with_spare_children(&setup.program), ["--cpu", setup.cpu_flag])?;
    let templates: Vec<String> = (0..if setup.quick { 2 } else { 8 }).map(|number| format!("{TEMPLATE}-{number}")).collect();
    announce("X9: template builds");
    for template in &templates {
        let mut build = linux::build_request(&setup.guests, TEMPLATE, FORK_MIB, ("main", MAIN))?;
        build["name"] = json!(template);
        node.request("POST", "/v1/templates", &build.to_string())?;
        images::make_hot(&mut node, &json!({"from": {"template": template}}))?;
        for _ in 0..LEARNING_FORKS {
            std::thread::sleep(PAUSE);
            time_fork(&mut node, template, 0)?;
        }
    }
    for (used, what) in [(&templates[..1], "one template"), (&templates[..], "several templates in turn")] {
        let what = format!("fork to first output of echo, without a rest, {what}");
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
        report.add(row.with_guest(setup.guest(FORK_MIB)));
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
        let mut times: Vec<[Vec<Duration>; 2]> = vec![Default::default(); if setup.quick { 2 } else { 6 }];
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
            let [local, remote] = [0, 1].map(|side| times.iter().flat_map(|of| of[side].clone()).collect::<Vec<_>>());
            let row = keep(report, "X2", &format!("{what}, {which}"), &remote, &local, Some(max_ratio));
            report.add(row.with_guest(setup.guest(BRANCH_MIB)));
        }
    }
    Ok(())
}

/// Has a machine write a file, and sends these requests for branches at once. Returns the time until all have printed the file.
fn time_branch(nodes: &Nodes, parent: &str, number: usize, requests: &[Value]) -> Result<Duration> {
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
            Ok((echo_file(&Daemon::attach(socket)?, &id, TOKEN_FILE, token)?, id))
        })
    })?
    .concat();
    std::thread::sleep(BRANCH_INTERVAL);
    printed.iter().try_for_each(|(_, id)| linux::kill(&mut client, id))?;
    Ok(printed.iter().map(|(at, _)| *at).max().context("no branch has started")? - started)
}

fn in_parallel<T: Send>(items: &[Value], work: impl Fn(&Value) -> Result<T> + Sync) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a client has panicked"))?).collect()
    })
}
