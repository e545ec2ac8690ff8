//! Records of pax extended headers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD_INDIFFERENT;
use percent_encoding::percent_decode;

use super::acl;
use super::archive::Run;
use super::ext4::{Attribute, Time};

#[derive(Debug, Default)]
pub(super) struct Records {
    pub(super) path: Option<Vec<u8>>,
    pub(super) link: Option<Vec<u8>>,
    pub(super) size: Option<u64>,
    pub(super) user: Option<u64>,
    pub(super) group: Option<u64>,
    pub(super) modified: Option<Time>,
    pub(super) attributes: Vec<Attribute>,
    /// Attribute names of ACLs whose text form could not be converted.
    unconverted_acls: Vec<&'static [u8]>,
    pub(super) sparse: Sparse,
}

/// Sparse file metadata of the GNU formats 0.0, 0.1 and 1.0.
#[derive(Debug, Default)]
pub(super) struct Sparse {
    pub(super) size: Option<u64>,
    /// The data runs, if the records list them.
    pub(super) runs: Option<Vec<Run>>,
    /// Whether the runs are listed before the file's data instead (format 1.0).
    pub(super) is_before_data: bool,
}

impl Records {
    /// Parses records. Each starts with its length, so a value may contain any byte, including newlines.
    pub(super) fn parse(mut bytes: &[u8]) -> Result<Self, &'static str> {
        const BAD: &str = "malformed pax extended header";
        let (mut records, mut sparse_path) = (Self::default(), None);
        // Some tools pad with zeros.
        while bytes.first().is_some_and(|byte| *byte != 0) {
            let space = bytes.iter().take(20).position(|byte| *byte == b' ').ok_or(BAD)?;
            let length = usize::try_from(number(&bytes[..space]).ok_or(BAD)?).map_err(|_| BAD)?;
            let record = bytes.get(space + 1..length).and_then(|record| record.strip_suffix(b"\n")).ok_or(BAD)?;
            let equals = record.iter().position(|byte| *byte == b'=').ok_or(BAD)?;
            records.take(&record[..equals], &record[equals + 1..], &mut sparse_path).ok_or(BAD)?;
            bytes = &bytes[length..];
        }
        // For a sparse file, prefer the real name in `sparse_path`. Its `path` record is a substitute for tools without sparse
        // support.
        records.path = sparse_path.or(records.path);
        Ok(records)
    }

    /// Whether the file has an ACL that could not be converted to an extended attribute, and is therefore lost.
    pub(super) fn has_lost_acl(&self) -> bool {
        self.unconverted_acls.iter().any(|lost| self.attributes.iter().all(|(name, _)| name.as_slice() != *lost))
    }

    fn take_acl(&mut self, name: &'static [u8], text: &[u8]) {
        match acl::attribute(text) {
            Some(value) => self.attributes.push((name.to_vec(), value)),
            None => self.unconverted_acls.push(name),
        }
    }

    fn take(&mut self, key: &[u8], value: &[u8], sparse_path: &mut Option<Vec<u8>>) -> Option<()> {
        match key {
            b"path" => self.path = Some(value.to_vec()),
            b"linkpath" => self.link = Some(value.to_vec()),
            b"size" => self.size = Some(number(value)?),
            b"uid" => self.user = Some(number(value)?),
            b"gid" => self.group = Some(number(value)?),
            b"mtime" => self.modified = time(value),
            b"SCHILY.acl.access" => self.take_acl(acl::ACCESS, value),
            b"SCHILY.acl.default" => self.take_acl(acl::DEFAULT, value),
            b"GNU.sparse.name" => *sparse_path = Some(value.to_vec()),
            b"GNU.sparse.major" => self.sparse.is_before_data = number(value)? >= 1,
            b"GNU.sparse.realsize" | b"GNU.sparse.size" => self.sparse.size = Some(number(value)?),
            b"GNU.sparse.offset" => self.sparse.runs.get_or_insert_default().push(Run { offset: number(value)?, length: 0 }),
            b"GNU.sparse.numbytes" => self.sparse.runs.as_mut()?.last_mut()?.length = number(value)?,
            b"GNU.sparse.map" => {
                let numbers: Vec<u64> = value.split(|byte| *byte == b',').map(number).collect::<Option<_>>()?;
                self.sparse.runs = Some(
                    numbers.chunks(2).map(|run| Some(Run { offset: run[0], length: *run.get(1)? })).collect::<Option<_>>()?,
                );
            }
            _ => {
                if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
                    self.attributes.push((name.to_vec(), value.to_vec()));
                } else if let Some(name) = key.strip_prefix(b"LIBARCHIVE.xattr.") {
                    self.attributes.push((percent_decode(name).collect(), STANDARD_NO_PAD_INDIFFERENT.decode(value).ok()?));
                } else if let Some(name) = key.strip_prefix(b"FARFORK.xattr.") {
                    // farfork's own archives have this form for a name or a value with a newline.
                    self.attributes.push((hex::decode(name).ok()?, hex::decode(value).ok()?));
                }
            }
        }
        Some(())
    }
}

fn number(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Parses seconds with an optional sign and fraction.
fn time(text: &[u8]) -> Option<Time> {
    let text = std::str::from_utf8(text).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok()?;
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    let nanoseconds: u32 = digits.parse().ok()?;
    // The nanoseconds field cannot be negative, so a time before 1970 is rounded down to a whole second and the rest is added.
    Some(if text.starts_with('-') && nanoseconds > 0 {
        Time { seconds: seconds.saturating_sub(1), nanoseconds: 1_000_000_000 - nanoseconds }
    } else {
        Time { seconds, nanoseconds }
    })
}
