//! `bench remote`: rows R1 to R9 of docs/performance/benchmarks.md: forks on another host, by real nodes.
//!
//! ```text
//!  this process ──HTTP over Unix sockets──▶ farfork node ◀──QUIC, mTLS──▶ farfork node
//!                                           host 0: holds the image       host 1: runs the children
//! ```
//!
//! Hosts are network namespaces that share this machine's cores, so work that needs CPU on both sides takes longer than between
//! two machines. Nodes must be built with `--features farfork/bench`, which forwards touch commands to children and can disable
//! safeguards for ablations. Everything else is the unchanged product.

mod apart;
mod bed;
mod broken;
mod bytes;
mod copy;
mod fanout;
mod fault;
mod first;
mod path;
mod workload;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args;

pub(crate) use bed::received_bytes;

use crate::report::Report;
use crate::{daemon, floor};
use bed::Bed;

/// Options of `bench remote`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The farfork binary, built with --features farfork/bench [default: the one next to this program]
    #[arg(long, value_name = "PATH")]
    farfork: Option<PathBuf>,
    /// Number of hosts that an image is distributed to (row R5)
    #[arg(long, value_name = "N", default_value_t = 8)]
    hosts: usize,
    /// Round-trip time to add in rows with delay, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1.0)]
    delay: f64,
    /// Link rate in rows with a limited rate, in Mbit/s
    #[arg(long, value_name = "MBIT", default_value_t = 1000)]
    rate: u64,
    /// Measure between two running nodes instead: the first holds the image, the second runs the children. Give each node's
    /// listen address and API socket, which ssh -L can forward from another host: HOST:PORT=SOCKET,HOST:PORT=SOCKET
    #[arg(long, value_name = "NODES", value_delimiter = ',', value_parser = apart::given, conflicts_with_all = ["farfork", "hosts", "delay", "rate", "rows"])]
    nodes: Vec<apart::Given>,
    /// Measure only these rows (comma-separated)
    #[arg(long, value_name = "ROW", value_delimiter = ',')]
    rows: Vec<String>,
}

/// Settings shared by all rows.
struct Run {
    quick: bool,
    hosts: usize,
    delay: Duration,
    rate_mbit: u64,
}

impl Run {
    /// Chooses the number of samples for a quick or a full run.
    fn n(&self, quick: usize, full: usize) -> usize {
        if self.quick { quick } else { full }
    }
}

type Rows = fn(&mut Report, &Bed, &Run) -> Result<()>;

/// The functions that take the measurements, each with the IDs of the rows that it produces.
const ROWS: [(&[&str], Rows); 7] = [
    (&["R1"], first::run),
    (&["R2"], copy::run),
    (&["R3", "R4", "R8"], bytes::run),
    (&["R6"], fault::during_stream),
    (&["R7"], fault::parts),
    (&["R5"], fanout::run),
    (&["R9"], broken::run),
];
/// ID of the only report row that can be measured without a dedicated link per host. All other rows count the bytes on a link
/// or change its settings.
const WITHOUT_LINKS: &str = "R7";
/// Rows that `--quick` skips unless `--rows` names them.
const SLOW: [&str; 3] = ["R5", "R6", "R9"];

pub(crate) fn run(json: Option<&Path>, quick: bool, arguments: &Arguments) -> Result<()> {
    ensure!((3..=64).contains(&arguments.hosts), "--hosts must be between 3 and 64");
    ensure!((0.0..=1000.0).contains(&arguments.delay), "--delay must be between 0 and 1000 ms");
    let known = |row: &String| ROWS.iter().any(|(ids, _)| ids.contains(&row.as_str()));
    ensure!(arguments.rows.iter().all(known), "--rows accepts R1 to R9");
    let host = floor::open_host()?;
    let mut report = Report::new(&host, quick);
    match &arguments.nodes[..] {
        [] => {}
        [holder, runner] => {
            apart::run(&mut report, holder, runner, quick)?;
            return report.finish(json);
        }
        nodes => bail!("--nodes needs two nodes, got {}", nodes.len()),
    }
    let bed = Bed::new(arguments.hosts + 1, &daemon::program(arguments.farfork.as_deref())?)?;
    crate::local::warm_host_memory();
    let delay = Duration::from_secs_f64(arguments.delay / 1000.0);
    let run = Run { quick, hosts: arguments.hosts, delay, rate_mbit: arguments.rate };
    let is_asked = |ids: &[&str]| arguments.rows.is_empty() || ids.iter().any(|id| arguments.rows.iter().any(|row| row == id));
    let mut failed = Vec::new();
    for (ids, rows) in ROWS.into_iter().filter(|(ids, _)| is_asked(ids)) {
        if let Some(reason) = bed.network.why_shared().filter(|_| !ids.contains(&WITHOUT_LINKS)) {
            report.leave_out(ids, &format!("they need dedicated links, but the hosts share the loopback: {reason}"));
            continue;
        }
        if quick && arguments.rows.is_empty() && ids.iter().any(|id| SLOW.contains(id)) {
            report.leave_out(ids, "too slow for --quick");
            continue;
        }
        // Continue after an error, since the other rows are still useful.
        if let Err(error) = rows(&mut report, &bed, &run) {
            report.note(format!("{}: not measured: {error:#}", ids.join(", ")));
            failed.push(format!("{}: {error:#}", ids.join(", ")));
        }
    }
    let finished = report.finish(json);
    ensure!(failed.is_empty(), "some rows failed: {}", failed.join("; "));
    finished
}
