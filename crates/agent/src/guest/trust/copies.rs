//! Copies in memory of files of certificates, with the CA appended.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use super::pem::{self, Stamp};

/// A copy that follows its source. A change to the copy, as by `cat my.pem >>$SSL_CERT_FILE`, goes back to the source.
pub(super) struct BundleCopy {
    pub(super) source: PathBuf,
    pub(super) path: String,
    /// The source when it was last read.
    read: Option<Stamp>,
    /// The copy when it was last written; `None` if it has to be written.
    written: Option<Stamp>,
}

impl BundleCopy {
    pub(super) fn new(source: PathBuf, path: String) -> Self {
        Self { source, path, read: None, written: None }
    }

    /// Makes the next update write the copy.
    pub(super) fn invalidate(&mut self) {
        self.written = None;
    }

    pub(super) fn update(&mut self, addition: &[u8]) -> io::Result<()> {
        let path = Path::new(&self.path);
        let stamp = Stamp::of(path);
        let source = fs::metadata(&self.source).ok();
        if self.written.is_some() && stamp.is_some() && stamp != self.written {
            pem::check_complete(path)?;
            // The owner of the copy may have replaced the source by a link to another user's file.
            let owner = fs::metadata(path)?.uid();
            if source.as_ref().is_some_and(|source| source.uid() == owner) {
                fs::write(&self.source, pem::without(fs::read(path)?, addition))?;
            }
        } else if self.written.is_some() && stamp.is_some() && Stamp::of(&self.source) == self.read {
            return Ok(());
        }
        self.read = Stamp::of(&self.source);
        let mut content = pem::without(fs::read(&self.source).unwrap_or_default(), addition);
        content.extend(addition);
        // The source may have a private key too, so the copy gets its owner and mode first.
        let new = format!("{}.new", self.path);
        fs::write(&new, "")?;
        if let Some(source) = source {
            chown(&new, Some(source.uid()), Some(source.gid()))?;
            fs::set_permissions(&new, source.permissions())?;
        }
        fs::write(&new, content)?;
        fs::rename(&new, path)?;
        self.written = Stamp::of(path);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_follows_its_source_which_never_gets_the_authority() {
        let directory = tempfile::tempdir().unwrap();
        let [source, path] = ["source", "copy"].map(|name| directory.path().join(name));
        let text = |path: &Path| fs::read_to_string(path).unwrap();
        let mut copy = BundleCopy::new(source.clone(), path.display().to_string());
        for content in ["old\n", "company\n"] {
            fs::write(&source, content).unwrap();
            copy.update(b"\nCA\n").unwrap();
            assert_eq!(text(&path), format!("{content}\nCA\n"));
        }
        fs::write(&path, "company\n\nCA\nappended\n").unwrap();
        // A process that another test is just starting may still have the file open.
        while copy.update(b"\nCA\n").is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {}
        assert_eq!(text(&source), "company\nappended\n");
        copy.invalidate();
        copy.update(&[]).unwrap();
        assert_eq!(text(&path), text(&source));
    }
}
