//! Failed deployments leave no partial state, name the host and the cause, and are repaired by the next run.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use super::lab::{self, Lab};
use super::played::{inventory, packages, play, playbook};

const HOSTS: [(&str, bool); 3] = [("node-1", true), ("node-2", true), ("node-3", true)];

fn start(lab: &mut Lab) {
    lab.start(&[("node-1", "bookworm"), ("node-2", "bookworm"), ("node-3", "trixie")]);
}

fn assert_nothing_installed(lab: &Lab) {
    for host in lab.hosts() {
        let found = host.said("command -v farfork; ls /var/lib/farfork/*.json").out;
        assert_eq!(found, "", "{}", host.name);
    }
}

#[test]
fn unsuitable_hosts_are_reported_before_any_change() {
    lab::inside("deploy::failures::unsuitable_hosts_are_reported_before_any_change", |lab| {
        start(lab);
        let listed = inventory(lab, &packages(lab, 1), &HOSTS);
        // The lab's hosts share one kernel and one clock, so wrap `uname` and `date` to fake another CPU and a wrong time.
        let wrap = |host: &str, program: &str, body: &str| {
            let file = format!("/usr/local/bin/{program}");
            lab.host(host).sh(&format!("cat >{file} <<'END'\n#!/bin/sh\n{body}\nEND\nchmod +x {file}"));
        };
        wrap("node-1", "uname", r#"[ "$1" = -m ] && echo aarch64 || exec /usr/bin/uname "$@""#);
        wrap("node-2", "date", "echo $(($(/usr/bin/date +%s) - 7200))");
        lab.host("node-3").sh("mkdir -p /var/lib/farfork && mount -t tmpfs -o size=8m tmpfs /var/lib/farfork");
        let refused = play(lab, &listed, "site", &[]);
        refused.refused("node-1: farfork requires x86-64, but this host is aarch64");
        refused.refused("s behind this machine's");
        refused.refused("node-3: 8 MiB are free");
        assert_nothing_installed(lab);

        lab.host("node-1").sh("rm /usr/local/bin/uname");
        lab.host("node-2").sh("rm /usr/local/bin/date");
        lab.host("node-3").sh("umount /var/lib/farfork");
        lab.set_link("node-3", "down");
        play(lab, &listed, "site", &[]).refused("node-3");
        assert_nothing_installed(lab);
        play(lab, &listed, "site", &["--limit", "node-1"]).refused("without --limit");
        assert_nothing_installed(lab);
    });
}

#[test]
fn interrupted_run_is_completed_by_the_next() {
    lab::inside("deploy::failures::interrupted_run_is_completed_by_the_next", |lab| {
        start(lab);
        let listed = inventory(lab, &packages(lab, 1), &HOSTS);
        for at in
            ["TASK [farfork : Install the packages with apt]", "TASK [Create the cluster]", "TASK [farfork : Join the cluster]"]
        {
            let mut run = playbook(lab, &listed, "site", &[]).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            let output = BufReader::new(run.stdout.take().unwrap());
            let has_reached_task = output.lines().map_while(Result::ok).any(|line| line.starts_with(at));
            assert!(has_reached_task, "the playbook exited without printing {at:?}");
            std::thread::sleep(std::time::Duration::from_millis(700));
            run.kill().unwrap();
            run.wait().unwrap();
        }
        play(lab, &listed, "site", &[]).assert_ok();
        for host in lab.hosts() {
            let nodes = host.json("node ls");
            let votes = nodes["nodes"].as_array().unwrap().iter().filter(|node| node["votes"] == true).count();
            assert_eq!(votes, 3, "{}: {nodes}", host.name);
            assert_eq!(
                host.said("grep -rl ffjoin1- /root /tmp /var/tmp").out,
                "",
                "no token is left in a file of {}",
                host.name
            );
        }
        lab.assert_no_secret_logged();
    });
}
