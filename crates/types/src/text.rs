//! Decoding of user-written text files: UTF-8 or UTF-16, optional byte order mark, any line endings. Read all such files
//! through this module. Also escapes characters that are unsafe to display.

use thiserror::Error;

/// Error decoding a text file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TextError {
    /// Invalid UTF-8.
    #[error("it is not valid UTF-8")]
    NotUtf8 {
        /// Line number, starting at 1.
        line: usize,
    },
    /// Invalid UTF-16 after a UTF-16 byte order mark.
    #[error("it is not valid UTF-16")]
    BrokenUtf16,
    /// Text has no zero bytes, but text that is decoded with the wrong encoding often has.
    #[error("it has a zero byte, as UTF-32 and UTF-16 without a byte order mark have")]
    ZeroByte {
        /// Line number, starting at 1.
        line: usize,
    },
}

impl TextError {
    /// Returns the 1-based line number of the error, if it is known.
    #[must_use]
    pub fn line(self) -> Option<usize> {
        match self {
            Self::NotUtf8 { line } | Self::ZeroByte { line } => Some(line),
            Self::BrokenUtf16 => None,
        }
    }
}

/// Decodes a text file. Its byte order mark chooses the encoding, and is not part of the result, whose lines end with LF or CR LF.
///
/// # Errors
/// [`TextError`] if the file is not text in that encoding.
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    let text = match bytes {
        [0xFF, 0xFE, rest @ ..] => String::from_utf16le(rest).map_err(|_| TextError::BrokenUtf16)?,
        [0xFE, 0xFF, rest @ ..] => String::from_utf16be(rest).map_err(|_| TextError::BrokenUtf16)?,
        [0xEF, 0xBB, 0xBF, rest @ ..] | rest => {
            str::from_utf8(rest).map_err(|error| TextError::NotUtf8 { line: line_at(rest, error.valid_up_to()) })?.to_owned()
        }
    };

    match text.find('\0') {
        Some(at) => Err(TextError::ZeroByte { line: line_at(text.as_bytes(), at) }),
        None => Ok(with_line_ends(text)),
    }
}

/// Returns whether a character could control a terminal, break a line or reorder the surrounding text.
#[must_use]
pub fn is_unprintable(character: char) -> bool {
    let is_bidi = matches!(character, '\u{61C}' | '\u{200E}' | '\u{200F}' | '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}');
    character.is_control() || is_bidi || matches!(character, '\u{2028}' | '\u{2029}')
}

/// Replaces control characters other than newlines and tabs: text from users, guests and other nodes must not control the
/// terminal, or reorder what it shows.
#[must_use]
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if is_unprintable(c) && !matches!(c, '\n' | '\t') { '\u{FFFD}' } else { c }).collect()
}

/// Escapes unprintable characters as `\uXXXX`. This is also JSON's escape syntax, so single-line JSON keeps its meaning.
#[must_use]
pub fn escape_unprintable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_unprintable(character) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

fn line_at(bytes: &[u8], offset: usize) -> usize {
    1 + bytes[..offset].iter().filter(|byte| **byte == b'\n').count()
}

/// Normalizes line endings. Classic Mac OS and some spreadsheets end lines with a lone `\r`. In a file that uses `\n`, a lone
/// `\r` is kept as content. CR CR LF is a line ending that was converted twice.
fn with_line_ends(text: String) -> String {
    if !text.contains('\r') {
        return text;
    }
    let body = text.trim_suffix('\n');
    if !body.contains('\n') && body.trim_end_matches('\r').contains('\r') || !text.contains('\n') {
        return text.replace("\r\n", "\n").replace('\r', "\n");
    }
    if text.contains("\r\r\n") { text.replace("\r\r\n", "\r\n") } else { text }
}

/// Decodes the next chunk of a stream, replacing invalid UTF-8. What may be the first part of a character stays in `pending`.
pub fn decode_chunk(pending: &mut Vec<u8>, chunk: &[u8]) -> String {
    pending.extend(chunk);
    let whole = pending.len() - pending.utf8_chunks().last().map_or(0, |last| last.invalid().len());
    String::from_utf8_lossy(pending.drain(..whole).as_slice()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_survive_any_split_into_chunks() {
        for len in 1..5 {
            let mut pending = Vec::new();
            let text: String = "aü€😀".as_bytes().chunks(len).map(|chunk| decode_chunk(&mut pending, chunk)).collect();
            assert_eq!(text, "aü€😀");
        }
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_encodings_decode_to_the_same_text() {
        let clean = "Zürich 😀\nb\n";
        let lines = |bytes: Vec<u8>| decode(&bytes).unwrap().lines().map(str::to_owned).collect::<Vec<_>>();
        let crlf = clean.replace('\n', "\r\n");
        for (name, bytes) in [
            ("clean", clean.as_bytes().to_vec()),
            ("a mark", format!("\u{FEFF}{clean}").into_bytes()),
            ("Windows", crlf.clone().into_bytes()),
            ("translated twice", clean.replace('\n', "\r\r\n").into_bytes()),
            ("an old Mac", clean.replace('\n', "\r").into_bytes()),
            ("an old Mac, and an editor", b"Z\xC3\xBCrich \xF0\x9F\x98\x80\rb\n".to_vec()),
            ("UTF-16 of Windows", utf16(&format!("\u{FEFF}{crlf}"), u16::to_le_bytes)),
            ("the other UTF-16", utf16(&format!("\u{FEFF}{clean}"), u16::to_be_bytes)),
        ] {
            assert_eq!(lines(bytes), ["Zürich 😀", "b"], "{name}");
        }
        assert_eq!(decode(b"50 %\r100 %\nb\n").unwrap(), "50 %\r100 %\nb\n", "a lone CR inside a line is kept");
    }

    #[test]
    fn invalid_or_ambiguous_encodings_are_rejected() {
        let mut cut = utf16("\u{FEFF}a\nbc", u16::to_le_bytes);
        cut.pop();
        for (bytes, error) in [
            (b"a\n\xFFb".to_vec(), TextError::NotUtf8 { line: 2 }),
            (cut, TextError::BrokenUtf16),
            (utf16("one\n", u16::to_le_bytes), TextError::ZeroByte { line: 1 }),
            (utf16("one\n", u16::to_be_bytes), TextError::ZeroByte { line: 1 }),
            (b"\xFF\xFE\0\0a\0\0\0".to_vec(), TextError::ZeroByte { line: 1 }),
        ] {
            assert_eq!(decode(&bytes), Err(error));
        }
    }
}
