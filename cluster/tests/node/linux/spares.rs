//! Spare children, which get their identity before a fork asks for them.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chaos::network::Network;
use rustix::process::{Pid, Signal};
use serde_json::Value;

use super::network::gateway;
use super::{BASE, Shared, fork, in_time, node, provide, sh};
use crate::real::family;
use crate::support::Node;

/// Has a fork hook that logs its runs, and a program that logs the time as long as it runs.
const HOOKED: Shared = Shared {
    name: "hooked",
    arguments: &[
        "--rootfs",
        "base",
        "--memory",
        "64MiB",
        "--warm",
        "mkdir -p /etc/farfork/fork.d && cd /etc/farfork/fork.d && \
         printf '#!/bin/sh\\necho $FARFORK_HOSTNAME $(head -c 16 /dev/urandom | md5sum) >> /tmp/hook; cat /proc/uptime > /tmp/uptime' > log && \
         chmod +x log && (while sleep 0.1; do date +%s >> /tmp/ticks; done > /dev/null 2>&1 &)",
    ],
};

fn unix_time() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

/// Forks one child. Returns it, and the seconds by which its ID is older than the request.
fn fork_one(node: &Node, template: Shared, more: &[&str]) -> (Value, f64) {
    let asked = unix_time();
    let child = node.json(&[&["fork", template.name], more].concat())["children"][0].clone();
    let (seconds, nanoseconds) = id(&child).parse::<uuid::Uuid>().unwrap().get_timestamp().unwrap().to_unix();
    (child, asked - Duration::new(seconds, nanoseconds).as_secs_f64())
}

fn id(child: &Value) -> &str {
    child["id"].as_str().unwrap()
}

/// Forks until a child has waited for at least `wait`. Returns it and its age.
fn take_spare(node: &Node, template: Shared, more: &[&str], wait: Duration) -> (Value, f64) {
    let mut found = None;
    in_time("a fork gets a spare child", || {
        std::thread::sleep(wait + Duration::from_millis(400));
        let (child, age) = fork_one(node, template, more);
        if age > wait.as_secs_f64() {
            found = Some((child, age));
        } else {
            node.json(&["kill", id(&child)]);
        }
        found.is_some()
    });
    found.unwrap()
}

/// The workers that have mapped an image's memory.
fn workers(node: &Node) -> Vec<i32> {
    let has_image = |pid: &i32| {
        std::fs::read_to_string(format!("/proc/{pid}/maps"))
            .is_ok_and(|maps| ["parent", "host-image"].iter().any(|kind| maps.contains(&format!("/memfd:farfork-{kind}"))))
    };
    family(node.pid().as_raw_pid()).into_iter().filter(|pid| *pid != node.pid().as_raw_pid()).filter(has_image).collect()
}

#[test]
fn a_spare_child_is_unique_and_no_time_passes_in_it_until_it_is_taken() {
    let node = node(&[]);
    provide(&node, HOOKED);
    let ordinary = fork(&node, HOOKED, 2).remove(0);
    let (first, _) = take_spare(&node, HOOKED, &[], Duration::ZERO);
    let (second, age) = take_spare(&node, HOOKED, &[], Duration::from_secs(4));
    let taken = unix_time();
    let times = sh(&node, id(&second), "date +%s; cut -d ' ' -f 1 /proc/uptime /tmp/uptime");
    let [clock, uptime, uptime_of_hook] = times.lines().map(|line| line.parse().unwrap()).collect::<Vec<f64>>()[..] else {
        panic!("{times}")
    };
    assert!(clock > taken - 2.0 && clock < unix_time() + 1.0, "{clock} at {taken}");
    assert!(uptime - uptime_of_hook < unix_time() - taken + age - 3.0, "{times} after {age} s");
    let ticks = sh(&node, id(&second), "sleep 1; cat /tmp/ticks");
    let ticks: Vec<f64> = ticks.lines().map(|line| line.parse().unwrap()).collect();
    assert!(ticks.last().is_some_and(|last| *last >= clock), "the template's program runs: {ticks:?}");
    assert!(!ticks.iter().any(|tick| (taken - age - 1.0..taken - 3.0).contains(tick)), "it ran early: {ticks:?} {taken}");

    let mut seeds = BTreeSet::new();
    for child in [&ordinary, id(&first), id(&second)] {
        let (hook, hostname) = (sh(&node, child, "cat /tmp/hook"), format!("m-{}", child.rsplit('-').next().unwrap()));
        assert_eq!((hook.lines().count(), hook.split(' ').next()), (1, Some(&*hostname)), "{hook}");
        assert!(seeds.insert(hook.split(' ').nth(1).unwrap().to_owned()));
        assert_eq!(sh(&node, child, "cat /etc/machine-id"), child.replace('-', ""));
    }
    let branch = node.json(&["branch", id(&second)]);
    assert_eq!(sh(&node, id(&branch["children"][0]), "wc -l < /tmp/hook"), "2");
    assert_eq!(node.json(&["ls"])["machines"].as_array().unwrap().len(), 5, "spare children are not listed");
}

#[test]
fn spare_children_fit_their_fork_are_replaced_when_lost_and_end_with_the_template() {
    let node = node(&[]);
    provide(&node, BASE);
    take_spare(&node, BASE, &[], Duration::ZERO);
    std::thread::sleep(Duration::from_millis(500));
    assert!(fork_one(&node, BASE, &["--limit", "16MiB"]).1 < 0.01, "a spare child has another memory limit");
    take_spare(&node, BASE, &["--limit", "16MiB"], Duration::ZERO);
    node.json(&["kill", "--all"]);

    std::thread::sleep(Duration::from_millis(500));
    let lost = workers(&node);
    assert!(!lost.is_empty());
    for pid in lost {
        rustix::process::kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap_or_default();
    }
    let (child, _) = fork_one(&node, BASE, &["--limit", "16MiB"]);
    assert_eq!(sh(&node, id(&child), "echo alive"), "alive");

    take_spare(&node, BASE, &[], Duration::ZERO);
    node.json(&["kill", "--all"]);
    std::thread::sleep(Duration::from_millis(500));
    node.json(&["template", "rm", BASE.name]);
    crate::support::eventually("no worker has the image", || workers(&node).is_empty());
}

#[test]
fn spare_children_do_not_keep_an_idle_template_in_memory() {
    let node = node(&["--image-idle-timeout", "3s"]);
    provide(&node, BASE);
    fork(&node, BASE, 2);
    take_spare(&node, BASE, &[], Duration::ZERO);
    node.json(&["kill", "--all"]);
    crate::support::eventually("no worker has the image", || workers(&node).is_empty());
}

#[test]
fn a_connected_fork_takes_a_spare_child_only_if_the_image_has_no_hooks() {
    let network = Network::new("spares", 1).unwrap();
    if let Some(reason) = network.why_shared() {
        return println!("SKIPPED: guests with a network, since there are no network namespaces here: {reason}");
    }
    let node = network.host(0).run_in(|| node(&["--guest-network", "10.90.0.0/24"]));
    provide(&node, BASE);
    let (child, _) = take_spare(&node, BASE, &["--network"], Duration::ZERO);
    sh(&node, id(&child), &format!("ping -c 1 -W 60 {}", gateway(child["address"].as_str().unwrap())));

    provide(&node, HOOKED);
    take_spare(&node, HOOKED, &[], Duration::ZERO);
    std::thread::sleep(Duration::from_millis(500));
    assert!(fork_one(&node, HOOKED, &["--network"]).1 < 0.01);
}

#[test]
fn spare_children_can_be_turned_off() {
    let node = node(&["--spare-children", "0"]);
    provide(&node, BASE);
    for _ in 0..5 {
        assert!(fork_one(&node, BASE, &[]).1 < 0.01);
        std::thread::sleep(Duration::from_millis(300));
    }
}
