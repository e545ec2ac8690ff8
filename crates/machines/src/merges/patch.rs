//! Writes patches in Git's format (`git help diff`, "Generating patch text with -p").
//!
//! The agent sends the hunks of text files. The node reads all other content from the sides, which works with every agent.
//! A patch is a JSON string, so text that is not UTF-8 becomes a binary patch too.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use agent::client::GuestError;
use agent::compare::{Change, Summary};
use api::wire::FileChange;
use flate2::Compression;
use flate2::write::ZlibEncoder;
use membership::OperationError;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

use super::report::{Report, Reported};
use super::survey::Lookup;
use super::workspace::{Reader, Workspace};
use crate::error::HistoryError;

/// The bits of a Linux file mode that give the type, and their values.
const TYPE_MASK: u32 = 0o170_000;
const REGULAR: u32 = 0o100_000;
const DIRECTORY: u32 = 0o040_000;
const SYMLINK: u32 = 0o120_000;
/// The permissions that Git gives files and directories, with a umask of 022 or 002.
const USUAL_PERMISSIONS: [u32; 4] = [0o644, 0o664, 0o755, 0o775];
/// Maximum size of the old version of a binary file, which is read only for its ID.
const OLD_BYTES_MAX: u64 = 1 << 30;
/// The ID of an absent file.
const NO_ID: &str = "0000000000000000000000000000000000000000";
const BASE85: &[u8; 85] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~";
/// Number of bytes in a full line of a binary patch.
const LINE_BYTES: usize = 52;

/// One version of a file or a symbolic link.
struct Blob {
    /// Git's mode.
    mode: u32,
    /// Git's object ID.
    id: String,
    /// Empty for the old version of a file.
    content: Vec<u8>,
}

/// Returns the changes with their patches. Adds to `incomplete` what `git apply` will not reproduce.
pub(super) async fn describe_with_patches(
    workspace: &Workspace,
    sides: [&Reader; 2],
    report: &Report,
    incomplete: &mut BTreeMap<String, String>,
) -> Result<Vec<FileChange>, OperationError> {
    let mut parents = BTreeSet::new();
    for reported in &report.changes {
        let path = &reported.change.path;
        parents.insert(&path[..path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]);
    }

    let mut changes = Vec::with_capacity(report.changes.len());
    let mut room_bytes = report.room_bytes();
    for reported in &report.changes {
        let mut change = reported.describe();
        let mut missing = beyond_git(reported, parents.contains(reported.change.path.as_slice()));
        match patch_of(workspace, sides, reported, room_bytes).await? {
            Ok(patch) => {
                room_bytes = room_bytes.saturating_sub(patch.len().saturating_sub(reported.hunks.len()));
                change.patch = Some(patch).filter(|patch| !patch.is_empty());
            }
            Err(cause) => missing = Some(cause),
        }

        if let Some(cause) = missing {
            incomplete.insert(change.path.clone(), cause.to_owned());
        }
        changes.push(change);
    }
    Ok(changes)
}

/// Returns the patch of a change, which may be empty, or the reason why it has none.
async fn patch_of(
    workspace: &Workspace,
    [old_side, new_side]: [&Reader; 2],
    reported: &Reported,
    room_bytes: usize,
) -> Result<Result<String, &'static str>, OperationError> {
    let path = &reported.change.path;
    // One such path would make Git refuse the whole patch.
    if path.split(|byte| *byte == b'/').any(|name| name.eq_ignore_ascii_case(b".git")) {
        return Ok(Err("a patch cannot change .git"));
    }
    if let Some(patch) = text_patch(reported) {
        return Ok(Ok(patch));
    }

    let old = reported.change.old.filter(|file| git_mode(file).is_some());
    let new = reported.change.new.filter(|file| git_mode(file).is_some());
    if old.is_none() && new.is_none() {
        return Ok(Ok(String::new()));
    }
    let Ok(name) = str::from_utf8(path) else { return Ok(Err("neither its name nor its content is UTF-8 text")) };
    // Base 85 adds a quarter, and the lines a little more.
    if new.is_some_and(|new| new.size > room_bytes as u64 / 4 * 3) || old.is_some_and(|old| old.size > OLD_BYTES_MAX) {
        return Ok(Err("it is too large for the patch"));
    }

    let mut blobs = [None, None];
    for (index, (side, file)) in [(old_side, old), (new_side, new)].into_iter().enumerate() {
        let Some(file) = file else { continue };
        let Some(blob) = read_blob(workspace, side, name, file, index == 1).await? else {
            return Ok(Err("it has changed during the diff"));
        };
        blobs[index] = Some(blob);
    }

    // Compressing megabytes would hold up other requests.
    let path = path.clone();
    let writing = tokio::task::spawn_blocking(move || blob_patch(&path, blobs[0].as_ref(), blobs[1].as_ref()));
    Ok(Ok(writing.await.map_err(|_| node::NodeError::Panicked)?))
}

/// Reads a file or a link. Returns `None` if it is no longer as the diff has seen it.
async fn read_blob(
    workspace: &Workspace,
    side: &Reader,
    path: &str,
    file: Summary,
    keeps_content: bool,
) -> Result<Option<Blob>, OperationError> {
    let Some(mode) = git_mode(&file) else { return Ok(None) };
    if mode != SYMLINK && file.size == 0 {
        return Ok(Some(Blob::new(mode, Vec::new())));
    }

    let mut agent = workspace.connect(side.place).await?;
    if mode == SYMLINK {
        return Ok(match side.survey.look_up(&mut agent, path).await.map_err(HistoryError::from)? {
            // The agent replaces bytes that are not UTF-8.
            Lookup::Symlink(target) if !target.contains(char::REPLACEMENT_CHARACTER) => {
                Some(Blob::new(mode, target.into_bytes()))
            }
            _ => None,
        });
    }

    let mut hasher = blob_hasher(file.size);
    let mut content = Vec::new();
    let reading = side.survey.read(&mut agent, path, file.size, |piece| {
        hasher.update(piece);
        if keeps_content {
            content.extend_from_slice(piece);
        }
    });
    let read = reading.await;
    match read {
        Ok(bytes) if bytes == file.size => Ok(Some(Blob { mode, id: hex::encode(hasher.finish()), content })),
        Ok(_) | Err(GuestError::Failed(_) | GuestError::Unexpected) => Ok(None),
        Err(error) => Err(HistoryError::from(error).into()),
    }
}

impl Blob {
    fn new(mode: u32, content: Vec<u8>) -> Self {
        let mut hasher = blob_hasher(content.len() as u64);
        hasher.update(&content);
        Self { mode, id: hex::encode(hasher.finish()), content }
    }
}

fn blob_hasher(size_bytes: u64) -> Context {
    let mut hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(format!("blob {size_bytes}\0").as_bytes());
    hasher
}

/// Returns the part of a change that Git's format cannot express. `has_changes_below` tells whether a directory's contents differ.
fn beyond_git(reported: &Reported, has_changes_below: bool) -> Option<&'static str> {
    let Change { old, new, .. } = &reported.change;
    let kinds = [*old, *new].map(|file| file.map(|file| file.mode & TYPE_MASK));
    if kinds.into_iter().flatten().any(|kind| ![REGULAR, DIRECTORY, SYMLINK].contains(&kind)) {
        return Some("a patch cannot hold a pipe or a device");
    }
    // Git creates and removes directories along with their files.
    if kinds[0] != kinds[1] && kinds.contains(&Some(DIRECTORY)) && !has_changes_below {
        return Some("a patch cannot hold an empty directory");
    }
    if reported.has_other_attributes {
        return Some("a patch cannot hold extended attributes");
    }

    let new = (*new)?;
    if old.is_some_and(|old| (old.uid, old.gid) != (new.uid, new.gid)) {
        return Some("a patch cannot hold a change of owner");
    }
    let is_usual = new.mode & TYPE_MASK == SYMLINK || USUAL_PERMISSIONS.contains(&(new.mode & 0o7777));
    let is_held = match old {
        Some(old) if old.mode == new.mode => true,
        Some(old) => is_usual && git_mode(old) != git_mode(&new),
        None => is_usual,
    };
    (!is_held).then_some("a patch holds only the executable bit of its mode")
}

/// Returns Git's mode of a file or a symbolic link.
fn git_mode(file: &Summary) -> Option<u32> {
    match file.mode & TYPE_MASK {
        REGULAR if file.mode & 0o100 == 0 => Some(REGULAR | 0o644),
        REGULAR => Some(REGULAR | 0o755),
        SYMLINK => Some(SYMLINK),
        _ => None,
    }
}

/// Returns the patch of a change for which the agent's hunks are enough.
fn text_patch(reported: &Reported) -> Option<String> {
    let Change { path, old, new } = &reported.change;
    let hunks = str::from_utf8(&reported.hunks).ok().filter(|hunks| !hunks.is_empty())?;
    let modes = [old.as_ref().and_then(git_mode), new.as_ref().and_then(git_mode)];
    (!modes.contains(&Some(SYMLINK))).then(|| format!("{}{}{hunks}", header(path, modes), names(path, modes)))
}

/// Returns the patch that replaces one version with the other.
fn blob_patch(path: &[u8], old: Option<&Blob>, new: Option<&Blob>) -> String {
    let modes = [old.map(|blob| blob.mode), new.map(|blob| blob.mode)];
    let is_link = modes.contains(&Some(SYMLINK));
    if let (Some(before), Some(after)) = (old, new) {
        // A file cannot become a link, or the reverse, in one step.
        if is_link && before.mode != after.mode {
            return [blob_patch(path, old, None), blob_patch(path, None, new)].concat();
        }
        if before.id == after.id {
            return if before.mode == after.mode { String::new() } else { header(path, modes) };
        }
    }

    let [old_id, new_id] = [old, new].map(|blob| blob.map_or(NO_ID, |blob| blob.id.as_str()));
    let kept_mode = if is_link && modes[0] == modes[1] { " 120000" } else { "" };
    let start = format!("{}index {old_id}..{new_id}{kept_mode}\n", header(path, modes));
    if is_link {
        return format!("{start}{}{}", names(path, modes), link_hunk(old, new));
    }

    let empty = Blob::new(REGULAR, Vec::new());
    if old.into_iter().chain(new).all(|blob| blob.id == empty.id) {
        return start;
    }
    let content = &new.unwrap_or(&empty).content;
    format!("{start}GIT binary patch\nliteral {}\n{}\n", content.len(), base85_lines(&compress(content)))
}

fn header(path: &[u8], modes: [Option<u32>; 2]) -> String {
    let mode_lines = match modes {
        [None, Some(new)] => format!("new file mode {new:o}\n"),
        [Some(old), None] => format!("deleted file mode {old:o}\n"),
        [Some(old), Some(new)] if old != new => format!("old mode {old:o}\nnew mode {new:o}\n"),
        _ => String::new(),
    };
    format!("diff --git {} {}\n{mode_lines}", quoted("a", path), quoted("b", path))
}

/// Returns the two lines that precede hunks.
fn names(path: &[u8], [old, new]: [Option<u32>; 2]) -> String {
    let name = |prefix: &str, mode: Option<u32>| if mode.is_some() { quoted(prefix, path) } else { "/dev/null".to_owned() };
    format!("--- {}\n+++ {}\n", name("a", old), name("b", new))
}

/// Returns the hunk that replaces the target of a link.
fn link_hunk(old: Option<&Blob>, new: Option<&Blob>) -> String {
    let mut ranges = Vec::new();
    let mut lines = String::new();
    for (sign, blob) in [('-', old), ('+', new)] {
        let target = blob.map(|blob| String::from_utf8_lossy(&blob.content)).unwrap_or_default();
        let count = target.split_inclusive('\n').count();
        ranges.push(format!("{sign}{},{count}", count.min(1)));

        for line in target.split_inclusive('\n') {
            lines.push(sign);
            lines.push_str(line);
            if !line.ends_with('\n') {
                lines.push_str("\n\\ No newline at end of file\n");
            }
        }
    }
    format!("@@ {} @@\n{lines}", ranges.join(" "))
}

fn compress(content: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(content).expect("a vector takes every write");
    encoder.finish().expect("a vector takes every write")
}

/// Encodes bytes as Git does. Each line begins with a letter for its number of bytes.
fn base85_lines(bytes: &[u8]) -> String {
    let mut text = String::new();
    for line in bytes.chunks(LINE_BYTES) {
        // The digits of base 85 from the 11th on are A to Z and a to z.
        text.push(char::from(BASE85[9 + line.len()]));
        for group in line.chunks(4) {
            let mut word = [0; 4];
            word[..group.len()].copy_from_slice(group);
            let number = u32::from_be_bytes(word);
            for power in (0..5).rev() {
                text.push(char::from(BASE85[(number / 85_u32.pow(power) % 85) as usize]));
            }
        }
        text.push('\n');
    }
    text
}

/// Quotes a path for the header of a patch, as `git apply` and `patch` read it.
fn quoted(prefix: &str, path: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !b"\"\\".contains(byte);
    let escape =
        |byte: &u8| if is_plain(byte) || *byte == b' ' { char::from(*byte).to_string() } else { format!("\\{byte:03o}") };
    let escaped: String = path.iter().map(escape).collect();
    if path.iter().all(is_plain) { format!("{prefix}{escaped}") } else { format!("\"{prefix}{escaped}\"") }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
    use std::process::Command;

    use super::*;

    const FILE: u32 = REGULAR | 0o644;
    const PROGRAM: u32 = REGULAR | 0o755;

    fn reported(path: &[u8], old: Option<u32>, new: Option<u32>, hunks: &[u8]) -> Reported {
        let [old, new] = [old, new].map(|mode| mode.map(|mode| Summary { mode, uid: 0, gid: 0, size: 2 }));
        Reported { change: Change { path: path.to_vec(), old, new }, hunks: hunks.to_vec(), has_other_attributes: false }
    }

    #[test]
    fn git_applies_every_change_between_files_and_links() {
        let long: Vec<u8> = (0..5000_u32).flat_map(|number| (number * number).to_le_bytes()).collect();
        let versions: [Option<(u32, &[u8])>; 8] = [
            None,
            Some((FILE, b"")),
            Some((PROGRAM, b"")),
            Some((FILE, b"caf\xe9\n")),
            Some((PROGRAM, b"caf\xe9\n")),
            Some((FILE, &long)),
            Some((SYMLINK, b"target")),
            Some((SYMLINK, b"two\nlines")),
        ];
        let work = tempfile::tempdir().unwrap();
        let mut patch = String::new();
        let mut expected = Vec::new();

        for (old, new) in versions.into_iter().flat_map(|old| versions.map(|new| (old, new))) {
            let name = format!("file {}", expected.len());
            let location = work.path().join(&name);
            match old {
                Some((SYMLINK, target)) => symlink(str::from_utf8(target).unwrap(), &location).unwrap(),
                Some((mode, content)) => {
                    fs::write(&location, content).unwrap();
                    fs::set_permissions(&location, Permissions::from_mode(mode & 0o777)).unwrap();
                }
                None => {}
            }
            if old != new {
                let [before, after] = [old, new].map(|file| file.map(|(mode, content)| Blob::new(mode, content.to_vec())));
                patch.push_str(&blob_patch(format!("/{name}").as_bytes(), before.as_ref(), after.as_ref()));
            }
            expected.push((location, new.map(|(mode, content)| (mode, content.to_vec()))));
        }

        fs::write(work.path().join("patch"), patch).unwrap();
        let mut git = Command::new("git");
        let applied = git.args(["apply", "patch"]).env_clear().current_dir(work.path()).output().unwrap();
        assert!(applied.status.success(), "{applied:?}");
        for (location, version) in expected {
            let found = location.symlink_metadata().ok().map(|metadata| {
                let mode = git_mode(&Summary { mode: metadata.mode(), uid: 0, gid: 0, size: 0 }).unwrap();
                let target = fs::read_link(&location).map(|target| target.into_os_string().into_encoded_bytes());
                (mode, target.or_else(|_| fs::read(&location)).unwrap())
            });
            assert!(found == version, "{}", location.display());
        }
    }

    #[test]
    fn a_name_cannot_forge_the_header_of_a_patch() {
        let added = reported(b"/a b\n+++ \xff", None, Some(FILE), b"@@ -0,0 +1 @@\n+a\n");
        assert_eq!(added.describe().path, "/a b\n+++ \\xff");

        let name = "/a b\\012+++ \\377\"";
        let expected =
            format!("diff --git \"a{name} \"b{name}\nnew file mode 100644\n--- /dev/null\n+++ \"b{name}\n@@ -0,0 +1 @@\n+a\n");
        assert_eq!(text_patch(&added), Some(expected));
    }

    #[test]
    fn changes_that_git_cannot_express_are_named() {
        let directory = Some(DIRECTORY | 0o755);
        let cases = [
            (Some(FILE), Some(PROGRAM), false, false),
            (Some(REGULAR | 0o600), Some(REGULAR | 0o600), false, false),
            (None, directory, true, false),
            (None, directory, false, true),
            (None, Some(REGULAR | 0o600), false, true),
            (Some(FILE), Some(REGULAR | 0o664), false, true),
            (None, Some(0o010_644), false, true),
        ];
        for (old, new, has_changes_below, is_named) in cases {
            assert_eq!(beyond_git(&reported(b"/a", old, new, b""), has_changes_below).is_some(), is_named, "{old:?} {new:?}");
        }
    }
}
