//! The context of a build.

use std::fs::File;
use std::path::{Path, PathBuf};

use dockerfile::{Ignore, TEXT_BYTES_MAX};

use crate::archives;
use crate::error::{Error, Result};

const IGNORE_FILE: &str = ".dockerignore";

/// Returns the text of the Dockerfile at `path`, and the context for the builder.
///
/// Clients apply `.dockerignore`, but always send that file and the Dockerfile. Each is removed here if it is ignored.
pub(crate) fn open(context: File, path: &str) -> Result<(String, File)> {
    let text = archives::read(&context, path, TEXT_BYTES_MAX as u64)?;
    let text = text.ok_or_else(|| Error::failed(format!("Cannot locate specified Dockerfile: {path:.200}")))?;
    let text = String::from_utf8(text).map_err(|_| Error::invalid(format!("{path:.200} is not in UTF-8")))?;

    // The client has accepted the rules, so those that are invalid here do not fail the build.
    let rules = archives::read(&context, IGNORE_FILE, TEXT_BYTES_MAX as u64)?.unwrap_or_default();
    let ignore = Ignore::parse(&String::from_utf8_lossy(&rules)).unwrap_or_default();
    let mut ignored = vec![PathBuf::from(IGNORE_FILE), archives::relative(Path::new(path))?];
    ignored.retain(|name| ignore.excludes(&name.to_string_lossy()));
    if ignored.is_empty() {
        return Ok((text, context));
    }

    let rest = archives::write(|builder| {
        archives::for_each(&context, |name, entry| {
            let is_no_file = name.as_os_str().is_empty() || entry.header().entry_type().is_pax_global_extensions();
            if is_no_file || ignored.contains(&name) { Ok(()) } else { archives::append(builder, &name, entry) }
        })
    })?;
    Ok((text, rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archives::tests::archive;

    #[test]
    fn dockerfile_and_its_ignore_file_are_removed_if_they_are_ignored() {
        for (rules, expected) in [
            ("other", ".dockerignore ci/Dockerfile kept"),
            ("ci", ".dockerignore kept"),
            (".*\n**/Dockerfile", "kept"),
            ("*\n!ci/Dockerfile", "ci/Dockerfile kept"),
        ] {
            let context = archive(&[(".dockerignore", rules), ("ci/Dockerfile", "FROM a"), ("kept", "")]);
            let (text, rest) = open(context, "./ci/Dockerfile").unwrap();

            let mut names = Vec::new();
            let list = |path: PathBuf, _: &mut archives::Entry<'_, '_>| {
                names.push(path.display().to_string());
                Ok(())
            };
            archives::for_each(&rest, list).unwrap();
            assert_eq!((text.as_str(), names.join(" ").as_str()), ("FROM a", expected), "{rules}");
        }
    }
}
