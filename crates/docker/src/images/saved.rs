//! The archives of `docker save`. Their layers are not read here: the cluster verifies and unpacks them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Component, Path, PathBuf};

use dockerfile::Config;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::archives;
use crate::error::{Error, Result};

pub(super) const MANIFEST: &str = "manifest.json";
const JSON_BYTES_MAX: u64 = 4 << 20;
const LAYERS_MAX: usize = 256;
/// Maximum total length of the names and link targets of an archive's members.
const NAMES_BYTES_MAX: usize = 16 << 20;
/// Maximum number of links that lead to a member. A layer that occurs twice is a link to the first.
const LINKS_MAX: usize = 4;

/// An archive with the positions of its members.
pub(crate) struct Saved {
    file: File,
    members: BTreeMap<PathBuf, Member>,
}

enum Member {
    File(Range<u64>),
    Link(PathBuf),
}

/// An entry of the manifest.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Entry {
    pub(super) config: String,
    pub(super) repo_tags: Option<Vec<String>>,
    pub(super) layers: Option<Vec<String>>,
    /// The ID of an image that farfork has saved, and the proof of that. Docker ignores both.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) farfork_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) farfork_seal: Option<String>,
}

/// An image of an archive.
pub(crate) struct SavedImage {
    text: Vec<u8>,
    layers: Vec<Range<u64>>,
    /// The whole config.
    pub(crate) document: Value,
    pub(super) settings: Config,
    /// The hash of the config, which is Docker's ID. `None` if the config lacks the digests of the layers.
    pub(super) digest: Option<String>,
}

impl Saved {
    pub(crate) fn open(file: File) -> Result<Self> {
        let mut members = BTreeMap::new();
        let mut name_bytes = 0;
        archives::for_each(&file, |path, entry| {
            let kind = entry.header().entry_type();
            let target = entry.link_name()?.unwrap_or_default().into_owned();
            name_bytes += 2 * path.as_os_str().len() + target.as_os_str().len();
            if name_bytes > NAMES_BYTES_MAX {
                return Err(invalid("it has too many files"));
            }

            let begin = entry.raw_file_position();
            let member = match kind {
                tar::EntryType::Regular => Member::File(begin..begin + entry.size()),
                tar::EntryType::Symlink => Member::Link(resolved(&path.with_file_name(target))),
                tar::EntryType::Link => Member::Link(resolved(&target)),
                _ => return Ok(()),
            };
            members.insert(path, member);
            Ok(())
        })?;
        Ok(Self { file, members })
    }

    pub(crate) fn manifest(&self) -> Result<Vec<Entry>> {
        serde_json::from_slice(&self.read(MANIFEST)?).map_err(|_| invalid("manifest.json is invalid"))
    }

    pub(crate) fn image(&self, entry: &Entry) -> Result<SavedImage> {
        let text = self.read(&entry.config)?;
        let document: Value = serde_json::from_slice(&text).map_err(|_| invalid("the config of an image is invalid"))?;
        let settings: Option<Config> =
            serde_json::from_value(document["config"].clone()).map_err(|_| invalid("the settings of an image are invalid"))?;

        let names = entry.layers.as_deref().unwrap_or_default();
        if names.len() > LAYERS_MAX {
            return Err(Error::invalid(format!("the image has more than {LAYERS_MAX} layers")));
        }
        let layers = names.iter().map(|name| self.find(name)).collect::<Result<Vec<_>>>()?;

        // Only these digests bind the layers to the config.
        let digests = document["rootfs"]["diff_ids"].as_array().map(Vec::as_slice).unwrap_or_default();
        let is_bound = digests.len() == layers.len() && digests.iter().all(is_digest);
        if !is_bound && !digests.is_empty() {
            return Err(invalid("the layers of an image do not match its config"));
        }
        let digest = is_bound.then(|| rootfs::sha256(&text[..])).transpose()?;
        Ok(SavedImage { text, layers, document, settings: settings.unwrap_or_default(), digest })
    }

    /// Returns an archive with only this image.
    pub(crate) fn extract(&self, image: &SavedImage) -> Result<File> {
        of_one_image(&image.text, &self.file, &image.layers)
    }

    fn find(&self, name: &str) -> Result<Range<u64>> {
        let mut member = self.members.get(&resolved(Path::new(name)));
        for _ in 0..=LINKS_MAX {
            match member {
                Some(Member::File(range)) => return Ok(range.clone()),
                Some(Member::Link(target)) => member = self.members.get(target),
                None => break,
            }
        }
        Err(invalid(&format!("{name:.200} is missing")))
    }

    fn read(&self, name: &str) -> Result<Vec<u8>> {
        let range = self.find(name)?;
        if range.end - range.start > JSON_BYTES_MAX {
            return Err(invalid(&format!("{name:.200} is larger than {} MiB", JSON_BYTES_MAX >> 20)));
        }

        let mut content = Vec::new();
        part_of(&self.file, &range)?.read_to_end(&mut content)?;
        Ok(content)
    }
}

/// Returns the archive of an image with this config, whose layers are parts of a file.
pub(super) fn of_one_image(config: &[u8], file: &File, layers: &[Range<u64>]) -> Result<File> {
    let name_of = |layer: &Range<u64>| format!("{}.tar", layer.start);
    let entry =
        Entry { config: "config.json".to_owned(), layers: Some(layers.iter().map(name_of).collect()), ..Entry::default() };
    let manifest = serde_json::to_vec(&[&entry]).expect("a manifest is plain data");

    archives::write(|builder| {
        builder.append(&header(MANIFEST, manifest.len() as u64)?, &manifest[..])?;
        builder.append(&header(&entry.config, config.len() as u64)?, config)?;

        let mut written = BTreeSet::new();
        for layer in layers {
            if written.insert(layer.start) {
                builder.append(&header(&name_of(layer), layer.end - layer.start)?, part_of(file, layer)?)?;
            }
        }
        Ok(())
    })
}

/// Returns the header of a member with a name of at most 100 bytes.
pub(super) fn header(name: &str, size: u64) -> Result<tar::Header> {
    let mut header = tar::Header::new_gnu();
    header.set_path(name)?;
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    Ok(header)
}

/// Returns a reader for a part of a file, which moves the file's position.
fn part_of<'a>(mut file: &'a File, range: &Range<u64>) -> Result<std::io::Take<&'a File>> {
    file.seek(SeekFrom::Start(range.start))?;
    Ok(file.take(range.end - range.start))
}

/// Returns a path from the archive's root, without `.` and `..`.
fn resolved(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else if let Component::Normal(name) = part {
            resolved.push(name);
        }
    }
    resolved
}

fn is_digest(value: &Value) -> bool {
    let digits = value.as_str().and_then(|text| text.strip_prefix("sha256:")).unwrap_or_default();
    digits.len() == 64 && digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

fn invalid(why: &str) -> Error {
    Error::invalid(format!("the archive is not from `docker save`: {why}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::archives::tests::archive;

    fn saved(digests: &Value) -> Saved {
        let manifest = json!([{"Config": "./config", "Layers": ["a/layer", "b/layer", "c/layer"]}]).to_string();
        let config = json!({"config": {"User": "ann"}, "rootfs": {"diff_ids": digests}}).to_string();
        let layers = [("a/layer", "first"), ("b/layer", "second"), ("c/layer", "->../a/layer"), ("unused", "third")];
        let others = [(MANIFEST, manifest.as_str()), ("config", config.as_str())];
        Saved::open(archive(&[&layers[..], &others[..]].concat())).unwrap()
    }

    fn image(saved: &Saved) -> Result<SavedImage> {
        saved.image(&saved.manifest()?[0])
    }

    #[test]
    fn extracted_image_has_its_config_and_each_layer_once() {
        let whole = saved(&Value::Null);
        let part = Saved::open(whole.extract(&image(&whole).unwrap()).unwrap()).unwrap();

        let names = part.manifest().unwrap().remove(0).layers.unwrap();
        let layers: Vec<String> = names.iter().map(|name| String::from_utf8(part.read(name).unwrap()).unwrap()).collect();
        assert_eq!(layers, ["first", "second", "first"]);
        assert_eq!((part.members.len(), image(&part).unwrap().settings.user.as_str()), (4, "ann"));
    }

    #[test]
    fn config_stands_for_an_image_only_if_it_has_the_digests_of_all_layers() {
        let digest = format!("sha256:{}", "0".repeat(64));
        let has_digest = |digests: Value| image(&saved(&digests)).ok().map(|image| image.digest.is_some());

        assert_eq!(has_digest(json!([digest, digest, digest])), Some(true));
        assert_eq!(has_digest(json!([])), Some(false));
        assert_eq!(has_digest(json!([digest, digest])), None);
        assert_eq!(has_digest(json!([digest, digest, "md5:0"])), None);
    }
}
