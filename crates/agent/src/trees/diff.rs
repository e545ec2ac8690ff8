//! Finds the paths at which two trees differ.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;

use super::filter::Filter;
use super::text::{self, TEXT_BYTES_MAX};
use super::tree::{
    CONTENT_BYTES_MAX, Node, PATHS_MAX, Request, Response, Tree, TreePath, children, contents, digests, is_valid, is_within,
    stat, unexpected,
};
use crate::compare::{CHANGES_MAX, Change};

/// Number of directories that are listed at once.
const DIRECTORIES_MAX: usize = 64;

/// The two versions of a path.
pub(crate) struct Difference {
    pub(super) old: Option<Node>,
    pub(super) new: Option<Node>,
    /// Whether only the metadata differs.
    pub(super) has_same_content: bool,
}

impl Difference {
    /// Whether the new version has other extended attributes than the old one, or has some and is the only one.
    pub(crate) fn has_other_attributes(&self) -> bool {
        match (&self.old, &self.new) {
            (Some(old), Some(new)) => old.attributes != new.attributes,
            (None, Some(new)) => !new.attributes.is_empty(),
            (_, None) => false,
        }
    }

    /// Whether the file itself is unchanged, and has only gained a hard link.
    fn is_only_linked(&self) -> bool {
        self.has_same_content && self.old.iter().zip(&self.new).all(|(old, new)| old.has_metadata_of(new))
    }
}

pub(crate) type Differences = BTreeMap<TreePath, Difference>;

/// Compares two trees. If their journals reach back to their common ancestor, only the paths in them are read.
pub(crate) fn differences(old: &mut dyn Tree, new: &mut dyn Tree, filter: &Filter) -> io::Result<Differences> {
    let Candidates { changed, is_complete, is_same_boot } = candidates(old, new)?;
    // Reproducible images have equal inode numbers and times, whatever their files contain.
    let is_suspect = |path: &TreePath| !is_same_boot || changed.contains_key(path);
    let everything = || filter.roots.iter().map(|root| (root.clone(), true));
    // A file may have been changed through another name, outside the scope.
    let outside: Vec<TreePath> = changed.keys().filter(|path| !filter.covers(path)).cloned().collect();
    let is_linked = |nodes: Vec<Option<Node>>| nodes.iter().flatten().any(|node| node.is_file() && node.links > 1);
    if is_complete && !is_linked(stat(old, &outside)?) && !is_linked(stat(new, &outside)?) {
        let has_changed = |root: &TreePath| changed.iter().any(|(path, is_tree)| *is_tree && is_within(root, path));
        let paths = changed.clone().into_iter().chain(everything().filter(|(root, _)| has_changed(root)));
        let found = compare(old, new, filter, paths.collect(), &is_suspect)?;
        if has_all_links(&found) {
            return Ok(found);
        }
    }
    compare(old, new, filter, everything().collect(), &is_suspect)
}

/// The paths that may differ, according to both journals.
struct Candidates {
    /// The paths since the last common batch.
    changed: BTreeMap<TreePath, bool>,
    /// Whether nothing else can differ.
    is_complete: bool,
    is_same_boot: bool,
}

fn candidates(old: &mut dyn Tree, new: &mut dyn Tree) -> io::Result<Candidates> {
    let matched = |tree: &mut dyn Tree, batches| match tree.call(Request::Match(batches))? {
        Response::Matched(newest, sample) => Ok((newest, sample)),
        _ => Err(unexpected()),
    };
    let (_, of_old) = matched(old, Vec::new())?;
    let (in_new, of_new) = matched(new, of_old)?;
    let common = in_new.max(matched(old, of_new)?.0);
    let (mut all, mut is_complete) = (BTreeMap::new(), true);
    for response in [old.call(Request::Changed(common))?, new.call(Request::Changed(common))?] {
        let Response::Changed(changed) = response else { return Err(unexpected()) };
        is_complete &= changed.is_complete;
        for (path, is_tree) in changed.paths.into_iter().filter(|(path, _)| is_valid(path)) {
            *all.entry(path).or_default() |= is_tree;
        }
    }
    Ok(Candidates { changed: all, is_complete, is_same_boot: common.is_some() })
}

/// Compares these paths, and everything below those that are marked. Files with the same inode and times count as equal, unless
/// `is_suspect` returns true for their path, or they are in memory, where a write through a mapping need not change the times.
fn compare(
    old: &mut dyn Tree,
    new: &mut dyn Tree,
    filter: &Filter,
    mut pending: Vec<(TreePath, bool)>,
    is_suspect: &dyn Fn(&TreePath) -> bool,
) -> io::Result<Differences> {
    let (mut found, mut directories) = (Differences::new(), Vec::<(TreePath, [bool; 2])>::new());
    // A directory that is marked itself is not entered a second time from its parent.
    let marked: BTreeSet<TreePath> = pending.iter().filter(|(_, is_tree)| *is_tree).map(|(path, _)| path.clone()).collect();
    pending.retain(|(path, _)| filter.covers(path));
    while !pending.is_empty() || !directories.is_empty() {
        if pending.is_empty() {
            let next = directories.split_off(directories.len().saturating_sub(DIRECTORIES_MAX));
            let on =
                |side: usize| next.iter().filter(|(_, is_on)| is_on[side]).map(|(path, _)| path.clone()).collect::<Vec<_>>();
            let inside: BTreeSet<TreePath> = children(old, &on(0))?.into_iter().chain(children(new, &on(1))?).collect();
            pending
                .extend(inside.into_iter().filter(|path| !marked.contains(path) && filter.covers(path)).map(|of| (of, true)));
        }
        let (paths, are_trees): (Vec<_>, Vec<_>) = pending.drain(pending.len().saturating_sub(PATHS_MAX)..).unzip();
        let nodes = stat(old, &paths)?.into_iter().zip(stat(new, &paths)?);
        let mut unread = Vec::new();
        for ((path, is_tree), (old, new)) in paths.into_iter().zip(are_trees).zip(nodes) {
            if old.iter().chain(&new).any(Node::is_mounted) {
                continue;
            }
            let is_directory = [&old, &new].map(|node| node.as_ref().is_some_and(Node::is_directory));
            if is_directory[0] != is_directory[1] || is_tree && is_directory[0] {
                directories.push((path.clone(), is_directory));
            }
            let has_same_content = match (&old, &new) {
                (None, None) => continue,
                (Some(old), Some(new)) if old.resembles(new) => {
                    let is_untouched =
                        (old.inode, old.times) == (new.inode, new.times) && !new.is_in_memory() && !is_suspect(&path);
                    if old.is_file() && old.size > 0 && !is_untouched {
                        unread.push(path.clone());
                    } else if is_alike(old, new) {
                        continue;
                    }
                    true
                }
                _ => false,
            };
            found.insert(path, Difference { old, new, has_same_content });
        }
        for ((path, of_old), of_new) in unread.iter().zip(digests(old, &unread)?).zip(digests(new, &unread)?) {
            let Some(difference) = found.get_mut(path) else { continue };
            difference.has_same_content = of_old == of_new;
            if of_old == of_new && difference.old.iter().zip(&difference.new).all(|(old, new)| is_alike(old, new)) {
                found.remove(path);
            }
        }
        if found.len() > CHANGES_MAX {
            return Err(io::Error::other(format!("more than {CHANGES_MAX} paths differ; narrow the paths")));
        }
    }
    Ok(found)
}

/// Whether two nodes with the same content count as equal. A merge needs a file that has gained a link, to link it in the
/// target.
fn is_alike(old: &Node, new: &Node) -> bool {
    old.has_metadata_of(new) && (!new.is_file() || new.links <= old.links)
}

/// Whether all names of the differing files are known. The journal has only the name through which a file was changed.
fn has_all_links(found: &Differences) -> bool {
    let sides: [fn(&Difference) -> Option<&Node>; 2] = [|of| of.old.as_ref(), |of| of.new.as_ref()];
    sides.into_iter().all(|side| {
        let mut missing: HashMap<u64, u32> = HashMap::new();
        for node in found.values().filter_map(side).filter(|node| !node.is_directory()) {
            let count = missing.entry(node.inode).or_insert(node.links);
            *count = count.saturating_sub(1);
        }
        missing.values().all(|count| *count == 0)
    })
}

/// Passes each difference to `take`. With `with_patches`, that includes the hunks of text files.
pub(crate) fn patches(
    old: &mut dyn Tree,
    new: &mut dyn Tree,
    found: &Differences,
    with_patches: bool,
    mut take: impl FnMut(Change, Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    // The sizes to read on each side, for a path that may have a patch.
    let sizes = |difference: &Difference| {
        let size = |node: &Option<Node>| node.as_ref().map_or(0, |node| node.summary().size);
        let sizes = [size(&difference.old), size(&difference.new)];
        let is_wanted = with_patches && !difference.has_same_content && sizes.iter().all(|size| *size <= TEXT_BYTES_MAX);
        if is_wanted { sizes } else { [0; 2] }
    };
    let mut rest = found.iter().filter(|(_, difference)| !difference.is_only_linked()).peekable();
    while rest.peek().is_some() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some((path, difference)) = rest.next_if(|_| bytes < CONTENT_BYTES_MAX && batch.len() < PATHS_MAX) {
            bytes += sizes(difference).iter().sum::<u64>();
            batch.push((path, difference));
        }
        let files = |side: usize| -> Vec<_> {
            batch.iter().map(|(path, of)| (*path, sizes(of)[side])).filter(|(_, size)| *size > 0).collect()
        };
        let mut texts = [contents(old, &files(0))?.into_iter(), contents(new, &files(1))?.into_iter()];
        for (path, difference) in &batch {
            let [before, after] = [0, 1].map(|side| if sizes(difference)[side] > 0 { texts[side].next() } else { None });
            let [old, new] = [&difference.old, &difference.new].map(|node| node.as_ref().map(Node::summary));
            let hunks = text::hunks(&before.unwrap_or_default(), &after.unwrap_or_default());
            take(Change { path: (*path).clone(), old, new }, hunks)?;
        }
    }
    Ok(())
}
