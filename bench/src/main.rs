//! `bench`: the benchmarks behind docs/performance/benchmarks.md. Each figure is compared with a control from the same run.
#![forbid(unsafe_code)]

mod beside;
mod beside_qemu;
mod builds;
mod cluster;
mod console;
mod daemon;
mod density;
mod failover;
mod firecracker;
mod first_output;
mod floor;
mod host;
mod http;
mod images;
mod jobs;
mod kvm;
mod linux;
mod local;
mod node;
mod peers;
mod process;
mod proof;
mod qemu;
mod remote;
mod report;
mod rival;
mod scale;
mod soft;
mod store;
mod targets;
mod workers;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Parser, Subcommand};

/// Measures farfork. Every figure names what is timed, its number of samples, p50, p99 and the control of the same run.
#[derive(Parser)]
#[command(version, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Linux guests timed at the client until their first output (rows X1, X2, X9, K6): forks, and branches to another node
    FirstOutput {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        options: first_output::Arguments,
        /// Measure only these rows (comma-separated)
        #[arg(long, value_name = "ROW", value_delimiter = ',', value_parser = ["X1", "X2", "X9", "K6"])]
        rows: Vec<String>,
    },
    /// Many Linux guests (rows X3 to X6): processor time for each task, 1,000 children, their idle cost, and shared files
    Density {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        options: density::Arguments,
    },
    /// Beside QEMU, or on KVM beside Firecracker (rows X7, X8): restoring snapshots, downloads, and disk writes
    Qemu {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        options: beside_qemu::Arguments,
    },
    /// Counts on KVM beside Firecracker (rows K1 to K5): page faults, exits, host-wide locks, and reads from a slow store
    Kvm {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        options: kvm::Arguments,
    },
    /// All of rows X1 to X9, with a page of their tables
    Targets(targets::Arguments),
    /// The image store (rows D1 to D10, and X2 by image size): disk space, memory, cold forks, pauses and transfers
    Store {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        options: store::Arguments,
    },
    /// Dockerfile builds (rows B1 to B3): unchanged, with a changed last step, and with an empty cache
    Builds {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        options: first_output::Arguments,
    },
    /// The bare system calls of a fork and the raw cost of page faults, without farfork's engine
    Floor {
        #[command(flatten)]
        run: Run,
    },
    /// Forks within one process (rows L6, L7, L8): page touches, independence of memory size, branches of a machine that is
    /// writing
    Local {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        control: Control,
    },
    /// Forks into jailed workers (rows L1 to L5, L7): with and without prebuilt workers, 1 to 1,000 children, memory.
    /// Optionally compares with other VMMs (rows P1 to P5)
    Workers {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        others: beside::Programs,
        /// Disable these jail mechanisms to see what they cost: a comma-separated list of names from docs/reference/jail.md, or
        /// `all`
        #[arg(long, value_name = "MECHANISM", value_delimiter = ',')]
        without: Vec<String>,
        /// Measure only these rows (comma-separated)
        #[arg(long, value_name = "ROW", value_delimiter = ',', value_parser = ["L1", "L2", "L3", "L4", "L5"])]
        rows: Vec<String>,
    },
    /// The daemon (row C2): API round trip of a fork, and API latency while a child allocates memory
    Node {
        #[command(flatten)]
        run: Run,
        /// The farfork binary [default: the one next to this program]
        #[arg(long, value_name = "PATH")]
        farfork: Option<PathBuf>,
    },
    /// The cluster (rows C1 to C5): jobs, forks, placement, failover, and the log size of a job
    Cluster {
        #[command(flatten)]
        run: Run,
        /// The farfork binary [default: the one next to this program]
        #[arg(long, value_name = "PATH")]
        farfork: Option<PathBuf>,
        /// The directory that `make guest` printed [default: in the user's cache]
        #[arg(long, value_name = "PATH")]
        guests: Option<PathBuf>,
        /// Import the warm Python template that `bench linux` exported to this file, if it exists, instead of building one
        #[arg(long, value_name = "FILE")]
        template: Option<PathBuf>,
    },
    /// Linux guests (rows G1 to G4), and the stages of a template build
    Linux {
        #[command(flatten)]
        run: Run,
        /// The farfork binary [default: the one next to this program]
        #[arg(long, value_name = "PATH")]
        farfork: Option<PathBuf>,
        /// The directory that `make guest` printed [default: in the user's cache]
        #[arg(long, value_name = "PATH")]
        guests: Option<PathBuf>,
        /// Export the warm Python template to this file
        #[arg(long, value_name = "FILE")]
        template: Option<PathBuf>,
    },
    /// The software CPU (rows S1 to S7): boots, programs, forks and the demo without KVM, compared with QEMU
    Soft {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        soft: soft::Arguments,
    },
    /// Forks on another host (rows R1 to R9), with real nodes in network namespaces or with existing nodes
    Remote {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        remote: remote::Arguments,
    },
    /// Cost of a log entry, a placement and a pass of the leader, for small and large states (docs/design/scaling.md)
    Scale {
        #[command(flatten)]
        run: Run,
    },
    /// Write an HTML and a Markdown report with charts from the results of `make bench`
    Report {
        /// The directory with the JSON files of all benchmarks
        #[arg(default_value = "target/bench", value_name = "DIRECTORY")]
        directory: PathBuf,
    },
    /// Regenerate the manual's tables and plots from docs/figures.json
    Documents {
        /// The root of the repository
        #[arg(default_value = ".", value_name = "DIRECTORY")]
        root: PathBuf,
        /// First replace the benchmarks in docs/figures.json with those of the run that `bench report` processed in this directory
        #[arg(long, value_name = "DIRECTORY")]
        from: Option<PathBuf>,
        /// First record this `--json` file in docs/figures.json, keeping the other benchmarks. The file must be named after its
        /// benchmark
        #[arg(long, value_name = "FILE", conflicts_with = "from")]
        with: Option<PathBuf>,
    },
    /// List the changes between two runs of a benchmark that exceed noise; exits with 5 on a regression
    ///
    /// Hosts also drift between runs: before you trust a change, check whether the floor or a control changed too.
    Compare {
        /// The `--json` file of the earlier run
        before: PathBuf,
        /// The `--json` file of the later run
        after: PathBuf,
        /// Fail if a median grew significantly and by more than this percentage
        #[arg(long, value_name = "PERCENT", default_value_t = 10.0)]
        fail_over: f64,
        /// Also list unchanged samples
        #[arg(long)]
        all: bool,
    },
    /// Run the zygote that workers are forked from; started by `workers`
    #[command(hide = true)]
    Zygote,
    /// Time one bare fork and print its stages in nanoseconds; started by `floor` for each sample
    #[command(hide = true)]
    FloorSample {
        /// Guest memory in MiB
        mib: u64,
        /// Microseconds to sleep between creating the VM and forking into it
        idle_us: u64,
    },
}

/// Options common to all benchmarks.
#[derive(Args)]
struct Run {
    /// Write the table and raw samples to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Take fewer samples than docs/performance/benchmarks.md needs, for a first impression
    #[arg(long)]
    quick: bool,
}

/// Options for an external control.
#[derive(Args)]
struct Control {
    /// Also measure the snapshot/load of this Firecracker binary, as a control
    #[arg(long, value_name = "PATH")]
    firecracker: Option<PathBuf>,
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().benchmark {
        Benchmark::FirstOutput { run, options, rows } => first_output::run(run.json.as_deref(), run.quick, &options, &rows),
        Benchmark::Density { run, options } => density::run(run.json.as_deref(), run.quick, &options),
        Benchmark::Qemu { run, options } => beside_qemu::run(run.json.as_deref(), run.quick, &options),
        Benchmark::Kvm { run, options } => kvm::run(run.json.as_deref(), run.quick, &options),
        Benchmark::Targets(options) => targets::run(&options),
        Benchmark::Store { run, options } => store::run(run.json.as_deref(), run.quick, &options),
        Benchmark::Builds { run, options } => builds::run(run.json.as_deref(), run.quick, &options),
        Benchmark::Floor { run } => floor::run(run.json.as_deref(), run.quick),
        Benchmark::Local { run, control } => local::run(run.json.as_deref(), run.quick, control.firecracker.as_deref()),
        Benchmark::Workers { run, others, without, rows } => {
            workers::run(run.json.as_deref(), run.quick, &others, &without, &rows)
        }
        Benchmark::Node { run, farfork } => node::run(run.json.as_deref(), run.quick, farfork.as_deref()),
        Benchmark::Cluster { run, farfork, guests, template } => {
            let given = linux::Given { guests, template };
            cluster::run(run.json.as_deref(), run.quick, farfork.as_deref(), &given)
        }
        Benchmark::Linux { run, farfork, guests, template } => {
            let given = linux::Given { guests, template };
            linux::run(run.json.as_deref(), run.quick, farfork.as_deref(), &given)
        }
        Benchmark::Remote { run, remote } => remote::run(run.json.as_deref(), run.quick, &remote),
        Benchmark::Soft { run, soft } => soft::run(run.json.as_deref(), run.quick, &soft),
        Benchmark::Scale { run } => scale::run(run.json.as_deref(), run.quick),
        Benchmark::Report { directory } => report::page::run(&directory),
        Benchmark::Documents { root, from, with } => report::documents::run(&root, from.as_deref(), with.as_deref()),
        Benchmark::Compare { before, after, fail_over, all } => match report::compare::run(&before, &after, fail_over, all) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        Benchmark::Zygote => return vm::worker::zygote::main(),
        Benchmark::FloorSample { mib, idle_us } => floor::print_sample(mib, Duration::from_micros(idle_us)),
    };
    finish(outcome)
}

/// Converts the outcome to an exit code. Missing a performance target is not a failure, but failing to complete a measurement
/// is.
fn finish(outcome: Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => types::ExitCode::Ok.into(),
        Err(error) => {
            eprintln!("error: {error:#}");
            types::ExitCode::Refused.into()
        }
    }
}
