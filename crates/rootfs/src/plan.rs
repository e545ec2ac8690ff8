//! Assigns inode numbers and disk positions to the files of a tree.
//!
//! The store shares equal extents of 64 KiB between images. Equal files give equal extents only if they lie alike within them,
//! so files are laid out in runs, and each run is padded to whole extents:
//!
//! - A file of 32 KiB or more is a run of its own.
//! - The smaller files of a directory form a run, in name order. In a large directory some names start a new run, so that one
//!   more file does not shift all that follow.
//!
//! The content of a run depends neither on the layers that its files came from nor on the rest of the tree.

use std::collections::HashMap;
use std::ops::Range;

use ring::digest::{SHA256, digest};

use super::ext4::{self, ALIGNMENT, BLOCK, FIRST_INODE, Inode};
use super::tree::{Content, Kind, Node, NodeId, ROOT, Tree};

/// Minimum size in bytes of a file that is a run of its own.
const LARGE_FILE: u64 = ALIGNMENT * BLOCK as u64 / 2;
/// On average, one in this many names of small files starts a new run.
const NAMES_PER_RUN: u8 = 64;

/// Inode numbers for all files, and the space that they need.
pub(super) struct Plan {
    /// Inode number by node index. 0 for nodes that are no longer reachable.
    pub(super) numbers: Vec<u32>,
    /// Hard link count by node index.
    links: Vec<u32>,
    /// All reachable nodes, each with the inode of a parent directory.
    pub(super) order: Vec<(NodeId, u32)>,
    /// The highest inode number.
    pub(super) last: u32,
    /// Upper bound on the blocks of all nodes, excluding padding and extent trees.
    pub(super) blocks: u64,
    runs: Vec<Run>,
}

/// Files that lie back to back, each with its number of blocks.
#[derive(Default)]
struct Run {
    files: Vec<(NodeId, u64)>,
    blocks: u64,
}

/// Positions of files in the disk's aligned space. The default has none, which gives a dense layout.
#[derive(Default)]
pub(super) struct Places {
    files: HashMap<usize, Range<u64>>,
    /// The end of the last run's padding.
    pub(super) end: u64,
}

impl Plan {
    pub(super) fn of(tree: &Tree) -> Self {
        let (numbers, links, order) = (vec![0; tree.len()], vec![0; tree.len()], vec![(ROOT, ext4::ROOT)]);
        let mut plan = Self { numbers, links, order, last: FIRST_INODE - 1, blocks: 0, runs: Vec::new() };
        plan.numbers[ROOT.index()] = ext4::ROOT;
        // A directory has two links, its name and `.`, plus one for each subdirectory.
        plan.links[ROOT.index()] = 2;
        let mut next = 0;
        while let Some((id, _)) = plan.order.get(next).copied() {
            next += 1;
            let node = tree.get(id);
            plan.blocks += blocks(node);
            let Kind::Directory(names) = &node.kind else { continue };
            let mut files = Vec::new();
            for (name, child) in names {
                let kind = &tree.get(*child).kind;
                let is_directory = matches!(kind, Kind::Directory(_));
                plan.links[child.index()] += if is_directory { 2 } else { 1 };
                plan.links[id.index()] += u32::from(is_directory);
                if plan.numbers[child.index()] == 0 {
                    plan.last += 1;
                    plan.numbers[child.index()] = plan.last;
                    plan.order.push((*child, plan.numbers[id.index()]));
                    if let Kind::File(content) = kind {
                        files.push((&**name, *child, content));
                    }
                }
            }
            plan.runs.extend(runs(&files));
        }
        plan
    }

    pub(super) fn inode<'a>(&self, id: NodeId, node: &'a Node) -> Inode<'a> {
        Inode {
            number: self.numbers[id.index()],
            permissions: node.meta.permissions,
            user: node.meta.user,
            group: node.meta.group,
            modified: node.meta.modified,
            links: self.links[id.index()],
            attributes: &node.meta.attributes,
        }
    }

    /// Number of blocks that it takes to pad every run.
    pub(super) fn padding(&self) -> u64 {
        self.runs.iter().map(Run::padding).sum()
    }

    /// Places as many runs as an aligned space of `capacity` blocks has room to pad. The longest runs have priority, since they
    /// share the most for their padding. Room is left for the files without a place.
    pub(super) fn places(&self, capacity: u64) -> Places {
        let mut places = Places::default();
        let Some(mut spare) = capacity.checked_sub(self.blocks) else { return places };
        let mut longest_first: Vec<usize> = (0..self.runs.len()).collect();
        longest_first.sort_by_key(|index| std::cmp::Reverse(self.runs[*index].blocks));
        let mut chosen = Vec::with_capacity(self.runs.len());
        for index in longest_first {
            if let Some(left) = spare.checked_sub(self.runs[index].padding()) {
                spare = left;
                chosen.push(index);
            }
        }
        chosen.sort_unstable();
        for run in chosen.into_iter().map(|index| &self.runs[index]) {
            for (id, blocks) in &run.files {
                places.files.insert(id.index(), places.end..places.end + blocks);
                places.end += blocks;
            }
            places.end += run.padding();
        }
        places
    }
}

impl Places {
    /// Returns the positions of a file, which are empty if it has no place.
    pub(super) fn of(&self, id: NodeId) -> Range<u64> {
        self.files.get(&id.index()).cloned().unwrap_or(0..0)
    }
}

impl Run {
    fn push(&mut self, id: NodeId, blocks: u64) {
        self.files.push((id, blocks));
        self.blocks += blocks;
    }

    fn padding(&self) -> u64 {
        self.blocks.next_multiple_of(ALIGNMENT) - self.blocks
    }
}

/// Groups the files of one directory, sorted by name, into runs.
fn runs(files: &[(&[u8], NodeId, &Content)]) -> impl Iterator<Item = Run> + use<> {
    let (mut runs, mut small) = (Vec::new(), Run::default());
    for (name, id, content) in files {
        let blocks = content_blocks(content);
        if size(content) >= LARGE_FILE {
            runs.push(Run { files: vec![(*id, blocks)], blocks });
            continue;
        }
        if digest(&SHA256, name).as_ref()[0].is_multiple_of(NAMES_PER_RUN) {
            runs.push(std::mem::take(&mut small));
        }
        small.push(*id, blocks);
    }
    runs.into_iter().chain([small]).filter(|run| run.blocks > 0)
}

/// Returns an upper bound on the blocks that a node needs, excluding extent tree blocks.
fn blocks(node: &Node) -> u64 {
    let content = match &node.kind {
        Kind::Directory(names) => ext4::directory_blocks(names.keys().map(|name| name.len())),
        Kind::Link(_) => 1,
        Kind::File(content) => content_blocks(content),
        Kind::Fifo | Kind::CharDevice { .. } | Kind::BlockDevice { .. } => 0,
    };
    content + u64::from(!node.meta.attributes.is_empty())
}

/// Returns an upper bound on the data blocks of a file. For a small file it depends only on the size, so that its neighbours
/// lie alike whether or not it was archived as a sparse file.
fn content_blocks(content: &Content) -> u64 {
    if let Content::Archive { data, .. } = content
        && let Some(parts) = &data.runs
        && data.size >= LARGE_FILE
    {
        return parts.iter().map(|part| part.length.div_ceil(BLOCK as u64) + 1).sum();
    }
    size(content).div_ceil(BLOCK as u64)
}

fn size(content: &Content) -> u64 {
    match content {
        Content::Archive { data, .. } => data.size,
        Content::Host { size, .. } => *size,
        Content::Bytes(bytes) => bytes.len() as u64,
    }
}
