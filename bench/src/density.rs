//! `bench density`: rows X3 to X6 of docs/performance/benchmarks.md, the processor time and memory that many Linux guests take.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::{Value, json};

use crate::daemon::Daemon;
use crate::failover::Nodes;
use crate::first_output::{self, BASE, MAIN, Setup, echo_hostname, keep};
use crate::report::{Report, Row, Samples, announce};
use crate::{host, images, linux};

const ROWS: [&str; 4] = ["X3", "X4", "X5", "X6"];
const TEMPLATE: &str = "python";
const MEMORY_MIB: u64 = 192;
/// Time after a fork from which its children count as idle, and the time for which they are then observed.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const IDLE_TIME: Duration = Duration::from_secs(5);
/// Time after which the timers from a guest's boot have expired, and the duration of the sample that is taken then.
const STEADY_TIME: Duration = Duration::from_secs(100);
const STEADY_SAMPLE_TIME: Duration = Duration::from_secs(60);
/// Time in which a node finishes killing its machines.
const CLEANUP_TIME: Duration = Duration::from_secs(2);
const READER_MIB: u64 = 512;
/// Writes 200 MiB in which no two extents are equal, and removes them from the guest's memory.
const WRITE_FILE: &str = "python3 -c \"import os; block = os.urandom(65528); out = open('/data', 'wb', 0); \
    [(out.write(i.to_bytes(8, 'little') + block), i % 64 or (os.sync(), os.posix_fadvise(out.fileno(), 0, 0, 4))) \
    for i in range(3200)]\" && sync && echo 1 > /proc/sys/vm/drop_caches";
/// Reads that file, and prints the sum of the numbers of its extents.
const READ_FILE: &str =
    "f = open('/data', 'rb', 0); print(sum(int.from_bytes(f.read(65536)[:8], 'little') for _ in range(3200)))";

/// Options of `bench density`.
#[derive(Args)]
#[group(id = "density")]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: first_output::Arguments,
    /// Measure only these rows (comma-separated). X4 and X5 are measured together
    #[arg(long, value_name = "ROW", value_delimiter = ',', value_parser = ROWS)]
    rows: Vec<String>,
    /// Multiply the numbers of tasks and of children in rows X3 to X5 by this
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    scale: f64,
}

impl Arguments {
    pub(crate) fn all_rows(common: first_output::Arguments, scale: f64) -> Self {
        Self { common, rows: Vec::new(), scale }
    }
}

/// A node with the hot template.
struct Bed {
    setup: Setup,
    nodes: Nodes,
    node: Daemon,
    rounds: usize,
    scale: f64,
}

pub(crate) fn run(json: Option<&std::path::Path>, quick: bool, arguments: &Arguments) -> Result<()> {
    let (setup, mut report) = Setup::open(quick, &arguments.common)?;
    let nodes = Nodes::start_with(setup.program.clone(), Some(setup.cpu_flag), 1, Vec::new(), |_| Ok(()))?;
    let mut node = Daemon::attach(&nodes.socket(0))?;
    let build = linux::build_request(&setup.guests, TEMPLATE, MEMORY_MIB, ("main", MAIN))?;
    node.request("POST", "/v1/templates", &build.to_string())?;
    images::make_hot(&mut node, &json!({"from": {"template": TEMPLATE}}))?;
    let mut bed = Bed { setup, nodes, node, rounds: if quick { 1 } else { 3 }, scale: arguments.scale };
    type Measure = fn(&mut Bed, &mut Report) -> Result<()>;
    let all: [(&[&str], Measure); 3] = [(&["X3"], Bed::tasks), (&["X4", "X5"], Bed::children), (&["X6"], Bed::readers)];
    for (rows, measure) in all {
        if arguments.rows.is_empty() || rows.iter().any(|row| arguments.rows.iter().any(|wanted| wanted == row)) {
            announce(&rows.join(", "));
            measure(&mut bed, &mut report)?;
        } else {
            report.leave_out(rows, "--rows");
        }
    }
    report.finish(json)
}

/// Returns the average number of the host's processors that are busy during `time`.
fn busy_cores(time: Duration) -> Result<f64> {
    let (busy, started) = (host::busy_time()?, Instant::now());
    std::thread::sleep(time);
    Ok((host::busy_time()? - busy).as_secs_f64() / started.elapsed().as_secs_f64())
}

impl Bed {
    /// Measures row X3: the host's processor time for each task of a job.
    fn tasks(&mut self, report: &mut Report) -> Result<()> {
        self.tasks_of(report, TEMPLATE, "")?;
        self.node.request("POST", "/v1/templates", &self.setup.build_request(BASE)?.to_string())?;
        images::make_hot(&mut self.node, &json!({"from": {"template": BASE}}))?;
        self.tasks_of(report, BASE, "BusyBox: ")
    }

    fn tasks_of(&mut self, report: &mut Report, template: &str, label: &str) -> Result<()> {
        let (count, mut times, mut walls, mut repeats) = (self.scaled(3000), Vec::new(), Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            let child = linux::id_of(&linux::fork(&mut self.node, template)?)?;
            echo_hostname(&self.node, &child)?;
            for _ in 0..20 {
                let started = Instant::now();
                repeats.push(echo_hostname(&self.node, &child)? - started);
            }
            self.kill_all()?;
            let (before, started) = (host::busy_time()?, Instant::now());
            self.job(template, count)?;
            times.push((host::busy_time()? - before) / count);
            walls.push(f64::from(count) / started.elapsed().as_secs_f64());
        }
        let what =
            format!("{label}processor time of the host for each of {count} `echo` tasks; control: `echo` in a running child");
        let row = keep(report, "X3", &what, &times, &repeats, Some(2.5));
        report.add(row.with_guest(self.setup.guest_of(template)));
        let throughput = Row::new("X3", format!("{label}throughput of that job"), &Samples::from_us(walls), None);
        report.add(throughput.in_unit("tasks/s").with_guest(self.setup.guest_of(template)));
        Ok(())
    }

    /// Runs a job, and checks that each task has printed its number.
    fn job(&self, template: &str, count: u32) -> Result<()> {
        let mut command = Command::new(&self.setup.program);
        command.env("FARFORK_SOCKET", self.nodes.socket(0)).args(["run", template, "--quiet", "-n", &count.to_string()]);
        let output = command.args(["--", "/bin/sh", "-c", "echo $FARFORK_TASK"]).output()?;
        ensure!(output.status.success(), "farfork run failed: {}", String::from_utf8_lossy(&output.stderr));
        let mut tasks = Vec::new();
        for result in serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>() {
            let result = result?;
            ensure!(result["stdout"] == format!("{}\n", result["task"]), "wrong result: {result}");
            tasks.extend(result["task"].as_u64());
        }
        tasks.sort_unstable();
        ensure!(tasks.into_iter().eq(0..count.into()), "some tasks have no result, or several");
        Ok(())
    }

    /// Measures rows X4 and X5: the time until many children are ready, and what they use while idle.
    fn children(&mut self, report: &mut Report) -> Result<()> {
        let many = self.scaled(1000);
        let few = many.div_ceil(10);
        let (mut times, mut controls, mut cores, mut memory) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut steady = Vec::new();
        for round in 1..=self.rounds {
            // A new node for each sample, so that none finds the workers of the last.
            self.restart()?;
            controls.push(self.fork(TEMPLATE, few)?.0);
            self.restart()?;
            let before = host::settled_memory_mib()?;
            let (took, children) = self.fork(TEMPLATE, many)?;
            times.push(took);
            std::thread::sleep(SETTLE_TIME);
            cores.push(busy_cores(IDLE_TIME)?);
            memory.push((host::memory_mib()? - before) / f64::from(many));
            if round > 1 && round == self.rounds {
                std::thread::sleep(STEADY_TIME - SETTLE_TIME - IDLE_TIME);
                steady.push(busy_cores(STEADY_SAMPLE_TIME)?);
            }
            children.iter().step_by(50).try_for_each(|child| echo_hostname(&self.node, child).map(drop))?;
        }
        self.kill_all()?;
        let row = keep(report, "X4", &format!("{many} children are ready; control: {few}"), &times, &controls, Some(11.0));
        report.add(row.with_guest(self.setup.guest(MEMORY_MIB)));
        let max_cores = 0.05 * f64::from(many) / 1000.0;
        self.add(
            report,
            ("X5", &format!("processors that the host uses with {many} idle children")),
            cores,
            "cores",
            Some(max_cores),
        );
        if !steady.is_empty() {
            self.add(report, ("X5", "the same, 100 s after the fork"), steady, "cores", Some(max_cores));
        }
        self.add(report, ("X5", "host memory of each, with its share of the node's spare workers"), memory, "MiB", Some(1.0));
        Ok(())
    }

    /// Measures row X6: the memory of children that read the same file.
    fn readers(&mut self, report: &mut Report) -> Result<()> {
        let mut build = linux::build_request(&self.setup.guests, TEMPLATE, READER_MIB, ("warm", WRITE_FILE))?;
        (build["name"], build["disk_bytes"]) = (json!("files"), json!(512 << 20));
        self.node.request("POST", "/v1/templates", &build.to_string())?;
        // The disk cache is in the page cache, which the host's memory otherwise leaves out.
        let memory_mib = || Ok::<f64, anyhow::Error>(host::settled_memory_mib()? + host::mapped_files_mib()?);
        let (count, before) = (if self.rounds == 1 { 5 } else { 50 }, memory_mib()?);
        for child in self.fork("files", count)?.1 {
            let sum = linux::run_program(&mut linux::agent(&self.node, &child)?, &["python3", "-c", READ_FILE])?;
            ensure!(sum == b"5118400\n", "machine {child} read other data");
        }
        let samples = Samples::from_us(vec![(memory_mib()? - before) / f64::from(count)]);
        let what = format!("host memory of each of {count} children that have read the same 200 MiB");
        report.keep(&format!("X6 {what}"), &samples);
        let row = Row::new("X6", what, &samples, None).in_mib();
        // Fewer children have a larger share of the file.
        let row = if count == 50 { row.with_target("<= 20 MiB", samples.p50() <= 20.0) } else { row };
        report.add(row.with_guest(self.setup.guest(READER_MIB)));
        self.kill_all()
    }

    /// Returns the time until all children of one request are ready, and their IDs.
    fn fork(&mut self, template: &str, count: u32) -> Result<(Duration, Vec<String>)> {
        let started = Instant::now();
        let forked =
            self.node.request("POST", "/v1/forks", &json!({"from": {"template": template}, "count": count}).to_string())?;
        let took = started.elapsed();
        let children = forked["children"].as_array().context("the response lists no children")?;
        ensure!(
            children.len() == count as usize,
            "only {} of {count} children are ready: {}",
            children.len(),
            forked["failures"][0]
        );
        Ok((took, children.iter().map(linux::id_of).collect::<Result<_>>()?))
    }

    fn kill_all(&mut self) -> Result<()> {
        self.node.request("POST", "/v1/machines/kill", r#"{"all": true}"#)?;
        std::thread::sleep(CLEANUP_TIME);
        Ok(())
    }

    fn restart(&mut self) -> Result<()> {
        self.kill_all()?;
        self.nodes.kill(0)?;
        // Placement reserves more for a child than an idle one uses, and would refuse 2,000 on a host of 24 GiB.
        self.nodes.arguments = &["--machine-memory", "1024GiB"];
        self.nodes.run(0)?;
        self.nodes.settle()?;
        self.node = Daemon::attach(&self.nodes.socket(0))?;
        images::make_hot(&mut self.node, &json!({"from": {"template": TEMPLATE}}))
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
    fn scaled(&self, count: u32) -> u32 {
        ((f64::from(count) * self.scale) as u32).max(1)
    }

    fn add(&self, report: &mut Report, (id, what): (&str, &str), values: Vec<f64>, unit: &str, max: Option<f64>) {
        let samples = Samples::from_us(values);
        report.keep(&format!("{id} {what}"), &samples);
        let row = Row::new(id, what, &samples, None).in_unit(unit).with_guest(self.setup.guest(MEMORY_MIB));
        report.add(match max {
            Some(max) => row.with_target(format!("<= {max} {unit}"), samples.p50() <= max),
            None => row,
        });
    }
}
