//! Paths and wildcard patterns. Docker's patterns are Go's, which differ in details from those of the `glob` crate.

use glob::Pattern;

/// Maximum size of a pattern, in bytes.
pub(crate) const PATTERN_BYTES_MAX: usize = 4096;

/// Returns the components of a path without `.` and `..`. A `..` at the root is dropped.
pub(crate) fn components(path: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts
}

/// Makes a guest path absolute and normal.
pub(crate) fn absolute(directory: &str, path: &str) -> String {
    let whole = if path.starts_with('/') { path.to_owned() } else { format!("{directory}/{path}") };
    format!("/{}", components(&whole).join("/"))
}

pub(crate) fn has_wildcard(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Compiles a pattern for one component of a path.
pub(crate) fn segment_pattern(text: &str) -> Result<Pattern, String> {
    if text.len() > PATTERN_BYTES_MAX {
        return Err(format!("a pattern is longer than {PATTERN_BYTES_MAX} bytes"));
    }
    let (mut input, mut output) = (text.chars().peekable(), String::new());
    while let Some(c) = input.next() {
        match c {
            '\\' => output.push_str(&Pattern::escape(&input.next().unwrap_or(c).to_string())),
            '[' if input.next_if_eq(&'^').is_some() => output.push_str("[!"),
            '*' if input.peek() == Some(&'*') => {}
            _ => output.push(c),
        }
    }
    Pattern::new(&output).map_err(|error| format!("invalid pattern {text}: {}", error.msg))
}

/// Converts a source of `COPY --from` into an absolute pattern for the `glob` crate.
///
/// # Errors
/// A message, if the pattern is invalid.
pub fn guest_pattern(source: &str) -> Result<String, String> {
    let parts = components(source).into_iter().map(|part| Ok(segment_pattern(part)?.as_str().to_owned()));
    Ok(format!("/{}", parts.collect::<Result<Vec<String>, String>>()?.join("/")))
}
