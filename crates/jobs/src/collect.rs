//! Collects results from a task's machine after the task has run: the output files that the job asked for, and the names of
//! processes that were killed for lack of memory.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use agent::archive::attributes::{self, Attributes, USER};
use agent::archive::{DIRECTORY_BITS, SET_ID_BITS};
use agent::client::GuestError;
use agent::protocol::{FromAgent, ToAgent};

use crate::payload::Payload;
use crate::perform::{Guest, Log, STDERR_END_NOTE, VALUE_NOTE};

/// File collection is abandoned once the guest has sent, for a single path, this many times the job's output limit.
const FLOOD_FACTOR: u64 = 4;
/// Timeout for getting the list of OOM kills. Applies only to tasks that have no files to collect.
const OOM_KILLS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of symbolic links to follow, as in Linux, and the maximum length of a path through them.
const LINKS_MAX: usize = 40;
const PATH_BYTES_MAX: usize = 4096;
/// Size of an entry's header in a tar archive.
const HEADER_BYTES: u64 = 512;
/// A tar archive ends with two empty blocks.
const ARCHIVE_END: [u8; 1024] = [0; 1024];

/// Progress in collecting a task's output files. Collection can continue on a second connection to the agent if the first is
/// abandoned.
#[derive(Debug, Default)]
pub struct Collection {
    /// Number of output paths already handled: either collected, or reported in a note as not collected.
    paths_done: usize,
}

impl Collection {
    /// Adds the names of OOM-killed processes and the task's output files to `log`. A missing or oversized path is reported in
    /// a note, and does not fail the task.
    ///
    /// # Errors
    /// Fails if the child disconnects or violates the protocol before all files are collected.
    pub async fn run(&mut self, guest: &mut Guest, payload: &Payload, log: &Log) -> Result<(), GuestError> {
        let has_files = !payload.outputs.is_empty();
        let timeout = if has_files { Duration::MAX } else { OOM_KILLS_TIMEOUT };
        match tokio::time::timeout(timeout, guest.oom_kills()).await.unwrap_or(Err(GuestError::Gone)) {
            Ok(names) if names.is_empty() => {}
            Ok(names) => log.note(format!("out of memory: the guest's kernel killed {}", names.join(", "))),
            Err(error) if has_files && !matches!(error, GuestError::Failed(_)) => return Err(error),
            // The task has finished, and its result is valid without the list of OOM kills.
            Err(error) => tracing::warn!(%error, "cannot get the list of OOM kills from a task's guest"),
        }
        let limit = payload.output_limit;
        let is_complete = has_files && guest.capabilities().await?.complete_copies;
        while let Some(path) = payload.outputs.get(self.paths_done) {
            match get_target(guest, path, limit, is_complete).await? {
                Packed::Whole { archive, skipped } => keep(log, path, &archive, &skipped, limit),
                Packed::Failed(message) => log.note(format!("{path} is not kept: {message}")),
                Packed::TooLarge(bytes) => too_large(log, path, bytes),
                Packed::Flood(bytes) => {
                    // The guest is still sending the rest of the archive, so this connection cannot be used for other paths.
                    log.lock().output.count_cut(bytes);
                    self.give_up(payload, log, &format!("{path} has more than {bytes} bytes, which exceeds the limit"));
                    break;
                }
            }
            self.paths_done += 1;
        }
        Ok(())
    }

    /// Adds a note that names the paths that were not collected, if there are any.
    pub fn give_up(&mut self, payload: &Payload, log: &Log, why: &str) {
        match payload.outputs.get(self.paths_done..).unwrap_or_default() {
            [] => {}
            [path] => log.note(format!("{path} is not kept: {why}")),
            paths => log.note(format!("{} are not kept: {why}", paths.join(", "))),
        }
        self.paths_done = payload.outputs.len();
    }
}

/// Returns whether the `detail` of a stored record has a note on a path that was not collected. Records have no other field for it.
pub(crate) fn lacks_files(detail: &str) -> bool {
    let notes = detail.split_once(STDERR_END_NOTE).map_or(detail, |(notes, _)| notes);
    notes.contains(" are not kept: ") || notes.replace(VALUE_NOTE, "").contains(" is not kept: ")
}

/// Result of asking the guest's agent for a tar archive of one path.
enum Packed {
    Whole {
        archive: Vec<u8>,
        skipped: Skipped,
    },
    /// The agent's error message.
    Failed(String),
    /// The archive had this many bytes, which exceeds the limit.
    TooLarge(u64),
    /// The transfer was abandoned after this many bytes.
    Flood(u64),
}

/// The sockets, pipes and devices that the agent has left out of an archive.
#[derive(Default)]
struct Skipped {
    /// The agent's warning about the first, which has its path.
    first: Option<String>,
    count: usize,
}

/// Like [`get`], but follows a path that is a symbolic link, which the agent packs as a link.
async fn get_target(guest: &mut Guest, path: &str, limit: u64, is_complete: bool) -> Result<Packed, GuestError> {
    let mut path = PathBuf::from(path);
    for _ in 0..=LINKS_MAX {
        let packed = get(guest, &path.to_string_lossy(), limit, is_complete).await?;
        let Packed::Whole { archive, .. } = &packed else { return Ok(packed) };
        let Some(target) = link_target(archive) else { return Ok(packed) };

        path.pop();
        path.push(target);
        if path.as_os_str().len() > PATH_BYTES_MAX {
            break;
        }
    }
    Ok(Packed::Failed("too many levels of symbolic links".to_owned()))
}

/// Returns the target of an archive's first entry, if that is a symbolic link.
fn link_target(archive: &[u8]) -> Option<PathBuf> {
    let mut archive = tar::Archive::new(archive);
    let first = archive.entries().ok()?.next()?.ok()?;
    let target = first.link_name().ok()??.into_owned();
    first.header().entry_type().is_symlink().then_some(target)
}

/// Fetches one path. An agent that `is_complete` sends hard links and attributes, and names what it skips.
async fn get(guest: &mut Guest, path: &str, limit: u64, is_complete: bool) -> Result<Packed, GuestError> {
    let path = path.to_owned();
    guest.sender.send(&if is_complete { ToAgent::GetSparse { path } } else { ToAgent::Get { path } }).await?;

    let mut archive = Vec::new();
    let mut skipped = Skipped::default();
    let mut bytes = 0;
    loop {
        match guest.receiver.receive().await {
            Ok(FromAgent::Data(piece)) => {
                bytes += piece.len() as u64;
                if bytes <= limit {
                    archive.extend(piece);
                } else if bytes > limit.saturating_mul(FLOOD_FACTOR) {
                    return Ok(Packed::Flood(bytes));
                }
            }
            Ok(FromAgent::Warning(message)) => {
                skipped.count += 1;
                skipped.first.get_or_insert_with(|| message.chars().take(PATH_BYTES_MAX).collect());

                // Each counts as an entry, so that the limit ends a flood of warnings too.
                bytes += HEADER_BYTES;
                if bytes > limit.saturating_mul(FLOOD_FACTOR) {
                    return Ok(Packed::Flood(bytes));
                }
            }
            Ok(FromAgent::Done) if bytes > limit => return Ok(Packed::TooLarge(bytes)),
            Ok(FromAgent::Done) => return Ok(Packed::Whole { archive, skipped }),
            Ok(_) => return Err(GuestError::Unexpected),
            Err(GuestError::Failed(failed)) => return Ok(Packed::Failed(failed.message.chars().take(256).collect())),
            Err(error) => return Err(error),
        }
    }
}

/// Appends the archive of one path to the task's collected files, either entirely or not at all. The collected files always
/// form a valid tar archive.
fn keep(log: &Log, path: &str, archive: &[u8], skipped: &Skipped, limit: u64) {
    let so_far = log.lock().files.len().saturating_sub(ARCHIVE_END.len());
    let room = limit.saturating_sub(so_far as u64);
    if archive.len() as u64 > room {
        return too_large(log, path, archive.len() as u64);
    }
    let mut entries = tar::Builder::new(Vec::new());
    match add_all(&mut entries, archive, path, room) {
        Ok(omitted) => {
            let more = |count: usize| if count > 1 { format!(", like {} more", count - 1) } else { String::new() };
            if let Some(warning) = &skipped.first {
                let (first, why) = warning.rsplit_once(": ").unwrap_or((path, warning.as_str()));
                log.note(format!("{first} is not kept: {why}{}", more(skipped.count)));
            }
            if let Some(first) = omitted.first() {
                log.note(format!("{first} is not kept: farfork does not copy it to a host{}", more(omitted.len())));
            }

            let mut produced = log.lock();
            produced.files.truncate(so_far);
            produced.files.extend_from_slice(entries.get_ref());
            produced.files.extend_from_slice(&ARCHIVE_END);
        }
        Err(error) => log.note(format!("{path} is not kept: {error}")),
    }
}

fn too_large(log: &Log, path: &str, bytes: u64) {
    log.lock().output.count_cut(bytes);
    log.note(format!("{path} is not kept: its {bytes} bytes exceed the limit"));
}

/// Copies the files, directories and links of a guest's archive into `kept`, with `path` as their root. Fails if the total
/// size of `kept`, including earlier entries and file names, would exceed `limit`. Returns what it has left out.
pub(crate) fn add_all(kept: &mut tar::Builder<Vec<u8>>, archive: &[u8], path: &str, limit: u64) -> io::Result<Vec<String>> {
    let plain = |path: &Path| path.components().filter(|part| matches!(part, Component::Normal(_))).collect::<PathBuf>();
    let parent = plain(Path::new(path).parent().unwrap_or(Path::new("")));
    // The archive of a link's target has that target's name.
    let root = parent.join(Path::new(path).file_name().unwrap_or(OsStr::new("root")));
    let below_root = |name: &Path| root.components().chain(plain(name).components().skip(1)).collect::<PathBuf>();

    let mut omitted = Vec::new();
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let mut header = entry.header().clone();
        let at = below_root(&entry.path()?);
        let kind = header.entry_type();
        // Holes are kept as zeros, which count towards the limit.
        if kind.is_gnu_sparse() {
            header.set_entry_type(tar::EntryType::Regular);
        }
        if !(kind.is_file() || kind.is_gnu_sparse() || kind.is_dir() || kind.is_symlink() || kind.is_hard_link()) {
            return Err(io::Error::other(format!("{} is not a regular file, directory or link", at.display())));
        }

        // The other namespaces grant rights, as the bits below do.
        let all = attributes::of_entry(&mut entry)?;
        let (own, others): (Attributes, Attributes) = all.into_iter().partition(|(name, _)| name.starts_with(USER.as_bytes()));
        let describe = |name: &Vec<u8>| format!("the attribute {} of /{}", String::from_utf8_lossy(name), at.display());
        omitted.extend(others.keys().map(describe));
        attributes::append(kept, &own)?;

        // Unpacking the archive must grant no privileges.
        let mode = header.mode().unwrap_or(0o644);
        if !kind.is_dir() && mode & SET_ID_BITS != 0 {
            omitted.push(format!("the set-ID bit of /{}", at.display()));
        }
        header.set_mode(mode & if kind.is_dir() { 0o777 | DIRECTORY_BITS } else { 0o777 });

        if let Some(link) = entry.link_name()? {
            let link = if kind.is_hard_link() { below_root(&link) } else { link.into_owned() };
            kept.append_link(&mut header, at, link)?;
        } else {
            let mut contents = Vec::new();
            let room = limit.saturating_sub(kept.get_ref().len() as u64);
            (&mut entry).take(room + 1).read_to_end(&mut contents)?;
            if contents.len() as u64 > room {
                return Err(io::Error::other("it is larger than the limit"));
            }
            header.set_size(contents.len() as u64);
            kept.append_data(&mut header, at, &contents[..])?;
        }
        if kept.get_ref().len() as u64 > limit {
            return Err(io::Error::other("its archive is larger than the limit"));
        }
    }
    Ok(omitted)
}
