//! Parsing of hand-written TOML. Errors give the line and field, and quote a value only if it cannot be a secret.

use serde::de::DeserializeOwned;

use crate::secret::is_token;

/// A parse error in a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrong {
    /// Line number, starting at 1.
    pub line: usize,
    /// Dotted path of the field.
    pub field: String,
    /// Description of what is wrong.
    pub why: String,
}

/// Parses a document. `may_quote` decides whether an error may print the value of a given field.
///
/// # Errors
/// [`Wrong`] if the text is not valid TOML or does not match `T`.
pub fn parse<T: DeserializeOwned>(text: &str, may_quote: fn(&str) -> bool) -> Result<T, Wrong> {
    toml::from_str(text).map_err(|error| malformed(text, error, may_quote))
}

/// Returns the 1-based line number of byte offset `at`.
#[must_use]
pub fn line_of(text: &str, at: usize) -> usize {
    1 + text.as_bytes()[..at.min(text.len())].iter().filter(|byte| **byte == b'\n').count()
}

fn malformed(text: &str, mut error: toml::de::Error, may_quote: fn(&str) -> bool) -> Wrong {
    let at = error.span().unwrap_or_default().start;
    // Remove the source text from the error, so that the message names the field instead of quoting a line that may hold a
    // secret.
    error.set_input(None);
    let (message, shown) = (error.message().to_owned(), error.to_string());
    let within = shown.rsplit_once("\nin `").map(|(_, keys)| keys.trim_end().trim_end_matches('`').to_owned());
    let wrong = |field: String, why| Wrong { line: line_of(text, at), field: without_tokens(&field), why };
    if let Some(unknown) = message.strip_prefix("unknown field `") {
        let (name, known) = unknown.split_once("`, ").unwrap_or((unknown, ""));
        let parent = within.map(|within| within.trim_suffix(name).trim_end_matches('.').to_owned());

        // TOML allows an empty key, which would leave the message without a field.
        let name = if name.is_empty() { "\"\"" } else { name };
        let field = parent.filter(|parent| !parent.is_empty()).map_or(name.to_owned(), |parent| format!("{parent}.{name}"));
        return wrong(field, format!("unknown field; {known}"));
    }
    let is_syntax = within.is_none() && !message.starts_with("duplicate key");
    let field = within.filter(|within| !within.is_empty()).or_else(|| field_on_line_of(text, at));
    if let Some(why) = look_alike(line_at(text, at)).filter(|_| is_syntax) {
        return wrong(field.unwrap_or_else(|| "the file".to_owned()), why.to_owned());
    }
    let why = plain(&message, field.as_deref().is_some_and(may_quote));
    wrong(field.unwrap_or_else(|| "the file".to_owned()), why)
}

/// Redacts the parts of a field path that look like a token, which may have been pasted in place of a field name.
fn without_tokens(field: &str) -> String {
    let is_random = |part: &str| part.len() > 12 && !part.contains('_') && part.bytes().filter(u8::is_ascii_digit).count() > 2;
    let parts = field.split('.').map(|part| if is_token(part) || is_random(part) { "..." } else { part });
    parts.collect::<Vec<_>>().join(".")
}

fn line_at(text: &str, at: usize) -> &str {
    let at = text.floor_char_boundary(at);
    let start = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
    text[start..].lines().next().unwrap_or_default()
}

/// Detects lookalike characters that word processors and web pages substitute for spaces and quotes.
fn look_alike(line: &str) -> Option<&'static str> {
    if line.contains(['\u{A0}', '\u{2007}', '\u{202F}']) {
        Some("this line contains a no-break space; replace it with a normal space")
    } else if line.contains(['\u{201C}', '\u{201D}', '\u{201E}', '\u{2018}', '\u{2019}']) {
        Some("this line contains typographic quotes; replace them with \" or '")
    } else {
        None
    }
}

/// Guesses the field name from the text before `=`, for syntax errors that name no field. Ignores an `=` that could be the end
/// of a value, such as base64 padding.
fn field_on_line_of(text: &str, at: usize) -> Option<String> {
    let (name, value) = line_at(text, at).split_once('=')?;
    let is_field = !value.starts_with('=') && (name.ends_with(' ') || !value.trim().is_empty());
    let name = name.trim();
    let is_name =
        (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
    (is_field && is_name).then(|| name.to_owned())
}

/// Rewrites the parser's message without Rust and serde terms.
fn plain(message: &str, may_quote: bool) -> String {
    // An unquoted string that starts with `t` or `f` is reported as "invalid boolean", so give both errors the same message.
    if ["invalid boolean", "string values must be quoted"].iter().any(|of_text| message.starts_with(of_text)) {
        return "a string must be quoted".to_owned();
    }
    let Some((found, expected)) = message.strip_prefix("invalid type: ").and_then(|rest| rest.rsplit_once(", expected "))
    else {
        return crate::secret::without_values(message);
    };
    let found = match found.split_once(' ') {
        Some(("string", text)) if may_quote => format!("the string {text}"),
        Some(("integer", number)) if may_quote => format!("the number {}", number.trim_matches('`')),
        Some(("floating", rest)) if may_quote => {
            format!("the number {}", rest.trim_start_matches("point ").trim_matches('`'))
        }
        Some(("boolean", is)) => is.trim_matches('`').to_owned(),
        Some(("string", _)) => "a string".to_owned(),
        Some(("integer" | "floating", _)) => "a number".to_owned(),
        _ if found == "sequence" => "a list".to_owned(),
        _ if found == "map" => "a table".to_owned(),
        _ => crate::secret::without_values(message),
    };
    let expected = match expected {
        "i64" => "an integer",
        "a sequence" => "a list",
        "a map" => "a table",
        other => other,
    };
    format!("expected {expected}, found {found}")
}
