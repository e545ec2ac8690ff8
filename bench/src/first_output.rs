//! `bench first-output`: rows X1, X2, X9 and K6 of docs/performance/benchmarks.md. A Linux guest is timed at the client, from sending the fork or
//! branch request until the first output of a command in the child arrives.
//!
//! Only the HTTP API and the agent protocol are used, so any released `farfork` binary can be measured.

mod steady;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use vm::{Backend, Host};

use crate::daemon::{self, Daemon};
use crate::failover::{Nodes, eventually};
use crate::report::{Guest, Report, Row, Samples, announce, backend_name};
use crate::{images, linux};

const TEMPLATE: &str = "python";
/// The guest with only BusyBox, which has no main process.
pub(crate) const BASE: &str = "base";
pub(crate) const MAIN: &str = "python3 /usr/lib/farfork/main.py json";
pub(crate) const FORK_MIB: u64 = 192;
const BRANCH_MIB: u64 = 1024;
/// Shell script that fills 512 MiB of the template for row X2 with incompressible data, in which no two extents (64 KiB blocks)
/// are equal.
const FILL: &str = "mkdir -p /mnt/data && mount -t tmpfs -o size=600m data /mnt/data && python3 -c \"import os; \
    block = os.urandom(65528); out = open('/mnt/data/fill', 'wb', 0); \
    [out.write(i.to_bytes(8, 'little') + block) for i in range(8192)]\"";
/// Path of a file in the parent's tmpfs. A child of a branch must print its content, to prove that it has the parent's memory.
const TOKEN_FILE: &str = "/dev/shm/token";
/// Number of times that each child repeats the command. The repeats give the baseline that row X1 is compared with.
const REPEATS: usize = 3;
/// Pause before a sample, in which the node refills its worker pool and finishes cleaning up.
pub(crate) const PAUSE: Duration = Duration::from_millis(150);
/// Time to wait after removing an image, because the node frees the image's memory about a second later.
const IMAGE_RELEASE_DELAY: Duration = Duration::from_millis(1500);

/// Options of the benchmarks that time Linux guests at the client.
#[derive(Args, Clone)]
pub(crate) struct Arguments {
    /// The CPU back end that runs the guests
    #[arg(long, value_enum, default_value = "soft")]
    cpu: Cpu,
    /// The farfork binary to measure, which may be an older release [default: the one next to this program]
    #[arg(long, value_name = "PATH")]
    farfork: Option<PathBuf>,
    /// The directory that `make guest` printed [default: in the user's cache]
    #[arg(long, value_name = "PATH")]
    guests: Option<PathBuf>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Cpu {
    /// The software CPU
    Soft,
    /// KVM
    Kvm,
    /// KVM if it runs guest kernels in hardware, or else the software CPU
    Auto,
}

/// The command that runs in the child. The benchmark times its first output.
#[derive(Clone, Copy)]
enum Work {
    Echo,
    Eval,
}

/// How warm the node is when it receives a fork request for row X1.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Preparation {
    /// The template was forked just before, so a spare child waits.
    Spare,
    /// The same on a node without spare children, where only a worker is prepared.
    Worker,
    /// The node has just started and loaded the template into memory. It has no workers.
    Loaded,
    /// The node has just started. The template's data is in the host's page cache.
    OnDisk,
}

/// Settings shared by the measurements of Linux guests.
pub(crate) struct Setup {
    pub(crate) program: PathBuf,
    pub(crate) guests: PathBuf,
    /// Value of `farfork node --cpu`.
    pub(crate) cpu_flag: &'static str,
    /// Name of the CPU back end in the report.
    cpu_name: &'static str,
    /// Whether the back end is a KVM that emulates guest kernels, which makes system calls a thousand times slower.
    pub(crate) is_kernel_emulated: bool,
    quick: bool,
}

pub(crate) fn run(json: Option<&Path>, quick: bool, arguments: &Arguments, rows: &[String]) -> Result<()> {
    type Measure = fn(&mut Report, &Setup) -> Result<()>;
    let (setup, mut report) = Setup::open(quick, arguments)?;
    let all: [(&str, Measure); 6] = [
        ("X1", forks),
        ("X9", steady::forks),
        ("X2", steady::branches),
        ("X2", steady::branches_to_a_copy),
        ("X2", branches),
        ("K6", steady::round_trips),
    ];
    for (_, measure) in all.into_iter().filter(|(id, _)| rows.is_empty() || rows.iter().any(|row| row == id)) {
        measure(&mut report, &setup)?;
    }
    report.finish(json)
}

/// Measures row X1: the time from a fork request until a command's first output. The baseline is the same command in a child
/// that is already running.
fn forks(report: &mut Report, setup: &Setup) -> Result<()> {
    let flags = ["--cpu", setup.cpu_flag];
    let mut node = Daemon::start(Command::new(&setup.program), flags)?;
    announce("X1: template build");
    let build = linux::build_request(&setup.guests, TEMPLATE, FORK_MIB, ("main", MAIN))?;
    node.request("POST", "/v1/templates", &build.to_string())?;
    images::make_hot(&mut node, &json!({"from": {"template": TEMPLATE}}))?;

    for (preparation, state, n, max_ratio) in [
        (Preparation::Worker, "no spare children", 40, None),
        (Preparation::Spare, "template forked shortly before", 40, Some(1.5)),
        (Preparation::Loaded, "nothing prepared", 15, Some(2.5)),
        (Preparation::OnDisk, "nothing prepared, template not loaded", 15, None),
    ] {
        let is_prepared = matches!(preparation, Preparation::Worker | Preparation::Spare);
        if preparation == Preparation::Spare {
            node = node.restart(daemon::with_spare_children(&setup.program), flags)?;
            images::make_hot(&mut node, &json!({"from": {"template": TEMPLATE}}))?;
            // A restarted node learns the shared code from its first children.
            for work in [Work::Echo, Work::Eval].repeat(5) {
                std::thread::sleep(PAUSE);
                let id = linux::id_of(&linux::fork(&mut node, TEMPLATE)?)?;
                print_hostname(&node, &id, work)?;
                linux::kill(&mut node, &id)?;
            }
        }
        for (work, command) in [(Work::Echo, "echo"), (Work::Eval, "eval")] {
            let what = format!("fork to first output of {command}, {state}");
            announce(&format!("X1: {what}"));
            let n = if setup.quick { 3 } else { n };
            let (mut firsts, mut repeats, mut with_shell) = (Vec::new(), Vec::new(), 0);
            for _ in 0..n {
                if !is_prepared {
                    node = node.restart(Command::new(&setup.program), flags)?;
                }
                std::thread::sleep(PAUSE);
                if preparation == Preparation::Loaded {
                    node.request("POST", "/v1/images/load", &json!({"name": TEMPLATE}).to_string())?;
                }
                let started = Instant::now();
                let child = linux::fork(&mut node, TEMPLATE)?;
                let id = linux::id_of(&child)?;
                firsts.push(print_hostname(&node, &id, work)? - started);
                with_shell += usize::from(child["had_shell"] == true);
                for _ in 0..REPEATS {
                    let started = Instant::now();
                    repeats.push(print_hostname(&node, &id, work)? - started);
                }
                linux::kill(&mut node, &id)?;
            }
            let is_as_labelled = if is_prepared { with_shell * 10 >= n * 9 } else { with_shell * 10 <= n };
            ensure!(is_as_labelled, "{what}: {with_shell} of {n} forks found a prebuilt worker");
            let row = keep(report, "X1", &what, &firsts, &repeats, max_ratio);
            report.add(row.with_guest(setup.guest(FORK_MIB)));
        }
    }
    Ok(())
}

/// Makes a child print its host name, and returns the time at which the output arrived. The name is derived from the child's ID
/// and exists only in that child's memory, so a correct name proves that the child ran.
fn print_hostname(node: &Daemon, id: &str, work: Work) -> Result<Instant> {
    let hostname = format!("m-{}", id.rsplit('-').next().unwrap_or(id));
    match work {
        Work::Echo => echo_file(node, id, "/proc/sys/kernel/hostname", &hostname),
        Work::Eval => {
            let reply = linux::evaluate(node, id, "__import__('os').uname().nodename")?;
            let arrived = Instant::now();
            ensure!(reply["value"] == format!("'{hostname}'"), "machine {id} returned {reply} instead of its host name");
            Ok(arrived)
        }
    }
}

/// Like [`print_hostname`], with `echo`.
pub(crate) fn echo_hostname(node: &Daemon, id: &str) -> Result<Instant> {
    print_hostname(node, id, Work::Echo)
}

/// Makes a shell echo the first line of a file, and checks the line. Returns the time at which the first output arrived.
pub(crate) fn echo_file(node: &Daemon, id: &str, file: &str, expected: &str) -> Result<Instant> {
    let script = format!("read line < {file}; echo $line");
    let (output, arrived) = linux::run_program_timed(&mut linux::agent(node, id)?, &["/bin/sh", "-c", &script])?;
    let output = String::from_utf8_lossy(&output);
    ensure!(output.trim_end() == expected, "machine {id} printed {output:?} instead of {expected:?}");
    arrived.context("the command printed nothing")
}

/// Measures row X2: a branch to another node that has the template, alternating with a branch on the parent's node as the
/// baseline.
fn branches(report: &mut Report, setup: &Setup) -> Result<()> {
    announce("X2: cluster start and template build");
    let nodes = Nodes::start(setup.program.clone(), Some(setup.cpu_flag))?;
    let mut client = Daemon::attach(&nodes.socket(0))?;
    let mut build = linux::build_request(&setup.guests, TEMPLATE, BRANCH_MIB, ("main", MAIN))?;
    build["warm"] = json!(FILL);
    let built = client.request("POST", "/v1/templates", &build.to_string())?;
    let data_mib = built["image"]["residency"]["data_bytes"].as_u64().context("the template has no size")? >> 20;

    announce("X2: branches");
    let [local, remote] = time_branches(&nodes, TEMPLATE, &built["image"]["digest"], if setup.quick { 2 } else { 15 })?;
    let what = "branch to first output of echo, on another node that has the template";
    let row = keep(report, "X2", what, &remote, &local, Some(1.25));
    report.add(row.with_guest(setup.guest(BRANCH_MIB)));
    let row = Row::new("X2", "branch to first output of echo, on the same node", &Samples::of(&local), None);
    report.add(row.with_guest(setup.guest(BRANCH_MIB)));
    report.note(format!("X2: the template holds {data_mib} MiB of data in RAM and on disk; the nodes talk over loopback."));
    Ok(())
}

/// Makes a template hot on the first two nodes, and times branches of its children on the first. Returns the times of branches
/// that stay there, and of branches to the second node.
pub(crate) fn time_branches(nodes: &Nodes, template: &str, digest: &Value, rounds: usize) -> Result<[Vec<Duration>; 2]> {
    for node in 0..2 {
        let fork = json!({"from": {"template": template}, "on": format!("node-{node}")});
        images::make_hot(&mut Daemon::attach(&nodes.socket(node))?, &fork)?;
    }
    eventually("node-1 has the whole template", || Ok(holds_image(nodes, 1, digest)?.then_some(())))?;
    let mut client = Daemon::attach(&nodes.socket(0))?;
    let (mut local, mut remote) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        for (target, samples) in [(0, &mut local), (1, &mut remote)] {
            ensure!(holds_image(nodes, 1, digest)?, "node-1 dropped the template");
            // A new parent for each sample, so that no branch reuses the work of an earlier one.
            let parent = fork_on(&mut client, template, "node-0")?;
            let token = format!("{parent}-{round}");
            let script = format!("echo {token} > {TOKEN_FILE}");
            linux::run_program(&mut linux::agent(&client, &parent)?, &["/bin/sh", "-c", &script])?;
            let request = if target == 0 { json!({}) } else { json!({"on": "node-1"}) }.to_string();
            std::thread::sleep(PAUSE);

            let started = Instant::now();
            let branched = client.request("POST", &format!("/v1/machines/{parent}/branch"), &request)?;
            let child = linux::id_of(&branched["children"][0])?;
            samples.push(echo_file(&client, &child, TOKEN_FILE, &token)? - started);

            linux::kill(&mut client, &child)?;
            linux::kill(&mut client, &parent)?;
            let copies = remove_images_except(nodes, 1, digest)?;
            ensure!(copies == target, "a branch to node-{target} left {copies} images on node-1");
            remove_images_except(nodes, 0, digest)?;
            if copies > 0 {
                std::thread::sleep(IMAGE_RELEASE_DELAY);
            }
        }
    }
    Ok([local, remote])
}

/// Forks a template on the named node and returns the child's ID.
fn fork_on(client: &mut Daemon, template: &str, node: &str) -> Result<String> {
    let forked = client.request("POST", "/v1/forks", &json!({"from": {"template": template}, "on": node}).to_string())?;
    linux::id_of(&forked["children"][0])
}

fn images_of(nodes: &Nodes, node: usize) -> Result<Vec<Value>> {
    nodes.request(node, "GET", "/v1/images", "")?["images"].as_array().cloned().context("the response lists no images")
}

/// Returns whether all memory of the image is on the node.
fn holds_image(nodes: &Nodes, node: usize, digest: &Value) -> Result<bool> {
    Ok(images_of(nodes, node)?.iter().any(|image| image["digest"] == *digest && image["residency"]["is_settled"] == true))
}

/// Removes all other images from a node, and returns how many there were.
fn remove_images_except(nodes: &Nodes, node: usize, digest: &Value) -> Result<usize> {
    let mut others = images_of(nodes, node)?;
    others.retain(|image| image["digest"] != *digest);
    for image in &others {
        nodes.request(node, "DELETE", &format!("/v1/images/{}", linux::id_of(image)?), "")?;
    }
    Ok(others.len())
}

/// Records the raw samples of a measurement and of its baseline in the report, and returns the table row that summarizes them.
pub(crate) fn keep(
    report: &mut Report,
    id: &str,
    what: &str,
    times: &[Duration],
    control: &[Duration],
    max_ratio: Option<f64>,
) -> Row {
    let (times, control) = (Samples::of(times), Samples::of(control));
    report.keep(&format!("{id} {what}"), &times);
    report.keep(&format!("{id} {what}: control"), &control);
    let row = Row::new(id, what, &times, Some(control.p50()));
    match max_ratio {
        Some(max) => row.with_target(format!("<= {max}x"), times.p50() <= max * control.p50()),
        None => row,
    }
}

impl Setup {
    /// Returns the settings that the options select, and an empty report.
    pub(crate) fn open(quick: bool, arguments: &Arguments) -> Result<(Self, Report)> {
        let has_hardware = || Host::open_for(Backend::Kvm).is_ok_and(|host| !host.emulates_ring_0());
        let (backend, cpu_flag) = match arguments.cpu {
            Cpu::Kvm => (Backend::Kvm, "kvm"),
            Cpu::Auto if has_hardware() => (Backend::Kvm, "kvm"),
            Cpu::Soft | Cpu::Auto => (Backend::Soft, "soft"),
        };
        let host = Host::open_for(backend).map_err(|error| anyhow!("{error}; {}", error.remedy()))?;
        let mut report = Report::new(&host, quick);
        let program = daemon::program(arguments.farfork.as_deref())?;
        if arguments.farfork.is_some() {
            report.name_version_of(&program)?;
        }
        let guests = arguments.guests.clone().map_or_else(linux::default_guests, Ok)?;
        let is_kernel_emulated = backend == Backend::Kvm && host.emulates_ring_0();
        Ok((Self { program, guests, cpu_flag, cpu_name: backend_name(&host), is_kernel_emulated, quick }, report))
    }

    /// Returns the request that builds a template of [`FORK_MIB`] from the guest `base` or `python`.
    pub(crate) fn build_request(&self, rootfs: &str) -> Result<Value> {
        linux::build_request(&self.guests, rootfs, FORK_MIB, if rootfs == BASE { ("warm", "true") } else { ("main", MAIN) })
    }

    /// Describes the guest of [`Self::build_request`].
    pub(crate) fn guest_of(&self, rootfs: &str) -> Guest {
        let python = self.guest(FORK_MIB);
        if rootfs == BASE { Guest { name: "Linux with BusyBox".to_owned(), ..python } } else { python }
    }

    pub(crate) fn guest(&self, memory_mib: u64) -> Guest {
        Guest { name: "Linux with Python".to_owned(), memory_mib, cpu: self.cpu_name.to_owned() }
    }
}
