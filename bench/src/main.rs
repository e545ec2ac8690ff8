//! `bench`: how long things take, each beside its control of the same run. The rows are those of docs/performance.md.
#![forbid(unsafe_code)]

mod beside;
mod cluster;
mod daemon;
mod failover;
mod first_output;
mod floor;
mod http;
mod jobs;
mod linux;
mod local;
mod node;
mod peers;
mod proof;
mod remote;
mod report;
mod scale;
mod soft;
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
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Linux guests timed at the client until their first output (rows X1, X2): forks, and branches to another node
    FirstOutput {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        options: first_output::Arguments,
    },
    /// The bare system calls of a fork and the raw cost of page faults, without the engine
    Floor {
        #[command(flatten)]
        run: Run,
    },
    /// Local fork (rows L6, L7, L8): page touches, flatness in memory size, branch of a writing machine
    Local {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        control: Control,
    },
    /// Forks into jailed workers (rows L1 to L5, L7): with and without shells, one, 100 and 1,000 children, memory; beside other VMMs
    /// (rows P1 to P5)
    Workers {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        others: beside::Programs,
        /// Leave these mechanisms out of the jail, to see what they cost (docs/reference/jail.md names them; several with
        /// commas; `all`)
        #[arg(long, value_name = "MECHANISM", value_delimiter = ',')]
        without: Vec<String>,
        /// Only these rows, with commas
        #[arg(long, value_name = "ROW", value_delimiter = ',', value_parser = ["L1", "L2", "L3", "L4", "L5"])]
        rows: Vec<String>,
    },
    /// The daemon (row C2): API round trip of a fork, and the API beside an allocation storm
    Node {
        #[command(flatten)]
        run: Run,
        /// The farfork program [default: the one beside this program]
        #[arg(long, value_name = "PATH")]
        farfork: Option<PathBuf>,
    },
    /// The cluster (rows C1 to C5): jobs, forks through it, placement, nodes that are killed, and what a job writes into the log
    Cluster {
        #[command(flatten)]
        run: Run,
        /// The farfork program [default: the one beside this program]
        #[arg(long, value_name = "PATH")]
        farfork: Option<PathBuf>,
        /// The directory that `make guest` printed [default: in the user's cache]
        #[arg(long, value_name = "PATH")]
        guests: Option<PathBuf>,
        /// Take the warm Python template that `bench linux` has left here, if it has, in place of building one
        #[arg(long, value_name = "FILE")]
        template: Option<PathBuf>,
    },
    /// Linux guests (rows G1 to G4), and templates by stage of building them
    Linux {
        #[command(flatten)]
        run: Run,
        /// The farfork program [default: the one beside this program]
        #[arg(long, value_name = "PATH")]
        farfork: Option<PathBuf>,
        /// The directory that `make guest` printed [default: in the user's cache]
        #[arg(long, value_name = "PATH")]
        guests: Option<PathBuf>,
        /// Leave the warm Python template here
        #[arg(long, value_name = "FILE")]
        template: Option<PathBuf>,
    },
    /// The software CPU (rows S1 to S7): boots, programs, forks and the demo without KVM, beside QEMU
    Soft {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        soft: soft::Arguments,
    },
    /// Remote fork (rows R1 to R9): real nodes in network namespaces, or given ones
    Remote {
        #[command(flatten)]
        run: Run,
        #[command(flatten)]
        remote: remote::Arguments,
    },
    /// One job on 10 to 10,000 nodes: the control plane as it is, links and tasks by a model (docs/design/scaling.md)
    Scale {
        #[command(flatten)]
        run: Run,
    },
    /// One page of what `make bench` has left in a directory: HTML and Markdown with pictures
    Report {
        /// Where the JSON files of all benches are
        #[arg(default_value = "target/bench", value_name = "DIRECTORY")]
        directory: PathBuf,
    },
    /// Write the numbers of docs/figures.json (a `figures.json` of `bench report`) into the documents
    Documents {
        /// The repository
        #[arg(default_value = ".", value_name = "DIRECTORY")]
        root: PathBuf,
        /// Take the run that `bench report` has made a page of there, in place of the one in docs/figures.json
        #[arg(long, value_name = "DIRECTORY")]
        from: Option<PathBuf>,
        /// Take one bench of another run, as its `--json` wrote it, beside the others in docs/figures.json
        #[arg(long, value_name = "FILE", conflicts_with = "from")]
        with: Option<PathBuf>,
    },
    /// What moved between two files of the same bench beyond what chance moves within a run; exit code 5 if something lost too much
    ///
    /// Machines drift between runs, too: see whether the floor or a control has moved as well before you believe a change.
    Compare {
        /// What `--json` wrote before
        before: PathBuf,
        /// And after
        after: PathBuf,
        /// Fail if a median has grown by more than so many percent, beyond chance
        #[arg(long, value_name = "PERCENT", default_value_t = 10.0)]
        fail_over: f64,
        /// Also what has not moved
        #[arg(long)]
        all: bool,
    },
    /// The process that workers are forked from; what `workers` starts
    #[command(hide = true)]
    Zygote,
    /// One bare fork in this process, as nanoseconds of its stages; what `floor` starts for each sample
    #[command(hide = true)]
    FloorSample {
        /// Guest memory in MiB
        mib: u64,
        /// Microseconds to sleep between the shell and its fork
        idle_us: u64,
    },
}

/// What every bench takes.
#[derive(Args)]
struct Run {
    /// Write table and raw samples here as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Fewer samples, to see how things are: what docs/performance.md asks for takes more
    #[arg(long)]
    quick: bool,
}

/// The control that people know.
#[derive(Args)]
struct Control {
    /// Also measure the snapshot/load of this Firecracker binary, as a control
    #[arg(long, value_name = "PATH")]
    firecracker: Option<PathBuf>,
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().verb {
        Verb::FirstOutput { run, options } => first_output::run(run.json.as_deref(), run.quick, &options),
        Verb::Floor { run } => floor::run(run.json.as_deref(), run.quick),
        Verb::Local { run, control } => local::run(run.json.as_deref(), run.quick, control.firecracker.as_deref()),
        Verb::Workers { run, others, without, rows } => workers::run(run.json.as_deref(), run.quick, &others, &without, &rows),
        Verb::Node { run, farfork } => node::run(run.json.as_deref(), run.quick, farfork.as_deref()),
        Verb::Cluster { run, farfork, guests, template } => {
            let given = linux::Given { guests, template };
            cluster::run(run.json.as_deref(), run.quick, farfork.as_deref(), &given)
        }
        Verb::Linux { run, farfork, guests, template } => {
            let given = linux::Given { guests, template };
            linux::run(run.json.as_deref(), run.quick, farfork.as_deref(), &given)
        }
        Verb::Remote { run, remote } => remote::run(run.json.as_deref(), run.quick, &remote),
        Verb::Soft { run, soft } => soft::run(run.json.as_deref(), run.quick, &soft),
        Verb::Scale { run } => scale::run(run.json.as_deref(), run.quick),
        Verb::Report { directory } => report::page::run(&directory),
        Verb::Documents { root, from, with } => report::documents::run(&root, from.as_deref(), with.as_deref()),
        Verb::Compare { before, after, fail_over, all } => match report::compare::run(&before, &after, fail_over, all) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        Verb::Zygote => return vm::worker::zygote::main(),
        Verb::FloorSample { mib, idle_us } => floor::print_sample(mib, Duration::from_micros(idle_us)),
    };
    finish(outcome)
}

/// A figure that misses its target is in the table, not in the exit code; work that was not done is.
fn finish(outcome: Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => types::ExitCode::Ok.into(),
        Err(error) => {
            eprintln!("error: {error:#}");
            types::ExitCode::Refused.into()
        }
    }
}
