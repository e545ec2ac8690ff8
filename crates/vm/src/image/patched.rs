//! Images that are a [patch](super::patch) over another image, their *base*.
//!
//! A child of such an image maps the base and applies the patch, so the patched pages are private to each child. After a few
//! children the image is therefore *folded*: its pages are copied into a layer, which later children share.
//!
//! Everything else, such as hashing or saving the image, reads its regions. These have the patched pages as loose pages.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use types::{EXTENT_LEN, EXTENT_PAGES, ExtentIndex, PAGE_SIZE, PageIndex, Source};

use super::assembly::{Assembly, AssemblyError, Inputs};
use super::changes::Changes;
use super::loose::{LoosePages, PAGE_LEN};
use super::patch::{ChangedPage, Patch};
use super::{Image, ImageRegion, Policy};
use crate::counters::COPIED_BYTES;
use crate::memfd;

/// Number of children that apply the patch, before the image is folded.
const PATCHED_CHILDREN_MAX: usize = 8;

/// The part of an image that makes it a patch.
#[derive(Debug)]
pub(super) struct Patched {
    pub(super) base: Arc<Image>,
    pub(super) patch: Patch,
    /// Number of children that have been forked.
    children: AtomicUsize,
    /// The image with the same content in layers. `None` if that would copy too much, or has failed.
    folded: OnceLock<Option<Arc<Image>>>,
}

/// Builds the regions of a patch from its pages, which must be added in ascending order.
pub(crate) struct PatchedRegions<'a> {
    base: &'a Image,
    earlier: Option<&'a Image>,
    loose: Vec<LoosePages>,
    /// The extent that gets loose pages at the moment.
    current: Option<CurrentExtent>,
    content: Box<[u8; EXTENT_LEN]>,
    /// The pages in zero runs of the base. Loose pages need a layer beneath them, so these go into a new one.
    in_layers: Vec<Changes>,
    layers: Vec<File>,
}

struct CurrentExtent {
    region: usize,
    extent: ExtentIndex,
    mask: u16,
}

impl Image {
    /// Records that a new image equals `base` with a patch.
    pub(crate) fn with_patch(self, base: Arc<Self>, patch: Patch) -> Self {
        let patched = Patched { base, patch, children: AtomicUsize::new(0), folded: OnceLock::new() };
        Self { patched: Some(patched), ..self }
    }

    /// Whether the image was made as a patch over another.
    #[must_use]
    pub fn is_patch(&self) -> bool {
        self.patched.is_some()
    }

    /// Returns the base of this image's patch, or else this image.
    pub(crate) fn patch_base(self: &Arc<Self>) -> &Arc<Self> {
        self.patched.as_ref().map_or(self, |patched| &patched.base)
    }

    pub(crate) fn patch(&self) -> Option<&Patch> {
        self.patched.as_ref().map(|patched| &patched.patch)
    }

    /// Returns the memory that a patch has besides its layers: its loose pages, and the layers that they were folded into.
    pub(super) fn patched_bytes(&self) -> io::Result<u64> {
        if !self.is_patch() {
            return Ok(0);
        }

        let loose_pages: u64 = self.regions.iter().map(ImageRegion::loose_page_count).sum();
        Ok(loose_pages * PAGE_SIZE + self.folded().map_or(Ok(0), |folded| folded.own_bytes())?)
    }

    /// Returns the folded form of a patch, if it has one by now.
    pub(crate) fn folded(&self) -> Option<&Arc<Self>> {
        self.patched.as_ref()?.folded.get()?.as_ref()
    }

    /// Returns the image whose layers the next child will map.
    pub(crate) fn mapped_by_children(self: &Arc<Self>) -> &Arc<Self> {
        self.folded().unwrap_or_else(|| self.patch_base())
    }

    /// Returns the image to fork `count` more children from: this one, or its folded form.
    pub(crate) fn for_children(self: &Arc<Self>, count: usize) -> &Arc<Self> {
        let Some(patched) = &self.patched else { return self };
        if patched.children.fetch_add(count, Ordering::Relaxed) + count <= PATCHED_CHILDREN_MAX {
            return self;
        }

        let fold = || match self.fold(&patched.patch) {
            Ok(folded) => folded.map(Arc::new),
            Err(error) => {
                tracing::warn!(image = %self.id, %error, "cannot fold a patch; each child gets its own copy of the pages");
                None
            }
        };
        patched.folded.get_or_init(fold).as_ref().unwrap_or(self)
    }

    /// Returns `None` if the pages are so scattered that the layer would have to take much of the memory between them.
    fn fold(&self, patch: &Patch) -> io::Result<Option<Self>> {
        let changes = vec![Changes::default(); self.regions.len()];
        let assembly = Assembly::new(inputs(&self.regions, changes, memfd::new_layers(self.class)?));
        if assembly.extent_count() > Policy::PLAIN.budget_extents(patch.applied_bytes()) {
            return Ok(None);
        }

        let regions = assembly.finish().map_err(into_io_error)?;

        let folded = Self::new(self.cpu.clone(), self.state.clone(), self.class, regions, self.identity_page, Some(self));
        Ok(Some(Self {
            depth: self.depth,
            disk: self.disk.clone(),
            volumes: self.volumes.clone(),
            code_path: self.code_path.clone(),
            ..folded
        }))
    }
}

impl<'a> PatchedRegions<'a> {
    /// `earlier` is another patch over the same base. Equal pages are shared with it, and equal extents are not hashed again.
    pub(crate) fn new(base: &'a Image, earlier: Option<&'a Image>) -> io::Result<Self> {
        let is_over_base = |image: &&Image| image.patched.as_ref().is_some_and(|patched| patched.base.id == base.id);
        Ok(Self {
            base,
            earlier: earlier.filter(is_over_base),
            loose: vec![LoosePages::default(); base.regions.len()],
            current: None,
            content: Box::new([0; EXTENT_LEN]),
            in_layers: vec![Changes::default(); base.regions.len()],
            layers: memfd::new_layers(base.class)?,
        })
    }

    pub(crate) fn add(&mut self, changed: ChangedPage<'_>) -> io::Result<()> {
        let ChangedPage { region, page, bytes } = changed;
        let extent = PageIndex(page).extent();
        if self.base.regions[region].map.source_of(extent) == Some(Source::Zero) {
            self.in_layers[region].written.insert(page..page + 1);
            return self.layers[region].write_all_at(bytes, page * PAGE_SIZE);
        }

        if self.current.as_ref().is_some_and(|current| current.region != region || current.extent != extent) {
            self.finish_extent();
        }

        let number = usize::try_from(page % EXTENT_PAGES).expect("within an extent");
        self.current.get_or_insert(CurrentExtent { region, extent, mask: 0 }).mask |= 1 << number;
        self.content[number * PAGE_LEN..][..PAGE_LEN].copy_from_slice(bytes);
        COPIED_BYTES.add(PAGE_SIZE);
        Ok(())
    }

    /// Returns the regions, and the number of extents in their new layers.
    pub(crate) fn finish(mut self) -> io::Result<(Vec<ImageRegion>, u64)> {
        self.finish_extent();

        let assembly = Assembly::of_written_extents(inputs(&self.base.regions, self.in_layers, self.layers));
        let mut regions = assembly.finish().map_err(into_io_error)?;
        for (region, loose) in regions.iter_mut().zip(self.loose) {
            region.loose = loose;
        }
        Ok((regions, assembly.extent_count()))
    }

    fn finish_extent(&mut self) {
        let Some(CurrentExtent { region, extent, mask }) = self.current.take() else { return };
        if let Some(earlier) = self.earlier {
            self.loose[region].share(&earlier.regions[region].loose, extent, mask);
        }
        self.loose[region].update(extent, mask, &self.content);
    }
}

/// Returns the inputs of an assembly whose written pages are in the layers already.
fn inputs(previous: &[ImageRegion], changes: Vec<Changes>, layers: Vec<File>) -> Inputs<'_> {
    Inputs { previous, changes, layers, copier: None, arriving: None, policy: Policy::PLAIN }
}

fn into_io_error(error: AssemblyError) -> io::Error {
    match error {
        AssemblyError::Step { source, .. } => source,
        AssemblyError::Absent(error) => io::Error::other(error),
    }
}
