//! Extended attributes of files.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use rustix::io::Errno;

/// Linux's limit on the value of an extended attribute, and on the list of their names.
const BYTES_MAX: usize = 64 << 10;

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

/// Whether a name is in one of Linux's namespaces. The attributes that macOS adds to files are not.
fn is_linux_name(name: &[u8]) -> bool {
    ["user.", "trusted.", "security.", "system."].iter().any(|namespace| name.starts_with(namespace.as_bytes()))
}
