//! Diffs and three-way merges of file trees. A tree is a directory of this guest, or the root of another one.
//!
//! | module | contents |
//! |---|---|
//! | `tree` | the requests that a tree serves |
//! | `local`, `remote` | the two kinds of tree |
//! | `journal` | the paths that have changed, and since when |
//! | `filter` | the paths that count |
//! | `diff` | finds the paths that differ |
//! | `text` | patches and merges of lines |
//! | `merge` | decides the result of a merge |
//! | `apply` | changes a directory, completely or not at all |

mod apply;
mod diff;
mod filter;
mod journal;
mod local;
mod merge;
mod remote;
#[cfg(test)]
mod tests;
mod text;
mod tree;

pub(crate) use diff::{Difference, differences, patches};
pub(crate) use filter::{Filter, IDENTITY_FILES, is_ignored};
pub(crate) use journal::Journal;
pub(crate) use local::Local;
pub(crate) use merge::merge;
pub(crate) use remote::{Remote, serve};
