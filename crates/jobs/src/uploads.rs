//! The archive of a job's files.

use std::collections::BTreeMap;
use std::io;

use types::Digest;

/// The second in which this node first saw each template. No file of the template is newer.
#[derive(Default)]
pub(crate) struct TemplateAges {
    first_seen_unix_s: BTreeMap<Digest, u64>,
    /// Time of the last update, and the number of templates then.
    updated_unix_s: u64,
    count: usize,
}

impl TemplateAges {
    /// Notes the `count` templates that exist now. Within one second, it reads them again only if their number has changed.
    pub(crate) fn update(&mut self, count: usize, templates: impl Iterator<Item = Digest>, now_unix_s: u64) {
        if self.updated_unix_s == now_unix_s && self.count == count {
            return;
        }

        let first_seen_unix_s = templates.map(|template| (template, self.first_seen(template, now_unix_s))).collect();
        *self = Self { first_seen_unix_s, updated_unix_s: now_unix_s, count };
    }

    /// Returns a time for files that replace those of a template. It is in a later second than any of those, because archives and
    /// caches such as Python's have whole seconds. Build tools dislike the future, so it is the current second where possible.
    pub(crate) fn second_after(&self, template: Digest, now_unix_s: u64) -> u64 {
        now_unix_s.max(self.first_seen(template, now_unix_s) + 1)
    }

    fn first_seen(&self, template: Digest, now_unix_s: u64) -> u64 {
        self.first_seen_unix_s.get(&template).copied().unwrap_or(now_unix_s)
    }
}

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
    fn files_are_dated_after_their_template_and_no_later_than_needed() {
        let old = Digest::of(b"old");
        let new = Digest::of(b"new");
        let mut ages = TemplateAges::default();
        ages.update(1, [old].into_iter(), 99);
        assert_eq!([old, new].map(|template| ages.second_after(template, 100)), [100, 101]);

        ages.update(2, [old, new].into_iter(), 100);
        assert_eq!([old, new].map(|template| ages.second_after(template, 100)), [100, 101]);

        ages.update(2, [old, new].into_iter(), 101);
        assert_eq!([old, new].map(|template| ages.second_after(template, 101)), [101, 101]);
    }

    #[test]
    fn files_without_a_time_get_one() {
        let long = "x".repeat(200);
        let mut packed = archive(&[(&long, 0o644, 0), ("dated", 0o644, 7), ("short", 0o644, 0)]);
        set_missing_times(&mut packed, 1000);
        assert_eq!(packed, archive(&[(&long, 0o644, 1000), ("dated", 0o644, 7), ("short", 0o644, 1000)]));
    }
}
