//! Packs a directory as a build context.

use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use glob::Pattern;
use tar::{Builder, EntryType, Header};

use crate::context::{CONTEXT_BYTES_MAX, CONTEXT_FILES_MAX, ContextError};
use crate::filter::matching;
use crate::ignore::Ignore;
use crate::paths::{components, segment_pattern};

/// Packs the files of `directory` that `sources` select and `ignore` does not exclude into an unnamed temporary file. The size
/// is checked before any content is read. Sockets, pipes and devices are left out.
///
/// # Errors
/// If a file cannot be read, or the context exceeds a limit.
pub fn pack(directory: &Path, sources: &[impl AsRef<str>], ignore: &Ignore) -> Result<File, ContextError> {
    let patterns = sources.iter().map(|source| Wanted::new(source.as_ref())).collect::<Result<Vec<_>, _>>()?;
    let files = match list(directory, &patterns, ignore)? {
        Some(files) => files,
        None => list(directory, &[Wanted::default()], ignore)?.unwrap_or_default(),
    };
    let temporary = |source| ContextError::Io { path: std::env::temp_dir(), source };
    let mut builder = Builder::new(BufWriter::new(tempfile::tempfile().map_err(temporary)?));
    for (name, metadata) in files {
        let path = directory.join(&name);
        append(&mut builder, &path, &name, &metadata).map_err(|source| ContextError::Io { path, source })?;
    }
    let mut file = builder.into_inner().and_then(|buffer| Ok(buffer.into_inner()?)).map_err(temporary)?;
    file.rewind().map_err(temporary)?;
    Ok(file)
}

/// A compiled source.
#[derive(Default)]
struct Wanted {
    /// The components before any `**`.
    parts: Vec<Pattern>,
    /// The whole pattern, if it has `**`.
    recursive: Option<Ignore>,
}

impl Wanted {
    fn new(source: &str) -> Result<Self, ContextError> {
        let parts = components(source).into_iter().take_while(|part| !part.starts_with("**")).map(segment_pattern);
        let recursive = source.contains("**").then(|| matching(source)).transpose()?;
        Ok(Self { parts: parts.collect::<Result<_, _>>().map_err(ContextError::Invalid)?, recursive })
    }

    /// Whether a path is selected, or may lead to one that is.
    fn matches(&self, path: &str, is_file: bool) -> bool {
        self.parts.iter().zip(path.split('/')).all(|(part, name)| part.matches(name))
            && self.recursive.as_ref().is_none_or(|whole| !is_file || whole.excludes(path))
    }
}

/// Lists the selected files. Returns `None` if a source is or leads through a symbolic link, whose target may be anywhere in the
/// context.
fn list(root: &Path, patterns: &[Wanted], ignore: &Ignore) -> Result<Option<Vec<(PathBuf, Metadata)>>, ContextError> {
    let (mut files, mut bytes, mut directories) = (Vec::new(), 0, vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        let unreadable = |source| ContextError::Io { path: root.join(&directory), source };
        for entry in fs::read_dir(root.join(&directory)).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let name = directory.join(entry.file_name());
            let text = name.to_string_lossy();
            let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
            let Some(longest) =
                patterns.iter().filter(|wanted| wanted.matches(&text, is_file)).map(|wanted| wanted.parts.len()).max()
            else {
                continue;
            };
            let (metadata, is_excluded) = (entry.metadata().map_err(unreadable)?, ignore.excludes(&text));
            if metadata.is_dir() && (!is_excluded || ignore.may_include_below(&text)) {
                directories.push(name.clone());
            }
            if is_excluded || !(metadata.is_dir() || metadata.is_file() || metadata.is_symlink()) {
                continue;
            }
            if metadata.is_symlink() && name.iter().count() <= longest {
                return Ok(None);
            }
            bytes += if metadata.is_file() { metadata.len() } else { 0 };
            files.push((name, metadata));
            if bytes > CONTEXT_BYTES_MAX || files.len() > CONTEXT_FILES_MAX {
                return Err(ContextError::TooLarge);
            }
        }
    }
    Ok(Some(files))
}

fn append(builder: &mut Builder<BufWriter<File>>, path: &Path, name: &Path, metadata: &Metadata) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_mode(metadata.mode() & 0o7777);
    header.set_mtime(u64::try_from(metadata.mtime()).unwrap_or(0));
    header.set_size(0);
    if metadata.is_symlink() {
        header.set_entry_type(EntryType::Symlink);
        builder.append_link(&mut header, name, fs::read_link(path)?)
    } else if metadata.is_dir() {
        header.set_entry_type(EntryType::Directory);
        builder.append_data(&mut header, name, io::empty())
    } else {
        header.set_size(metadata.len());
        let mut content = File::open(path)?.take(metadata.len());
        builder.append_data(&mut header, name, &mut content)?;
        if content.limit() == 0 { Ok(()) } else { Err(io::Error::other("the file was truncated while it was being read")) }
    }
}
