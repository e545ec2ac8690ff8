//! Message payloads of protocol revision 10: the workload, which is the main program of a container. Its output and exit status
//! are kept while no host is connected, and its exit kills all other programs. Each start is a *run*, numbered from 1: by the
//! host, or by the agent if it restarts the program. The requests from [`WorkloadRequest::Launch`] on need revision 12.

mod health;

use serde::{Deserialize, Serialize};

use crate::protocol::{Exec, Exit};
use crate::sandbox::Spawn;
pub use health::{CHECK_OUTPUT_BYTES_MAX, CheckResult, Health, HealthCheck};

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
    /// Kills all programs, and forgets the log, all runs, and their lines in /etc/hosts. Response: `Done`.
    Reset,
    /// Like `Start`, with more settings. Response: [`Report::Status`].
    Launch(Box<Launch>),
    /// Responses: [`Report::Status`], now and after changes, until the connection closes. It may skip states.
    Watch,
    /// Like [`ToAgent::Spawn`](crate::protocol::ToAgent::Spawn), in the workload's namespaces and with its additional groups.
    Spawn(Spawn),
    /// Changes the restart policy until the next `Launch`. Response: `Done`.
    SetRestart(Restart),
    /// Responses: [`Report::Process`] for each process of the workload, then `Done`.
    Processes,
    /// Response: [`Report::Usage`].
    Usage,
    /// Hashes the metadata of a file, or of everything in a directory. Response: [`Report::Fingerprint`].
    Fingerprint {
        /// An absolute path.
        path: String,
    },
    /// Like `Launch`, with limits for all programs of the workload. Needs revision 13.
    LaunchConfined(Box<Launch>, Box<Confinement>),
    /// Like `Spawn`, but root keeps all capabilities. Needs revision 13.
    SpawnPrivileged(Spawn),
}

/// Request to start a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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

/// Request to start a run, and the runs that restart it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    /// The run.
    pub start: Start,
    /// Whether the program is PID 1 of a new namespace.
    pub is_pid_1: bool,
    /// Whether the root file system is read-only for the workload.
    pub is_read_only: bool,
    /// Names or numbers of additional groups.
    pub groups: Vec<String>,
    /// Kernel parameters to set, by their names with dots.
    pub sysctls: Vec<(String, String)>,
    /// Paths at which volumes must be mounted.
    pub volumes: Vec<String>,
    /// The restart policy.
    pub restart: Restart,
    /// The health check, if any.
    pub health_check: Option<HealthCheck>,
}

/// Limits for the workload's program, its health check, and the programs that are spawned in it. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    /// The capabilities that are removed from the bounding set, as a mask.
    pub dropped_capabilities: u64,
    /// Whether set-user-ID bits and file capabilities have no effect.
    pub has_no_new_privileges: bool,
    /// Whether opening a block device fails. Root could otherwise write to the disk beneath its mounts.
    pub denies_block_devices: bool,
    /// Limits of each process.
    pub resource_limits: Vec<ResourceLimit>,
    /// The cgroup's limit on processes and threads.
    pub pids_max: Option<u64>,
    /// The cgroup's limit on memory.
    pub memory_bytes_max: Option<u64>,
    /// The cgroup's limit on CPU time.
    pub cpu_max: Option<CpuMax>,
    /// Size of a /dev/shm of the workload's own.
    pub shm_bytes: Option<u64>,
    /// Paths that are read-only if they exist, parents first.
    pub read_only_paths: Vec<String>,
    /// Paths that appear empty if they exist.
    pub masked_paths: Vec<String>,
}

/// The arguments of setrlimit(2). `u64::MAX` means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceLimit {
    /// Linux's number of the resource.
    pub resource: u8,
    /// The soft limit.
    pub soft: u64,
    /// The hard limit.
    pub hard: u64,
}

/// The content of a cgroup's `cpu.max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuMax {
    /// CPU time in each period.
    pub quota_us: u64,
    /// Length of the period.
    pub period_us: u64,
}

/// The exits after which the agent starts the program again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Restart {
    /// None.
    #[default]
    Never,
    /// All.
    Always,
    /// Those with another status than 0.
    OnFailure {
        /// Maximum number of restarts.
        limit: Option<u64>,
    },
}

/// The state of the workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The latest run; 0 before the first.
    pub run: u64,
    /// Its PID in the agent's namespace.
    pub pid: i32,
    /// Time of its start, in nanoseconds since the Unix epoch.
    pub started_ns: u64,
    /// The end of the latest run that has ended.
    pub end: Option<End>,
    /// Whether the agent is waiting to start the program again.
    pub is_restarting: bool,
    /// Number of restarts since the last `Launch`.
    pub restarts: u64,
    /// Whether all programs are stopped.
    pub is_suspended: bool,
    /// The health of the latest run, if it has a check.
    pub health: Option<Health>,
    /// Number of bytes by which the runs that have ended have filled the root file system.
    pub written_bytes: u64,
}

impl Status {
    /// Returns whether this run, or a later one, has ended.
    #[must_use]
    pub fn has_ended(&self, run: u64) -> bool {
        run <= self.end.map_or(0, |end| end.run)
    }

    /// Returns whether the program is running.
    #[must_use]
    pub fn is_running(&self) -> bool {
        !self.has_ended(self.run)
    }
}

/// The end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The run.
    pub run: u64,
    /// Its exit status.
    pub exit: Exit,
    /// Whether the OOM killer has killed a process during the run.
    pub is_oom: bool,
    /// Time of the end, in nanoseconds since the Unix epoch.
    pub finished_ns: u64,
}

/// A process of the workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Its PID in the agent's namespace.
    pub pid: i32,
    /// That of its parent.
    pub parent: i32,
    /// Name or number of its effective user.
    pub user: String,
    /// Its state, as a letter.
    pub state: String,
    /// Time since its start, in milliseconds.
    pub age_ms: u64,
    /// CPU time that it has used, in milliseconds.
    pub cpu_ms: u64,
    /// Size of its address space.
    pub virtual_bytes: u64,
    /// Size of its resident memory.
    pub resident_bytes: u64,
    /// Number of its pseudoterminal, if it has one.
    pub terminal: Option<u32>,
    /// Its name.
    pub name: String,
    /// The beginning of its command line.
    pub command: String,
}

/// The resources that the guest uses. Counters begin at its boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Number of CPUs.
    pub cpus: u64,
    /// CPU time in user mode, in nanoseconds.
    pub user_ns: u64,
    /// CPU time in the kernel.
    pub kernel_ns: u64,
    /// CPU time that was not used.
    pub idle_ns: u64,
    /// Size of the memory.
    pub memory_limit_bytes: u64,
    /// Memory of programs, including shared memory and tmpfs.
    pub memory_bytes: u64,
    /// Number of the workload's processes.
    pub processes: u64,
    /// Bytes received from the network.
    pub received_bytes: u64,
    /// Bytes sent to the network.
    pub sent_bytes: u64,
    /// Bytes read from the disk and the volumes.
    pub read_bytes: u64,
    /// Bytes written to them.
    pub written_bytes: u64,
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
    /// The state of the workload.
    Status(Box<Status>),
    /// A process.
    Process(Box<Process>),
    /// The guest's use of resources.
    Usage(Box<Usage>),
    /// A hash that changes with any file. It is `None` if a file has changed so recently that its next change might not show.
    Fingerprint(Option<u64>),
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
