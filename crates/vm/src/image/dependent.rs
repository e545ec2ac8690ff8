//! Who is told when an image is gone.

use std::sync::Weak;

use parking_lot::Mutex;

/// Has something that is of use only as long as an image exists, and keeps the image's memory in use.
pub(crate) trait Dependent: Send + Sync {
    /// An image is gone. Called by whoever dropped it, who may hold locks: it only wakes others.
    fn image_is_gone(&self);
}

/// The dependents of one image. They are told when this is dropped.
#[derive(Default)]
pub(crate) struct Dependents(Mutex<Vec<Weak<dyn Dependent>>>);

impl Dependents {
    /// Adds somebody, once.
    pub(crate) fn add(&self, dependent: Weak<dyn Dependent>) {
        let mut dependents = self.0.lock();
        if !dependents.iter().any(|known| Weak::ptr_eq(known, &dependent)) {
            dependents.push(dependent);
        }
    }
}

impl std::fmt::Debug for Dependents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dependents").finish_non_exhaustive()
    }
}

impl Drop for Dependents {
    fn drop(&mut self) {
        let dependents = std::mem::take(self.0.get_mut());
        dependents.iter().filter_map(Weak::upgrade).for_each(|dependent| dependent.image_is_gone());
    }
}
