//! Lists the images of an OCI layout, a `docker save` archive or a registry's index. No layer is read here.

use std::collections::{BTreeMap, BTreeSet};

use ring::digest::{Context, SHA256};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use types::secret::without_values;

use super::digest::Digest;
use super::error::RootfsError;
use super::layout::{JSON_MAX, Layout};
use super::message::escaped;
use super::platform::Platform;
use super::registry::Part;
use super::settings::Settings;

/// Limits on the nesting depth of indexes, and on their total number of entries.
const DEPTH_MAX: usize = 4;
const ENTRIES_MAX: usize = 4096;
/// Annotation with which `docker buildx` marks an index entry as an attestation rather than an image.
const ATTESTATION: &str = "vnd.docker.reference.type";
/// Annotations that hold an image's name.
const NAMES: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
/// Media types that say nothing about the content. Some old tools write them for configs and layers.
const GENERIC_TYPES: [&str; 5] =
    ["", "application/octet-stream", "application/json", "application/x-tar", "application/x-gzip"];

/// The images of a layout, without duplicates.
#[derive(Default)]
pub(super) struct Catalog {
    pub(super) images: Vec<Candidate>,
    /// Why the first unusable entry was skipped.
    pub(super) skipped: Option<RootfsError>,
    entries: usize,
}

/// One image for one platform. Settings and layers are not read for platforms that guests cannot run.
pub(super) struct Candidate {
    pub(super) names: BTreeSet<String>,
    /// Hexadecimal image ID, as `docker images` shows it.
    pub(super) id: String,
    pub(super) platform: Platform,
    pub(super) settings: Settings,
    pub(super) layers: Layers,
    pub(super) provenance: Provenance,
}

/// The fields of an image's config that say how it was made. They are passed on unchecked.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Provenance {
    created: Value,
    author: Value,
    history: Value,
}

pub(super) enum Layers {
    /// Paths in a `docker save` archive, and the digests of the uncompressed layers.
    Saved {
        paths: Vec<String>,
        diff_ids: Vec<String>,
    },
    Indexed(Vec<Descriptor>),
}

#[derive(Clone, Deserialize)]
pub(super) struct Descriptor {
    pub(super) digest: String,
    /// Size in bytes, needed only for downloads.
    #[serde(default)]
    size: Value,
    #[serde(default, rename = "mediaType")]
    media_type: String,
    #[serde(default)]
    platform: Option<Platform>,
    #[serde(default)]
    annotations: Option<BTreeMap<String, String>>,
}

/// An OCI index or image manifest. Only an index has `manifests`.
#[derive(Deserialize)]
struct Document {
    #[serde(default)]
    manifests: Option<Vec<Descriptor>>,
    #[serde(default)]
    config: Option<Descriptor>,
    #[serde(default)]
    layers: Option<Vec<Descriptor>>,
}

/// An entry of the `manifest.json` of `docker save`.
#[derive(Deserialize)]
pub(super) struct Saved {
    #[serde(rename = "Config")]
    config: String,
    #[serde(default, rename = "RepoTags")]
    names: Option<BTreeSet<String>>,
    #[serde(default, rename = "Layers")]
    layers: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Config {
    #[serde(flatten)]
    platform: Platform,
    #[serde(flatten)]
    provenance: Provenance,
    #[serde(default)]
    config: Option<Settings>,
    #[serde(default)]
    rootfs: Option<LayerDigests>,
}

/// The digests of the uncompressed layers.
#[derive(Default, Deserialize)]
struct LayerDigests {
    #[serde(default)]
    diff_ids: Option<Vec<String>>,
}

impl Catalog {
    /// Reads the images listed in `manifest.json`.
    pub(super) fn of_saved(layout: &Layout) -> Result<Self, RootfsError> {
        let entries: Vec<Saved> = json(layout, "manifest.json", &layout.text("manifest.json")?)?;
        let mut catalog = Self::default();
        for entry in entries {
            catalog.count(layout, DEPTH_MAX)?;
            let text = match Digest::of_path(&entry.config) {
                Some(digest) => read_verified(layout, &digest)?,
                None => layout.text(&entry.config)?,
            };
            let Config { platform, provenance, config, rootfs } = json(layout, &entry.config, &text)?;
            let (paths, diff_ids) = (entry.layers.unwrap_or_default(), rootfs.unwrap_or_default().diff_ids.unwrap_or_default());
            catalog.add(Candidate {
                names: entry.names.unwrap_or_default(),
                id: image_id(&text, &diff_ids, paths.iter()),
                platform,
                settings: config.unwrap_or_default(),
                layers: Layers::Saved { paths, diff_ids },
                provenance,
            });
        }
        Ok(catalog)
    }

    /// Reads the images reachable from `index.json`. For a registry, stops at the best image that guests can run.
    pub(super) fn of_index(layout: &Layout) -> Result<Self, RootfsError> {
        let index: Document = json(layout, "index.json", &layout.text("index.json")?)?;
        let mut catalog = Self::default();
        catalog.read_index(layout, index.manifests.unwrap_or_default(), &BTreeSet::new(), DEPTH_MAX)?;
        Ok(catalog)
    }

    pub(super) fn has_runnable_image(&self) -> bool {
        self.images.iter().any(|image| image.platform.is_runnable())
    }

    /// Adds the images of an index. They inherit `names`, the names of the index itself.
    fn read_index(
        &mut self,
        layout: &Layout,
        mut entries: Vec<Descriptor>,
        names: &BTreeSet<String>,
        depth_left: usize,
    ) -> Result<(), RootfsError> {
        entries.sort_by_key(|entry| entry.platform.clone().unwrap_or_default().rank());
        for entry in entries.iter().filter(|entry| !entry.is_attestation()) {
            if layout.is_remote() && self.has_runnable_image() {
                break;
            }
            self.count(layout, depth_left)?;
            let names = if names.is_empty() { entry.names() } else { names.clone() };
            if let Some(platform) = entry.platform.clone().filter(|platform| !platform.is_runnable()) {
                let id = entry.digest.rsplit(':').next().unwrap_or_default().to_owned();
                let layers = Layers::Indexed(Vec::new());
                self.add(Candidate {
                    names,
                    id,
                    platform,
                    settings: Settings::default(),
                    layers,
                    provenance: Provenance::default(),
                });
                continue;
            }
            match self.read_entry(layout, entry)? {
                Some(Document { manifests: Some(nested), .. }) => self.read_index(layout, nested, &names, depth_left - 1)?,
                Some(manifest) => self.read_manifest(layout, entry, manifest, names)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Reads the index or manifest of an entry. Returns `None` if the entry is skipped.
    fn read_entry(&mut self, layout: &Layout, entry: &Descriptor) -> Result<Option<Document>, RootfsError> {
        if entry.is_manifest() {
            let Some(text) = self.read_part(layout, entry, entry, true)? else { return Ok(None) };
            return json(layout, &entry.digest, &text).map(Some);
        }
        // The media type is not that of a manifest or index. The entry may be unrelated content or a mislabelled image, so try
        // to parse it.
        let found = Digest::parse(&entry.digest).and_then(|digest| read_verified(layout, &digest).ok());
        let found = found.and_then(|text| serde_json::from_slice::<Document>(&text).ok());
        let found = found.filter(|found| found.config.is_some() || found.manifests.is_some());
        if found.is_none() {
            self.skip_type(layout, entry);
        }
        Ok(found)
    }

    fn read_manifest(
        &mut self,
        layout: &Layout,
        entry: &Descriptor,
        manifest: Document,
        names: BTreeSet<String>,
    ) -> Result<(), RootfsError> {
        let no_config = || layout.bad(format!("manifest {} has no config; schema 1 is not supported", entry.digest));
        let (config, layers) = (manifest.config.ok_or_else(no_config)?, manifest.layers.unwrap_or_default());
        let other = if config.is_config() { layers.iter().find(|layer| !layer.is_layer()) } else { Some(&config) };
        if let Some(other) = other {
            self.skip_type(layout, other);
            return Ok(());
        }
        let Some(text) = self.read_part(layout, entry, &config, false)? else { return Ok(()) };
        let parsed: Config = json(layout, &config.digest, &text)?;
        let diff_ids = parsed.rootfs.unwrap_or_default().diff_ids.unwrap_or_default();
        let id = image_id(&text, &diff_ids, layers.iter().map(|layer| &layer.digest));
        let platform = parsed.platform.with_variant_of(entry.platform.as_ref());
        self.add(Candidate {
            names,
            id,
            platform,
            settings: parsed.config.unwrap_or_default(),
            layers: Layers::Indexed(layers),
            provenance: parsed.provenance,
        });
        Ok(())
    }

    /// Reads the manifest or config of an index entry. Returns `None` if the entry is for a platform whose blob is missing.
    /// This is normal: tools save the whole index even if they have only some of its platforms.
    fn read_part(
        &mut self,
        layout: &Layout,
        entry: &Descriptor,
        wanted: &Descriptor,
        is_manifest: bool,
    ) -> Result<Option<Vec<u8>>, RootfsError> {
        let digest = wanted.digest(layout)?;
        layout.fetch(|| {
            let part = wanted.part(layout, is_manifest)?;
            if part.bytes > JSON_MAX {
                Err(layout.bad(format!("manifest or config {digest} is too large")))
            } else {
                Ok(vec![part])
            }
        })?;
        match read_verified(layout, &digest) {
            Err(error) if entry.platform.is_some() && !layout.has(&digest.path()) => {
                self.skipped.get_or_insert(error);
                Ok(None)
            }
            text => text.map(Some),
        }
    }

    fn skip_type(&mut self, layout: &Layout, part: &Descriptor) {
        self.skipped.get_or_insert(RootfsError::MediaType { path: layout.path().to_owned(), found: escaped(&part.media_type) });
    }

    fn count(&mut self, layout: &Layout, depth_left: usize) -> Result<(), RootfsError> {
        self.entries += 1;
        if depth_left == 0 || self.entries > ENTRIES_MAX {
            return Err(layout.bad(format!("it has more than {ENTRIES_MAX} entries or {DEPTH_MAX} levels of indexes")));
        }
        Ok(())
    }

    fn add(&mut self, image: Candidate) {
        match self.images.iter_mut().find(|known| known.id == image.id) {
            Some(known) => known.names.extend(image.names),
            None => self.images.push(image),
        }
    }
}

impl Descriptor {
    pub(super) fn digest(&self, layout: &Layout) -> Result<Digest, RootfsError> {
        // The error omits the invalid value: a server that is not a registry may have put anything there.
        Digest::parse(&self.digest)
            .ok_or_else(|| layout.bad("a descriptor has an invalid digest (expected sha256 or sha512)".to_owned()))
    }

    /// Returns the digest and size needed to download the content that this descriptor refers to.
    pub(super) fn part(&self, layout: &Layout, is_manifest: bool) -> Result<Part, RootfsError> {
        let digest = self.digest(layout)?;
        let bytes = self.size.as_u64().ok_or_else(|| layout.bad(format!("the descriptor of {digest} has no valid size")))?;
        Ok(Part { digest, bytes, is_manifest })
    }

    fn names(&self) -> BTreeSet<String> {
        NAMES.iter().filter_map(|key| self.annotations.as_ref()?.get(*key).cloned()).collect()
    }

    fn is_attestation(&self) -> bool {
        self.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(ATTESTATION))
            || self.platform.as_ref().is_some_and(Platform::is_unknown)
    }

    /// Whether the media type is that of a manifest or an index.
    fn is_manifest(&self) -> bool {
        let ends = ["manifest.v1+json", "index.v1+json", "manifest.v2+json", "manifest.list.v2+json"];
        self.media_type.is_empty() || ends.iter().any(|end| self.media_type.ends_with(end))
    }

    fn is_config(&self) -> bool {
        let kind = self.media_type.as_str();
        GENERIC_TYPES.contains(&kind) || kind.ends_with(".image.config.v1+json") || kind.ends_with(".container.image.v1+json")
    }

    /// Whether the media type is that of an unencrypted tar layer.
    fn is_layer(&self) -> bool {
        let kind = self.media_type.as_str();
        let is_of_image = kind.contains(".image.layer.") || kind.contains(".image.rootfs.");
        GENERIC_TYPES.contains(&kind) || is_of_image && kind.contains(".tar") && !kind.ends_with("+encrypted")
    }
}

/// Computes the image ID: the SHA-256 of the config. If the config has no layer digests, `layers` are hashed too.
fn image_id<'a>(config: &[u8], diff_ids: &[String], layers: impl Iterator<Item = &'a String>) -> String {
    let mut context = Context::new(&SHA256);
    context.update(config);
    if diff_ids.is_empty() {
        layers.for_each(|layer| context.update(layer.as_bytes()));
    }
    hex::encode(context.finish())
}

/// Reads a blob and verifies it against its digest.
fn read_verified(layout: &Layout, digest: &Digest) -> Result<Vec<u8>, RootfsError> {
    let text = layout.text(&digest.path())?;
    layout.verify(&digest.path(), &text[..], digest)?;
    Ok(text)
}

fn json<T: DeserializeOwned>(layout: &Layout, name: &str, text: &[u8]) -> Result<T, RootfsError> {
    serde_json::from_slice(text)
        .map_err(|error| layout.bad(format!("{}: {}", escaped(name), without_values(&error.to_string()))))
}
