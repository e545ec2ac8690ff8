//! The archive of a job's files.

use std::io;

/// Gives the entries that have no modification time this one. Clients omit times, so that the same files make the same request.
/// An archive that cannot be read stays as it is, and the guest reports that.
pub(crate) fn set_missing_times(archive: &mut [u8], unix_s: u64) {
    let Ok(entries) = entries(archive) else { return };

    for Entry { mut header, position, .. } in entries {
        if header.mtime().is_ok_and(|time| time > 0) {
            continue;
        }
        header.set_mtime(unix_s);
        header.set_cksum();

        let bytes = header.as_bytes();
        archive[position..position + bytes.len()].copy_from_slice(bytes);
    }
}

/// Returns the absolute paths of the entries that others may not use as their owner may, apart from writing.
pub(crate) fn private_paths(archive: &[u8]) -> Vec<String> {
    let is_private = |entry: &Entry| entry.header.mode().is_ok_and(|mode| (mode >> 6) & 0o5 & !mode != 0);
    entries(archive).unwrap_or_default().into_iter().filter(is_private).map(|entry| entry.path).collect()
}

struct Entry {
    header: tar::Header,
    /// Offset of the header in the archive.
    position: usize,
    path: String,
}

fn entries(archive: &[u8]) -> io::Result<Vec<Entry>> {
    let mut found = Vec::new();
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        let position = usize::try_from(entry.raw_header_position()).map_err(io::Error::other)?;
        let path = entry.path()?;

        // The guest ignores an entry for its root.
        if path.file_name().is_some() {
            found.push(Entry { header: entry.header().clone(), position, path: format!("/{}", path.display()) });
        }
    }
    Ok(found)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns an archive of empty files, each given by its path, mode and time.
    pub(crate) fn archive(files: &[(&str, u32, u64)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, mode, time) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(0);
            header.set_mode(*mode);
            header.set_mtime(*time);
            builder.append_data(&mut header, path, io::empty()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn files_without_a_time_get_one() {
        let long = "x".repeat(200);
        let mut packed = archive(&[(&long, 0o644, 0), ("dated", 0o644, 7), ("short", 0o644, 0)]);
        set_missing_times(&mut packed, 1000);
        assert_eq!(packed, archive(&[(&long, 0o644, 1000), ("dated", 0o644, 7), ("short", 0o644, 1000)]));
    }
}
