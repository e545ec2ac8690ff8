//! Decides the result of a three-way merge, and sends it to the target.
//!
//! Directories and other files (leaves) are merged separately, so that a directory that one side has removed stays if the other
//! has added something to it. A path conflicts if it ends up as both.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use super::diff::{Differences, differences};
use super::filter::Filter;
use super::text::{self, TEXT_BYTES_MAX};
use super::tree::{
    CONTENT_BYTES_MAX, Node, PATHS_MAX, Request, Step, Tree, TreePath, ancestors, below, children, contents, digests,
    read_files, stat,
};
use crate::compare::{Change, Conflict, Side};

/// Maximum total size of the files that are merged line by line, which are kept in memory.
const MERGED_BYTES_MAX: usize = 32 << 20;

/// Where the content of a resulting file comes from.
#[derive(Clone, PartialEq, Eq)]
enum Content {
    Of(Side),
    Merged(Vec<u8>),
}

type Leaf = (Node, Content);

/// A path of the target, and what it becomes.
#[derive(Default)]
struct Entry {
    ours: Option<Node>,
    leaf: Option<Leaf>,
    directory: Option<Node>,
}

struct Merger<'a> {
    base: &'a mut dyn Tree,
    ours: &'a mut dyn Tree,
    theirs: &'a mut dyn Tree,
    winner: Option<Side>,
    entries: BTreeMap<TreePath, Entry>,
    conflicts: BTreeMap<TreePath, Conflict>,
    merged_bytes: usize,
}

/// Applies the changes from `base` to `theirs` to `ours`, unless there are conflicts, which it returns. `announce` gets each change of
/// `ours` before any is made.
pub(crate) fn merge(
    [base, ours, theirs]: [&mut dyn Tree; 3],
    filter: &Filter,
    winner: Option<Side>,
    is_dry_run: bool,
    announce: &mut dyn FnMut(Change) -> io::Result<()>,
) -> io::Result<BTreeMap<TreePath, Conflict>> {
    let changed = differences(base, theirs, filter)?;
    let mut merger =
        Merger { base, ours, theirs, winner, entries: BTreeMap::new(), conflicts: BTreeMap::new(), merged_bytes: 0 };
    merger.read_ours(&changed)?;
    merger.merge_paths(&changed)?;
    drop(changed);
    merger.restore_directories()?;
    merger.separate_leaves_from_directories();
    if merger.conflicts.is_empty() {
        merger.apply(is_dry_run, announce).map(|()| BTreeMap::new())
    } else {
        Ok(merger.conflicts)
    }
}

impl Merger<'_> {
    /// Reads the target at the changed paths and their ancestors, and all of each directory that the source may remove.
    fn read_ours(&mut self, changed: &Differences) -> io::Result<()> {
        let all: BTreeSet<&[u8]> = changed.keys().flat_map(|path| ancestors(path).chain([&path[..]])).collect();
        let mut paths: Vec<TreePath> = all.into_iter().map(<[u8]>::to_vec).collect();
        let mut is_first = true;
        while !paths.is_empty() {
            let mut directories = Vec::new();
            for (ours, path) in stat(self.ours, &paths)?.into_iter().zip(paths) {
                let may_go = !is_first || changed.get(&path).is_some_and(|of| directory(&of.new).is_none());
                directories.extend((may_go && directory(&ours).is_some()).then(|| path.clone()));
                let (leaf, directory) =
                    (leaf(&ours).map(|node| (node.clone(), Content::Of(Side::Ours))), directory(&ours).cloned());
                self.entries.insert(path, Entry { ours, leaf, directory });
            }
            paths = children(self.ours, &directories)?;
            paths.retain(|path| !self.entries.contains_key(path));
            is_first = false;
        }
        Ok(())
    }

    fn merge_paths(&mut self, changed: &Differences) -> io::Result<()> {
        let equals_base = self.files_equal_to(changed, None)?;
        let equals_theirs = self.files_equal_to(changed, Some(Side::Theirs))?;
        // The inodes of the source that have a name which the target lacks.
        let mut linked = BTreeSet::new();
        for (path, difference) in changed {
            if !difference.has_same_content && !equals_theirs.contains(path) {
                linked.extend(difference.new.iter().filter(|new| new.is_file() && new.links > 1).map(|new| new.inode));
            }
        }

        for (path, difference) in changed {
            let ours = self.entries[path].ours.clone();
            if ours.as_ref().is_some_and(Node::is_mounted) {
                if self.winner != Some(Side::Ours) {
                    self.conflicts.insert(path.clone(), Conflict::Mounted);
                }
                continue;
            }
            let nodes = [&difference.old, &ours, &difference.new];
            let is_same = [equals_base.contains(path), equals_theirs.contains(path), difference.has_same_content];
            let mut leaf = self.merge_leaf(path, nodes.map(leaf), is_same)?;
            // A file that the source has linked is written again, so that all its names share the staged file.
            if let (Some((node, content)), Some(old), Some(new)) = (&mut leaf, &difference.old, &difference.new)
                && *content == Content::Of(Side::Ours)
                && equals_theirs.contains(path)
                && linked.contains(&new.inode)
                && node.links == old.links
                && node.has_metadata_of(new)
            {
                node.inode = new.inode;
                *content = Content::Of(Side::Theirs);
            }
            let directory = match nodes.map(directory) {
                [base, Some(ours), Some(theirs)] => Some(self.merge_metadata(path, base, ours, theirs, ours)),
                [Some(_), ..] => None,
                [None, ours, theirs] => ours.or(theirs).cloned(),
            };
            self.entries.insert(path.clone(), Entry { ours, leaf, directory });
        }
        Ok(())
    }

    /// Returns the changed paths at which the target has the same content as the source, or with `None` as the base.
    fn files_equal_to(&mut self, changed: &Differences, side: Option<Side>) -> io::Result<BTreeSet<TreePath>> {
        let (mut equal, mut unread) = (BTreeSet::new(), Vec::new());
        for (path, difference) in changed {
            let other = if side.is_some() { &difference.new } else { &difference.old };
            match (&self.entries[path].ours, other) {
                (Some(ours), Some(other)) if ours.resembles(other) && ours.is_file() => unread.push(path.clone()),
                (Some(ours), Some(other)) if ours.resembles(other) => _ = equal.insert(path.clone()),
                _ => {}
            }
        }
        let others = digests(if side.is_some() { self.theirs } else { self.base }, &unread)?;
        let pairs = digests(self.ours, &unread)?.into_iter().zip(others);
        equal.extend(unread.into_iter().zip(pairs).filter(|(_, (ours, other))| ours == other).map(|(path, _)| path));
        Ok(equal)
    }

    /// Records a conflict unless there is a winner, and returns the side to continue with.
    fn settle(&mut self, path: &TreePath, conflict: Conflict) -> Side {
        if self.winner.is_none() {
            self.conflicts.entry(path.clone()).or_insert(conflict);
        }
        self.winner.unwrap_or(Side::Ours)
    }

    /// The flags tell whether the contents of ours and the base, ours and theirs, and theirs and the base are equal.
    fn merge_leaf(
        &mut self,
        path: &TreePath,
        [base, ours, theirs]: [Option<&Node>; 3],
        [ours_is_base, ours_is_theirs, theirs_is_base]: [bool; 3],
    ) -> io::Result<Option<Leaf>> {
        let is_unchanged = |node: Option<&Node>, has_same_content: bool| match (base, node) {
            (Some(base), Some(node)) => has_same_content && base.has_metadata_of(node),
            (base, node) => base.is_none() && node.is_none(),
        };
        let of = |side: Side| if side == Side::Ours { ours } else { theirs }.map(|node| (node.clone(), Content::Of(side)));
        if is_unchanged(theirs, theirs_is_base) {
            return Ok(of(Side::Ours));
        }
        let (our, their) = match (ours, theirs) {
            (None, None) => return Ok(None),
            (Some(our), Some(their)) if our.kind() == their.kind() => (our, their),
            _ if is_unchanged(ours, ours_is_base) => return Ok(of(Side::Theirs)),
            (Some(_), Some(_)) => return Ok(of(self.settle(path, Conflict::Type))),
            _ => return Ok(of(self.settle(path, Conflict::Removed))),
        };
        let base = base.filter(|base| base.kind() == our.kind());
        // Changing the metadata in place would also change the other names, which the source has detached this one from.
        let is_detached = our.is_file() && our.links > 1 && base.is_none_or(|base| base.inode != their.inode);
        let content = if ours_is_theirs && is_detached && !our.has_metadata_of(their) {
            Content::Of(Side::Theirs)
        } else if ours_is_theirs || theirs_is_base {
            Content::Of(Side::Ours)
        } else if ours_is_base {
            Content::Of(Side::Theirs)
        } else {
            self.merge_lines(path, base, our, their)?.unwrap_or_else(|| Content::Of(self.settle(path, Conflict::Content)))
        };
        let source = if content == Content::Of(Side::Theirs) { their } else { our };
        let mut node = self.merge_metadata(path, base, our, their, source);
        if let Content::Merged(merged) = &content {
            node.size = merged.len() as u64;
        }
        Ok(Some((node, content)))
    }

    fn merge_lines(&mut self, path: &TreePath, base: Option<&Node>, ours: &Node, theirs: &Node) -> io::Result<Option<Content>> {
        if !ours.is_file() || base.into_iter().chain([ours, theirs]).any(|node| node.size > TEXT_BYTES_MAX) {
            return Ok(None);
        }
        let read = |tree: &mut dyn Tree, node: Option<&Node>| {
            node.map_or(Ok(Vec::new()), |node| contents(tree, &[(path, node.size)]).map(|mut all| all.remove(0)))
        };
        let (base, ours, theirs) = (read(self.base, base)?, read(self.ours, Some(ours))?, read(self.theirs, Some(theirs))?);
        let merged = text::merge(&base, &ours, &theirs, self.winner);
        self.merged_bytes += merged.as_ref().map_or(0, Vec::len);
        if self.merged_bytes > MERGED_BYTES_MAX {
            return Err(io::Error::other("both sides have changed more than 32 MiB of the same files; narrow the paths"));
        }
        Ok(merged.map(|merged| if merged == ours { Content::Of(Side::Ours) } else { Content::Merged(merged) }))
    }

    /// Returns `source` with the merged permissions, owner and extended attributes.
    fn merge_metadata(&mut self, path: &TreePath, base: Option<&Node>, ours: &Node, theirs: &Node, source: &Node) -> Node {
        let mut pick = |is_equal: fn(&Node, &Node) -> bool| {
            let side = if is_equal(ours, theirs) || base.is_some_and(|base| is_equal(base, theirs)) {
                Side::Ours
            } else if base.is_some_and(|base| is_equal(base, ours)) {
                Side::Theirs
            } else {
                self.settle(path, Conflict::Metadata)
            };
            if side == Side::Ours { ours } else { theirs }
        };
        Node {
            mode: pick(|one, other| one.mode == other.mode).mode,
            owner: pick(|one, other| one.owner == other.owner).owner,
            attributes: pick(|one, other| one.attributes == other.attributes).attributes.clone(),
            ..source.clone()
        }
    }

    /// Brings back the directories that one side has removed, and that the result needs.
    fn restore_directories(&mut self) -> io::Result<()> {
        let kept = self.entries.iter().filter(|(_, entry)| entry.leaf.is_some() || entry.directory.is_some());
        let needed: BTreeSet<&[u8]> = kept.flat_map(|(path, _)| ancestors(path)).collect();
        let is_missing = |entry: &Entry| entry.directory.is_none() && !entry.ours.as_ref().is_some_and(Node::is_mounted);
        let missing: Vec<TreePath> =
            needed.into_iter().filter(|path| is_missing(&self.entries[*path])).map(Vec::from).collect();
        for (theirs, path) in stat(self.theirs, &missing)?.into_iter().zip(missing) {
            let entry = self.entries.get_mut(&path).expect("every ancestor has an entry");
            entry.directory = directory(&entry.ours).or(directory(&theirs)).cloned();
        }
        Ok(())
    }

    fn separate_leaves_from_directories(&mut self) {
        let both = self.entries.iter().filter(|(_, entry)| entry.leaf.is_some() && entry.directory.is_some());
        for path in both.map(|(path, _)| path.clone()).collect::<Vec<_>>() {
            let winner = self.settle(&path, Conflict::Type);
            let entry = self.entries.get_mut(&path).expect("listed above");
            if leaf(&entry.ours).is_some() == (winner == Side::Ours) {
                entry.directory = None;
                self.entries.range_mut(below(&path)).for_each(|(_, entry)| (entry.leaf, entry.directory) = (None, None));
            } else {
                entry.leaf = None;
            }
        }
    }

    /// Sends the result to the target.
    fn apply(self, is_dry_run: bool, announce: &mut dyn FnMut(Change) -> io::Result<()>) -> io::Result<()> {
        let (mut steps, mut copied, mut merged) = (Vec::new(), Vec::new(), Vec::new());
        // The staged file for each inode of the source, so that its hard links stay links.
        let mut staged: HashMap<(u64, u32, (u32, u32)), u32> = HashMap::new();
        // The same for the inodes of the target whose lines were merged.
        let mut staged_text = HashMap::new();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();

        for (number, (path, Entry { ours, leaf, directory })) in (0..).zip(self.entries) {
            let (new, content) = match leaf {
                Some((node, Content::Of(Side::Theirs))) if node.is_file() => {
                    let first = *staged.entry((node.inode, node.mode, node.owner)).or_insert(number);
                    copied.extend((first == number).then(|| (path.clone(), node.size, number)));
                    (Some(node), Some(first))
                }
                Some((mut node, Content::Merged(data))) => {
                    // Neither side has had this content, so it is newer than all that they have built.
                    node.times[0] = (now.as_secs().cast_signed(), now.subsec_nanos());
                    let first = *staged_text.entry((node.inode, node.mode, node.owner, blake3::hash(&data))).or_insert(number);
                    merged.extend((first == number).then_some((number, data)));
                    (Some(node), Some(first))
                }
                Some((node, _)) => (Some(node), None),
                None => (directory, None),
            };
            if content.is_some() || new != ours {
                steps.push(Step { path, old: ours, new, content });
            }
        }
        let summary = |node: &Option<Node>| node.as_ref().map(Node::summary);
        for step in &steps {
            announce(Change { path: step.path.clone(), old: summary(&step.old), new: summary(&step.new) })?;
        }
        if is_dry_run || steps.is_empty() {
            return Ok(());
        }
        for part in steps.chunks(PATHS_MAX) {
            self.ours.call(Request::Plan(part.to_vec()))?;
        }
        let files: Vec<_> = copied.iter().map(|(path, size, _)| (path, *size)).collect();
        read_files(self.theirs, &files, |parts| {
            let expected = |index: usize, offset: u64| CONTENT_BYTES_MAX.min(copied[index].1 - offset);
            if parts.iter().any(|(index, offset, data)| data.len() as u64 != expected(*index, *offset)) {
                return Err(io::Error::other("the source's files have changed during the merge"));
            }
            let parts = parts.into_iter().map(|(index, offset, data)| (copied[index].2, offset, data));
            self.ours.call(Request::Write(parts.collect())).map(drop)
        })?;
        for (number, data) in merged {
            self.ours.call(Request::Write(vec![(number, 0, data)]))?;
        }
        self.ours.call(Request::Commit).map(drop)
    }
}

fn leaf(node: &Option<Node>) -> Option<&Node> {
    node.as_ref().filter(|node| !node.is_directory())
}

fn directory(node: &Option<Node>) -> Option<&Node> {
    node.as_ref().filter(|node| node.is_directory())
}
