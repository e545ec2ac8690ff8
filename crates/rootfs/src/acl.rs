//! POSIX ACLs in the text form that `tar --acls` and bsdtar write.

pub(super) const ACCESS: &[u8] = b"system.posix_acl_access";
pub(super) const DEFAULT: &[u8] = b"system.posix_acl_default";
/// Placeholder ID for ACL entries that name no user or group: the owner, the owning group, the mask and "other".
const NO_ID: u32 = u32::MAX;

/// Converts an ACL from text to its extended attribute value, which is empty if the ACL has no entries.
///
/// Returns `None` if the text is malformed, or names a user or group without its numeric ID.
pub(super) fn attribute(text: &[u8]) -> Option<Vec<u8>> {
    let lines = std::str::from_utf8(text).ok()?.split([',', '\n']);
    let lines = lines.map(|line| line.split('#').next().unwrap_or_default().trim()).filter(|line| !line.is_empty());
    let mut entries = lines.map(entry).collect::<Option<Vec<_>>>()?;
    if entries.is_empty() {
        return Some(Vec::new());
    }
    entries.sort_unstable();
    let mut value = 2_u32.to_le_bytes().to_vec();
    for (tag, id, permissions) in entries {
        value.extend_from_slice(&tag.to_le_bytes());
        value.extend_from_slice(&permissions.to_le_bytes());
        value.extend_from_slice(&id.to_le_bytes());
    }
    Some(value)
}

/// Parses `TAG:QUALIFIER:PERMISSIONS[:ID]` into tag, ID and permissions.
fn entry(line: &str) -> Option<(u16, u32, u16)> {
    let fields: Vec<&str> = line.split(':').collect();
    let (tag, qualifier, letters, number) = match fields[..] {
        [tag, letters] => (tag, "", letters, ""),
        [tag, qualifier, letters] => (tag, qualifier, letters, qualifier),
        [tag, qualifier, letters, number] => (tag, qualifier, letters, number),
        _ => return None,
    };
    let (tag, id): (u16, u32) = match (tag, qualifier) {
        ("user" | "u", "") => (0x01, NO_ID),
        ("user" | "u", _) => (0x02, number.parse().ok()?),
        ("group" | "g", "") => (0x04, NO_ID),
        ("group" | "g", _) => (0x08, number.parse().ok()?),
        ("mask" | "m", "") => (0x10, NO_ID),
        ("other" | "o", "") => (0x20, NO_ID),
        _ => return None,
    };
    let mut permissions = 0_u16;
    for letter in letters.chars() {
        permissions |= match letter {
            'r' => 4,
            'w' => 2,
            'x' => 1,
            '-' => 0,
            _ => return None,
        };
    }
    Some((tag, id, permissions))
}
