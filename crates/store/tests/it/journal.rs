//! A model of a file system that knows what has been synced, and produces the states that a power cut may leave.
//!
//! It promises no more than POSIX does. Any subset of the unsynced writes and directory changes may survive, and a write may be
//! torn. Syncing a file does not sync its directory entry. After a failed sync, the file's unsynced writes never reach the disk.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fastrand::Rng;
use store::fault::Operation;

/// Which unsynced changes survive a power cut.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Survivors {
    Nothing,
    /// All changes to directories, but no data.
    Entries,
    Random,
}

impl Survivors {
    pub(crate) const ALL: [Self; 3] = [Self::Nothing, Self::Entries, Self::Random];
}

/// The files beneath one directory. Cloning it shares the data.
#[derive(Clone)]
pub(crate) struct Journal {
    root: PathBuf,
    files: Vec<Arc<File>>,
    visible: BTreeMap<PathBuf, Node>,
    durable: BTreeMap<PathBuf, Node>,
    /// Unsynced changes to directories, in order. Each is atomic.
    unsynced: Vec<Vec<(PathBuf, Option<Node>)>>,
}

#[derive(Clone, Copy)]
enum Node {
    Directory,
    File(usize),
}

#[derive(Clone, Default)]
struct File {
    durable: Vec<u8>,
    unsynced: Vec<Change>,
}

#[derive(Clone)]
enum Change {
    Write(usize, Vec<u8>),
    Truncate(usize),
}

impl Journal {
    /// Starts with the present content of `root`, which counts as synced.
    pub(crate) fn new(root: &Path) -> Self {
        let (mut files, mut visible, mut directories) = (Vec::new(), BTreeMap::new(), vec![root.to_owned()]);
        while let Some(directory) = directories.pop() {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    visible.insert(path.clone(), Node::Directory);
                    directories.push(path);
                } else {
                    files.push(Arc::new(File { durable: fs::read(&path).unwrap(), unsynced: Vec::new() }));
                    visible.insert(path, Node::File(files.len() - 1));
                }
            }
        }
        Self { root: root.to_owned(), files, durable: visible.clone(), visible, unsynced: Vec::new() }
    }

    /// Records a successful operation.
    pub(crate) fn record(&mut self, operation: Operation<'_>, path: &Path) {
        let size = |value: u64| usize::try_from(value).unwrap();
        let exists = self.visible.contains_key(path);
        match operation {
            Operation::Read => {}
            Operation::CreateDirectory if exists => {}
            Operation::CreateDirectory => self.link(&[(path, Some(Node::Directory))]),
            Operation::Create if exists => self.file(path).unsynced.push(Change::Truncate(0)),
            Operation::Create => {
                self.files.push(Arc::default());
                self.link(&[(path, Some(Node::File(self.files.len() - 1)))]);
            }
            Operation::Write { offset, bytes } => self.file(path).unsynced.push(Change::Write(size(offset), bytes.to_vec())),
            Operation::Punch { offset, len } => self.file(path).unsynced.push(Change::Write(size(offset), vec![0; size(len)])),
            Operation::Truncate { len } => self.file(path).unsynced.push(Change::Truncate(size(len))),
            Operation::Sync => {
                let File { durable, unsynced } = self.file(path);
                unsynced.drain(..).for_each(|change| change.apply(durable));
            }
            Operation::Rename { to } if exists => self.link(&[(path, None), (to, Some(self.visible[path]))]),
            Operation::Remove if exists => self.link(&[(path, None)]),
            Operation::Rename { .. } | Operation::Remove => {}
            Operation::SyncDirectory => {
                for change in self.unsynced.extract_if(.., |change| change[0].0.parent() == Some(path)) {
                    relink(&mut self.durable, &change);
                }
            }
        }
    }

    /// Records that syncing a file failed.
    pub(crate) fn record_failed_sync(&mut self, path: &Path) {
        self.file(path).unsynced.clear();
    }

    /// Writes a state that a power cut may leave into the empty directory `target`.
    pub(crate) fn cut_power(&self, survivors: Survivors, dice: &mut Rng, target: &Path) {
        let mut entries = self.durable.clone();
        for change in &self.unsynced {
            if matches!(survivors, Survivors::Entries) || matches!(survivors, Survivors::Random) && dice.bool() {
                relink(&mut entries, change);
            }
        }
        for (path, node) in entries {
            let path = target.join(path.strip_prefix(&self.root).unwrap());
            match node {
                _ if !path.parent().unwrap().exists() => {}
                Node::Directory => fs::create_dir(path).unwrap(),
                Node::File(number) => {
                    let mut bytes = self.files[number].durable.clone();
                    for change in self.files[number].unsynced.iter().filter(|_| matches!(survivors, Survivors::Random)) {
                        change.apply_in_part(&mut bytes, dice);
                    }
                    fs::write(path, bytes).unwrap();
                }
            }
        }
    }

    fn link(&mut self, change: &[(&Path, Option<Node>)]) {
        let change: Vec<_> = change.iter().map(|(path, node)| (path.to_path_buf(), *node)).collect();
        relink(&mut self.visible, &change);
        self.unsynced.push(change);
    }

    fn file(&mut self, path: &Path) -> &mut File {
        let Some(Node::File(number)) = self.visible.get(path) else { panic!("{} is not a file", path.display()) };
        Arc::make_mut(&mut self.files[*number])
    }
}

fn relink(entries: &mut BTreeMap<PathBuf, Node>, change: &[(PathBuf, Option<Node>)]) {
    for (path, node) in change {
        match node {
            Some(node) => entries.insert(path.clone(), *node),
            None => entries.remove(path),
        };
    }
}

impl Change {
    fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Write(offset, bytes) => {
                file.resize(file.len().max(offset + bytes.len()), 0);
                file[*offset..][..bytes.len()].copy_from_slice(bytes);
            }
            Self::Truncate(len) => file.resize(*len, 0),
        }
    }

    /// Applies the change, skips it, or tears it: the rest of the write is then absent or garbage.
    fn apply_in_part(&self, file: &mut Vec<u8>, dice: &mut Rng) {
        match (self, dice.u8(0..5)) {
            (_, 0) => {}
            (Self::Write(offset, bytes), kind @ (1 | 2)) => {
                let (mut torn, intact) = (bytes.clone(), dice.usize(..=bytes.len()));
                dice.fill(&mut torn[intact..]);
                torn.truncate(if kind == 1 { intact } else { bytes.len() });
                Self::Write(*offset, torn).apply(file);
            }
            _ => self.apply(file),
        }
    }
}
