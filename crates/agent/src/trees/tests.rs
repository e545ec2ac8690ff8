//! Merges of directories, against Git and against failures.

mod sequences;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use fastrand::Rng;
use parking_lot::Mutex;

use super::tree::{Request, Response, Tree, ancestors, is_within};
use super::*;
use crate::compare::{Conflict, Scope, Side};

/// Git's mode and the content of each file, by its path.
type Files = BTreeMap<Vec<u8>, (u32, Vec<u8>)>;

const FILE: u32 = 0o100_644;
const PROGRAM: u32 = 0o100_755;
const LINK: u32 = 0o120_000;
const NAMES: [&[u8]; 8] = [b"a", b"a.b", b"a0", b"with space", b"-rf", b"new\nline", b"\xff\xfe", "ü\"\\*".as_bytes()];

fn write(root: &Path, files: &Files) {
    fs::create_dir(root).unwrap();
    for (path, (mode, content)) in files {
        let location = root.join(OsStr::from_bytes(&path[1..]));
        fs::create_dir_all(location.parent().unwrap()).unwrap();
        if *mode == LINK {
            symlink(OsStr::from_bytes(content), location).unwrap();
        } else {
            fs::write(&location, content).unwrap();
            fs::set_permissions(location, Permissions::from_mode(mode & 0o777)).unwrap();
        }
    }
}

fn read(directory: &Path, path: &[u8]) -> Files {
    let mut files = Files::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let (inner, metadata) = ([path, b"/", entry.file_name().as_bytes()].concat(), entry.metadata().unwrap());
        if metadata.is_dir() {
            files.extend(read(&entry.path(), &inner));
        } else if metadata.is_symlink() {
            files.insert(inner, (LINK, fs::read_link(entry.path()).unwrap().as_os_str().as_bytes().to_vec()));
        } else {
            files.insert(inner, (metadata.mode(), fs::read(entry.path()).unwrap()));
        }
    }
    files
}

fn files(entries: &[(&str, &str)]) -> Files {
    entries.iter().map(|(path, content)| (path.as_bytes().to_vec(), (FILE, content.as_bytes().to_vec()))).collect()
}

/// The directories of the base, the target and the source.
struct Sides {
    roots: [PathBuf; 3],
    journals: [Mutex<Journal>; 3],
    _directory: tempfile::TempDir,
}

impl Sides {
    fn new(all: [&Files; 3]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let roots = ["base", "ours", "theirs"].map(|name| directory.path().join(name));
        roots.iter().zip(all).for_each(|(root, files)| write(root, files));
        Self { roots, journals: Default::default(), _directory: directory }
    }

    fn tree(&self, side: usize) -> Local<'_> {
        Local::new(&self.roots[side], &self.journals[side], Vec::new(), side == 1)
    }

    /// Gives the base and the source a common batch, and the source another with these paths.
    fn journal(&self, paths: impl IntoIterator<Item = (Vec<u8>, bool)>) {
        [0, 2].into_iter().for_each(|side| self.journals[side].lock().record(1, [], true));
        self.journals[2].lock().record(2, paths, true);
    }

    fn merge_into(
        &self,
        ours: &mut dyn Tree,
        scope: &Scope,
        winner: Option<Side>,
    ) -> std::io::Result<BTreeMap<Vec<u8>, Conflict>> {
        merge([&mut self.tree(0), ours, &mut self.tree(2)], &Filter::new(scope).unwrap(), winner, false, &mut |_| Ok(()))
    }

    /// Merges through a stream, and returns the conflicts.
    fn merge(&self, winner: Option<Side>) -> BTreeMap<Vec<u8>, Conflict> {
        let (near, mut far) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| serve(&mut self.tree(1), &mut far));
            self.merge_into(&mut Remote(near), &Scope::default(), winner).unwrap()
        })
    }

    fn ours(&self) -> Files {
        read(&self.roots[1], b"")
    }
}

/// Makes one random change. No line occurs twice in a file, so every diff algorithm finds the same hunks.
fn change(files: &mut Files, rng: &mut Rng) {
    let line = |rng: &mut Rng| format!("{}{}", rng.u64(..), ["\n", "\r\n"][rng.usize(..2)]).into_bytes();
    let existing = rng.choice(files.keys()).cloned();
    let mut path = match (existing, rng.u8(..16)) {
        (Some(path), 0) => return drop(files.remove(&path)),
        (Some(path), 1) => {
            let directory = ancestors(&path).next_back().unwrap_or(&path).to_vec();
            return files.retain(|other, _| !is_within(other, &directory));
        }
        (Some(path), 2 | 3) if files[&path].0 != LINK => return files.get_mut(&path).unwrap().0 ^= FILE ^ PROGRAM,
        (Some(path), 4..12) if files[&path].0 != LINK => {
            let content = &mut files.get_mut(&path).unwrap().1;
            let mut lines: Vec<Vec<u8>> = content.split_inclusive(|byte| *byte == b'\n').map(Vec::from).collect();
            let at = rng.usize(..lines.len().max(1));
            lines.splice(at..lines.len().min(at + rng.usize(..2)), (0..rng.usize(..3)).map(|_| line(rng)));
            return *content = lines.concat();
        }
        // Replace a file with a directory, or a directory with a file.
        (Some(path), 12) => [&path[..], b"/", rng.choice(NAMES).unwrap()].concat(),
        (Some(path), 13) => ancestors(&path).next_back().unwrap_or(&path).to_vec(),
        _ => Vec::new(),
    };
    if path.is_empty() {
        path = (0..rng.usize(1..4)).flat_map(|_| [b"/", rng.choice(NAMES).unwrap()].concat()).collect();
    }
    files.retain(|other, _| !is_within(other, &path) && !is_within(&path, other));
    let text: Vec<u8> = (0..rng.usize(..30)).flat_map(|_| line(rng)).collect();
    // `git merge-tree` would take a new file that equals a removed one for a rename.
    let unique = rng.u64(..).to_string().into_bytes();
    let file = match rng.u8(..8) {
        0 => (LINK, [rng.choice(NAMES).unwrap(), &unique].concat()),
        1 => (FILE, [b"\0", &unique[..], b"\n", &text[..]].concat()),
        2 => (FILE, [text, unique].concat()),
        _ => (FILE, text),
    };
    files.insert(path, file);
}

/// Runs Git, and returns its output, or `None` for a conflict.
fn git(repository: &Path, arguments: &[&str], input: Option<&Path>) -> Option<Vec<u8>> {
    let mut command = Command::new("git");
    command.env_clear().env("GIT_CONFIG_NOSYSTEM", "1").current_dir(repository);
    command.args(["-c", "merge.renames=false", "-c", "core.fsync=none"]).args(arguments);
    command.stdin(input.map_or(std::process::Stdio::null(), |input| fs::File::open(input).unwrap().into()));
    let output = command.output().expect("git is installed");
    assert!(output.status.success() || arguments[0] == "merge-tree" && output.status.code() == Some(1), "{output:?}");
    output.status.success().then_some(output.stdout)
}

/// Adds the files of a commit to a script for `git fast-import`.
fn add_files(script: &mut Vec<u8>, files: &Files) {
    script.extend(b"deleteall\n");
    for (path, (mode, content)) in files {
        let quoted: String = path[1..].iter().map(|byte| format!("\\{byte:03o}")).collect();
        script.extend(format!("M {mode:o} inline \"{quoted}\"\ndata {}\n", content.len()).bytes());
        script.extend(content.iter().chain(b"\n"));
    }
}

fn import(repository: &Path, script: &[u8]) {
    if !repository.join("HEAD").exists() {
        git(repository, &["init", "--bare", "--quiet"], None);
    }
    fs::write(repository.join("script"), script).unwrap();
    git(repository, &["fast-import", "--force", "--quiet"], Some(&repository.join("script")));
}

/// Returns Git's merge, or `None` for a conflict.
fn git_merge(repository: &Path, all: [&Files; 3]) -> Option<Files> {
    let mut script = Vec::new();
    for (name, files) in ["base", "ours", "theirs"].into_iter().zip(all) {
        let parent = if name == "base" { "" } else { "from refs/heads/base\n" };
        let header = format!("reset refs/heads/{name}\ncommit refs/heads/{name}\ncommitter a <a> 0 +0000\ndata 0\n{parent}");
        script.extend(header.bytes());
        add_files(&mut script, files);
    }
    import(repository, &script);
    merge_branches(repository, "ours", "theirs")
}

fn merge_branches(repository: &Path, ours: &str, theirs: &str) -> Option<Files> {
    let tree = String::from_utf8(git(repository, &["merge-tree", "--write-tree", ours, theirs], None)?).unwrap();
    let archive = git(repository, &["archive", tree.trim()], None).unwrap();
    let mut merged = Files::new();
    for mut entry in tar::Archive::new(&archive[..]).entries().unwrap().map(Result::unwrap) {
        let (path, kind) = ([b"/", &*entry.path_bytes()].concat(), entry.header().entry_type());
        if kind.is_symlink() {
            merged.insert(path, (LINK, entry.link_name_bytes().unwrap().to_vec()));
        } else if kind.is_file() {
            let mut content = Vec::new();
            std::io::Read::read_to_end(&mut entry, &mut content).unwrap();
            merged.insert(path, (if entry.header().mode().unwrap() & 0o100 == 0 { FILE } else { PROGRAM }, content));
        }
    }
    Some(merged)
}

#[test]
fn merges_agree_with_git() {
    let first = std::env::var("FARFORK_SEED").map_or_else(|_| fastrand::u64(..1 << 60), |seed| seed.parse().unwrap());
    let (repository, mut conflicts) = (tempfile::tempdir().unwrap(), 0);
    let merges = if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { 1000 } else { 200 };
    for seed in first..first + merges {
        let (rng, mut base) = (&mut Rng::with_seed(seed), Files::new());
        while base.len() < 4 {
            change(&mut base, rng);
        }
        let mut common = base.clone();
        (0..rng.usize(..2)).for_each(|_| change(&mut common, rng));
        let [ours, theirs] = [(); 2].map(|()| {
            let mut side = if rng.u8(..4) == 0 { common.clone() } else { base.clone() };
            (0..rng.usize(1..4)).for_each(|_| change(&mut side, rng));
            side
        });
        let sides = Sides::new([&base, &ours, &theirs]);
        if rng.bool() {
            let changed = base.keys().chain(theirs.keys()).filter(|path| base.get(*path) != theirs.get(*path));
            sides.journal(changed.flat_map(|path| ancestors(path).chain([&path[..]])).map(|path| (path.to_vec(), false)));
        }
        let (found, expected) = (sides.merge(None), git_merge(repository.path(), [&base, &ours, &theirs]));
        assert_eq!(found.is_empty(), expected.is_some(), "FARFORK_SEED={seed}: {found:?}");
        assert_eq!(&sides.ours(), expected.as_ref().unwrap_or(&ours), "FARFORK_SEED={seed}");
        if !found.is_empty() {
            conflicts += 1;
            let (winner, expected) = rng.choice([(Side::Ours, &ours), (Side::Theirs, &theirs)]).unwrap();
            assert!(sides.merge(Some(winner)).is_empty(), "FARFORK_SEED={seed}");
            for (path, _) in found.iter().filter(|(_, conflict)| matches!(conflict, Conflict::Type | Conflict::Removed)) {
                assert_eq!(sides.ours().get(path), expected.get(path), "FARFORK_SEED={seed}");
            }
        }
    }
    println!("{conflicts} of {merges} merges conflict");
    assert!((merges / 10..merges * 7 / 10).contains(&conflicts), "FARFORK_SEED={first}");
}

#[test]
fn a_complete_journal_spares_the_scan_unless_a_file_has_other_names() {
    let base = files(&[("/a", "1"), ("/d/unlisted", "1")]);
    let sides = Sides::new([&base, &base, &files(&[("/a", "22"), ("/d/unlisted", "22")])]);
    sides.journal([(b"/a".to_vec(), false)]);
    let found = || differences(&mut sides.tree(0), &mut sides.tree(2), &Filter::new(&Scope::default()).unwrap()).unwrap().len();
    assert_eq!(found(), 1);
    fs::hard_link(sides.roots[2].join("a"), sides.roots[2].join("d/link")).unwrap();
    assert_eq!(found(), 3);
    assert!(sides.merge(None).is_empty());
    let [file, link] = ["a", "d/link"].map(|name| fs::metadata(sides.roots[1].join(name)).unwrap());
    assert_eq!((file.ino(), file.nlink()), (link.ino(), 2));
}

#[test]
fn hard_links_stay_links_when_their_lines_are_merged() {
    let sides = Sides::new(["1\n2\n3\n", "a\n2\n3\n", "1\n2\nc\n"].map(|text| files(&[("/a", text)])).each_ref());
    sides.roots.iter().for_each(|root| fs::hard_link(root.join("a"), root.join("b")).unwrap());
    assert!(sides.merge(None).is_empty());
    assert_eq!(sides.ours(), files(&[("/a", "a\n2\nc\n"), ("/b", "a\n2\nc\n")]));
    assert_eq!(fs::metadata(sides.roots[1].join("a")).unwrap().nlink(), 2);
}

#[test]
fn mode_of_a_detached_hard_link_does_not_reach_the_other_name() {
    let (linked, mut detached) = (files(&[("/a", "1")]), files(&[("/a", "1"), ("/b", "1")]));
    detached.get_mut(&b"/a"[..]).unwrap().0 = PROGRAM;
    let sides = Sides::new([&linked, &linked, &detached]);
    sides.roots[..2].iter().for_each(|root| fs::hard_link(root.join("a"), root.join("b")).unwrap());
    assert!(sides.merge(None).is_empty());
    assert_eq!(sides.ours(), detached);
}

/// A tree with fixed inode numbers and times, as in a reproducible image.
struct Reproducible<'a>(Local<'a>);

impl Tree for Reproducible<'_> {
    fn call(&mut self, request: Request) -> std::io::Result<Response> {
        let mut response = self.0.call(request)?;
        if let Response::Nodes(nodes) = &mut response {
            nodes.iter_mut().flatten().for_each(|node| (node.inode, node.times) = Default::default());
        }
        Ok(response)
    }
}

#[test]
fn files_of_different_boots_are_compared_by_content() {
    let sides = Sides::new(["1.0", "1.0", "1.1"].map(|text| files(&[("/same", "1"), ("/version", text)])).each_ref());
    let [mut old, mut new] = [0, 2].map(|side| Reproducible(sides.tree(side)));
    assert!(differences(&mut old, &mut new, &Filter::new(&Scope::default()).unwrap()).unwrap().into_keys().eq([b"/version"]));
}

#[test]
fn excluded_files_survive_the_removal_of_their_directory() {
    let base = files(&[("/d/gone", "1"), ("/d/kept.o", "1"), ("/etc/hostname", "base")]);
    let sides = Sides::new([&base, &base, &files(&[("/etc/hostname", "child"), ("/run/farfork-variables", "1")])]);
    let scope = Scope { paths: Vec::new(), excluded: vec!["*.o".to_owned()] };
    sides.merge_into(&mut sides.tree(1), &scope, None).unwrap();
    assert_eq!(sides.ours(), files(&[("/d/kept.o", "1"), ("/etc/hostname", "base")]));
}

#[test]
fn nothing_is_written_through_a_link_of_the_target() {
    let outside = tempfile::tempdir().unwrap();
    let ours = Files::from([(b"/d".to_vec(), (LINK, outside.path().as_os_str().as_bytes().to_vec()))]);
    let sides = Sides::new([&files(&[("/d/a", "1")]), &ours, &files(&[("/d/a", "1"), ("/d/b", "1")])]);
    assert_eq!(sides.merge(None), BTreeMap::from([(b"/d".to_vec(), Conflict::Type)]));
    assert!(sides.merge(Some(Side::Theirs)).is_empty());
    assert_eq!((sides.ours(), read(outside.path(), b"")), (files(&[("/d/b", "1")]), Files::new()));
    assert!(sides.tree(2).call(Request::Commit).is_err() && sides.tree(2).call(Request::List(vec![b"/..".to_vec()])).is_err());
}

/// Runs a function just before the commit.
struct Interrupted<'a>(Local<'a>, &'a dyn Fn());

impl Tree for Interrupted<'_> {
    fn call(&mut self, request: Request) -> std::io::Result<Response> {
        if matches!(request, Request::Commit) {
            self.1();
        }
        self.0.call(request)
    }
}

#[test]
fn a_failed_commit_changes_nothing() {
    let base = files(&[("/a", "1"), ("/b/gone", "1"), ("/c", "1")]);
    let mut theirs = files(&[("/a", "22"), ("/b", "file"), ("/c", "1"), ("/z", "new")]);
    theirs.get_mut(&b"/c"[..]).unwrap().0 = PROGRAM;
    let sides = Sides::new([&base, &base, &theirs]);
    let last = sides.roots[1].join("z");
    // A file is noticed before the first step. A socket is not, so the last step fails.
    let obstacles: [&dyn Fn(); 2] =
        [&|| fs::write(&last, "").unwrap(), &|| drop(std::os::unix::net::UnixListener::bind(&last))];
    for obstacle in obstacles {
        let error = sides.merge_into(&mut Interrupted(sides.tree(1), obstacle), &Scope::default(), None).err().unwrap();
        assert!(error.to_string().starts_with("/z: "), "{error}");
        fs::remove_file(&last).unwrap();
        assert_eq!(sides.ours(), base);
    }
    assert!(sides.merge(None).is_empty());
    assert_eq!(sides.ours(), theirs);
}

#[test]
fn a_file_that_appears_in_a_removed_directory_stops_the_merge() {
    let base = files(&[("/d/gone", "1")]);
    let sides = Sides::new([&base, &base, &Files::new()]);
    // Timestamps may be as coarse as a tick of the kernel.
    std::thread::sleep(std::time::Duration::from_millis(20));
    let upload = || fs::write(sides.roots[1].join("d/new"), "1").unwrap();
    sides.merge_into(&mut Interrupted(sides.tree(1), &upload), &Scope::default(), None).unwrap_err();
    assert_eq!(sides.ours(), files(&[("/d/gone", "1"), ("/d/new", "1")]));
}

#[test]
fn a_write_through_a_link_outside_the_scope_is_found() {
    let sides = Sides::new([&files(&[("/repo/f", "1")]), &Files::new(), &files(&[("/repo/f", "22")])]);
    [0, 2]
        .into_iter()
        .for_each(|side| fs::hard_link(sides.roots[side].join("repo/f"), sides.roots[side].join("cache")).unwrap());
    sides.journal([(b"/cache".to_vec(), false)]);
    let filter = Filter::new(&Scope { paths: vec!["/repo".to_owned()], excluded: Vec::new() }).unwrap();
    assert!(differences(&mut sides.tree(0), &mut sides.tree(2), &filter).unwrap().into_keys().eq([b"/repo/f"]));
}

#[test]
fn volumes_are_scanned_and_stage_their_own_files() {
    let base = files(&[("/v/gone", "1"), ("/v/text", "1")]);
    let theirs = files(&[("/v/new/file", "1"), ("/v/text", "22")]);
    let sides = Sides::new([&base, &base, &theirs]);
    sides.journal([]);
    write(&sides.roots[2].join("v/.farfork-merge"), &files(&[("/0", "staged by another merge")]));
    let tree = |side: usize| sides.tree(side).with_volumes(vec![b"/v".to_vec()]);
    let check = || assert!(sides.roots[1].join("v/.farfork-merge").exists() && !sides.roots[1].join(".farfork-merge").exists());
    {
        let trees: [&mut dyn Tree; 3] = [&mut tree(0), &mut Interrupted(tree(1), &check), &mut tree(2)];
        assert!(merge(trees, &Filter::new(&Scope::default()).unwrap(), None, false, &mut |_| Ok(())).unwrap().is_empty());
    }
    assert_eq!(sides.ours(), theirs);
}

/// A tree whose encoded responses have random bytes changed, as a hostile guest might send them.
struct Corrupt<'a>(Local<'a>, Rng);

impl Tree for Corrupt<'_> {
    fn call(&mut self, request: Request) -> std::io::Result<Response> {
        let mut bytes = postcard::to_vec(&self.0.call(request)?).unwrap();
        for _ in 0..self.1.usize(..6).saturating_sub(3) {
            let at = self.1.usize(..bytes.len());
            bytes[at] = [self.1.u8(..), 0, b'/', b'.', bytes[at].wrapping_add(1), 0xff][self.1.usize(..6)];
        }
        postcard::from_bytes(&bytes).map_err(std::io::Error::other)
    }
}

/// A panic would end the target machine, whose agent runs the merge.
#[test]
fn corrupt_responses_cause_no_panic_and_no_partial_merge() {
    let first = std::env::var("FARFORK_SEED").map_or_else(|_| fastrand::u64(..1 << 60), |seed| seed.parse().unwrap());
    println!("FARFORK_SEED={first}");
    let mut failures = 0;
    for seed in first..first + 2000 {
        let (mut rng, mut base) = (Rng::with_seed(seed), Files::new());
        (0..6).for_each(|_| change(&mut base, &mut rng));
        let mut theirs = base.clone();
        (0..3).for_each(|_| change(&mut theirs, &mut rng));
        let sides = Sides::new([&base, &base, &theirs]);
        if rng.bool() {
            sides.journal(base.keys().chain(theirs.keys()).map(|path| (path.clone(), true)));
        }
        // The target removes its staged files when it is dropped.
        let merged = {
            let trees: [&mut dyn Tree; 3] = [&mut sides.tree(0), &mut sides.tree(1), &mut Corrupt(sides.tree(2), rng)];
            merge(trees, &Filter::new(&Scope::default()).unwrap(), None, false, &mut |_| Ok(()))
        };
        if !merged.is_ok_and(|conflicts| conflicts.is_empty()) {
            failures += 1;
            assert_eq!(sides.ours(), base, "seed {seed}");
        }
        assert_eq!(fs::read_dir(sides.roots[1].parent().unwrap()).unwrap().count(), 3, "seed {seed} wrote outside the target");
    }
    assert!(failures > 200, "only {failures} merges noticed the corruption");
}

#[test]
fn extended_attributes_are_compared_and_merged() {
    let base = files(&[("/had", "1"), ("/only", "1")]);
    let sides = Sides::new([&base, &base, &files(&[("/had", "22"), ("/new", "1"), ("/only", "1")])]);
    for (side, name) in [(0, "had"), (1, "had"), (2, "had"), (2, "new"), (2, "only")] {
        if rustix::fs::lsetxattr(sides.roots[side].join(name), "user.k", b"v", rustix::fs::XattrFlags::empty()).is_err() {
            return println!("SKIPPED: the temporary directory has no extended attributes");
        }
    }

    assert!(sides.merge(None).is_empty());
    for name in ["had", "new", "only"] {
        let mut value = [0_u8; 1];
        rustix::fs::lgetxattr(sides.roots[1].join(name), "user.k", &mut value[..]).unwrap();
        assert_eq!(&value, b"v", "{name}");
    }
}

#[test]
fn merged_files_keep_the_time_of_the_source_unless_their_lines_are_merged() {
    let base = files(&[("/both", "1\n2\n3\n"), ("/changed", "1")]);
    let ours = files(&[("/both", "a\n2\n3\n"), ("/changed", "1")]);
    let mut theirs = files(&[("/both", "1\n2\nc\n"), ("/changed", "22"), ("/new/file", "1")]);
    theirs.insert(b"/link".to_vec(), (LINK, b"changed".to_vec()));
    let sides = Sides::new([&base, &ours, &theirs]);

    let past = std::time::UNIX_EPOCH + std::time::Duration::new(1000, 123_456_789);
    let copied = ["changed", "link", "new", "new/file"];
    for (side, name) in copied.map(|name| (2, name)).into_iter().chain([(1, "both"), (2, "both")]) {
        fs::set_times_nofollow(sides.roots[side].join(name), fs::FileTimes::new().set_modified(past)).unwrap();
    }

    assert!(sides.merge(None).is_empty());
    let modified = |name: &str| sides.roots[1].join(name).symlink_metadata().unwrap().modified().unwrap();
    assert_eq!(copied.map(modified), [past; 4]);
    assert!(modified("both") > past);
}

#[test]
fn edited_file_is_newer_than_what_the_target_has_built_since() {
    let base = files(&[("/source", "1")]);
    let sides = Sides::new([&base, &base, &files(&[("/source", "22")])]);
    let modified = |name: &str| sides.roots[1].join(name).metadata().unwrap().modified().unwrap();

    // The clock of files advances in ticks of up to 10 ms.
    std::thread::sleep(std::time::Duration::from_millis(20));
    fs::write(sides.roots[1].join("built"), "").unwrap();
    assert!(sides.merge(None).is_empty());
    assert!(modified("source") >= modified("built"));
}

#[test]
fn new_hard_link_to_an_unchanged_file_stays_a_link() {
    let base = files(&[("/a", "1")]);
    let sides = Sides::new([&base, &base, &base]);
    fs::hard_link(sides.roots[2].join("a"), sides.roots[2].join("b")).unwrap();
    sides.journal([(b"/b".to_vec(), false)]);

    assert!(sides.merge(None).is_empty());
    assert_eq!(sides.ours(), files(&[("/a", "1"), ("/b", "1")]));
    assert_eq!(fs::metadata(sides.roots[1].join("a")).unwrap().nlink(), 2);
}

#[test]
fn scratch_directories_and_hosts_are_merged_without_the_names_of_the_source() {
    let own = |name: &str| format!("127.0.1.1 {name} # farfork\n");
    let base = files(&[("/etc/hosts", &format!("a\n{}", own("base"))), ("/dev/shm/f", "1"), ("/tmp/f", "1")]);
    let ours = files(&[("/etc/hosts", &format!("a\n{}", own("ours"))), ("/dev/shm/f", "1"), ("/tmp/f", "1")]);
    let theirs = files(&[("/etc/hosts", &format!("a\n{}b\n", own("theirs"))), ("/dev/shm/f", "22"), ("/tmp/f", "22")]);
    let sides = Sides::new([&base, &ours, &theirs]);
    assert!(differences(&mut sides.tree(0), &mut sides.tree(1), &Filter::new(&Scope::default()).unwrap()).unwrap().is_empty());

    assert!(sides.merge(None).is_empty());
    assert_eq!(
        sides.ours(),
        files(&[("/etc/hosts", &format!("a\nb\n{}", own("ours"))), ("/dev/shm/f", "22"), ("/tmp/f", "22")])
    );
}
