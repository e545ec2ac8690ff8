//! Extended attributes of files, and their records in the pax headers of an archive.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::XattrFlags;
use rustix::io::Errno;
use tar::{Builder, Entry};

/// Linux's limit on the value of an extended attribute, and on the list of their names.
const BYTES_MAX: usize = 64 << 10;
/// Prefix of an attribute's record, as GNU tar and Docker write it.
pub(crate) const PLAIN_PREFIX: &str = "SCHILY.xattr.";
/// Prefix of a record whose name and value are in hexadecimal. The `tar` crate cannot read a record that has a newline.
/// The crate `rootfs` reads both forms too.
const HEX_PREFIX: &str = "FARFORK.xattr.";
/// Attributes that SELinux and NFS give every file, and that mean nothing elsewhere.
const NOT_COPIED: [&str; 2] = ["security.selinux", "system.nfs4_"];

/// The namespace of the attributes that grant no rights.
pub const USER: &str = "user.";

/// The values of a file's extended attributes, by name.
pub type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the attributes of a file, without following a symbolic link.
///
/// # Errors
/// If the file is gone, or an attribute cannot be read.
pub fn read(path: &Path) -> io::Result<Attributes> {
    let mut attributes = Attributes::new();
    if matches!(rustix::fs::llistxattr_query(path), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(attributes);
    }

    let mut names = vec![0_u8; BYTES_MAX];
    let names_len = rustix::fs::llistxattr(path, &mut names[..])?;
    let mut value = vec![0_u8; BYTES_MAX];
    for name in names[..names_len].split(|byte| *byte == 0).filter(|name| is_linux_name(name)) {
        let len = rustix::fs::lgetxattr(path, name, &mut value[..])?;
        attributes.insert(name.to_vec(), value[..len].to_vec());
    }
    Ok(attributes)
}

/// Gives an unpacked file the attributes of its entry that are in `namespace`, such as `user.`. Returns the names of the
/// others, and of those that the file system has refused.
///
/// # Errors
/// If the entry's headers cannot be read, or the file is gone.
pub fn restore<R: Read>(entry: &mut Entry<'_, R>, path: &Path, namespace: &str) -> io::Result<Vec<String>> {
    let attributes = of_entry(entry)?;
    if attributes.is_empty() {
        return Ok(Vec::new());
    }

    // Except for root, setting an attribute takes write permission.
    let metadata = path.symlink_metadata()?;
    let mode = metadata.permissions().mode();
    let is_unlocked = mode & 0o200 == 0 && !metadata.is_symlink() && !rustix::process::geteuid().is_root();
    if is_unlocked {
        fs::set_permissions(path, Permissions::from_mode(mode | 0o200))?;
    }

    let mut refused = Vec::new();
    for (name, value) in &attributes {
        if !name.starts_with(namespace.as_bytes())
            || rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()).is_err()
        {
            refused.push(String::from_utf8_lossy(name).into_owned());
        }
    }

    if is_unlocked {
        fs::set_permissions(path, metadata.permissions())?;
    }
    Ok(refused)
}

/// Returns the attributes of an archive's entry.
///
/// # Errors
/// If the entry's headers cannot be read.
pub fn of_entry<R: Read>(entry: &mut Entry<'_, R>) -> io::Result<Attributes> {
    let records = entry.pax_extensions()?.into_iter().flatten().flatten();
    Ok(records.filter_map(|record| parse_record(record.key_bytes(), record.value_bytes())).collect())
}

/// Returns the attributes of a file that a copy of it gets.
///
/// # Errors
/// As for [`read`].
pub fn to_copy(path: &Path) -> io::Result<Attributes> {
    let mut attributes = read(path)?;
    attributes.retain(|name, _| !NOT_COPIED.iter().any(|prefix| name.starts_with(prefix.as_bytes())));
    Ok(attributes)
}

/// Writes the attributes of the entry that is appended next.
///
/// # Errors
/// If the archive cannot be written.
pub fn append<W: Write>(builder: &mut Builder<W>, attributes: &Attributes) -> io::Result<()> {
    let mut records = Vec::new();
    for (name, value) in attributes {
        match str::from_utf8(name) {
            Ok(text) if !text.contains(['=', '\n']) && !value.contains(&b'\n') => {
                records.push((format!("{PLAIN_PREFIX}{text}"), value.clone()));
            }
            _ => records.push((format!("{HEX_PREFIX}{}", hex::encode(name)), hex::encode(value).into_bytes())),
        }
    }
    builder.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), value.as_slice())))
}

/// Returns the name and the value of an attribute, or `None` for any other record.
fn parse_record(key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    if let Some(name) = key.strip_prefix(PLAIN_PREFIX.as_bytes()) {
        return Some((name.to_vec(), value.to_vec()));
    }
    let name = key.strip_prefix(HEX_PREFIX.as_bytes())?;
    Some((hex::decode(name).ok()?, hex::decode(value).ok()?))
}

/// Whether a name is in one of Linux's namespaces. The attributes that macOS adds to files are not.
fn is_linux_name(name: &[u8]) -> bool {
    ["user.", "trusted.", "security.", "system."].iter().any(|namespace| name.starts_with(namespace.as_bytes()))
}
