//! Reads the archives of `docker save`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use dockerfile::Config;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::archives;
use crate::error::{Error, Result};

const JSON_BYTES_MAX: u64 = 4 << 20;
const LAYERS_MAX: usize = 256;
/// A file with this prefix deletes the file of the remaining name from the lower layers, and the second all of its directory.
const WHITEOUT: &str = ".wh.";
const OPAQUE: &str = ".wh..wh..opq";
/// Directories that the guest's kernel provides.
const VIRTUAL: [&str; 3] = ["dev", "proc", "sys"];

/// An entry of `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Saved {
    config: String,
    pub(crate) repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

#[derive(Deserialize)]
struct Settings {
    architecture: Option<String>,
    config: Option<Config>,
}

fn read_json<T: DeserializeOwned>(archive: &File, name: &str) -> Result<T> {
    let parsed = archives::read(archive, name, JSON_BYTES_MAX)?.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    parsed.ok_or_else(|| Error::invalid(format!("the archive is not from `docker save`: {name:.200} is missing or invalid")))
}

pub(crate) fn manifest(archive: &File) -> Result<Vec<Saved>> {
    read_json(archive, "manifest.json")
}

impl Saved {
    pub(crate) fn config(&self, archive: &File) -> Result<Config> {
        let Settings { architecture, config } = read_json(archive, &self.config)?;
        match architecture.filter(|architecture| architecture != "amd64") {
            Some(other) => Err(Error::unsupported(format!("the platform {other:.40}, but only linux/amd64"))),
            None => Ok(config.unwrap_or_default()),
        }
    }

    /// Returns one archive with the image's files.
    pub(crate) fn flatten(&self, archive: &File) -> Result<File> {
        if self.layers.len() > LAYERS_MAX {
            return Err(Error::invalid(format!("the image has more than {LAYERS_MAX} layers")));
        }
        let (mut layers, mut bytes) = (Vec::new(), 0);
        for name in &self.layers {
            let layer = archives::decompressed(extract(archive, name)?)?;
            bytes += layer.metadata()?.len();
            if bytes > archives::BYTES_MAX {
                return Err(archives::too_large());
            }
            layers.push(layer);
        }
        flatten(&layers)
    }
}

/// Copies a file out of an archive. A layer that occurs twice is a symbolic link to the first.
fn extract(archive: &File, name: &str) -> Result<File> {
    let mut wanted = archives::relative(Path::new(name))?;
    for _ in 0..2 {
        let (mut file, mut link) = (None, None);
        archives::for_each(archive, |path, entry| {
            match entry.link_name()? {
                _ if path != wanted => {}
                Some(target) => link = Some(archives::relative(target.strip_prefix("..").unwrap_or(&target))?),
                None => _ = io::copy(entry, file.insert(tempfile::tempfile()?))?,
            }
            Ok(())
        })?;
        match (file, link) {
            (Some(file), _) => return Ok(file),
            (None, link) => wanted = link.unwrap_or_default(),
        }
    }
    Err(Error::invalid(format!("the archive lacks the layer {name:.200}")))
}

/// Concatenates layers, without what a later one deletes or replaces by another type. Files replace each other when unpacked.
fn flatten(layers: &[File]) -> Result<File> {
    // The last layer that hides a path with everything in it, or only what is in it.
    let (mut removed, mut emptied) = (BTreeMap::<PathBuf, usize>::new(), BTreeMap::<PathBuf, usize>::new());
    let mut kinds = BTreeMap::new();
    for (number, layer) in layers.iter().enumerate() {
        archives::for_each(layer, |path, entry| {
            let (name, is_directory) =
                (path.file_name().unwrap_or_default().to_string_lossy(), entry.header().entry_type().is_dir());
            if name == OPAQUE {
                emptied.insert(path.parent().unwrap_or(&path).to_owned(), number);
            } else if let Some(name) = name.strip_prefix(WHITEOUT) {
                removed.insert(path.with_file_name(name), number);
            } else if kinds.insert(path.clone(), is_directory) == Some(!is_directory) {
                removed.insert(path, number);
            }
            Ok(())
        })?;
    }
    archives::write(|builder| {
        layers.iter().enumerate().try_for_each(|(number, layer)| {
            archives::for_each(layer, |path, entry| {
                let is_later =
                    |hidden: &BTreeMap<PathBuf, usize>, path: &Path| hidden.get(path).is_some_and(|last| *last > number);
                let is_skipped = path.file_name().is_none_or(|name| name.to_string_lossy().starts_with(WHITEOUT))
                    || VIRTUAL.iter().any(|directory| path.starts_with(directory))
                    || path.ancestors().any(|ancestor| is_later(&removed, ancestor))
                    || path.ancestors().skip(1).any(|ancestor| is_later(&emptied, ancestor));
                if is_skipped { Ok(()) } else { archives::append(builder, &path, entry) }
            })
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archives::tests::archive;

    #[test]
    fn later_layers_hide_what_they_delete_or_replace() {
        let first = archive(&[
            ("a/", ""),
            ("a/x", ""),
            ("b/", ""),
            ("b/x", ""),
            ("c/", ""),
            ("c/x", ""),
            ("d", ""),
            ("e", ""),
            ("dev/x", ""),
        ]);
        let second =
            archive(&[("./", ""), (".wh.a", ""), ("b/", ""), ("b/.wh..wh..opq", ""), ("b/y", ""), ("c", "->b"), ("d/", "")]);
        let mut names = Vec::new();
        let list = |path: PathBuf, _: &mut archives::Entry<'_, '_>| {
            names.push(path.display().to_string());
            Ok(())
        };
        archives::for_each(&flatten(&[first, second]).unwrap(), list).unwrap();
        assert_eq!(names, ["b", "e", "b", "b/y", "c", "d"]);
    }
}
