//! Leaves pages out of a freeze that a guest on KVM has only read.
//!
//! KVM waits for a page fault that the node serves on a kernel thread, which always asks for write access. So the page of each such
//! fault looks written. In a child of an image with loose pages they are scattered, and would make its next image loose too.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use types::{PAGE_SIZE, PageIndex};

use super::ImageRegion;
use super::copier_link::CopierLink;
use super::loose::PAGE_LEN;
use crate::page_set::PageSet;

/// The source of a region's written pages: the layer that a copier is filling.
pub(crate) struct Copying<'a> {
    pub(crate) copier: &'a CopierLink,
    pub(crate) region: u8,
    pub(crate) layer: &'a File,
}

/// Removes those `faulted` pages from `written` that equal the `previous` image, and returns the others, which have really changed.
pub(crate) fn drop_unchanged(
    written: &mut PageSet,
    faulted: &PageSet,
    previous: &ImageRegion,
    copying: &Copying<'_>,
) -> Vec<u64> {
    let mut changed = Vec::new();
    for page in faulted.ranges().flatten() {
        if !written.contains(page) {
            continue;
        }

        // A page that cannot be compared stays written. If the copy has failed, the assembly reports that.
        if is_unchanged(page, previous, copying).unwrap_or(false) {
            written.remove(page..page + 1);
        } else {
            changed.push(page);
        }
    }
    changed
}

fn is_unchanged(page: u64, previous: &ImageRegion, copying: &Copying<'_>) -> io::Result<bool> {
    copying.copier.request(copying.region, PageIndex(page).extent())?;
    let mut new = [0; PAGE_LEN];
    copying.layer.read_exact_at(&mut new, page * PAGE_SIZE)?;

    let mut old = [0; PAGE_LEN];
    Ok(previous.read_at(page * PAGE_SIZE, &mut old) && old == new)
}
