//! Zero-initialized arrays in anonymous mappings. Pages are allocated on first use and can be released.
//!
//! Large, sparsely used tables do not belong on the heap, where reused memory has to be zeroed in full.

use std::fmt;
use std::marker::PhantomData;
use std::mem::{MaybeUninit, needs_drop};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::AtomicU64;

use memmap2::{MmapMut, UncheckedAdvice};

/// A type that can be zero-initialized.
///
/// # Safety
/// All zero bytes must be a valid value of the type.
pub(crate) unsafe trait Zeroed {}

// SAFETY: zero is a valid integer.
unsafe impl Zeroed for AtomicU64 {}
// SAFETY: `MaybeUninit` allows any bytes.
unsafe impl<T> Zeroed for MaybeUninit<T> {}

/// A fixed-size array, initially all zeros.
pub(crate) struct Pages<T> {
    memory: MmapMut,
    count: usize,
    values: PhantomData<T>,
}

impl<T> fmt::Debug for Pages<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} values", self.count)
    }
}

impl<T: Zeroed> Pages<T> {
    /// # Panics
    /// If the mapping fails.
    pub(crate) fn new(count: usize) -> Self {
        const { assert!(!needs_drop::<T>() && align_of::<T>() <= 4096) };
        // Map at least one byte, since `mmap` rejects a length of zero.
        let memory = MmapMut::map_anon((count * size_of::<T>()).max(1)).expect("failed to map memory for a CPU table");
        Self { memory, count, values: PhantomData }
    }

    /// Returns a pointer valid for the whole array, without creating a reference to its elements.
    pub(crate) fn start(&mut self) -> *mut T {
        self.memory.as_mut_ptr().cast()
    }

    /// Resets all elements to zero and releases their memory.
    pub(crate) fn release_memory(&mut self) {
        // SAFETY: the mapping is private and anonymous, so it reads as zeros afterwards, which is a valid value.
        let given = unsafe { self.memory.unchecked_advise(UncheckedAdvice::DontNeed) };
        given.expect("MADV_DONTNEED failed on an owned mapping");
    }
}

impl<T: Zeroed> Deref for Pages<T> {
    type Target = [T];

    #[inline(always)]
    fn deref(&self) -> &[T] {
        // SAFETY: the mapping is page-aligned and holds `count` valid values.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr().cast(), self.count) }
    }
}

impl<T: Zeroed> DerefMut for Pages<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [T] {
        // SAFETY: the mapping is page-aligned and holds `count` valid values, and `&mut self` makes the access exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.memory.as_mut_ptr().cast(), self.count) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;

    #[test]
    fn released_pages_read_as_zero() {
        let mut pages = Pages::<AtomicU64>::new(1000);
        assert_eq!(pages.len(), 1000);
        pages[999].store(7, Ordering::Relaxed);
        pages.release_memory();
        assert!(pages.iter().all(|word| word.load(Ordering::Relaxed) == 0));
        assert!(Pages::<AtomicU64>::new(0).is_empty());
    }
}
