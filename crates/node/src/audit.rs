//! The audit log: the caller, request and result of each API call. Each line is JSON and contains the digest of the previous
//! line. Changing, removing or inserting a line breaks the chain. Truncation can only be detected by comparing with a digest
//! that was recorded elsewhere.
//!
//! ```text
//!  audit.jsonl     {"seq":1,…,"previous":"0…0","hash":"a…"}
//!                  {"seq":2,…,"previous":"a…","hash":"b…"}        hash: BLAKE3 of the line without its hash
//!  audit-1.jsonl   earlier lines, rotated at 64 MiB; the chain continues across files
//! ```
//!
//! A line is written once the response is known and before the client receives it. It is not synced, so it survives a process
//! crash but not a power loss. While the log cannot be written, mutating requests are rejected.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

pub use api::wire::{Asked, Line};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use thiserror::Error;
use types::Digest;
use types::secret::without_values;

const FILE: &str = "audit.jsonl";
/// Size at which the log file is rotated.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of characters that are logged from each client-supplied text field, and from the HTTP method.
const TEXT_MAX: usize = 512;
const METHOD_MAX: usize = 16;
/// Maximum length of a log line in bytes. It allows for JSON escaping, which expands a character to up to six bytes.
const LINE_BYTES_MAX: u64 = 16 << 10;
const HASH: &str = ",\"hash\":\"";

/// Summary of an audit log whose hash chain has been verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Checked {
    /// Sequence number of the first line found. It is above 1 if older, rotated files have been moved elsewhere.
    pub first: u64,
    /// Sequence number of the last line; 0 if the log is empty.
    pub last: u64,
    /// The last line's digest.
    pub hash: String,
}

/// Returns the entry that records that log lines were lost because a write failed.
fn gap_marker() -> Asked {
    Asked { who: "this node".to_owned(), about: Some("lines are missing before this one".to_owned()), ..Asked::default() }
}

/// The position of the last line in the audit log's hash chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// Sequence number of the last line; 0 if the log is empty.
    pub seq: u64,
    /// Digest of the last line.
    pub hash: String,
}

/// An error reading or writing the audit log.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum AuditError {
    #[error("cannot access audit log {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("line {line} of audit log {} is corrupt: {why}", path.display())]
    Damaged { path: PathBuf, line: u64, why: String },
}

impl AuditError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::File { .. } => "check the data directory's disk and permissions",
            Self::Damaged { .. } => "find out who modified the file, then move it away; the node will start a new log",
        }
    }
}

/// The audit log of a node.
#[derive(Clone, Debug)]
pub struct Audit {
    directory: PathBuf,
    log: Arc<Mutex<Log>>,
}

#[derive(Debug)]
struct Log {
    file: File,
    bytes: u64,
    head: Head,
    /// Whether the last write failed.
    has_failed: bool,
}

impl Audit {
    /// Opens the log in a data directory for appending. Truncates an incomplete last line left by a crash.
    ///
    /// # Errors
    /// [`AuditError`] if the file cannot be accessed or its last line is corrupt. The log is unchanged.
    pub fn open(directory: &Path) -> Result<Self, AuditError> {
        let path = directory.join(FILE);
        let failed = |source| AuditError::File { path: path.clone(), source };
        let open = || OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&path);
        let file = open().map_err(failed)?;
        let whole = end_of_lines(&file).map_err(failed)?;
        let bytes = file.metadata().map_err(failed)?.len();
        if whole < bytes {
            tracing::warn!(path = %path.display(), bytes = bytes - whole, "truncating an incomplete line of the audit log");
            file.set_len(whole).map_err(failed)?;
        }
        let head = match last_line(&file, whole).map_err(failed)? {
            Some(line) => read(&line).map_err(|why| AuditError::Damaged { path: path.clone(), line: 0, why })?.head(),
            None => last_rotated_head(directory)?.unwrap_or_else(Head::none),
        };
        let log = Log { file, bytes: whole, head, has_failed: false };
        Ok(Self { directory: directory.to_owned(), log: Arc::new(Mutex::new(log)) })
    }

    /// Appends a line.
    ///
    /// # Errors
    /// [`AuditError::File`] if the write fails. No partial line is left.
    pub fn write(&self, asked: Asked) -> Result<(), AuditError> {
        let mut log = self.lock();
        let path = self.directory.join(FILE);
        let mut write = || -> io::Result<()> {
            if log.has_failed {
                log.write(gap_marker(), &self.directory, &path)?;
            }
            log.write(asked.clone(), &self.directory, &path)
        };
        let written = write();
        log.has_failed = written.is_err();
        written.map_err(|source| AuditError::File { path, source })
    }

    /// Checks that the log is writable. If the last write failed, appends a gap marker first.
    ///
    /// # Errors
    /// [`AuditError::File`] if the log is still not writable.
    pub fn check(&self) -> Result<(), AuditError> {
        let mut log = self.lock();
        if !log.has_failed {
            return Ok(());
        }
        let path = self.directory.join(FILE);
        log.has_failed = log.write(gap_marker(), &self.directory, &path).is_err();
        let full = || io::Error::other("the last write failed and the log is still not writable");
        if log.has_failed { Err(AuditError::File { path, source: full() }) } else { Ok(()) }
    }

    /// Returns at most `most` lines after sequence number `after`, and the sequence number and digest of the log's last line.
    ///
    /// # Errors
    /// [`AuditError::File`] if a log file cannot be read.
    pub fn lines(&self, after: u64, most: usize) -> Result<(Vec<Line>, Head), AuditError> {
        let head = self.lock().head.clone();
        let mut lines = Vec::new();
        for path in files(&self.directory)? {
            walk(&path, |_, line| {
                if let Ok(line) = read(line).map(|line| line.0)
                    && line.seq > after
                    && lines.len() < most
                {
                    lines.push(line);
                }
                Ok(())
            })?;
        }
        Ok((lines, head))
    }

    fn lock(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }
}

/// Verifies the hash chain across all audit log files in a data directory.
///
/// # Errors
/// [`AuditError`] for the first corrupt line or unreadable file.
pub fn verify(directory: &Path) -> Result<Checked, AuditError> {
    let (mut first, mut head): (u64, Option<Head>) = (1, None);
    for path in files(directory)? {
        walk(&path, |number, text| {
            let damaged = |why: String| AuditError::Damaged { path: path.clone(), line: number, why };
            let line = read(text).map_err(damaged)?;
            let before = head.clone().unwrap_or_else(|| {
                first = line.0.seq;
                Head { seq: first - 1, hash: line.0.previous.clone() }
            });
            if line.0.seq != before.seq + 1 || line.0.previous != before.hash {
                return Err(damaged(format!("the chain is broken after line {}", before.seq)));
            }
            head = Some(line.head());
            Ok(())
        })?;
    }
    let Head { seq, hash } = head.unwrap_or_else(Head::none);
    Ok(Checked { first, last: seq, hash })
}

impl Head {
    fn none() -> Self {
        Self { seq: 0, hash: Digest::ZERO_CONTENT.to_string() }
    }
}

/// A line whose digest has been verified.
struct VerifiedLine(Line);

impl VerifiedLine {
    fn head(&self) -> Head {
        Head { seq: self.0.seq, hash: self.0.hash.clone() }
    }
}

impl Log {
    fn write(&mut self, mut asked: Asked, directory: &Path, path: &Path) -> io::Result<()> {
        if self.bytes >= FILE_BYTES_MAX {
            match std::fs::rename(path, directory.join(format!("audit-{}.jsonl", self.head.seq))) {
                // The previous write rotated the file but failed to create the new one.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed?,
            }
            self.file = OpenOptions::new().read(true).append(true).create_new(true).mode(0o600).open(path)?;
            self.bytes = 0;
        }
        asked.method = truncate(&asked.method, METHOD_MAX);
        asked.path = truncate(&asked.path, TEXT_MAX);
        asked.about = asked.about.as_deref().map(|about| truncate(about, TEXT_MAX));
        let since = identity::clock::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
        let unix_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        let (seq, previous) = (self.head.seq + 1, self.head.hash.clone());
        let line = Line { seq, unix_ms, asked, previous, hash: String::new() };
        let body = types::text::escape_unprintable(&serde_json::to_string(&line).expect("a line serializes to JSON"));
        let hash = Digest::of(body.as_bytes()).to_string();
        let text = format!("{}{HASH}{hash}\"}}\n", body.strip_suffix('}').expect("an object"));
        debug_assert!(text.len() as u64 <= LINE_BYTES_MAX, "{} bytes", text.len());
        if let Err(error) = self.file.write_all(text.as_bytes()) {
            // Remove the partial line, which readers would report as corruption.
            self.file.set_len(self.bytes)?;
            return Err(error);
        }
        self.bytes += text.len() as u64;
        self.head = Head { seq, hash };
        Ok(())
    }
}

/// Parses a line and verifies its digest.
fn read(text: &str) -> Result<VerifiedLine, String> {
    let (body, hash) = text.rsplit_once(HASH).ok_or("the digest is missing")?;
    let hash = hash.strip_suffix("\"}").ok_or("the line is truncated")?;
    let body = format!("{body}}}");
    if Digest::of(body.as_bytes()).to_string() != hash {
        return Err("its content does not match its digest".to_owned());
    }
    let line: Line = serde_json::from_str(&body).map_err(|error| without_values(&error.to_string()))?;
    if line.seq == 0 {
        return Err("the sequence number is 0".to_owned());
    }
    Ok(VerifiedLine(Line { hash: hash.to_owned(), ..line }))
}

fn truncate(text: &str, most: usize) -> String {
    text.chars().take(most).collect()
}

/// Lists the audit log's files, oldest first.
fn files(directory: &Path) -> Result<Vec<PathBuf>, AuditError> {
    let mut rotated = rotated(directory)?;
    let current = directory.join(FILE);
    rotated.sort();
    let mut all: Vec<PathBuf> = rotated.into_iter().map(|(_, path)| path).collect();
    if current.exists() {
        all.push(current);
    }
    Ok(all)
}

/// Lists the rotated files, each with the sequence number of its last line.
fn rotated(directory: &Path) -> Result<Vec<(u64, PathBuf)>, AuditError> {
    let failed = |source| AuditError::File { path: directory.to_owned(), source };
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let last = name.and_then(|name| name.strip_circumfix("audit-", ".jsonl")?.parse::<u64>().ok());
        found.extend(last.map(|last| (last, path)));
    }
    Ok(found)
}

/// Returns the sequence number and digest of the last line in the newest rotated file.
fn last_rotated_head(directory: &Path) -> Result<Option<Head>, AuditError> {
    let Some((_, path)) = rotated(directory)?.into_iter().max() else { return Ok(None) };
    let failed = |source| AuditError::File { path: path.clone(), source };
    let file = File::open(&path).map_err(failed)?;
    let bytes = file.metadata().map_err(failed)?.len();
    let Some(line) = last_line(&file, bytes).map_err(failed)? else { return Ok(None) };
    let line = read(&line).map_err(|why| AuditError::Damaged { path: path.clone(), line: 0, why })?;
    Ok(Some(line.head()))
}

/// Returns the offset just past the last complete line. A line with a zero byte is not complete: after a power loss, a file may
/// have zeros in place of any number of unsynced blocks.
fn end_of_lines(file: &File) -> io::Result<u64> {
    let (mut at, mut end) = (file.metadata()?.len(), None);
    while at > 0 {
        let bytes = tail(file, at)?;
        if bytes.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for byte in bytes.into_iter().rev() {
            match (byte, end) {
                (b'\n', Some(end)) => return Ok(end),
                (b'\n', None) => end = Some(at),
                (0, _) => end = None,
                _ => {}
            }
            at -= 1;
        }
    }
    Ok(end.unwrap_or(0))
}

/// Returns the last line within the first `bytes` bytes of a file.
fn last_line(file: &File, bytes: u64) -> io::Result<Option<String>> {
    let tail = tail(file, bytes)?;
    if bytes > 0 && tail.iter().filter(|byte| **byte == b'\n').count() < 2 && bytes > tail.len() as u64 {
        return Err(io::Error::other("the last line exceeds the maximum length"));
    }
    let last = tail.strip_suffix(b"\n").and_then(|lines| lines.rsplit(|byte| *byte == b'\n').next());
    Ok(last.map(|line| String::from_utf8_lossy(line).into_owned()))
}

fn tail(mut file: &File, bytes: u64) -> io::Result<Vec<u8>> {
    let from = bytes.saturating_sub(LINE_BYTES_MAX);
    file.seek(SeekFrom::Start(from))?;
    let mut tail = Vec::new();
    io::Read::read_to_end(&mut io::Read::take(file, bytes - from), &mut tail)?;
    Ok(tail)
}

fn walk(path: &Path, mut each: impl FnMut(u64, &str) -> Result<(), AuditError>) -> Result<(), AuditError> {
    let failed = |source| AuditError::File { path: path.to_owned(), source };
    let file = File::open(path).map_err(failed)?;
    for (number, line) in (1..).zip(BufReader::new(file).split(b'\n')) {
        each(number, &String::from_utf8_lossy(&line.map_err(failed)?))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
