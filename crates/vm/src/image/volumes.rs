//! The volumes of an image. An image refers to them by digest, and the node opens them before the first fork.

use std::sync::Arc;

use types::volume::{Layout, Mount};

use super::Image;
use crate::disk::{Base, Volume};

impl Image {
    /// Returns the volumes that the image's machines have mounted.
    #[must_use]
    pub fn mounts(&self) -> &[Mount] {
        &self.state.volumes.mounts
    }

    pub(crate) fn volume_layout(&self) -> &Layout {
        &self.state.volumes
    }

    /// Opens the image's volumes, unless they are open.
    ///
    /// # Errors
    /// The first error of `open`.
    pub fn open_volumes<E>(&self, open: impl Fn(&Mount) -> Result<Arc<dyn Base>, E>) -> Result<(), E> {
        if self.volumes.get().is_none() {
            let each = self.mounts().iter().map(|mount| Ok(Volume { mount: mount.clone(), base: open(mount)?, store: None }));
            let volumes = each.collect::<Result<_, E>>()?;
            self.volumes.get_or_init(|| volumes);
        }
        Ok(())
    }

    /// Returns the image's volumes, or `None` if they have not been opened.
    pub(crate) fn volumes(&self) -> Option<&[Volume]> {
        if self.mounts().is_empty() { Some(&[]) } else { self.volumes.get().map(Vec::as_slice) }
    }
}
