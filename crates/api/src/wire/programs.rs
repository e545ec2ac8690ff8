//! Programs, code and files in a machine, over plain HTTP.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::ErrorBody;

/// Request to run a program in a machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExecRequest {
    /// The program and its arguments. No shell is involved; for a script, use `["sh", "-c", SCRIPT]`.
    #[schema(min_items = 1)]
    pub command: Vec<String>,
    /// Additional environment variables.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Working directory; by default the container image's, or else the user's home.
    #[serde(default)]
    pub cwd: Option<String>,
    /// User, as `NAME` or `UID` with an optional `:GROUP`; root by default. An empty string means the container image's user, or
    /// else the account `user` if there is one.
    #[serde(default)]
    pub user: Option<String>,
    /// Standard input; empty by default.
    #[serde(default)]
    pub stdin: Option<String>,
    /// Time after which the program is killed, in milliseconds; unlimited by default.
    #[serde(default)]
    #[schema(minimum = 1)]
    pub timeout_ms: Option<u64>,
    /// Encoding of `stdin` and of the output.
    #[serde(default)]
    pub encoding: Encoding,
    /// Whether to respond with one `OutputEvent` per line, as the output is written.
    #[serde(default)]
    pub stream: bool,
    /// Whether to respond as soon as the program has started, and leave it running.
    #[serde(default)]
    pub background: bool,
    /// Size at which `stdout` and `stderr` are each cut off, in bytes; at most and by default 8 MiB. In a fork or branch, at most
    /// 4 MiB divided by `count`. Not used with `stream`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_output_bytes: Option<u64>,
}

/// Encoding of bytes in JSON: `text` (UTF-8, in which invalid bytes become U+FFFD) or `base64`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Encoding {
    /// UTF-8.
    #[default]
    Text,
    /// Standard base64.
    Base64,
}

/// Result of a program.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ExecAnswer {
    /// Exit status; 128 plus the signal if one has killed the program. `null` for a program in the background.
    pub status: Option<i32>,
    /// Signal that has killed the program, if any.
    pub signal: Option<i32>,
    /// Whether the program was killed because of `timeout_ms`.
    pub timed_out: bool,
    /// Process ID in the guest. `null` for a terminal.
    pub pid: Option<i32>,
    /// Standard output. Empty if it was streamed.
    pub stdout: String,
    /// Standard error. Empty if it was streamed.
    pub stderr: String,
    /// Whether output was dropped, because `stdout` or `stderr` has reached `max_output_bytes`. Streams have no limit.
    pub truncated: bool,
}

/// Request to evaluate code in a machine's main process.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EvalRequest {
    /// The code, in the language of the main process.
    pub code: String,
    /// Time after which the code is interrupted, in milliseconds; unlimited by default.
    #[serde(default)]
    #[schema(minimum = 1)]
    pub timeout_ms: Option<u64>,
    /// Whether to respond with one `OutputEvent` per line, as the output is written.
    #[serde(default)]
    pub stream: bool,
}

/// Result of an evaluation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct EvalAnswer {
    /// Whether the code has finished without an exception.
    pub ok: bool,
    /// Value of the code if it ends with an expression, as the main process prints it.
    pub value: Option<String>,
    /// The exception in one line, or an empty string.
    pub error: String,
    /// Traceback of the exception, or an empty string.
    pub traceback: String,
    /// Whether the code was interrupted because of `timeout_ms`.
    pub timed_out: bool,
    /// Standard output. Empty if it was streamed.
    pub stdout: String,
    /// Standard error. Empty if it was streamed.
    pub stderr: String,
    /// Whether output was dropped, because `stdout` or `stderr` has reached 8 MiB. Streams have no limit.
    pub truncated: bool,
}

/// Line of a streamed response. The last one is `exit`, `result` or `error`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OutputEvent {
    /// A part of standard output.
    Stdout(String),
    /// A part of standard error.
    Stderr(String),
    /// The program has exited.
    Exit(ExecAnswer),
    /// The evaluation has finished.
    Result(EvalAnswer),
    /// The request has failed, for example because the machine has ended.
    Error(ErrorBody),
}

/// Query parameters that name a file or directory in a machine.
#[derive(Clone, Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct FileQuery {
    /// Path in the guest. A relative one starts in the user's home.
    #[param(min_length = 1)]
    pub path: String,
    /// User who owns new files, as for `exec`; root by default.
    pub user: Option<String>,
    /// Whether a relative path starts in the default working directory of `exec` instead. The guest needs `/bin/sh` for this.
    pub from_cwd: Option<bool>,
}

/// File or directory in a machine.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct FileEntry {
    /// Absolute path.
    pub path: String,
    /// Type: `file`, `directory`, `symlink` or `other`.
    pub kind: String,
    /// Permission bits.
    pub mode: u32,
    /// Length in bytes.
    pub size: u64,
    /// Name of the owner, or its UID.
    pub owner: String,
    /// Name of the group, or its GID.
    pub group: String,
    /// Time of the last modification, in milliseconds since 1970.
    pub modified_unix_ms: i64,
    /// Target of a symbolic link.
    pub target: Option<String>,
}

/// Entries of a directory.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DirectoryAnswer {
    /// The entries.
    pub entries: Vec<FileEntry>,
    /// Whether entries are missing, because the list has reached 16 MiB.
    pub truncated: bool,
}

/// Query parameters of a terminal.
#[derive(Clone, Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TerminalQuery {
    /// Number of rows; 24 by default.
    pub rows: Option<u16>,
    /// Number of columns; 80 by default.
    pub columns: Option<u16>,
    /// User, as `NAME` or `UID`; root by default.
    pub user: Option<String>,
    /// Shell command; by default a login shell.
    pub command: Option<String>,
}

/// Text message from the client of a terminal.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum TerminalControl {
    /// Changes the size of the terminal.
    Resize {
        /// Number of rows.
        rows: u16,
        /// Number of columns.
        columns: u16,
    },
}
