//! The stored record of a task that has run: its output, outcome and timings.

use api::wire::TaskFrom;
use control::state::{JobId, Outcome};
use serde::{Deserialize, Serialize};
use types::{Epoch, MachineId, NodeId};

/// Number of trailing bytes of standard error that are reported when the stream is truncated.
const STDERR_END_BYTES: usize = 1024;

/// Identifies one attempt to run a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt {
    /// The job.
    pub job: JobId,
    /// The task's number.
    pub task: u32,
    /// The epoch at which this attempt was assigned to its node.
    pub epoch: Epoch,
    /// The node that ran the attempt.
    pub node: NodeId,
}

/// The stored record of a task that has run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// How the task ended.
    pub outcome: Outcome,
    /// Details of the outcome.
    pub detail: Option<String>,
    /// Number of earlier attempts.
    pub attempt: u32,
    /// The machine that was forked to run the task, if any.
    pub machine: Option<MachineId>,
    /// Where the child's memory came from.
    pub from: Option<TaskFrom>,
    /// Microseconds from the node's fork request until the child's first instruction.
    pub first_us: Option<u64>,
    /// Microseconds from the node's fork request until the child had received its identity.
    pub ready_us: Option<u64>,
    /// Microseconds from the node's fork request until the task's work was done.
    pub done_us: Option<u64>,
    /// Time of the node's fork request, in milliseconds since the Unix epoch.
    pub began_ms: u64,
    /// Standard output and standard error.
    pub printed: Printed,
    /// The value of the evaluated code.
    pub value: Option<String>,
    /// Tar archive of the collected files. Empty if there are none, or if they were not requested.
    pub files: Vec<u8>,
    /// Size in bytes of the tar archive of collected files.
    pub files_bytes: u64,
}

/// Response to a request for task records. Contains the requested records that exist, in the order of the request.
#[derive(Debug, Serialize, Deserialize)]
pub struct OutputsResponse {
    /// The records.
    pub records: Vec<(Attempt, Record)>,
    /// Whether the response was truncated. If so, requested attempts after the last returned record may still have records.
    pub is_cut: bool,
}

impl OutputsResponse {
    /// Drops what the tasks have printed and evaluated, but not the count of the bytes that were cut off.
    #[must_use]
    pub fn without_output(mut self) -> Self {
        for (_, record) in &mut self.records {
            record.printed = Printed { cut_bytes: record.printed.cut_bytes, ..Printed::default() };
            record.value = None;
        }
        self
    }
}

/// A task's standard output and standard error, truncated to the task's output limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Printed {
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: Vec<u8>,
    /// Bytes of output and files that were dropped because they were beyond the limit.
    pub cut_bytes: u64,
}

/// Collects a task's stdout and stderr under one shared size limit. Each stream is guaranteed half of the limit, and may use
/// any space that the other stream leaves free. Truncation always keeps the beginning of a stream.
#[derive(Debug, Default)]
pub struct Capture {
    printed: Printed,
    is_stdout_cut: bool,
    is_stderr_cut: bool,
    /// The last bytes of standard error, where programs say why they failed.
    stderr_end: Vec<u8>,
}

impl Capture {
    /// Returns the output so far.
    #[must_use]
    pub fn printed(&self) -> &Printed {
        &self.printed
    }

    /// Appends output. Bytes beyond `limit` are counted and dropped.
    pub fn add(&mut self, is_stderr: bool, piece: &[u8], limit: u64) {
        if is_stderr {
            self.stderr_end.extend_from_slice(&piece[piece.len().saturating_sub(STDERR_END_BYTES)..]);
            let excess = self.stderr_end.len().saturating_sub(STDERR_END_BYTES);
            self.stderr_end.drain(..excess);
        }
        match is_stderr {
            false if !self.is_stdout_cut => self.printed.stdout.extend_from_slice(piece),
            true if !self.is_stderr_cut => self.printed.stderr.extend_from_slice(piece),
            _ => self.count_cut(piece.len() as u64),
        }
        self.shrink(usize::try_from(limit).unwrap_or(usize::MAX));
    }

    /// Adds bytes that the caller has dropped to the count of truncated bytes.
    pub fn count_cut(&mut self, bytes: u64) {
        self.printed.cut_bytes += bytes;
    }

    /// Makes room within `limit` for an evaluation result of `bytes` bytes. Printed output is truncated to make room only for a
    /// result of up to half the limit. Returns whether the result fits; if not, its bytes are counted as dropped.
    pub fn make_room(&mut self, bytes: usize, limit: u64) -> bool {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let unused = limit.saturating_sub(self.printed.stdout.len() + self.printed.stderr.len());
        let fits = bytes <= unused.max(limit / 2);
        if fits {
            self.shrink(limit - bytes);
        } else {
            self.count_cut(bytes as u64);
        }
        fits
    }

    /// Returns the output, and the end of standard error if that was truncated. If the program `was_killed`, an incomplete last
    /// character is dropped, so that the output stays valid UTF-8.
    #[must_use]
    pub fn finish(mut self, was_killed: bool) -> (Printed, Option<String>) {
        let Printed { stdout, stderr, cut_bytes } = &mut self.printed;
        for stream in [stdout, stderr] {
            if was_killed && std::str::from_utf8(stream).is_err_and(|error| error.error_len().is_none()) {
                let len = stream.len();
                *cut_bytes += cut(stream, len);
            }
        }
        let end = String::from_utf8_lossy(&self.stderr_end);
        let end = self.is_stderr_cut.then(|| end.trim_start_matches('\u{FFFD}').trim().to_owned());
        (self.printed, end)
    }

    fn shrink(&mut self, limit: usize) {
        let Printed { stdout, stderr, cut_bytes } = &mut self.printed;
        let stderr_room = limit.div_ceil(2).max(limit.saturating_sub(stdout.len()));
        let stdout_room = limit - stderr.len().min(stderr_room);
        for (stream, room, is_cut) in
            [(stdout, stdout_room, &mut self.is_stdout_cut), (stderr, stderr_room, &mut self.is_stderr_cut)]
        {
            if stream.len() > room {
                *cut_bytes += cut(stream, room);
                *is_cut = true;
            }
        }
    }
}

/// Shortens a stream to at most `len` bytes that do not end within a UTF-8 character. Returns how many bytes were dropped.
fn cut(stream: &mut Vec<u8>, len: usize) -> u64 {
    let starts_partial_character = |at: &usize| {
        std::str::from_utf8(&stream[*at..len]).is_err_and(|error| error.valid_up_to() == 0 && error.error_len().is_none())
    };
    let end = (len.saturating_sub(3)..len).find(starts_partial_character).unwrap_or(len);
    let dropped = stream.len() - end;
    stream.truncate(end);
    dropped as u64
}

impl Printed {
    /// Returns the output from the given byte offset of each stream.
    #[must_use]
    pub fn from(&self, stdout: u64, stderr: u64) -> Self {
        let after = |bytes: &[u8], known: u64| bytes[usize::try_from(known).unwrap_or(usize::MAX).min(bytes.len())..].to_vec();
        Self { stdout: after(&self.stdout, stdout), stderr: after(&self.stderr, stderr), cut_bytes: self.cut_bytes }
    }
}

impl Record {
    /// Creates a record with an outcome and no output.
    #[must_use]
    pub fn ended(outcome: Outcome, detail: Option<String>, attempt: u32, began_ms: u64) -> Self {
        Self {
            outcome,
            detail,
            attempt,
            machine: None,
            from: None,
            first_us: None,
            ready_us: None,
            done_us: None,
            began_ms,
            printed: Printed::default(),
            value: None,
            files: Vec::new(),
            files_bytes: 0,
        }
    }

    /// Returns the approximate size of the record in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let texts = self.value.as_ref().map_or(0, String::len) + self.detail.as_ref().map_or(0, String::len);
        128 + texts + self.printed.stdout.len() + self.printed.stderr.len() + self.files.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn captured(pieces: &[(bool, &str)], limit: u64) -> Capture {
        let mut capture = Capture::default();
        pieces.iter().for_each(|(is_stderr, piece)| capture.add(*is_stderr, piece.as_bytes(), limit));
        capture
    }

    fn printed(stdout: &str, stderr: &str, cut_bytes: u64) -> Printed {
        Printed { stdout: stdout.into(), stderr: stderr.into(), cut_bytes }
    }

    #[test]
    fn neither_stream_crowds_out_the_other() {
        let late_error = captured(&[(false, "0123456789ab"), (true, "err"), (false, "c")], 10);
        assert_eq!(late_error.finish(false), (printed("0123456", "err", 6), None));
        let noisy = captured(&[(true, "warning warning "), (false, "42"), (true, "error\n")], 10);
        assert_eq!(noisy.finish(false), (printed("42", "warning ", 14), Some("warning warning error".to_owned())));
    }

    #[test]
    fn text_is_cut_at_a_character_boundary() {
        for limit in 1..=4 {
            let capture = captured(&[(false, "a😀"), (false, "b")], limit);
            assert_eq!(capture.finish(false).0, printed("a", "", 5), "{limit}");
        }
        let half = || {
            let mut capture = Capture::default();
            capture.add(false, &"aé".as_bytes()[..2], 100);
            capture
        };
        assert_eq!(half().finish(true).0, printed("a", "", 1));
        assert_eq!(half().finish(false).0.stdout, b"a\xC3", "the output of a program that exits is not trimmed");
    }

    #[test]
    fn output_does_not_crowd_out_a_value() {
        let mut capture = captured(&[(false, "0123456789")], 10);
        assert!(!capture.make_room(6, 10) && capture.make_room(2, 10));
        assert_eq!(capture.printed(), &printed("01234567", "", 8));
    }

    #[test]
    fn output_is_kept_up_to_its_limit_and_the_rest_is_counted() {
        let printed = captured(&[(false, "abc"), (true, "defg"), (false, "hi"), (true, "j")], 8).finish(false).0;
        assert_eq!((&printed.stdout[..], &printed.stderr[..], printed.cut_bytes), (&b"abch"[..], &b"defg"[..], 2));
    }
}
