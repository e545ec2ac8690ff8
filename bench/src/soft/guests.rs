//! Benchmarks Linux guests on the software CPU, and the same guests in QEMU for comparison.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::count;
use crate::daemon::Daemon;
use crate::linux;
use crate::report::{Report, Row, Samples, announce};
use crate::{qemu, rival};

const MIB: u64 = 192;

/// Times of each step, in farfork or in QEMU.
#[derive(Default)]
struct Timings {
    boot: Vec<Duration>,
    exec: Vec<Duration>,
    python: Vec<Duration>,
    eval: Vec<Duration>,
    mix: Vec<Duration>,
}

/// Number of repetitions of each step.
struct Times {
    boots: usize,
    each: usize,
    mixes: usize,
    /// Number of rounds in one run of the CPU workload (`bench/examples/mix.rs`).
    rounds: u32,
    /// Number of idle children whose memory is measured.
    idle: usize,
}

pub(super) fn run(report: &mut Report, quick: bool, farfork: &Path, guests: &Path, qemu: &Path) -> Result<()> {
    let times = if quick {
        Times { boots: 1, each: 5, mixes: 1, rounds: 500, idle: 10 }
    } else {
        Times { boots: 10, each: 50, mixes: 5, rounds: 2000, idle: 100 }
    };
    let directory = tempfile::tempdir()?;
    let mix = compile_mix(directory.path())?;
    let rootfs = with_mix(guests, &mix, directory.path())?;
    announce("the mix's instructions, step by step");
    let instructions = count::instructions_per_round(&mix)?;
    let native = natively(&mix, &times)?;
    let control = match rival::version(qemu) {
        None => {
            report.note(format!(
                "S1, S2, S3: no control: {} is not installed (Debian's package qemu-system-x86)",
                qemu.display()
            ));
            None
        }
        Some(version) => {
            report.note(format!("S1, S2, S3: the control is {version}, TCG, CPU model Nehalem"));
            Some(in_qemu(qemu, guests, &rootfs, &times)?)
        }
    };
    let ours = in_farfork(report, farfork, guests, &rootfs, &times)?;

    let mut row = |id: &str, what: &str, of: fn(&Timings) -> &Vec<Duration>, most: f64, limit_us: f64, reach: &str| {
        let samples = Samples::of(of(&ours));
        let control = control.as_ref().map(|control| Samples::of(of(control)));
        report.keep(&format!("{id} {what}"), &samples);
        if let Some(control) = &control {
            report.keep(&format!("{id} {what}, in QEMU"), control);
        }
        let met = samples.p50() <= limit_us && control.as_ref().is_none_or(|control| samples.p50() <= most * control.p50());
        let row = Row::new(id, what, &samples, control.as_ref().map(Samples::p50)).with_target(reach, met);
        report.add(row.measurable(control.is_some()));
    };
    let any = f64::INFINITY;
    let boot = "the kernel's first instruction until the agent answers; control: until the first program speaks";
    row("S1", boot, |took| &took.boot, 0.7, 3e6, "<= 0.7x, <= 3 s");
    row("S2", "`true`, asked for and ended", |took| &took.exec, 0.8, any, "<= 0.8x");
    row("S2", "`python3 -S -c pass`", |took| &took.python, 0.8, any, "<= 0.8x");
    row("S2", "an expression in a warm interpreter", |took| &took.eval, 0.8, any, "<= 0.8x");

    // Compute the speed in MIPS (million instructions per second), which equals instructions per microsecond.
    let speed = |took: &[Duration]| {
        let all = instructions as f64 * f64::from(times.rounds);
        Samples::from_us(took.iter().map(|took| all / (took.as_secs_f64() * 1e6)).collect())
    };
    let (ours, control) = (speed(&ours.mix), control.map(|control| speed(&control.mix)));
    report.keep("S3 mix, MIPS", &ours);
    let row = Row::new("S3", "a warm mix of computations; control: QEMU", &ours, control.map(|control| control.p50()));
    report.add(row.in_unit("MIPS").with_target(">= 150 MIPS", ours.p50() >= 150.0));
    let native = speed(&native);
    report.keep("S3 mix here, MIPS", &native);
    report.add(
        Row::new("S3", "  the same on this host's own CPU; control: the software CPU", &native, Some(ours.p50()))
            .in_unit("MIPS"),
    );
    Ok(())
}

/// Compiles the CPU workload (`bench/examples/mix.rs`) statically for baseline x86-64, so that it runs the same instructions
/// everywhere.
fn compile_mix(directory: &Path) -> Result<PathBuf> {
    let (source, program) = (directory.join("mix.rs"), directory.join("mix"));
    std::fs::write(&source, include_str!("../../examples/mix.rs"))?;
    let status = Command::new("rustc")
        .args(["--edition", "2024", "-O", "-C", "target-cpu=x86-64", "-C", "target-feature=+crt-static", "-o"])
        .args([&program, &source])
        .status()
        .context("rustc")?;
    ensure!(status.success(), "rustc exited with {status}");
    Ok(program)
}

/// Copies the Python root file system and adds the compiled CPU workload `mix` to the copy.
fn with_mix(guests: &Path, mix: &Path, directory: &Path) -> Result<PathBuf> {
    let rootfs = directory.join("python.ext4");
    std::fs::copy(guests.join("python.ext4"), &rootfs).context("copying python.ext4; `make guest` builds it")?;
    let write = format!("write {} /usr/bin/mix", mix.display());
    for command in [write.as_str(), "set_inode_field /usr/bin/mix mode 0100755"] {
        let output = Command::new("debugfs").args(["-w", "-R", command]).arg(&rootfs).output().context("debugfs")?;
        ensure!(output.status.success(), "debugfs: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(rootfs)
}

fn natively(mix: &Path, times: &Times) -> Result<Vec<Duration>> {
    let once = |_| {
        let started = Instant::now();
        ensure!(
            Command::new(mix).arg(times.rounds.to_string()).output()?.status.success(),
            "the mix program failed on the host"
        );
        Ok(started.elapsed())
    };
    (0..times.mixes).map(once).collect()
}

fn in_farfork(report: &mut Report, farfork: &Path, guests: &Path, rootfs: &Path, times: &Times) -> Result<Timings> {
    let mut node = Daemon::start(Command::new(farfork), ["--cpu", "soft"])?;
    let mut took = Timings::default();
    announce("S1: boots");
    for number in 0..times.boots {
        if number > 0 {
            node.request("DELETE", "/v1/templates/python", "")?;
        }
        let mut body = linux::build_request(guests, "python", MIB, ("main", "python3 /usr/lib/farfork/main.py json"))?;
        body["rootfs"] = json!(rootfs);
        let built = node.request("POST", "/v1/templates", &body.to_string())?;
        let stages = built["built"].as_array().context("the response has no build stages")?;
        let boot = stages.iter().find(|stage| stage["stage"] == "boot").context("the build has no boot stage")?;
        took.boot.push(Duration::from_micros(boot["took_us"].as_u64().context("the response lacks a duration")?));
    }
    announce("S2: programs");
    let id = linux::id_of(&linux::fork(&mut node, "python")?)?;
    let timed = |program: &[&str], count: usize| -> Result<Vec<Duration>> {
        let mut took = Vec::new();
        // The first run fills the page cache and is discarded.
        for _ in 0..=count {
            let started = Instant::now();
            linux::run_program(&mut linux::agent(&node, &id)?, program)?;
            took.push(started.elapsed());
        }
        Ok(took.split_off(1))
    };
    took.exec = timed(&["/bin/true"], times.each)?;
    took.python = timed(&["python3", "-S", "-c", "pass"], times.each)?;
    for number in 0..times.each {
        let started = Instant::now();
        let reply = linux::evaluate(&node, &id, &format!("json.dumps({number})"))?;
        took.eval.push(started.elapsed());
        ensure!(reply["value"] == format!("'{number}'"), "wrong result: {reply}");
    }
    announce("S3: the mix");
    took.mix = timed(&["/usr/bin/mix", &times.rounds.to_string()], times.mixes)?;
    linux::kill(&mut node, &id)?;

    announce("S5: idle Linux children");
    let ids: Vec<String> = (0..times.idle).map(|_| linux::id_of(&linux::fork(&mut node, "python")?)).collect::<Result<_>>()?;
    std::thread::sleep(super::SETTLE_TIME);
    let mut shares = Vec::new();
    for id in &ids {
        let shown = node.request("GET", &format!("/v1/machines/{id}"), "")?;
        shares.push(shown["usage"]["pss_bytes"].as_f64().context("the response has no PSS")? / f64::from(1 << 20));
    }
    let shares = Samples::from_us(shares);
    report.keep("S5 PSS of an idle Linux child, MiB", &shares);
    let met = shares.p50() <= 3e6 / f64::from(1 << 20);
    report.add(Row::new("S5", "PSS of an idle Linux child with Python", &shares, None).in_mib().with_target("<= 3 MB", met));
    Ok(took)
}

fn in_qemu(qemu: &Path, guests: &Path, rootfs: &Path, times: &Times) -> Result<Timings> {
    let mut took = Timings::default();
    let machine = qemu::Machine { guests, rootfs, mib: MIB, writes_through: false };
    announce("the control: boots in QEMU");
    for _ in 1..times.boots {
        took.boot.push(qemu::Guest::boot(Command::new(qemu), &machine)?.1);
    }
    let (mut process, boot) = qemu::Guest::boot(Command::new(qemu), &machine)?;
    let guest = process.console()?;
    took.boot.push(boot);
    announce("the control: programs in QEMU");
    let mut timed =
        |line: &str, count: usize| -> Result<Vec<Duration>> { (0..=count).map(|_| Ok(guest.run(line)?.0)).skip(1).collect() };
    took.exec = timed("/bin/true", times.each)?;
    took.python = timed("python3 -S -c pass", times.each)?;
    took.mix = timed(&format!("/usr/bin/mix {}", times.rounds), times.mixes)?;
    // From here on, Python reads expressions from the console.
    let warm = r#"python3 -c 'import json, sys; any(print(eval(line), "@do" + "ne", flush=True) for line in iter(sys.stdin.readline, ""))'"#;
    guest.send_line(warm)?;
    for number in 0..=times.each {
        let (each, output) = guest.run(&format!("json.dumps({number})"))?;
        ensure!(output.contains(&number.to_string()), "wrong result: {output}");
        took.eval.push(each);
    }
    took.eval.remove(0);
    Ok(took)
}
