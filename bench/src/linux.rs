//! `bench linux`: rows G1 to G4 of docs/performance/benchmarks.md, and the stages of building the templates that they use.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use agent::protocol::{Exec, Exit, FromAgent, Identity, ToAgent, VERSION, receive, send};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use types::MachineId;

use crate::daemon::{self, Daemon};
use crate::report::{Report, Row, Samples, announce};
use crate::{floor, http, images};

const NO_OPTIONS: [&str; 0] = [];
/// Python modules that the template preloads. The baseline measurement imports them in a new interpreter.
const IMPORTS: &[&str] = &["json", "hashlib", "random", "uuid"];
const IMPORTS_QUICK: &[&str] = &["json"];
const MIB: f64 = (1u64 << 20) as f64;

/// Paths of the guest files and of a reusable template.
pub(crate) struct Given {
    pub(crate) guests: Option<PathBuf>,
    /// File for the warm Python template, which takes half a minute to build where KVM emulates guest kernels.
    pub(crate) template: Option<PathBuf>,
}

impl Given {
    pub(crate) fn guests(&self) -> Result<PathBuf> {
        self.guests.clone().map_or_else(default_guests, Ok)
    }
}

pub(crate) fn run(json: Option<&Path>, quick: bool, farfork: Option<&Path>, given: &Given) -> Result<()> {
    let host = floor::open_host()?;
    let mut report = Report::new(&host, quick);
    let program = daemon::program(farfork)?;
    let guests = given.guests()?;
    let n = if quick { 3 } else { 20 };
    let mut node = Daemon::start(Command::new(&program), NO_OPTIONS)?;
    // Run `/bin/true` as the warm-up, so that the program that row G2 times is already in the guest's page cache.
    let base = || build(&node, &guests, "base", 64, ("warm", "/bin/true"));
    let imports = if quick { IMPORTS_QUICK } else { IMPORTS };
    let main = format!("python3 /usr/lib/farfork/main.py {}", imports.join(" "));
    let python = || build(&node, &guests, "python", 192, ("main", &main));
    let built = if quick {
        report.note("--quick: the templates were built at the same time, which slows both on few cores; only json is imported");
        std::thread::scope(|scope| {
            let base = scope.spawn(base);
            let python = python();
            [base.join().expect("the thread does not panic"), python]
        })
    } else {
        [base(), python()]
    };
    for built in built {
        built?.report(&mut report)?;
    }
    for template in ["python", "base"] {
        images::make_hot(&mut node, &json!({"from": {"template": template}}))?;
    }

    let (ready, firsts, control) = readiness(&mut report, &mut node, n)?;
    report.add(Row::new("G1", "fork -> first exit", &firsts, None));
    let met = ready.p50() <= 3.0 * control.p50();
    report.add(
        Row::new("G1", "fork -> ready; control: the same identity steps repeated in a child", &ready, Some(control.p50()))
            .with_target("<= 3x", met),
    );
    exec(&mut report, &mut node, n, &ready)?;
    eval(&mut report, &mut node, n, imports)?;
    memory(&mut report, &mut node, n)?;
    // The export comes last, so that its disk writes disturb no measurement.
    if let Some(file) = &given.template {
        std::fs::remove_file(file).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
        run_subcommand(&program, node.socket(), &["template", "export", "python"], file)?;
    }
    report.finish(json)
}

/// Runs a farfork subcommand with a file as its last argument.
pub(crate) fn run_subcommand(program: &Path, socket: &Path, words: &[&str], file: &Path) -> Result<()> {
    let status = Command::new(program).env("FARFORK_SOCKET", socket).args(words).arg(file).stdout(Stdio::null()).status()?;
    ensure!(status.success(), "{words:?} {} exited with {status}", file.display());
    Ok(())
}

pub(crate) fn default_guests() -> Result<PathBuf> {
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
    let caches = std::env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(home)
        .context("neither XDG_CACHE_HOME nor HOME is set: pass --guests")?;
    let guests = caches.join("farfork/guest/current");
    ensure!(guests.join("vmlinux").exists(), "no guest kernel in {}: run `make guest`, or pass --guests", guests.display());
    Ok(guests)
}

/// Returns farfork's kernel for this host.
pub(crate) fn kernel(guests: &Path) -> PathBuf {
    let variant = guests.join("vmlinux-pvm");
    if variant.exists() && Path::new(vm::host::EMULATES_RING_0).exists() { variant } else { guests.join("vmlinux") }
}

/// Returns the request that builds a template from a guest of `make guest`.
pub(crate) fn build_request(guests: &Path, rootfs: &str, mib: u64, warm: (&str, &str)) -> Result<Value> {
    let file = |name: &str| guests.join(name).canonicalize().with_context(|| format!("opening {name}; `make guest` builds it"));
    Ok(json!({
        "name": rootfs, "kernel": kernel(guests).canonicalize().context("opening the kernel")?, "initrd": file("initrd")?, "rootfs": file(&format!("{rootfs}.ext4"))?,
        "memory_bytes": mib << 20, warm.0: warm.1,
    }))
}

/// A built template and the node's response to the build.
struct Built {
    name: String,
    mib: u64,
    response: Value,
}

fn build(node: &Daemon, guests: &Path, rootfs: &str, mib: u64, warm: (&str, &str)) -> Result<Built> {
    announce(&format!("template build of {rootfs}"));
    let body = build_request(guests, rootfs, mib, warm)?;
    let response = http::json(&http::request(&mut node.connect()?, "POST", "/v1/templates", &body.to_string())?)?;
    Ok(Built { name: rootfs.to_owned(), mib, response })
}

impl Built {
    fn report(&self, report: &mut Report) -> Result<()> {
        let Self { name, mib, response } = self;
        for stage in response["built"].as_array().context("the response has no build stages")? {
            let stage_name = stage["stage"].as_str().context("a build stage has no name")?;
            let samples = Samples::from_us(vec![stage["took_us"].as_f64().context("the response lacks a duration")?]);
            report.keep(&format!("template {name}: {stage_name}"), &samples);
            report.add(Row::new("build", format!("template {name}, {mib} MiB: {stage_name}"), &samples, None));
        }
        Ok(())
    }
}

/// Forks one child of a template, and returns its entry in the response.
pub(crate) fn fork(node: &mut Daemon, template: &str) -> Result<Value> {
    let body = json!({"from": {"template": template}}).to_string();
    let response = node.request("POST", "/v1/forks", &body)?;
    let child = response["children"][0].clone();
    ensure!(child["ready_us"].as_u64().is_some(), "the fork returned no ready child: {response}");
    Ok(child)
}

pub(crate) fn id_of(child: &Value) -> Result<String> {
    Ok(child["id"].as_str().context("the response has no ID")?.to_owned())
}

pub(crate) fn kill(node: &mut Daemon, id: &str) -> Result<()> {
    node.request("DELETE", &format!("/v1/machines/{id}"), "").map(drop)
}

/// Connects to a machine's agent and completes the handshake.
pub(crate) fn agent(node: &Daemon, id: &str) -> Result<UnixStream> {
    let mut stream = node.connect()?;
    let head = format!(
        "POST /v1/machines/{id}/agent HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: farfork-agent/1\r\n\
         Content-Length: 0\r\n\r\n"
    );
    stream.write_all(head.as_bytes())?;
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        response.push(byte[0]);
    }
    ensure!(response.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&response));
    greet(stream)
}

/// Completes the handshake on a stream to an agent.
pub(crate) fn greet(mut stream: UnixStream) -> Result<UnixStream> {
    match exchange(&mut stream, &ToAgent::Hello { version: VERSION })? {
        FromAgent::Hello { .. } => Ok(stream),
        other => bail!("unexpected handshake from the agent: {other:?}"),
    }
}

fn exchange(stream: &mut UnixStream, message: &ToAgent) -> Result<FromAgent> {
    send(stream, message)?;
    Ok(receive(stream)?)
}

/// Runs a program and returns its standard output. Fails unless it exits with status 0.
pub(crate) fn run_program(stream: &mut UnixStream, program: &[&str]) -> Result<Vec<u8>> {
    Ok(run_program_timed(stream, program)?.0)
}

/// Like [`run_program`], but also returns the time at which the first output arrived, if there was any.
pub(crate) fn run_program_timed(stream: &mut UnixStream, program: &[&str]) -> Result<(Vec<u8>, Option<Instant>)> {
    let arguments = program.iter().map(|word| (*word).to_owned()).collect();
    let mut message = exchange(stream, &ToAgent::Exec(Exec { arguments, ..Exec::default() }))?;
    let (mut output, mut first) = (Vec::new(), None);
    loop {
        match message {
            FromAgent::Stdout(bytes) => {
                first = first.or_else(|| Some(Instant::now()));
                output.extend(bytes);
            }
            FromAgent::Exited(Exit::Status(0)) => return Ok((output, first)),
            other => bail!("{program:?} failed in the guest; the agent sent {other:?}"),
        }
        message = receive(stream)?;
    }
}

/// Evaluates an expression in a machine's warm interpreter.
pub(crate) fn evaluate(node: &Daemon, id: &str, code: &str) -> Result<Value> {
    let mut stream = agent(node, id)?;
    let request = json!({"op": "eval", "code": code}).to_string();
    send(&mut stream, &ToAgent::Ask { bytes: u32::try_from(request.len())? })?;
    send(&mut stream, &ToAgent::Data(request.into_bytes()))?;
    let FromAgent::Reply { bytes } = receive(&mut stream)? else { bail!("expected a reply from the agent") };
    let mut response = Vec::new();
    while response.len() < bytes as usize {
        let FromAgent::Data(piece) = receive(&mut stream)? else { bail!("expected reply data from the agent") };
        response.extend(piece);
    }
    Ok(serde_json::from_slice(&response)?)
}

/// Measures row G1. Returns the times from a fork until the child is ready, the times until its first VM exit, and the
/// baseline. The baseline is the time to connect to a child that is already ready and send it an identity again.
fn readiness(report: &mut Report, node: &mut Daemon, n: usize) -> Result<(Samples, Samples, Samples)> {
    announce("G1: fork to ready");
    let (mut readies, mut firsts, mut controls) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..n {
        let child = fork(node, "base")?;
        let id = id_of(&child)?;
        readies.push(child["ready_us"].as_f64().context("the response lacks a duration")?);
        firsts.push(child["first_us"].as_f64().context("the response lacks a duration")?);
        let own: MachineId = id.parse::<uuid::Uuid>().map(MachineId::from_uuid)?;
        for _ in 0..3 {
            let started = Instant::now();
            // Repeat the steps that the node performs after a fork: connect to the agent, handshake, and send the identity.
            let mut stream = agent(node, &id)?;
            let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
            let identity = Identity {
                id: own,
                hostname: "again".to_owned(),
                seed: [7; 32],
                unix_ns: u64::try_from(now.as_nanos())?,
                address: None,
                without: Vec::new(),
            };
            match exchange(&mut stream, &ToAgent::Identity(identity))? {
                FromAgent::Ready(_) => controls.push(started.elapsed()),
                other => bail!("unexpected reply to the identity message: {other:?}"),
            }
        }
        kill(node, &id)?;
    }
    let (readies, firsts) = (Samples::from_us(readies), Samples::from_us(firsts));
    let controls = Samples::of(&controls);
    report.keep("G1 ready", &readies);
    report.keep("G1 first", &firsts);
    report.keep("G1 control", &controls);
    Ok((readies, firsts, controls))
}

/// Measures row G2: the time from a fork until `true` exits in the child, compared with running `true` again in the same child.
fn exec(report: &mut Report, node: &mut Daemon, n: usize, ready: &Samples) -> Result<()> {
    announce("G2: fork to exec");
    let (mut first, mut again) = (Vec::new(), Vec::new());
    for _ in 0..n {
        let started = Instant::now();
        let child = fork(node, "base")?;
        let id = id_of(&child)?;
        let mut stream = agent(node, &id)?;
        run_program(&mut stream, &["/bin/true"])?;
        first.push(started.elapsed());
        for _ in 0..2 {
            let started = Instant::now();
            let mut stream = agent(node, &id)?;
            run_program(&mut stream, &["/bin/true"])?;
            again.push(started.elapsed());
        }
        kill(node, &id)?;
    }
    let (first, again) = (Samples::of(&first), Samples::of(&again));
    report.keep("G2 fork to exec", &first);
    report.keep("G2 control", &again);
    let due = ready.p50() + 1.1 * again.p50();
    report.add(
        Row::new("G2", "fork -> exit of `true`; control: `true` again in that child", &first, Some(again.p50()))
            .with_target(format!("<= G1 + 1.1x = {:.0} us", due), first.p50() <= due),
    );
    Ok(())
}

/// Measures row G3: evaluating an expression in the template's running Python interpreter, compared with starting a new
/// interpreter for it.
fn eval(report: &mut Report, node: &mut Daemon, n: usize, imports: &[&str]) -> Result<()> {
    announce("G3: warm eval, and python3 -c");
    let cold_runs = if n > 5 { 5 } else { 1 };
    let (mut warm, mut cold) = (Vec::new(), Vec::new());
    let child = fork(node, "python")?;
    let id = id_of(&child)?;
    for number in 0..n {
        let started = Instant::now();
        let response = evaluate(node, &id, &format!("json.dumps({number})"))?;
        warm.push(started.elapsed());
        ensure!(response["value"] == format!("'{number}'"), "wrong result: {response}");
    }
    let imports = imports.join(",");
    for _ in 0..cold_runs {
        let started = Instant::now();
        let mut stream = agent(node, &id)?;
        let output = run_program(&mut stream, &["python3", "-c", &format!("import {imports}; print(json.dumps(7))")])?;
        cold.push(started.elapsed());
        ensure!(output == b"7\n", "wrong result: {output:?}");
    }
    kill(node, &id)?;
    let (warm, cold) = (Samples::of(&warm), Samples::of(&cold));
    report.keep("G3 warm", &warm);
    report.keep("G3 cold", &cold);
    let met = warm.p50() * 50.0 <= cold.p50();
    report.add(
        Row::new("G3", "warm eval in a child; control: python3 -c with the same imports there", &warm, Some(cold.p50()))
            .with_target("<= 1/50", met),
    );
    Ok(())
}

/// Measures row G4: the private guest memory of an idle child.
fn memory(report: &mut Report, node: &mut Daemon, n: usize) -> Result<()> {
    announce("G4: private memory of idle children");
    let mut private = Vec::new();
    let mut ids = Vec::new();
    for _ in 0..n {
        ids.push(id_of(&fork(node, "base")?)?);
    }
    // Let the children finish their startup work.
    std::thread::sleep(Duration::from_secs(1));
    for id in &ids {
        let shown = node.request("GET", &format!("/v1/machines/{id}"), "")?;
        private.push(shown["usage"]["private_bytes"].as_f64().with_context(|| format!("{shown}"))? / MIB);
    }
    for id in &ids {
        kill(node, id)?;
    }
    let private = Samples::from_us(private);
    report.keep("G4 private", &private);
    let met = private.p50() <= 1.5e6 / MIB;
    let row = Row::new("G4", "private memory of an idle child after ready, all alive", &private, None).in_mib();
    report.add(row.with_target("<= 1.5 MB", met));
    Ok(())
}
