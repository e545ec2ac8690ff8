//! `bench builds`: rows B1 to B3 of docs/performance/benchmarks.md. Dockerfiles on a Debian image from a registry on loopback, timed at the
//! client.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::client::{Client, Target};
use api::wire::{BuildEvent, BuildSource, ClusterBuildRequest, DockerfileSource};
use artifact::testing::Registry;
use serde_json::json;

use crate::daemon::Daemon;
use crate::first_output::{Arguments, PAUSE, Setup, echo_file, keep};
use crate::linux;
use crate::report::{Guest, Report, announce};

const TEMPLATE: &str = "app";
const MEMORY_MIB: u64 = 1024;
/// File that the last step of each build writes, and that a fork of its result has to print.
const TOKEN_FILE: &str = "/token";
/// Steps that resemble a small project's: it creates an environment, compiles code and commits files.
const COMMANDS: [&str; 3] = [
    "python3 -m venv --without-pip /opt/venv",
    "cp -r /usr/lib/python3.11/email /usr/lib/python3.11/asyncio /opt && python3 -m compileall -qf /opt/email /opt/asyncio",
    "cd /opt && git init -q && git add . && git -c user.name=a -c user.email=a@example.com commit -qm first",
];

/// The times of one build.
struct Timed {
    whole: Duration,
    /// Time until the image was downloaded and unpacked, if it was not cached.
    pull: Option<Duration>,
    /// Number of `RUN` steps that were not cached.
    steps_run: usize,
}

pub(crate) fn run(json: Option<&Path>, quick: bool, arguments: &Arguments) -> Result<()> {
    let (setup, mut report) = Setup::open(quick, arguments)?;
    let directory = tempfile::tempdir()?;
    let registry = Registry::start(directory.path(), false);
    let archive = setup.guests.join("sandbox.tar");
    let plain =
        std::fs::read(&archive).with_context(|| format!("reading {}; `make sandboxes` builds it", archive.display()))?;
    let packed = Command::new("gzip").arg("-1c").arg(&archive).output().context("running gzip")?.stdout;
    let image = registry.push_image("debian", &[(&packed, &plain)], &json!({}));
    report.note(format!("B3: the image has one layer of {} MiB, or {} MiB with gzip.", plain.len() >> 20, packed.len() >> 20));
    let add = |report: &mut Report, id: &str, what: &str, [times, control]: [Vec<Duration>; 2], max_ratio: Option<f64>| {
        let row = keep(report, id, what, &times, &control, max_ratio);
        report.add(row.with_guest(Guest { name: "Debian 12".to_owned(), ..setup.guest(MEMORY_MIB) }));
    };

    announce("B1, B2: cached builds");
    let [unchanged, changed] = cached(&setup, &image, if quick { 3 } else { 20 })?;
    add(&mut report, "B1", "unchanged build; control: a fork of its template", unchanged, Some(3.0));
    add(&mut report, "B2", "build with a changed last step, `echo`; control: that command in a running child", changed, None);
    announce("B3: cold builds");
    let n = if quick { 1 } else { 5 };
    let what = "cold build with three commands; control: pulling and unpacking, plus the commands in a running child";
    add(&mut report, "B3", what, cold(&setup, &image, &COMMANDS, n)?, Some(1.2));
    add(&mut report, "B3", "the same with only an `echo`", cold(&setup, &image, &[], n)?, Some(1.2));
    report.finish(json)
}

/// Returns the samples and the controls of rows B1 and B2.
fn cached(setup: &Setup, image: &str, n: usize) -> Result<[[Vec<Duration>; 2]; 2]> {
    let mut node = start(setup)?;
    build(&node, &dockerfile(image, &[], "first"))?;
    let [mut unchanged, mut forks, mut changed, mut commands] = [const { Vec::new() }; 4];
    for round in 0..n {
        let token = format!("round-{round}");
        let text = dockerfile(image, &[], &token);
        for (samples, steps_run) in [(&mut changed, 1), (&mut unchanged, 0)] {
            std::thread::sleep(PAUSE);
            let built = build(&node, &text)?;
            ensure!(built.steps_run == steps_run, "{} steps ran instead of {steps_run}", built.steps_run);
            samples.push(built.whole);
        }
        std::thread::sleep(PAUSE);
        let started = Instant::now();
        let child = linux::id_of(&linux::fork(&mut node, TEMPLATE)?)?;
        forks.push(started.elapsed());
        echo_file(&node, &child, TOKEN_FILE, &token)?;
        commands.push(time_commands(&node, &child, &[&token_command(&token)])?);
        linux::kill(&mut node, &child)?;
    }
    Ok([[unchanged, forks], [changed, commands]])
}

/// Returns the samples and the controls of row B3. Each sample has a new node.
fn cold(setup: &Setup, image: &str, commands: &[&str], n: usize) -> Result<[Vec<Duration>; 2]> {
    let (mut builds, mut controls) = (Vec::new(), Vec::new());
    for _ in 0..n {
        let mut node = start(setup)?;
        let built = build(&node, &dockerfile(image, commands, "cold"))?;
        let child = linux::id_of(&linux::fork(&mut node, TEMPLATE)?)?;
        echo_file(&node, &child, TOKEN_FILE, "cold")?;
        linux::kill(&mut node, &child)?;

        build(&node, &format!("FROM {image}"))?;
        let child = linux::id_of(&linux::fork(&mut node, TEMPLATE)?)?;
        let ran = time_commands(&node, &child, &[commands, &[&token_command("cold")]].concat())?;
        builds.push(built.whole);
        controls.push(built.pull.context("the build reported no pull")? + ran);
    }
    Ok([builds, controls])
}

fn start(setup: &Setup) -> Result<Daemon> {
    let mut command = Command::new(&setup.program);
    command.env("FARFORK_GUESTS", &setup.guests);
    Daemon::start(command, ["--cpu", setup.cpu_flag])
}

fn token_command(token: &str) -> String {
    format!("echo {token} > {TOKEN_FILE}")
}

fn dockerfile(image: &str, commands: &[&str], token: &str) -> String {
    let steps: String = commands.iter().flat_map(|command| ["RUN ", command, "\n"]).collect();
    format!("FROM {image}\n{steps}RUN {}\n", token_command(token))
}

fn time_commands(node: &Daemon, machine: &str, commands: &[&str]) -> Result<Duration> {
    let started = Instant::now();
    for command in commands {
        linux::run_program(&mut linux::agent(node, machine)?, &["/bin/sh", "-c", command])?;
    }
    Ok(started.elapsed())
}

fn build(node: &Daemon, dockerfile: &str) -> Result<Timed> {
    let source = BuildSource::Dockerfile(DockerfileSource { text: dockerfile.to_owned(), ..DockerfileSource::default() });
    let (name, memory_bytes) = (Some(TEMPLATE.to_owned()), Some(MEMORY_MIB << 20));
    let request = ClusterBuildRequest { name, memory_bytes, ..ClusterBuildRequest::of(source) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let client = Client::new(Target::Socket(node.socket().to_owned()));
    let (started, mut pull, mut steps_run) = (Instant::now(), None, 0);
    runtime.block_on(client.build(&request, None, |event| match event {
        BuildEvent::Progress(text) if text == "booting" => drop(pull.get_or_insert_with(|| started.elapsed())),
        BuildEvent::Step(text) => steps_run += usize::from(text.starts_with("RUN") && !text.ends_with("(cached)")),
        _ => {}
    }))?;
    Ok(Timed { whole: started.elapsed(), pull, steps_run })
}
