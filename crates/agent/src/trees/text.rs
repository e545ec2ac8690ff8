//! Patches and merges of text, line by line.

use diffy::{ConflictStyle, MergeOptions};

use crate::compare::Side;

/// Larger files count as binary.
pub(super) const TEXT_BYTES_MAX: u64 = 4 << 20;

/// Whether a file is text, by Git's rule.
fn is_text(content: &[u8]) -> bool {
    !content[..content.len().min(8000)].contains(&0)
}

/// Returns the hunks of a unified diff, or nothing if the files are equal or not text.
pub(super) fn hunks(old: &[u8], new: &[u8]) -> Vec<u8> {
    if old == new || !is_text(old) || !is_text(new) {
        return Vec::new();
    }
    let patch = diffy::create_patch_bytes(old, new).to_bytes();
    // Drop the two lines with file names.
    patch.splitn(3, |byte| *byte == b'\n').nth(2).unwrap_or_default().to_vec()
}

/// Merges the changes of both sides. Where they conflict, `winner` gets its lines. Returns `None` if a file is not text, or if
/// there is a conflict and no winner.
pub(super) fn merge(base: &[u8], ours: &[u8], theirs: &[u8], winner: Option<Side>) -> Option<Vec<u8>> {
    let all = [base, ours, theirs];
    if !all.into_iter().all(is_text) {
        return None;
    }
    // Markers are longer than any run of their characters in the files, so that they can be told from content.
    let runs = all.into_iter().flat_map(|content| content.chunk_by(|one, other| one == other));
    let len = runs.filter(|run| b"<=>".contains(&run[0])).map(<[u8]>::len).max().unwrap_or(0) + 1;
    let mut options = MergeOptions::new();
    match options.set_conflict_style(ConflictStyle::Merge).set_conflict_marker_length(len).merge_bytes(base, ours, theirs) {
        Ok(merged) => Some(merged),
        Err(marked) => winner.map(|winner| resolve(&marked, len, winner)),
    }
}

/// Removes the conflict markers of length `len`, and the lines of the side that loses.
fn resolve(marked: &[u8], len: usize, winner: Side) -> Vec<u8> {
    let markers = [(b'<', " ours\n", Some(Side::Ours)), (b'=', "\n", Some(Side::Theirs)), (b'>', " theirs\n", None)]
        .map(|(character, rest, side)| ([&vec![character; len][..], rest.as_bytes()].concat(), side));
    let (mut resolved, mut section) = (Vec::new(), None);
    for line in marked.split_inclusive(|byte| *byte == b'\n') {
        // A marker directly follows a last line that has no newline.
        let marker = markers.iter().find_map(|(marker, side)| Some((line.strip_suffix(&marker[..])?, *side)));
        let (content, next) = marker.unwrap_or((line, section));
        if section.is_none_or(|side| side == winner) {
            resolved.extend_from_slice(content);
        }
        section = next;
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_winner_gets_only_the_conflicting_lines() {
        let [base, ours, theirs] = [("a", "z"), ("A", "ours=="), ("a", "theirs")]
            .map(|(first, last)| format!("{first}\n=======\n>>>>>>> theirs\n{last}"));
        let merged = |winner| merge(base.as_bytes(), ours.as_bytes(), theirs.as_bytes(), winner);
        assert_eq!(merged(None), None);
        assert_eq!(merged(Some(Side::Ours)).unwrap(), ours.as_bytes());
        assert_eq!(merged(Some(Side::Theirs)).unwrap(), b"A\n=======\n>>>>>>> theirs\ntheirs");
    }

    #[test]
    fn only_text_has_hunks() {
        assert_eq!(hunks(b"a\r\n", b"a\r\nb"), b"@@ -1 +1,2 @@\n a\r\n+b\n\\ No newline at end of file\n");
        assert!(hunks(b"a\0", b"b").is_empty());
    }
}
