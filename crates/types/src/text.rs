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
    BrokenUtf16 {
        /// Line number, starting at 1.
        line: usize,
    },
    /// Every other byte is zero, which suggests UTF-16, but the byte order is not marked.
    #[error("it is UTF-16 without a byte order mark; save it as UTF-8")]
    Unmarked,
    /// UTF-32, which is not supported.
    #[error("it is UTF-32; save it as UTF-8")]
    Utf32,
}

impl TextError {
    /// Returns the 1-based line number of the error.
    #[must_use]
    pub fn line(self) -> usize {
        match self {
            Self::NotUtf8 { line } | Self::BrokenUtf16 { line } => line,
            Self::Unmarked | Self::Utf32 => 1,
        }
    }
}

/// Decodes a text file. In the result, lines end with `\n` or `\r
/// ` and there is no byte order mark.
///
/// # Errors
/// [`TextError`] if the encoding is invalid, ambiguous or unsupported.
pub fn decode(mut bytes: Vec<u8>) -> Result<String, TextError> {
    let text = match &bytes[..] {
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => return Err(TextError::Utf32),
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ if is_unmarked_utf16(&bytes) => return Err(TextError::Unmarked),
        _ => {
            if bytes.starts_with(&[0xEF, 0xBB, 0xBF]) {
                bytes.drain(..3);
            }
            String::from_utf8(bytes).map_err(|error| {
                let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
                TextError::NotUtf8 { line: 1 + before.iter().filter(|byte| **byte == b'\n').count() }
            })?
        }
    };
    Ok(with_line_ends(text))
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

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        match character {
            Ok(character) => text.push(character),
            Err(_) => return Err(TextError::BrokenUtf16 { line: 1 + text.matches('\n').count() }),
        }
    }
    if rest.is_empty() { Ok(text) } else { Err(TextError::BrokenUtf16 { line: 1 + text.matches('\n').count() }) }
}

fn is_unmarked_utf16(bytes: &[u8]) -> bool {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let all = |is: fn(&[u8; 2]) -> bool| pairs.iter().all(is);
    pairs.len() > 1 && rest.is_empty() && (all(|[a, b]| *a != 0 && *b == 0) || all(|[a, b]| *a == 0 && *b != 0))
}

/// Normalizes line endings. Classic Mac OS and some spreadsheets end lines with a lone `\r`. In a file that uses `\n`, a lone
/// `\r` is kept as content. `\r\r
/// ` is a line ending that was converted twice.
fn with_line_ends(text: String) -> String {
    if !text.contains('\r') {
        return text;
    }
    let body = text.strip_suffix('\n').unwrap_or(&text);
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
        let lines = |bytes: Vec<u8>| decode(bytes).unwrap().lines().map(str::to_owned).collect::<Vec<_>>();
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
        assert_eq!(decode(b"50 %\r100 %\nb\n".to_vec()).unwrap(), "50 %\r100 %\nb\n", "a lone CR inside a line is kept");
        assert_eq!(decode(b"a\0b".to_vec()).unwrap(), "a\0b");
    }

    #[test]
    fn invalid_or_ambiguous_encodings_are_rejected() {
        let mut cut = utf16("\u{FEFF}a\nbc", u16::to_le_bytes);
        cut.pop();
        for (bytes, error) in [
            (b"a\n\xFFb".to_vec(), TextError::NotUtf8 { line: 2 }),
            (cut, TextError::BrokenUtf16 { line: 2 }),
            (utf16("one\n", u16::to_le_bytes), TextError::Unmarked),
            (utf16("one\n", u16::to_be_bytes), TextError::Unmarked),
            (b"\xFF\xFE\0\0a\0\0\0".to_vec(), TextError::Utf32),
        ] {
            assert_eq!(decode(bytes), Err(error));
        }
    }
}
