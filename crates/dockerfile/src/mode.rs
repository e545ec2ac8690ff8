//! The value of `COPY --chmod`.

use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;

use serde::Serialize;
use tar::EntryType;

const OPERATORS: [char; 3] = ['+', '-', '='];
const STICKY: u32 = 0o1000;
/// Maximum size of a symbolic mode in bytes, since it is evaluated for each file.
const SYMBOLIC_BYTES_MAX: usize = 200;

/// The permissions that copied files get.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Mode {
    /// The same permissions for all.
    Octal(u32),
    /// A change to each file's own permissions.
    Symbolic(SymbolicMode),
}

/// A valid mode such as `u=rwX,go-w`. As in BuildKit, no umask applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SymbolicMode(String);

impl Mode {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mode = if text.starts_with(|c: char| c.is_ascii_digit()) {
            u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777).map(Self::Octal)
        } else {
            let is_valid = text.len() <= SYMBOLIC_BYTES_MAX && change(text, 0, false).is_some();
            is_valid.then(|| Self::Symbolic(SymbolicMode(text.to_owned())))
        };
        mode.ok_or_else(|| format!("--chmod={text:.80} is invalid; give a mode such as 755 or u+x"))
    }
}

impl SymbolicMode {
    /// Changes the permissions of the entries of a tar archive in place.
    ///
    /// # Errors
    /// If the archive is invalid, or cannot be read or written.
    pub fn apply_to_archive(&self, mut file: &File) -> io::Result<()> {
        file.rewind()?;
        let mut archive = tar::Archive::new(file);
        // Raw entries, because the archive may come from a guest, and long names of any size would be read into memory.
        for entry in archive.entries_with_seek()?.raw(true) {
            let entry = entry?;
            let mut header = entry.header().clone();
            let kind = header.entry_type();
            if matches!(kind, EntryType::Regular | EntryType::Directory | EntryType::Fifo | EntryType::Char | EntryType::Block)
            {
                let old = header.mode()? & 0o7777;
                header.set_mode(change(&self.0, old, kind.is_dir()).unwrap_or(old));
                header.set_cksum();
                file.write_all_at(header.as_bytes(), entry.raw_header_position())?;
            }
        }
        Ok(())
    }
}

/// Applies a symbolic mode to the permissions `old`. Returns `None` if the text is invalid.
fn change(text: &str, old: u32, is_directory: bool) -> Option<u32> {
    let mut mode = old;
    for clause in text.split(',') {
        let (classes, mut rest) = clause.split_at(clause.find(OPERATORS)?);
        let mut affected: u32 = if classes.is_empty() { 0o7777 } else { 0 };
        for class in classes.chars() {
            affected |= match class {
                'u' => 0o5700,
                'g' => 0o3070,
                'o' => 0o0007,
                'a' => 0o7777,
                _ => return None,
            };
        }
        while let Some(operator) = rest.chars().next() {
            let end = rest[1..].find(OPERATORS).map_or(rest.len(), |at| at + 1);
            let mut bits: u32 = 0;
            for permission in rest[1..end].chars() {
                bits |= match permission {
                    'r' => 0o444,
                    'w' => 0o222,
                    'X' if operator != '-' && !is_directory && old & 0o111 == 0 => 0,
                    'x' | 'X' => 0o111,
                    's' => 0o6000,
                    't' => STICKY,
                    'u' => ((mode >> 6) & 7) * 0o111,
                    'g' => ((mode >> 3) & 7) * 0o111,
                    'o' => (mode & 7) * 0o111,
                    _ => return None,
                };
            }
            bits &= affected;
            mode = match operator {
                '+' => mode | bits,
                '-' => mode & !bits,
                _ => (mode & (!affected | STICKY)) | bits,
            };
            rest = &rest[end..];
        }
    }
    Some(mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbolic_modes_change_permissions_as_chmod_does() {
        for (text, old, is_directory, new) in [
            ("+x", 0o640, false, 0o751),
            ("u=rwX,go=rX", 0o600, false, 0o644),
            ("u=rwX,go=rX", 0o700, false, 0o755),
            ("u=rwX,go=rX", 0o600, true, 0o755),
            ("g=u,o=", 0o604, false, 0o660),
            ("a-w+s", 0o755, false, 0o6555),
            ("+t", 0o777, true, 0o1777),
            ("u=r", 0o4755, false, 0o455),
        ] {
            assert_eq!(change(text, old, is_directory), Some(new), "{text} on {old:o}");
        }
        for text in ["", "u", "u+x,", "q+x", "u+é", "888", "17777", "+7"] {
            assert!(Mode::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn archive_keeps_its_names_and_contents() {
        let long = "n".repeat(300);
        let mut builder = tar::Builder::new(tempfile::tempfile().unwrap());
        for (name, kind, content) in [(long.as_str(), EntryType::Regular, "text"), ("d", EntryType::Directory, "")] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(0o600);
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, name, content.as_bytes()).unwrap();
        }
        let mut file = builder.into_inner().unwrap();
        SymbolicMode("a+rX".to_owned()).apply_to_archive(&file).unwrap();
        file.rewind().unwrap();
        let mut archive = tar::Archive::new(file);
        let mut found = Vec::new();
        for entry in archive.entries().unwrap() {
            let entry = entry.unwrap();
            let (name_len, mode) = (entry.path_bytes().len(), entry.header().mode().unwrap());
            found.push((name_len, mode, io::read_to_string(entry).unwrap()));
        }
        assert_eq!(found, [(300, 0o644, "text".to_owned()), (1, 0o755, String::new())]);
    }
}
