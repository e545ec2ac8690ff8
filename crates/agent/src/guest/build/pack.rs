//! Packs files for `COPY --from`, for mounts and for exports, with their owners, hard links and extended attributes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType};

use super::super::container::context;
use crate::archive::attributes::{self, Attributes, PLAIN_PREFIX};
use crate::archive::{Found, Preserve, Walk};
use crate::build::{DIRECTORY_PREFIX, ENVIRONMENT_FILE, FILE_PREFIX, IMAGE_FILE, MULTILINE_FILE, START_FILE};

/// Files that describe this image, and would misdescribe the one that they are copied to.
pub(super) const OWN_FILES: [&str; 4] = [ENVIRONMENT_FILE, MULTILINE_FILE, IMAGE_FILE, START_FILE];

pub(super) struct Packer<W: Write> {
    pub(super) builder: Builder<W>,
    /// The first name in the archive of each inode that has several.
    linked: HashMap<u64, PathBuf>,
    reader: Reader,
}

/// The program that reads an archive.
#[derive(Clone, Copy)]
enum Reader {
    /// An agent, which needs an encoding for attributes that have a newline.
    Agent,
    /// Any implementation of tar, which does not know that encoding.
    Any,
}

pub(super) fn pack<W: Write>(to: W, patterns: &[String]) -> io::Result<W> {
    let mut packer = Packer { reader: Reader::Agent, ..Packer::new(to) };
    for pattern in patterns {
        let matches: Vec<PathBuf> = match pattern.contains(['*', '?', '[']) {
            true => glob::glob(pattern).map_err(io::Error::other)?.flatten().filter(|path| path.exists()).collect(),
            false => vec![PathBuf::from(pattern)],
        };
        for path in matches {
            packer.source(&path).map_err(|error| context(&path.display().to_string(), error))?;
        }
    }
    packer.builder.into_inner()
}

impl<W: Write> Packer<W> {
    pub(super) fn new(to: W) -> Self {
        Self { builder: Builder::new(to), linked: HashMap::new(), reader: Reader::Any }
    }

    /// Packs a file or the content of a directory. Only a link in `path` itself is followed.
    fn source(&mut self, path: &Path) -> io::Result<()> {
        let real = path.canonicalize()?;
        let top = real.metadata()?;
        self.linked.clear();
        let name = if top.is_dir() {
            DIRECTORY_PREFIX.into()
        } else {
            Path::new(FILE_PREFIX).join(path.file_name().unwrap_or_default())
        };

        let device = top.dev();
        let mut walk = Walk::new(Found { path: real, name, metadata: top });
        while let Some(found) = walk.next() {
            // Leave out /proc, /sys and /dev.
            if found.metadata.dev() != device
                || found.metadata.file_type().is_socket()
                || OWN_FILES.iter().any(|own| found.path == Path::new(own))
            {
                continue;
            }
            self.append(&found)?;
            walk.enter(&found)?;
        }
        Ok(())
    }

    /// Packs one entry. If its file has been deleted meanwhile, this fails before anything is written.
    pub(super) fn append(&mut self, found: &Found) -> io::Result<()> {
        let opened = found.open()?;
        let attributes = attributes::read(&found.path)?;

        if found.metadata.is_file() && found.metadata.nlink() > 1 {
            match self.linked.entry(found.metadata.ino()) {
                Entry::Occupied(first) => {
                    let mut header = found.header(Preserve::Owners);
                    header.set_entry_type(EntryType::Link);
                    return self.builder.append_link(&mut header, &found.name, first.get());
                }
                Entry::Vacant(entry) => drop(entry.insert(found.name.clone())),
            }
        }

        match self.reader {
            Reader::Agent => attributes::append(&mut self.builder, &attributes)?,
            Reader::Any => self.append_plain(&attributes)?,
        }
        opened.append(&mut self.builder, Preserve::Owners)
    }

    fn append_plain(&mut self, attributes: &Attributes) -> io::Result<()> {
        let mut records = Vec::new();
        for (name, value) in attributes {
            records.push((format!("{PLAIN_PREFIX}{}", str::from_utf8(name).map_err(io::Error::other)?), value));
        }
        self.builder.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), value.as_slice())))
    }
}
