//! Opens one container image of a layout: its settings, and its layers, checked against their digests.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::catalog::{Candidate, Catalog, Descriptor, Layers, Saved};
use super::choice::choose;
use super::digest::Digest;
use super::error::RootfsError;
use super::layout::Layout;
use super::packed::Packed;
use super::settings::Settings;

/// Maximum size of the part of a description that comes from the image, in bytes.
const PROVENANCE_BYTES_MAX: usize = 256 << 10;

pub(super) struct Image {
    pub(super) layers: Vec<Layer>,
    pub(super) settings: Settings,
}

pub(super) struct Layer {
    /// Path of the layer, for messages.
    pub(super) path: PathBuf,
    pub(super) packed: Packed,
}

/// Whether a directory or an archive holds images, possibly damaged ones, and not a root file system.
pub(super) fn has_images(layout: &Layout) -> bool {
    let is_saved = |text: Vec<u8>| serde_json::from_slice::<Vec<Saved>>(&text).is_ok();
    layout.has("index.json")
        || layout.has("oci-layout")
        || layout.has("manifest.json") && (layout.has("repositories") || layout.text("manifest.json").is_ok_and(is_saved))
}

/// Opens the image that matches `name`, or without a name the only image that guests can run.
pub(super) fn open(layout: &Layout, name: Option<&str>) -> Result<Image, RootfsError> {
    let Candidate { layers, settings, .. } = find(layout, name)?;
    let layers = match layers {
        Layers::Saved { paths, diff_ids } => saved_layers(layout, &paths, &diff_ids)?,
        Layers::Indexed(layers) => indexed_layers(layout, &layers)?,
    };
    Ok(Image { layers, settings })
}

/// Describes the image that guests can run, without reading its layers: `created`, `author` and `history` from its config, and
/// an `id`. That is a hash of the config and of the digests with which the layers are verified, so it stands for their content.
pub(super) fn describe(layout: &Layout) -> Result<Value, RootfsError> {
    let Candidate { mut id, layers, provenance, .. } = find(layout, None)?;
    if let Layers::Indexed(descriptors) = &layers {
        id.extend(descriptors.iter().map(|layer| layer.digest.as_str()));
    }

    let mut description = json!(provenance);
    if description.to_string().len() > PROVENANCE_BYTES_MAX {
        description = json!({});
    }
    description["id"] = json!(super::digest::sha256(id.as_bytes()).map_err(RootfsError::temporary)?);
    Ok(description)
}

fn find(layout: &Layout, name: Option<&str>) -> Result<Candidate, RootfsError> {
    if !layout.has("manifest.json") {
        return choose(layout, Catalog::of_index(layout)?, name);
    }
    match choose(layout, Catalog::of_saved(layout)?, name) {
        // Fall back to `index.json`, which lists all platforms and more names. `manifest.json` lists only the platform of the
        // host that saved the archive.
        Err(error @ (RootfsError::Platform { .. } | RootfsError::NoSuchImage { .. })) if layout.has("index.json") => {
            let index = Catalog::of_index(layout)?;
            if !index.has_runnable_image() {
                return Err(error);
            }
            match choose(layout, index, name) {
                Err(RootfsError::NoSuchImage { .. }) => Err(error),
                other => other,
            }
        }
        other => other,
    }
}

fn saved_layers(layout: &Layout, paths: &[String], diff_ids: &[String]) -> Result<Vec<Layer>, RootfsError> {
    let mut layers = Vec::new();
    for (at, name) in paths.iter().enumerate() {
        let (path, packed) = (layout.path_of(name), layout.open(name)?);
        // A digest in the layer's path is the hash of the bytes as stored, possibly compressed. A digest from the image's
        // config is the hash of the uncompressed layer.
        if let Some(digest) = Digest::of_path(name) {
            layout.verify(name, packed.part(), &digest)?;
        } else if let Some(digest) = diff_ids.get(at).and_then(|digest| Digest::parse(digest)) {
            let content = packed.open().map_err(|error| RootfsError::Archive { path: path.clone(), source: error.into() })?;
            layout.verify(name, content, &digest)?;
        }
        layers.push(Layer { path, packed });
    }
    Ok(layers)
}

fn indexed_layers(layout: &Layout, descriptors: &[Descriptor]) -> Result<Vec<Layer>, RootfsError> {
    layout.fetch(|| descriptors.iter().map(|layer| layer.part(layout, false)).collect())?;
    let mut layers = Vec::new();
    for descriptor in descriptors {
        let digest = descriptor.digest(layout)?;
        let name = digest.path();
        let packed = layout.open(&name)?;
        layout.verify(&name, packed.part(), &digest)?;
        layers.push(Layer { path: layout.path_of(&name), packed });
    }
    Ok(layers)
}
