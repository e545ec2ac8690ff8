//! Message payloads of protocol revision 10: the workload, which is the main program of a container. Its output and exit status
//! are kept while no host is connected, and its exit kills all other programs. Each start is a *run*, numbered by the host from 1.

use serde::{Deserialize, Serialize};

use crate::protocol::{Exec, Exit};

/// First revision with a workload.
pub const REVISION_WORKLOAD: u16 = 10;
/// The tag by which [`Tell`](crate::protocol::ToAgent::Tell) reaches the workload. Signals go only to its first process.
pub const TAG: &str = "container";

/// A request about the workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkloadRequest {
    /// Starts a run, unless it has been started. Response: `Started`.
    Start(Start),
    /// Waits for the end of a run. Response: [`Report::Ended`].
    Wait {
        /// The run.
        run: u64,
    },
    /// Reads the log. Responses: [`Report::Position`], [`Report::Output`] for each entry, then `Done`, which is the last of
    /// the connection.
    Read {
        /// Number of the first entry; `None` for the next that is written.
        from: Option<u64>,
        /// New entries follow until this run has ended.
        until_run: u64,
        /// Whether the workload waits for this reader instead of dropping entries that it has not read.
        is_lossless: bool,
    },
    /// Waits until all lossless readers have disconnected. Response: `Done`.
    Drain,
    /// Stops all programs, or lets them continue. Response: `Done`.
    Suspend(bool),
    /// Kills all programs, and forgets the log and all runs. Response: `Done`.
    Reset,
}

/// Request to start a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// Number of the run.
    pub run: u64,
    /// The program. Its working directory is created if necessary.
    pub program: Exec,
    /// The guest's hostname.
    pub hostname: String,
    /// Lines that /etc/hosts must have.
    pub hosts: Vec<String>,
    /// Whether the guest powers off a minute after the run has ended, once the log has no readers.
    pub powers_off: bool,
    /// Whether file systems are synced before the end of the run is reported.
    pub syncs: bool,
}

/// A response about the workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The number of the next entry. It is sent again if entries were dropped.
    Position(u64),
    /// An entry of the log.
    Output(Output),
    /// The latest run has ended.
    Ended {
        /// Its exit status.
        exit: Exit,
        /// Whether the OOM killer has killed a process during the run.
        is_oom: bool,
    },
}

/// Bytes that the workload has written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// Whether they went to standard error.
    pub is_stderr: bool,
    /// Time of the write, in nanoseconds since the Unix epoch.
    pub unix_ns: u64,
    /// At most [`PIECE`](crate::protocol::PIECE) bytes.
    pub bytes: Vec<u8>,
}
