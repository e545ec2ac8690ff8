//! The names and arguments of the MCP tools. The doc comments of [`Tool`] are the descriptions that AI agents read.

use std::collections::BTreeMap;

use api::wire::{MergeSide, ModelChoice};
use serde::Deserialize;
use serde_json::{Value, json};
use utoipa::{PartialSchema, ToSchema};

#[derive(Deserialize, ToSchema)]
#[serde(tag = "tool", rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Tool {
    /// Lists the templates of the node, running machines with their parents (lineage), and paused machines.
    List {},
    /// Starts machines from a template, and returns their IDs.
    Fork {
        /// A template's name, such as the built-in `base` and `python`, or a container image as `docker://IMAGE`.
        template: String,
        /// Number of machines; 1 by default.
        count: Option<u64>,
        /// Name of the node to run the machines on; by default any node with capacity.
        on: Option<String>,
        /// RAM, such as `2GiB`.
        ram: Option<String>,
        /// Number of virtual CPUs.
        vcpus: Option<u64>,
        /// Disk size, such as `40GiB`.
        disk: Option<String>,
        /// Whether to ask the registry for a newer version of a cached container image.
        #[serde(default)]
        pull: bool,
        /// Name that all tools accept in place of the ID; only for a single machine.
        name: Option<String>,
        #[serde(default)]
        labels: BTreeMap<String, String>,
        /// Environment variables for all commands.
        #[serde(default)]
        env: BTreeMap<String, String>,
        /// Volumes to mount, each as `NAME:/PATH`, `NAME:/PATH:ro` (read-only) or `NAME:/PATH:cow` (private changes).
        #[serde(default)]
        volumes: Vec<String>,
        /// Private networks to join, on which machines reach one another by name. See `create_network`.
        #[serde(default)]
        networks: Vec<String>,
        /// Additional DNS names of the machines on all these networks.
        #[serde(default)]
        aliases: Vec<String>,
        /// The only host names, addresses and ranges that the machines may reach, if this server gives them a network.
        #[serde(default)]
        allow: Vec<String>,
        /// Addresses and ranges that the machines may not reach.
        #[serde(default)]
        deny: Vec<String>,
        /// Maximum private memory of each machine, such as `256MiB`.
        memory_limit: Option<String>,
        /// Maximum CPU time of each machine, in CPUs.
        cpu_limit: Option<f64>,
    },
    /// Builds a template from exactly one of `image`, `dockerfile` and `from`. The first two replace an earlier build of that name.
    BuildTemplate {
        name: String,
        /// A container image, as `docker://IMAGE`.
        image: Option<String>,
        /// The text of a Dockerfile. Only if this server gives machines a network.
        dockerfile: Option<String>,
        /// The text files that the Dockerfile copies, by their relative paths.
        #[serde(default)]
        files: BTreeMap<String, String>,
        /// A template to start from, whose size the new one keeps.
        from: Option<String>,
        /// Shell command that warms the template up. It runs until it exits, or is left running if `ready` is given.
        warm: Option<String>,
        /// Shell command that is repeated until it succeeds.
        ready: Option<String>,
        /// Shell command that starts the interpreter for `eval`, such as `python3 /usr/lib/farfork/main.py`.
        main: Option<String>,
        /// RAM, such as `2GiB`.
        ram: Option<String>,
        /// Number of virtual CPUs.
        vcpus: Option<u64>,
        /// Disk size, such as `40GiB`.
        disk: Option<String>,
        /// CPU model. Programs that need AVX die of SIGILL on `x86-64-v2`, and run on `x86-64-v3`.
        #[schema(inline)]
        cpu_model: Option<ModelChoice>,
    },
    /// Copies a running machine as it is now, with its processes, memory and files, and returns the IDs of the copies.
    Branch {
        machine: String,
        /// Number of copies, for each combination in `vary`; 1 by default.
        count: Option<u64>,
        /// Environment variables, each with a list of values. Values other than strings are set as JSON text. One copy is made
        /// for each combination.
        #[serde(default)]
        vary: BTreeMap<String, Vec<Value>>,
        /// Name that all tools accept in place of the ID; only for a single copy.
        name: Option<String>,
    },
    /// Runs a shell command in each of these machines, and returns the exit status and output of each.
    Run {
        machines: Vec<String>,
        command: String,
        /// Seconds after which the command is killed; 60 by default. Many clients cancel a call after 60 s: use 50 to get the
        /// output so far.
        timeout: Option<u32>,
    },
    /// Evaluates code in a machine's warm interpreter, if its template has one, and returns the value and output. Definitions
    /// persist between calls.
    Eval {
        machine: String,
        code: String,
        /// Seconds after which the code is interrupted. Many clients cancel a call after 60 s: use 50 to get the output so far.
        timeout: Option<u32>,
    },
    /// Returns the first 64 KiB of a text file. A relative path starts in the directory in which `run` starts.
    ReadFile { machine: String, path: String },
    /// Writes a text file, creating its directory if necessary. A relative path starts in the directory in which `run` starts.
    WriteFile { machine: String, path: String, text: String },
    /// Keeps this child of a branch, and kills the other children of the same branch, running or paused.
    Keep { machine: String },
    /// Kills running or paused machines.
    Kill { machines: Vec<String> },
    /// Saves a machine on disk and frees its memory, until it is resumed.
    Pause { machine: String },
    /// Resumes a paused machine where it left off.
    Resume { machine: String },
    /// Lists the files that a machine has added, changed or removed, and the connections that it has made.
    Diff {
        /// ID of a machine or a checkpoint, or a template's name.
        machine: String,
        /// The old side of the comparison; by default the state that it was forked or branched from.
        old: Option<String>,
        /// Absolute paths to compare; all by default.
        #[serde(default)]
        paths: Vec<String>,
        /// Glob patterns to leave out, such as `__pycache__`.
        #[serde(default)]
        exclude: Vec<String>,
        /// Whether to include a patch of each text file, in Git's format.
        #[serde(default)]
        patch: bool,
    },
    /// Applies a machine's file changes to another, such as its parent. If there are conflicts, lists them and changes nothing.
    Merge {
        machine: String,
        into: String,
        /// Absolute paths to merge; all by default.
        #[serde(default)]
        paths: Vec<String>,
        /// Glob patterns to leave out, such as `__pycache__`.
        #[serde(default)]
        exclude: Vec<String>,
        /// The side that wins conflicts: `ours` is `into`, and `theirs` is `machine`.
        #[schema(inline)]
        prefer: Option<MergeSide>,
        /// Whether to report the outcome without changing anything.
        #[serde(default)]
        dry_run: bool,
    },
    /// Kills `parent`, and lets `machine` continue under its ID, with its own memory, processes and files.
    Adopt { machine: String, parent: String },
    /// Saves a machine's memory, processes and files, so that `rollback` can return to them. Returns the checkpoint's ID.
    Checkpoint { machine: String, message: Option<String> },
    /// Returns a machine's history through its ancestors, its checkpoints, its connections and its claims.
    Log { machine: String },
    /// Returns a machine to a checkpoint, and lists the connections that it has made since, which cannot be undone.
    Rollback {
        machine: String,
        /// ID of the checkpoint; by default the last one.
        checkpoint: Option<String>,
    },
    /// Claims an action that must happen only once among all branches, such as sending an email. Do it only if `is_won` is true.
    Claim {
        machine: String,
        key: String,
        /// Records the outcome of an action that this machine has won, for the other branches.
        result: Option<String>,
    },
    /// Moves a running machine to another node. It keeps its ID and its processes.
    Move {
        machine: String,
        /// Name of the node; by default any other with room.
        on: Option<String>,
    },
    /// Runs a shell command once per input, each time in a new machine forked from a template, across all nodes. Returns the
    /// job's ID and its results. If `is_ended` is false, the job is still running: call `job_results` to wait for the rest.
    Job {
        /// A template's name, such as the built-in `base` and `python`, or a container image as `docker://IMAGE`.
        template: String,
        /// Shell command, which is run as written and gets its input as `$1`.
        command: String,
        inputs: Vec<String>,
        /// Seconds to wait for the job to finish; unlimited by default. Many clients cancel a call after 60 s, which cancels
        /// the job: use 50 for a long job.
        wait: Option<u32>,
    },
    /// Waits for a job, and returns the results of all finished tasks.
    JobResults {
        job: String,
        /// Seconds to wait for the job to finish; 50 by default.
        wait: Option<u32>,
    },
    /// Cancels a job. The results of finished tasks are kept.
    CancelJob { job: String },
    /// Creates a private network, which machines join through `networks` of `fork`. Copies made by `branch` join none:
    /// use `branch_network` to copy connected machines.
    CreateNetwork {
        name: String,
        /// Whether the network gives no internet access. By default, it gives access if this server gives machines a network.
        internal: Option<bool>,
    },
    /// Lists the private networks, with the names, aliases and addresses of their members.
    ListNetworks {},
    /// Removes a private network that has no running or paused members.
    RemoveNetwork { name: String },
    /// Replaces the private networks of a running machine. Their members must run on its node. It gains no internet access, and loses that of the networks that it leaves.
    SetNetworks {
        machine: String,
        /// All networks that the machine is to be on; empty to leave them.
        networks: Vec<String>,
        /// Additional DNS names of the machine on all these networks.
        #[serde(default)]
        aliases: Vec<String>,
    },
    /// Copies all machines that a network connects, at one instant and with their connections to one another. Each copy has
    /// networks of its own. Returns each copy's network, and the machine of each service.
    BranchNetwork {
        network: String,
        /// Number of copies; 1 by default.
        count: Option<u64>,
        /// Name of the node for the copies; by default that of the originals.
        on: Option<String>,
    },
    /// Pauses all machines that a network connects.
    PauseNetwork { network: String },
    /// Resumes the machines that `pause_network` has paused.
    ResumeNetwork { network: String },
    /// Moves all machines that a network connects to another node.
    MoveNetwork {
        network: String,
        /// Name of the node; by default any other with room.
        on: Option<String>,
    },
    /// Saves all machines that a network connects at one instant, so that `rollback_network` can return to it.
    CheckpointNetwork { network: String, message: Option<String> },
    /// Returns the machines of a network's checkpoint to it, with their connections to one another.
    RollbackNetwork {
        network: String,
        /// ID of the checkpoint; by default the last one.
        checkpoint: Option<String>,
    },
    /// Kills all running and paused machines that a network connects, such as a copy made by `branch_network`.
    KillNetwork { network: String },
}

/// Returns the name, description and input schema of each tool.
pub(super) fn described() -> Vec<rmcp::model::Tool> {
    let Value::Array(schemas) = json!(Tool::schema())["oneOf"].take() else { unreachable!("the schema of an enum has oneOf") };
    let described = |mut schema: Value| {
        let name = schema["properties"].as_object_mut()?.remove("tool")?["enum"][0].take();
        schema["required"].as_array_mut()?.retain(|field| field != "tool");
        let description = schema.as_object_mut()?.remove("description")?;
        let annotations = annotations(name.as_str()?);
        let tool = json!({ "name": name, "description": description, "inputSchema": schema, "annotations": annotations });
        serde_json::from_value(tool).ok()
    };
    schemas.into_iter().map(|schema| described(schema).expect("every tool has a tag and a description")).collect()
}

/// Returns the hints that clients use to decide whether a call needs the user's confirmation.
fn annotations(tool: &str) -> Value {
    let is_read_only = matches!(tool, "list" | "list_networks" | "read_file" | "job_results" | "diff" | "log");

    // An operation on a group has the hints of that on one machine.
    let tool = tool.strip_suffix("_network").filter(|_| tool != "create_network").unwrap_or(tool);
    json!({
        "readOnlyHint": is_read_only,
        "destructiveHint": !is_read_only && !matches!(tool, "fork" | "branch" | "pause" | "resume" | "job" | "checkpoint" | "claim" | "move" | "create_network"),
        "idempotentHint": !matches!(tool, "fork" | "build_template" | "branch" | "run" | "eval" | "job" | "checkpoint" | "claim" | "move"),
        // Code may use the network, if its machine has one.
        "openWorldHint": matches!(tool, "run" | "eval" | "job" | "build_template"),
    })
}
