//! The OCI manifest of a template. Its first layer is the index, and the others are packs.

use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::json;
use types::Digest;

use identity::template_key::from_hex;
use identity::template_key::{SIGNATURES_MAX, Signature};

pub(crate) const MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_TYPE: &str = "application/vnd.farfork.template.config.v1+json";
const INDEX_TYPE: &str = "application/vnd.farfork.template.index.v1";
const PACK_TYPE: &str = "application/vnd.farfork.template.pack.v1";
/// The config blob. OCI requires one, but only its media type matters.
pub(crate) const CONFIG: &[u8] = b"{}";
/// Enough for the index of 32 GiB of RAM and 256 GiB of disk.
const INDEX_BYTES_MAX: u32 = 256 << 20;
const PACK_BYTES_MAX: u32 = 256 << 20;

/// A blob in a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("sha256:{}", hex::encode(sha256))]
pub(crate) struct Layer {
    sha256: [u8; 32],
    pub(crate) size_bytes: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) image: Digest,
    /// These signatures have not been verified.
    pub(crate) signatures: Vec<Signature>,
    pub(crate) index: Layer,
    pub(crate) packs: Vec<Layer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ManifestError {
    NotATemplate,
    Corrupt(&'static str),
}

#[derive(Deserialize)]
struct Document {
    config: Descriptor,
    layers: Vec<Descriptor>,
    #[serde(default)]
    annotations: Annotations,
}

#[derive(Deserialize)]
struct Descriptor {
    #[serde(rename = "mediaType")]
    media_type: String,
    digest: String,
    size: u64,
}

#[derive(Default, Deserialize)]
struct Annotations {
    #[serde(default, rename = "dev.farfork.image")]
    image: String,
    #[serde(default, rename = "dev.farfork.signatures")]
    signatures: String,
}

impl Layer {
    /// Describes a blob, which must be smaller than 4 GiB.
    pub(crate) fn of(content: &[u8]) -> Self {
        let mut sha256 = [0; 32];
        sha256.copy_from_slice(digest(&SHA256, content).as_ref());
        Self { sha256, size_bytes: u32::try_from(content.len()).expect("manifests, indexes and packs are bounded") }
    }

    fn parse(descriptor: &Descriptor, media_type: &str, bytes_max: u32) -> Option<Self> {
        let sha256 = from_hex(descriptor.digest.strip_prefix("sha256:")?)?;
        let size_bytes = u32::try_from(descriptor.size).ok().filter(|size| *size <= bytes_max)?;
        (descriptor.media_type == media_type).then_some(Self { sha256, size_bytes })
    }

    fn descriptor(&self, media_type: &str) -> serde_json::Value {
        json!({ "mediaType": media_type, "digest": self.to_string(), "size": self.size_bytes })
    }
}

impl Manifest {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let packs = self.packs.iter().map(|pack| pack.descriptor(PACK_TYPE));
        let layers: Vec<_> = [self.index.descriptor(INDEX_TYPE)].into_iter().chain(packs).collect();
        let mut annotations = json!({ "dev.farfork.image": self.image.to_string() });
        if !self.signatures.is_empty() {
            let signatures: Vec<String> = self.signatures.iter().map(ToString::to_string).collect();
            annotations["dev.farfork.signatures"] = signatures.join(",").into();
        }
        let config = Layer::of(CONFIG).descriptor(CONFIG_TYPE);
        json!({ "schemaVersion": 2, "mediaType": MEDIA_TYPE, "config": config, "layers": layers, "annotations": annotations })
            .to_string()
            .into_bytes()
    }

    /// Parses untrusted bytes. Signatures of unknown kinds are skipped.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, ManifestError> {
        let document =
            serde_json::from_slice::<Document>(bytes).ok().filter(|document| document.config.media_type == CONFIG_TYPE);
        let Document { layers, annotations, .. } = document.ok_or(ManifestError::NotATemplate)?;
        let image = annotations.image.parse().map_err(|_| ManifestError::Corrupt("its manifest names no image"))?;
        let invalid = ManifestError::Corrupt("its manifest lists an invalid layer");
        let (index, packs) = layers.split_first().ok_or(invalid)?;
        let packs: Option<Vec<Layer>> = packs.iter().map(|pack| Layer::parse(pack, PACK_TYPE, PACK_BYTES_MAX)).collect();
        Ok(Self {
            image,
            signatures: annotations.signatures.split(',').filter_map(|text| text.parse().ok()).take(SIGNATURES_MAX).collect(),
            index: Layer::parse(index, INDEX_TYPE, INDEX_BYTES_MAX).ok_or(invalid)?,
            packs: packs.ok_or(invalid)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_layers_are_rejected() {
        let (index, pack) = (Layer::of(b"index"), Layer::of(b"a pack!"));
        let manifest = Manifest { image: Digest::of(b"image"), signatures: Vec::new(), index, packs: vec![pack] };
        let text = String::from_utf8(manifest.encode()).unwrap();
        assert_eq!(Manifest::decode(text.as_bytes()), Ok(manifest));
        let digest = pack.to_string();
        for (from, to) in [
            ("\"size\":5", "\"size\":268435457"),
            ("\"size\":7", "\"size\":4294967303"),
            (digest.as_str(), "sha256:../../other"),
            (PACK_TYPE, INDEX_TYPE),
            ("dev.farfork.image", "other"),
        ] {
            let decoded = Manifest::decode(text.replace(from, to).as_bytes());
            assert!(matches!(decoded, Err(ManifestError::Corrupt(_))), "{to}: {decoded:?}");
        }
        let container = text.replace(CONFIG_TYPE, "application/vnd.oci.image.config.v1+json");
        assert_eq!(Manifest::decode(container.as_bytes()), Err(ManifestError::NotATemplate));
    }
}
