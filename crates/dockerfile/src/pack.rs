//! Packs a directory as a build context.

use std::fs::{File, FileType};
use std::io::{BufWriter, Seek};
use std::path::{Path, PathBuf};

use agent::archive::{Found, Preserve, Walk};
use glob::Pattern;
use tar::Builder;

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
    for found in files {
        let appended = found.open().and_then(|opened| opened.append(&mut builder, Preserve::Permissions));
        appended.map_err(|source| ContextError::Io { path: found.path, source })?;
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
fn list(root: &Path, patterns: &[Wanted], ignore: &Ignore) -> Result<Option<Vec<Found>>, ContextError> {
    let metadata = root.metadata().map_err(|source| ContextError::Io { path: root.to_owned(), source })?;
    let mut walk = Walk::new(Found { path: root.to_owned(), name: PathBuf::new(), metadata });
    let mut files = Vec::new();
    let mut bytes = 0;
    let is_wanted =
        |name: &Path, kind: FileType| patterns.iter().any(|wanted| wanted.matches(&name.to_string_lossy(), kind.is_file()));

    while let Some(found) = walk.next() {
        let unreadable = |source| ContextError::Io { path: found.path.clone(), source };
        let text = found.name.to_string_lossy();
        if text.is_empty() {
            walk.enter_selected(&found, is_wanted).map_err(unreadable)?;
            continue;
        }

        let matching = patterns.iter().filter(|wanted| wanted.matches(&text, found.metadata.is_file()));
        let longest = matching.map(|wanted| wanted.parts.len()).max().unwrap_or(0);

        let is_excluded = ignore.excludes(&text);
        if found.metadata.is_dir() && (!is_excluded || ignore.may_include_below(&text)) {
            walk.enter_selected(&found, is_wanted).map_err(unreadable)?;
        }
        if is_excluded || found.is_special() {
            continue;
        }
        if found.metadata.is_symlink() && found.name.iter().count() <= longest {
            return Ok(None);
        }

        bytes += if found.metadata.is_file() { found.metadata.len() } else { 0 };
        files.push(found);
        if bytes > CONTEXT_BYTES_MAX || files.len() > CONTEXT_FILES_MAX {
            return Err(ContextError::TooLarge);
        }
    }
    Ok(Some(files))
}
