//! Spare children, which get their identity before a fork asks for them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use chaos::network::Network;
use rustix::process::{Pid, Signal};
use serde_json::Value;

use super::network::gateway;
use super::{BASE, PYTHON, Shared, eval, fork, in_time, node, provide, sh};
use crate::real::family;
use crate::support::Node;

/// Has a program that logs the time as long as it runs.
const TICKING: Shared = Shared {
    name: "ticking",
    arguments: &["--rootfs", "base", "--ram", "64MiB", "--warm", "(while sleep 0.1; do date +%s; done > /tmp/ticks 2>&1 &)"],
};

/// Has a main process with a hook.
const HOOKED: Shared = Shared {
    name: "with-hook",
    arguments: &[
        "--rootfs=python",
        "--ram=128MiB",
        "--warm=echo 'import __main__; __main__.on_fork(len)' >/usr/lib/farfork/hook.py",
        "--main=python3 /usr/lib/farfork/main.py hook",
    ],
};

fn unix_time() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

/// Forks one child. Returns it, and the seconds by which its ID is older than the request.
fn fork_one(node: &Node, template: Shared, more: &[&str]) -> (Value, f64) {
    let asked = unix_time();
    let child = node.json(&[&["fork", template.name], more].concat())["children"][0].clone();
    let age = asked - time_of_id(&child);
    (child, age)
}

fn time_of_id(child: &Value) -> f64 {
    let (seconds, nanoseconds) = id(child).parse::<uuid::Uuid>().unwrap().get_timestamp().unwrap().to_unix();
    Duration::new(seconds, nanoseconds).as_secs_f64()
}

fn id(child: &Value) -> &str {
    child["id"].as_str().unwrap()
}

/// Forks until a child has waited for at least `wait`. Returns it and its age.
pub(super) fn take_spare(node: &Node, template: Shared, more: &[&str], wait: Duration) -> (Value, f64) {
    let mut found = None;
    let mut preparation = Duration::from_millis(200);
    in_time("a fork gets a spare child", || {
        // Preparing one takes seconds where KVM emulates the guest's kernel.
        preparation = (preparation * 2).min(Duration::from_secs(30));
        std::thread::sleep(wait + preparation);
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

/// Asserts that the image's workers end well before spare children expire on their own.
fn assert_workers_end(node: &Node) {
    let began = Instant::now();
    while !workers(node).is_empty() {
        assert!(began.elapsed() < Duration::from_secs(30), "workers still have the image");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Asserts that repeated forks get no spare child.
fn assert_no_spares(node: &Node, template: Shared, more: &[&str]) {
    for _ in 0..5 {
        assert!(fork_one(node, template, more).1 < 0.01);
        std::thread::sleep(Duration::from_millis(300));
    }
}

#[test]
fn no_time_passes_in_a_spare_child_until_it_is_taken() {
    let node = node(&[]);
    provide(&node, TICKING);
    let numbers =
        |child: &str, command: &str| sh(&node, child, command).lines().map(|line| line.parse().unwrap()).collect::<Vec<f64>>();
    let uptime_at_fork = numbers(&fork(&node, TICKING, 2)[0], "cut -d ' ' -f 1 /proc/uptime")[0];
    take_spare(&node, TICKING, &[], Duration::ZERO);
    let (child, age) = take_spare(&node, TICKING, &[], Duration::from_secs(5));
    let taken = time_of_id(&child) + age;
    let [clock, uptime] = numbers(id(&child), "date +%s; cut -d ' ' -f 1 /proc/uptime")[..] else { panic!("two lines") };
    assert!(clock > taken - 3.0 && clock < unix_time() + 1.0, "{clock} at {taken}");
    assert!(uptime - uptime_at_fork < unix_time() - taken + 3.0, "from {uptime_at_fork} to {uptime} in {age} s");
    in_time("the template's program runs", || {
        numbers(id(&child), "tail -n 1 /tmp/ticks").first().is_some_and(|last| *last > clock)
    });
    let ticks = numbers(id(&child), "cat /tmp/ticks");
    assert!(!ticks.iter().any(|tick| (taken - age..taken - 3.0).contains(tick)), "it ran before {taken}: {ticks:?}");
    assert_eq!(node.json(&["ls"])["machines"].as_array().unwrap().len(), 4, "spare children are not listed");
}

#[test]
fn spare_children_and_their_branches_are_unique() {
    let node = node(&[]);
    provide(&node, PYTHON);
    let mut children = fork(&node, PYTHON, 2);
    children.extend((0..2).map(|_| id(&take_spare(&node, PYTHON, &[], Duration::ZERO).0).to_owned()));
    children.push(id(&node.json(&["branch", &children[3]])["children"][0]).to_owned());
    let mut seen = BTreeSet::new();
    for child in &children {
        let names = format!("m-{}\n{}", child.rsplit('-').next().unwrap(), child.replace('-', ""));
        assert_eq!(sh(&node, child, "hostname; cat /etc/machine-id"), names);
        assert!(seen.insert(eval(&node, child, "random.random()")) && seen.insert(eval(&node, child, "uuid.uuid4()")));
    }
}

#[test]
fn a_template_with_a_fork_hook_has_no_spare_children() {
    let node = node(&[]);
    let hook = "mkdir -p /etc/farfork/fork.d && cd /etc/farfork/fork.d && echo '#!/bin/sh' > hook && chmod +x hook";
    node.json(&[&["template", "build", BASE.name], BASE.arguments, &["--warm", hook]].concat());
    assert_no_spares(&node, BASE, &[]);
}

#[test]
fn a_spare_child_that_takes_much_memory_is_not_kept() {
    let node = node(&[]);
    let shell = r#"rm /bin/sh && printf '#!/bin/ash\n[ "$2" = echo ] && dd if=/dev/zero of=/tmp/a bs=1M count=40\nexec /bin/ash "$@"' > /bin/sh && chmod +x /bin/sh"#;
    node.json(&["template", "build", BASE.name, "--rootfs", "base", "--ram", "128MiB", "--warm", shell]);
    let child = fork(&node, BASE, 2).remove(0);
    node.cli(&["exec", &child, "--", "/bin/sh", "-c", "echo"]);
    assert_eq!(sh(&node, &child, "stat -c %s /tmp/a"), (40 << 20).to_string());
    std::thread::sleep(Duration::from_secs(3));
    assert_no_spares(&node, BASE, &[]);
}

#[test]
fn spare_children_fit_their_fork_are_replaced_when_lost_and_end_with_the_template() {
    let node = node(&[]);
    provide(&node, BASE);
    take_spare(&node, BASE, &[], Duration::ZERO);
    std::thread::sleep(Duration::from_millis(500));
    assert!(fork_one(&node, BASE, &["--memory-limit", "16MiB"]).1 < 0.01, "a spare child has another memory limit");
    take_spare(&node, BASE, &["--memory-limit", "16MiB"], Duration::ZERO);
    node.json(&["kill", "--all"]);

    std::thread::sleep(Duration::from_millis(500));
    in_time("the node reports its spare child", || node.http("GET", "/v1/node", b"").json()["pool"][0]["spare_children"] == 1);
    let lost = workers(&node);
    assert!(!lost.is_empty());
    for pid in lost {
        rustix::process::kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap_or_default();
    }
    let (child, _) = fork_one(&node, BASE, &["--memory-limit", "16MiB"]);
    assert_eq!(sh(&node, id(&child), "echo alive"), "alive");

    take_spare(&node, BASE, &[], Duration::ZERO);
    node.json(&["kill", "--all"]);
    std::thread::sleep(Duration::from_millis(500));
    node.json(&["template", "rm", BASE.name]);
    assert_workers_end(&node);
}

#[test]
fn spare_children_do_not_keep_an_idle_template_in_memory() {
    let node = node(&["--image-idle-timeout", "3s"]);
    provide(&node, BASE);
    fork(&node, BASE, 2);
    take_spare(&node, BASE, &[], Duration::ZERO);
    node.json(&["kill", "--all"]);
    assert_workers_end(&node);
}

#[test]
fn a_connected_fork_takes_a_spare_child_only_if_no_hooks_run_in_it() {
    let network = Network::new("spares", 1).unwrap();
    if let Some(reason) = network.why_shared() {
        return println!("SKIPPED: guests with a network, since there are no network namespaces here: {reason}");
    }
    let node = network.host(0).run_in(|| node(&["--guest-network", "10.90.0.0/24"]));
    provide(&node, BASE);
    let (child, _) = take_spare(&node, BASE, &["--network"], Duration::ZERO);
    sh(&node, id(&child), &format!("ping -c 1 -W 60 {}", gateway(child["address"].as_str().unwrap())));

    provide(&node, PYTHON);
    take_spare(&node, PYTHON, &["--network"], Duration::ZERO);

    provide(&node, HOOKED);
    take_spare(&node, HOOKED, &[], Duration::ZERO);
    std::thread::sleep(Duration::from_millis(500));
    assert_no_spares(&node, HOOKED, &["--network"]);
}

#[test]
fn with_the_router_a_spare_child_has_its_link_unless_its_hooks_use_the_network() {
    const HOOK: &str = "import socket, __main__ as farfork
errors = []
farfork.on_fork(lambda seed: errors.append(socket.socket().connect_ex(('169.254.0.1', 7))))";

    let network = Network::new("linked", 1).unwrap();
    if let Some(reason) = network.why_shared() {
        return println!("SKIPPED: guests with a network, since there are no network namespaces here: {reason}");
    }
    let _listener = network.host(0).run_in(|| std::net::TcpListener::bind("127.0.0.1:7").unwrap());
    let node = network.host(0).run_in(|| node(&["--guest-router", "--guest-open-host", "127.0.0.1:7"]));
    provide(&node, PYTHON);

    // The rules are those of the fork, and a fork without a network gets no link.
    let connect = "__import__('socket').socket().connect_ex(('169.254.0.1', 7))";
    for (flags, errno) in [(&["--network"][..], "0"), (&["--network", "--deny", "127.0.0.1"], "111"), (&[], "101")] {
        let (child, _) = take_spare(&node, PYTHON, flags, Duration::ZERO);
        assert_eq!(node.cli(&["eval", id(&child), connect]).out.trim(), errno, "{flags:?}");
    }

    let warm = format!("cat > /usr/lib/farfork/hook.py <<'END'\n{HOOK}\nEND");
    let main = "--main=python3 /usr/lib/farfork/main.py hook";
    node.json(&["template", "build", "hooked", "--rootfs=python", "--ram=128MiB", "--warm", &warm, main]);
    for _ in 0..4 {
        let child = node.json(&["fork", "hooked", "--network"])["children"][0].take();
        assert_eq!(node.cli(&["eval", id(&child), "__import__('hook').errors"]).out.trim(), "[0]");
        std::thread::sleep(Duration::from_millis(300));
    }
}

#[test]
fn more_than_four_templates_have_spare_children() {
    let node = node(&[]);
    provide(&node, BASE);
    let names: Vec<String> = (0..6).map(|number| format!("t{number}")).collect();
    names.iter().for_each(|name| _ = node.json(&["template", "build", name, "--from", BASE.name, "--warm", "true"]));
    let mut preparation = Duration::from_millis(500);
    in_time("each template has a spare child", || {
        preparation = (preparation * 2).min(Duration::from_secs(60));
        names.iter().for_each(|name| _ = node.json(&["kill", id(&node.json(&["fork", name])["children"][0])]));
        std::thread::sleep(preparation);
        node.http("GET", "/v1/node", b"").json()["pool"].as_array().unwrap()[0]["spare_children"].as_u64() >= Some(6)
    });
}

#[test]
fn spare_children_can_be_turned_off() {
    let node = node(&["--spare-children", "0"]);
    provide(&node, BASE);
    assert_no_spares(&node, BASE, &[]);
}
