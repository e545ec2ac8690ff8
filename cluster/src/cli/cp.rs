//! `farfork cp`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use agent::archive::{
    Accepts, DIRECTORY_BITS, Metered, Missing, Omission, SET_ID_BITS, attributes, unpack_stripped, write_copy,
};
use agent::client::old_agents;
use agent::protocol::{Failed, FromAgent, PIECE, ToAgent};
use agent::sandbox::{FileOperation, FileOrder, Stat};
use api::ErrorCode;
use api::client::ClientError;
use clap::Args;
use rustix::io::Errno;
use tokio::io::AsyncWriteExt;
use tokio::sync::oneshot;
use tokio_util::io::SyncIoBridge;

use super::destination::Destination;
use super::error::CliError;
use super::guest::{self, GuestError};
use super::names;
use super::progress::Progress;
use super::{Context, output, upload};

/// The bits of a Linux file mode that give the type, and their values for a directory, a regular file and a link.
const TYPE_MASK: u32 = 0o170_000;
const DIRECTORY: u32 = 0o040_000;
const REGULAR: u32 = 0o100_000;
const SYMLINK: u32 = 0o120_000;
/// Maximum number of chunks buffered between the disk and the guest.
const CHUNKS_BUFFERED: usize = 8;
/// Maximum apparent size of a sparse file copied from a machine, and maximum size of one file's tar metadata (name and hole
/// map), in bytes.
const SPARSE_MAX: u64 = 1 << 40;
const METADATA_MAX: u64 = 16 << 20;
/// Maximum number of directories in a copy from a machine. Their modes and times are remembered, and applied after the copy.
const DIRECTORIES_MAX: usize = 1 << 20;
/// Maximum number of skipped files that are named.
const SKIPPED_MAX: usize = 1000;

/// Copy files and directories to or from a machine
///
/// If the destination is a directory, the source is copied into it; otherwise it is the path of the copy. A source of the form
/// `DIR/.` stands for the contents of DIR. Modes, times, hard links and extended attributes are preserved. New files belong to
/// root in a machine, and to you here. A symbolic link given as the source is followed; links inside a directory are copied as
/// links. A guest can never cause writes outside the destination directory.
///
/// Sockets, pipes and devices cannot be copied, and of a guest's extended attributes only those named `user.*`. Each is named
/// on stderr, and the exit status is then 5. The copy fails if a file changes meanwhile, unless it only grows.
///
/// A file is replaced only once its copy is complete. It keeps its owner and mode, and becomes executable if the source is.
///
/// A single file can also be copied out of a machine into a pipe or a device, such as /dev/stdout.
///
/// Files can also be copied out of a machine that has ended, while its disk is kept (see `farfork start`).
///
/// Sparse files stay sparse. A sparse file copied from a machine may have an apparent size of up to 1 TiB.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cp ./data a:/srv             # /srv/data in the machine
  farfork cp . a:/repo                 # the contents of this directory
  farfork cp a:/var/log/run.log a.log")]
pub struct Arguments {
    /// Source: PATH, or MACHINE:PATH
    #[arg(value_name = "FROM", value_parser = Location::parse)]
    from: Location,
    /// Destination: PATH, or MACHINE:PATH
    #[arg(value_name = "TO", value_parser = Location::parse)]
    to: Location,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Location {
    Local(PathBuf),
    Guest { id: String, path: String },
}

/// The messages of a copy that has run to its end.
#[derive(Debug, Default)]
struct Outcome {
    note: Option<String>,
    /// The first files that are missing or incomplete, each with the reason.
    skipped: Vec<String>,
    skipped_count: usize,
}

/// A copied directory, with the mode and the time that it gets once its contents are there.
struct Directory {
    path: PathBuf,
    permissions: Permissions,
    modified: SystemTime,
}

impl Outcome {
    fn skip(&mut self, message: String) {
        self.skipped_count += 1;
        if self.skipped.len() < SKIPPED_MAX {
            self.skipped.push(message);
        }
    }
}

impl Location {
    fn parse(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            // Treat the text as `ID:PATH` unless a slash precedes the first colon, as in the local path `./a:b`.
            Some((machine, path)) if !machine.contains('/') => {
                let id = names::machine(machine)?;
                // Programs start in `/` too.
                Ok(Self::Guest { id, path: if path.starts_with('/') { path.to_owned() } else { format!("/{path}") } })
            }
            _ => Ok(Self::Local(text.into())),
        }
    }
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let progress = Progress::start("copying".to_owned());
    let outcome = match (arguments.from, arguments.to) {
        (Location::Local(from), Location::Guest { id, path }) => {
            guest::explained(&id, context, put(&from, &id, path, context)).await?
        }
        (Location::Guest { id, path }, Location::Local(to)) => {
            match guest::explained(&id, context, get(&id, path.clone(), to.clone(), context)).await {
                Err(CliError::Client(error)) if has_ended(&error) => get_from_kept_disk(&id, path, to, error, context).await?,
                outcome => outcome?,
            }
        }
        _ => {
            return Err(CliError::Usage {
                message: "exactly one of source and destination must be in a machine".to_owned(),
                remedy: "write the path in the machine as MACHINE:/PATH".to_owned(),
            });
        }
    };
    drop(progress);

    if let Some(note) = &outcome.note {
        stderr_line!("note: {}", output::one_line(note));
    }
    for message in &outcome.skipped {
        stderr_line!("skipped {}", output::one_line(message));
    }
    if outcome.skipped_count > outcome.skipped.len() {
        stderr_line!("skipped {} more", outcome.skipped_count - outcome.skipped.len());
    }
    Ok(if outcome.skipped_count == 0 { types::ExitCode::Ok } else { types::ExitCode::Partial }.into())
}

/// Returns whether an error may be that of a machine which has ended. A node that has restarted since no longer knows that.
fn has_ended(error: &ClientError) -> bool {
    error.body().is_one_of(&[ErrorCode::Ended, ErrorCode::UnknownMachine])
}

/// Copies out of the disk that a machine has left. If it has left none, fails with the error of its end.
async fn get_from_kept_disk(
    id: &str,
    path: String,
    to: PathBuf,
    end: ClientError,
    context: &Context,
) -> Result<Outcome, CliError> {
    let reader = match context.client.open_disk(id).await {
        Ok(opened) => opened.value.id.to_string(),
        Err(error) => return Err(if has_ended(&error) { end } else { error }.into()),
    };

    let outcome = guest::explained(&reader, context, get(&reader, path, to, context)).await;
    if let Err(error) = context.client.kill_one(&reader).await {
        stderr_line!("warning: the temporary machine {reader} runs for up to an hour: {error}");
    }
    outcome
}

/// Copies into a machine.
async fn put(from: &Path, id: &str, path: String, context: &Context) -> Result<Outcome, CliError> {
    let input = |source| CliError::Input { file: from.to_owned(), source };
    if from.exists() && !from.is_file() && !from.is_dir() {
        return Err(CliError::Usage {
            message: format!("{} is a socket, a pipe or a device, which cannot be copied", from.display()),
            remedy: "pipe the data into the machine instead: farfork exec -i ID -- sh -c 'cat >PATH'".to_owned(),
        });
    }
    let (source, name) = source_of(from).map_err(input)?;
    let mut guest = guest::connect(id, context).await?;
    let is_directory = source.is_dir();

    let has = guest.capabilities().await?;
    let accepts = Accepts { holes: true, links_and_attributes: has.complete_copies, special_files: false };

    let mut outcome = Outcome::default();
    let copy = renamed(&mut guest, &path, is_directory).await?;
    if !is_directory && copy.as_ref().is_some_and(|copy| copy.is_link) {
        outcome.note = Some(format!("replaced the symbolic link {path}; its target is unchanged"));
    }
    let (path, name) = copy.map_or((path, name), |copy| (copy.directory, copy.name));

    guest.sender.send(&ToAgent::Put { path: path.clone() }).await?;
    let midway = |error: CliError| failed_midway(error, is_directory);
    let (report, skipped) = oneshot::channel();
    let mut chunks = upload::stream(move |body| {
        let omissions = write_copy(body, source, name, accepts)?;
        // The receiver is gone only if the copy has already failed.
        let _ = report.send(omissions);
        Ok(())
    });
    let packed = loop {
        match chunks.recv().await.transpose() {
            Ok(Some(chunk)) => guest.sender.send_data(&chunk).await.map_err(|error| midway(error.into()))?,
            Ok(None) => break skipped.await.map_err(io::Error::other),
            Err(error) => break Err(error),
        }
    };
    guest.sender.send(&ToAgent::DataEnd).await.map_err(|error| midway(error.into()))?;
    let answer = loop {
        match guest.receiver.receive().await {
            Ok(FromAgent::Warning(message)) => outcome.skip(message),
            last => break last,
        }
    };
    let omissions: Vec<Omission> = packed.map_err(input).map_err(midway)?;
    match answer {
        Ok(FromAgent::Done) => {
            for omission in omissions {
                outcome.skip(omission.to_string());
            }
            Ok(outcome)
        }
        Ok(_) => Err(midway(GuestError::Unexpected.into())),
        // The agent sends this text for every destination that is not a directory.
        Err(GuestError::Failed(mut failed)) if failed.message == format!("directory {path} not found in the guest") => {
            if is_blocked_by_file(&mut guest, &path).await {
                failed.message = format!("{path} is not a directory");
            }
            Err(GuestError::Failed(failed).into())
        }
        // Agents of earlier releases send only this text, without the cause.
        Err(GuestError::Failed(mut failed)) if failed.errno == 0 && failed.message.starts_with("failed to unpack") => {
            failed.message.push_str("; the template's agent is too old to say why, so check whether the disk is full");
            Err(midway(GuestError::Failed(failed).into()))
        }
        Err(error) => Err(midway(error.into())),
    }
}

/// The place of a copy in a machine.
struct Renamed {
    directory: String,
    name: PathBuf,
    /// Whether a symbolic link has that name now.
    is_link: bool,
}

/// Returns the place of the copy, if `path` names the copy itself and not the directory that receives it.
async fn renamed(guest: &mut guest::Guest, path: &str, is_directory: bool) -> Result<Option<Renamed>, GuestError> {
    let Some((directory, name)) = path.rsplit_once('/').filter(|(_, name)| !["", ".", ".."].contains(name)) else {
        return Ok(None);
    };
    // An older agent cannot describe a file.
    if !guest.capabilities().await?.sandbox {
        return Ok(None);
    }
    let order = FileOrder { user: None, path: path.to_owned(), operation: FileOperation::Describe };
    let described = guest.round_trip(&ToAgent::File(order)).await;
    let is_link = matches!(&described, Ok(FromAgent::File(entry)) if entry.target.is_some());
    let is_copy = match described {
        // Only a dangling link is described as a link.
        Ok(FromAgent::File(entry)) if entry.mode & TYPE_MASK == SYMLINK => true,
        Ok(FromAgent::File(entry)) => entry.mode & TYPE_MASK == REGULAR && !is_directory,
        Err(GuestError::Failed(failed)) => failed.errno == Errno::NOENT.raw_os_error(),
        Ok(_) => return Err(GuestError::Unexpected),
        Err(error) => return Err(error),
    };

    let directory = if directory.is_empty() { "/" } else { directory };
    Ok(is_copy.then(|| Renamed { directory: directory.to_owned(), name: name.into(), is_link }))
}

/// Returns the error for a copy that has started. Files are replaced one by one, so a directory may be partly copied.
fn failed_midway(error: CliError, is_directory: bool) -> CliError {
    if is_directory { CliError::PartialCopy(Box::new(error)) } else { error }
}

/// Whether a path in the machine, or one of its ancestors, exists and is not a directory. `false` if the agent cannot tell.
async fn is_blocked_by_file(guest: &mut guest::Guest, path: &str) -> bool {
    let order = FileOrder { user: None, path: path.to_owned(), operation: FileOperation::Describe };
    if guest.sender.send(&ToAgent::File(order)).await.is_err() {
        return false;
    }
    match guest.receiver.receive().await {
        Ok(FromAgent::File(entry)) => entry.mode & TYPE_MASK != DIRECTORY,
        Err(GuestError::Failed(failed)) => failed.errno == Errno::NOTDIR.raw_os_error(),
        _ => false,
    }
}

/// Returns the resolved source and its name in the machine. A symbolic link is followed but keeps its own name.
fn source_of(from: &Path) -> io::Result<(PathBuf, PathBuf)> {
    let source = from.canonicalize()?;
    if is_contents(from.as_os_str().as_encoded_bytes()) {
        return Ok((source, ".".into()));
    }
    let name = from.file_name().or(source.file_name()).map_or_else(|| "root".into(), PathBuf::from);
    Ok((source, name))
}

/// Whether a source stands for the contents of a directory, as in `cp` and `docker cp`. `Path` drops a final `.`.
fn is_contents(source: &[u8]) -> bool {
    matches!(source.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()), Some(b"."))
}

async fn get(id: &str, path: String, to: PathBuf, context: &Context) -> Result<Outcome, CliError> {
    let output = |source| CliError::Write { file: to.clone(), source };
    let destination = Destination::of(&to).map_err(output)?;
    let mut guest = guest::connect(id, context).await?;
    let name = requested_name(&path);
    let strips_root = is_contents(path.as_bytes());
    let path = if strips_root { path } else { follow_source(&mut guest, path).await? };

    let target = match destination {
        Destination::Path(target) if !to.is_dir() => target,
        // The copy of a link's target gets the link's name.
        Destination::Path(directory) if requested_name(&path) != name => directory.join(name),
        destination => return get_into(guest, path, &to, destination, strips_root).await,
    };
    let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if (to.as_os_str().as_encoded_bytes().ends_with(b"/") && !to.is_dir()) || !parent.is_dir() {
        return Err(CliError::Usage {
            message: format!("{} is not a directory", if parent.is_dir() { &to } else { parent }.display()),
            remedy: "create the directory first".to_owned(),
        });
    }

    // The copy arrives under its own name, and is renamed once it is complete.
    let staging = tempfile::Builder::new().prefix(".farfork-").tempdir_in(parent).map_err(output)?;
    let copy = staging.path().join(requested_name(&path));
    let received = get_into(guest, path, staging.path(), Destination::Path(staging.path().to_owned()), false).await;
    let outcome = received.map_err(|error| if let CliError::PartialCopy(cause) = error { *cause } else { error })?;
    if let Ok(old) = target.symlink_metadata()
        && old.is_file()
        && copy.symlink_metadata().is_ok_and(|new| new.is_file())
    {
        fs::File::open(&copy).and_then(|new| agent::archive::inherit(&new, &old)).map_err(output)?;
    }
    fs::rename(&copy, &target).map_err(output)?;
    Ok(outcome)
}

/// Returns the path to request for a source that may be a symbolic link, which the agent would pack as a link.
async fn follow_source(guest: &mut guest::Guest, path: String) -> Result<String, GuestError> {
    // An older agent cannot describe a file.
    if !guest.capabilities().await?.sandbox {
        return Ok(path);
    }
    let order = FileOrder { user: None, path: path.clone(), operation: FileOperation::Describe };
    guest.sender.send(&ToAgent::File(order)).await?;
    let entry = match guest.receiver.receive().await {
        Ok(FromAgent::File(entry)) => entry,
        // The copy fails too, and its error names the path.
        Err(GuestError::Failed(_)) => return Ok(path),
        Ok(_) => return Err(GuestError::Unexpected),
        Err(error) => return Err(error),
    };

    let Some(target) = entry.target else { return Ok(path) };
    match entry.mode & TYPE_MASK {
        DIRECTORY => Ok(format!("{path}/")),
        SYMLINK => {
            let message = format!("{path} is a symbolic link whose target does not exist");
            Err(GuestError::Failed(Failed { message, errno: Errno::NOENT.raw_os_error() }))
        }
        _ => Ok(target),
    }
}

fn requested_name(path: &str) -> OsString {
    Path::new(path).file_name().map_or_else(|| "root".into(), ToOwned::to_owned)
}

/// Copies out of a machine into the directory or stream `to`. With `strips_root`, only the contents of `path` are copied.
async fn get_into(
    mut guest: guest::Guest,
    path: String,
    to: &Path,
    destination: Destination,
    strips_root: bool,
) -> Result<Outcome, CliError> {
    let output = |source| CliError::Write { file: to.to_owned(), source };
    // Unpack only the file or directory with the requested name, whatever else the guest sends.
    let requested = requested_name(&path);
    let copy = if strips_root { to.to_owned() } else { to.join(&requested) };
    let before = list_for_old_agent(&mut guest, &path).await?;

    let request = old_agents::archive_request(&mut guest, path.clone()).await?;
    guest.sender.send(&request).await?;
    let (reader, mut writer) = tokio::io::duplex(CHUNKS_BUFFERED * PIECE);
    let archive = BufReader::with_capacity(PIECE, SyncIoBridge::new(reader));
    let unpacking = tokio::task::spawn_blocking(move || match destination {
        Destination::Path(into) => unpack(archive, &requested, &into, strips_root),
        Destination::Stream(stream) => unpack_file(archive, stream).map(|()| Outcome::default()),
    });

    let mut of_guest = Outcome::default();
    let mut is_unpacking = true;
    let mut trailing_bytes = 0;
    let received = loop {
        match guest.receiver.receive().await {
            Ok(FromAgent::Data(piece)) if is_unpacking => is_unpacking = writer.write_all(&piece).await.is_ok(),
            // Unpacking stops before the zeros that end an archive, and the guest's verdict follows those.
            Ok(FromAgent::Data(piece)) if trailing_bytes < PIECE => trailing_bytes += piece.len().max(1),
            // If unpacking has failed, its error is reported below.
            Ok(FromAgent::Data(_) | FromAgent::Done) => break Ok(()),
            Ok(FromAgent::Warning(message)) => of_guest.skip(message),
            Ok(_) => break Err(GuestError::Unexpected),
            Err(error) => break Err(error),
        }
    };
    drop(writer);
    let unpacked = unpacking.await.map_err(io::Error::other).and_then(|unpacked| unpacked);
    let result = received.map_err(CliError::from).and(unpacked.map_err(output));
    let mut outcome = result.map_err(|error| failed_midway(error, copy.is_dir()))?;
    outcome.skipped.extend(of_guest.skipped);
    outcome.skipped_count += of_guest.skipped_count;

    if !before.is_empty() {
        let after = list_for_old_agent(&mut guest, &path).await?;
        check_listings(&before, &after, &mut outcome)?;
    }
    Ok(outcome)
}

/// Lists a source if the agent would silently skip special files, and pad files that shrink. Otherwise returns nothing.
async fn list_for_old_agent(guest: &mut guest::Guest, path: &str) -> Result<BTreeMap<String, Stat>, GuestError> {
    let has = guest.capabilities().await?;
    let mut files = BTreeMap::new();
    // `Stat` came with volumes.
    if has.volumes && !has.complete_copies {
        for depth in [0, u32::MAX] {
            let order = FileOrder { user: None, path: path.to_owned(), operation: FileOperation::Stat { depth } };
            files.extend(old_agents::listing(guest, &ToAgent::File(order)).await?);
        }
    }
    Ok(files)
}

/// Compares the listings from before and after an older agent's archive.
fn check_listings(
    before: &BTreeMap<String, Stat>,
    after: &BTreeMap<String, Stat>,
    outcome: &mut Outcome,
) -> Result<(), GuestError> {
    for (path, file) in before {
        match file.mode & TYPE_MASK {
            REGULAR if after.get(path).is_some_and(|now| now.size < file.size) => {
                let message = format!("{path} shrank while it was being copied, so its copy may end with zeros; retry");
                return Err(GuestError::Failed(Failed { message, errno: 0 }));
            }
            REGULAR | DIRECTORY | SYMLINK => {}
            _ => outcome.skip(Omission { path: path.into(), missing: Missing::File }.to_string()),
        }
    }
    Ok(())
}

/// Reads a tar archive of a single file from a guest, and writes that file's content to `to`.
fn unpack_file(from: impl Read, mut to: impl Write) -> io::Result<()> {
    let left = Cell::new(METADATA_MAX);
    let mut archive = tar::Archive::new(Metered::new(from, &left));
    let mut entry = archive.entries()?.next().ok_or_else(|| io::Error::other("the guest sent no file"))??;
    left.set(u64::MAX);
    let kind = entry.header().entry_type();
    if !(kind.is_file() || kind.is_gnu_sparse()) || entry.size() > SPARSE_MAX {
        return Err(io::Error::other("only a single file of up to 1 TiB can be copied into a pipe or a device"));
    }
    io::copy(&mut entry, &mut to).map(drop)
}

/// Unpacks an archive from a guest. Every entry must be inside the requested file or directory.
fn unpack(from: impl Read, requested: &OsStr, into: &Path, strips_root: bool) -> io::Result<Outcome> {
    let root = into.canonicalize()?;
    let mut directories = Vec::new();
    let unpacked = unpack_open(from, requested, &root, usize::from(strips_root), &mut directories);

    // The innermost directories come first, while their parents are still accessible.
    let finished = directories.into_iter().rev().try_for_each(|directory| {
        fs::set_times_nofollow(&directory.path, fs::FileTimes::new().set_modified(directory.modified))?;
        fs::set_permissions(&directory.path, directory.permissions)
    });
    let outcome = unpacked?;
    finished.map(|()| outcome)
}

/// Unpacks all entries, without the first `depth` components of their paths. Directories are kept accessible to their owner,
/// and added to `directories`.
fn unpack_open(
    from: impl Read,
    requested: &OsStr,
    into: &Path,
    depth: usize,
    directories: &mut Vec<Directory>,
) -> io::Result<Outcome> {
    let mut outcome = Outcome::default();
    // The `tar` crate buffers a file's metadata in memory, so limit the metadata's size. File contents go straight to disk.
    let left = Cell::new(u64::MAX);
    let mut archive = tar::Archive::new(Metered::new(from, &left));
    archive.set_preserve_permissions(false);
    let mut entries = archive.entries()?;
    let mut next = || {
        left.set(METADATA_MAX);
        let entry = entries.next();
        left.set(u64::MAX);
        entry
    };
    while let Some(entry) = next() {
        let mut entry = entry?;
        if entry.path()?.components().next() != Some(Component::Normal(requested)) {
            return Err(io::Error::other("the guest sent a file that was not requested"));
        }
        let kind = entry.header().entry_type();
        let is_sparse = kind.is_gnu_sparse();
        if is_sparse && entry.size() > SPARSE_MAX {
            let name = entry.path()?.display().to_string();
            return Err(io::Error::other(format!(
                "sparse file {name} has an apparent size of {} bytes; the limit is {SPARSE_MAX}",
                entry.size()
            )));
        }

        // Skip devices and other special files: a guest must not be able to create them on the host.
        let name = entry.path()?.into_owned();
        if !(kind.is_file() || is_sparse || kind.is_dir() || kind.is_symlink() || kind.is_hard_link()) {
            outcome.skip(Omission { path: name, missing: Missing::File }.to_string());
            continue;
        }
        let Some(path) = unpack_stripped(&mut entry, into, depth)? else {
            return Err(io::Error::other("the guest sent a path outside the destination directory"));
        };
        // The directory that receives the contents stays as it is. A hard link shares the attributes of its file.
        if path == into || kind.is_hard_link() {
            continue;
        }

        for attribute in attributes::restore(&mut entry, &path, attributes::USER)? {
            outcome.skip(format!("{}: its extended attribute {attribute} cannot be set here", name.display()));
        }
        let mode = entry.header().mode().unwrap_or(0);
        if !kind.is_dir() && mode & SET_ID_BITS != 0 {
            outcome.skip(format!("{}: its set-ID bits would grant privileges here", name.display()));
        }
        if kind.is_dir() {
            if directories.len() == DIRECTORIES_MAX {
                return Err(io::Error::other("the guest sent too many directories"));
            }
            // Record the resolved path, which links sent later by the guest cannot redirect.
            let path = path.canonicalize()?;
            let permissions = Permissions::from_mode(path.metadata()?.permissions().mode() | (mode & DIRECTORY_BITS));
            let since_epoch = Duration::from_secs(entry.header().mtime().unwrap_or(0));
            let modified = UNIX_EPOCH.checked_add(since_epoch).unwrap_or(UNIX_EPOCH);

            fs::set_permissions(&path, Permissions::from_mode(permissions.mode() | 0o700))?;
            directories.push(Directory { path, permissions, modified });
        }
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests;
