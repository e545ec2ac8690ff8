//! Notifications for when an image is dropped.

use std::sync::Weak;

use parking_lot::Mutex;

/// Owner of a resource that keeps an image's memory in use and is useless once the image is dropped.
pub(crate) trait Dependent: Send + Sync {
    /// Called when an image is dropped. The caller may hold locks, so this must take none that is held around other code.
    fn image_is_gone(&self);
}

/// The dependents of an image. Dropping this list notifies each of them.
#[derive(Default, derive_more::Debug)]
#[debug("Dependents")]
pub(crate) struct Dependents(Mutex<Vec<Weak<dyn Dependent>>>);

impl Dependents {
    /// Adds a dependent, unless it is already registered.
    pub(crate) fn add(&self, dependent: Weak<dyn Dependent>) {
        let mut dependents = self.0.lock();
        if !dependents.iter().any(|known| Weak::ptr_eq(known, &dependent)) {
            dependents.push(dependent);
        }
    }
}

impl Drop for Dependents {
    fn drop(&mut self) {
        let dependents = std::mem::take(self.0.get_mut());
        dependents.iter().filter_map(Weak::upgrade).for_each(|dependent| dependent.image_is_gone());
    }
}
