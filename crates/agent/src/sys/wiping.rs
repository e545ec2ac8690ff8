//! The agent's allocator, which can overwrite memory before it is freed.
//!
//! The agent handles a machine's variables whenever it starts a program. Root in the fork of a snapshot could read the freed copies
//! in `/proc/1/mem`. Machines without variables do not pay for this.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering};

/// The agent's allocator. The program that runs [`crate::guest::main`] must install it.
pub struct Allocator;

static WIPES: AtomicBool = AtomicBool::new(false);

/// Makes [`Allocator`] overwrite everything that is freed from now on.
pub(crate) fn wipe_freed_memory() {
    WIPES.store(true, Ordering::Relaxed);
}

// SAFETY: every block comes from `System`, and goes back to it with the same layout.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is that of `System`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is that of `System`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if WIPES.load(Ordering::Relaxed) {
            // SAFETY: the caller gives up a block of this size. Unlike a plain write, this call is not optimised away.
            unsafe { libc::explicit_bzero(block.cast(), layout.size()) };
        }
        // SAFETY: the caller's contract is that of `System`.
        unsafe { System.dealloc(block, layout) };
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        if !WIPES.load(Ordering::Relaxed) {
            // SAFETY: the caller's contract is that of `System`.
            return unsafe { System.realloc(block, layout, new_size) };
        }

        // `System` would free the old block without overwriting it.
        let Ok(new_layout) = Layout::from_size_align(new_size, layout.align()) else { return std::ptr::null_mut() };
        // SAFETY: the caller guarantees that `new_size` is not zero.
        let moved = unsafe { self.alloc(new_layout) };
        if !moved.is_null() {
            // SAFETY: the blocks are distinct, and each has at least this many bytes.
            unsafe { std::ptr::copy_nonoverlapping(block, moved, layout.size().min(new_size)) };
            // SAFETY: the caller gives up the block, which has this layout.
            unsafe { self.dealloc(block, layout) };
        }
        moved
    }
}
