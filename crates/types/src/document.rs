//! TOML that somebody has written. What is wrong with it is said with line and field; a value is quoted only where none is secret.

use serde::de::DeserializeOwned;

use crate::secret::is_token;

/// What is wrong with a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrong {
    /// From 1.
    pub line: usize,
    /// The field's name, with those of the tables around it.
    pub field: String,
    /// The cause.
    pub why: String,
}

/// Parses a document. `may_quote` says for a field whether its value may be printed.
///
/// # Errors
/// [`Wrong`].
pub fn parse<T: DeserializeOwned>(text: &str, may_quote: fn(&str) -> bool) -> Result<T, Wrong> {
    toml::from_str(text).map_err(|error| malformed(text, error, may_quote))
}

/// The line of a place in a text, from 1.
#[must_use]
pub fn line_of(text: &str, at: usize) -> usize {
    1 + text.as_bytes()[..at.min(text.len())].iter().filter(|byte| **byte == b'\n').count()
}

fn malformed(text: &str, mut error: toml::de::Error, may_quote: fn(&str) -> bool) -> Wrong {
    let at = error.span().unwrap_or_default().start;
    // Without its text the error names the field, and does not draw the line.
    error.set_input(None);
    let (message, shown) = (error.message().to_owned(), error.to_string());
    let within = shown.rsplit_once("\nin `").map(|(_, keys)| keys.trim_end().trim_end_matches('`').to_owned());
    let wrong = |field: String, why| Wrong { line: line_of(text, at), field: without_tokens(&field), why };
    if let Some(unknown) = message.strip_prefix("unknown field `") {
        let (name, known) = unknown.split_once("`, ").unwrap_or((unknown, ""));
        let parent = within.map(|within| within.strip_suffix(name).unwrap_or(&within).trim_end_matches('.').to_owned());
        let field = parent.filter(|parent| !parent.is_empty()).map_or(name.to_owned(), |parent| format!("{parent}.{name}"));
        return wrong(field, format!("there is no such field; {}", known.replace("expected one of", "there are")));
    }
    let is_syntax = within.is_none() && !message.starts_with("duplicate key");
    let field = within.filter(|within| !within.is_empty()).or_else(|| field_on_line_of(text, at));
    if let Some(why) = look_alike(line_at(text, at)).filter(|_| is_syntax) {
        return wrong(field.unwrap_or_else(|| "the file".to_owned()), why.to_owned());
    }
    let why = plain(&message, field.as_deref().is_some_and(may_quote));
    wrong(field.unwrap_or_else(|| "the file".to_owned()), why)
}

/// The field without what is no name in it: a token, or the rest of one, may stand where its field's name belongs.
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

/// Characters that word processors and web pages put in the place of those that TOML knows.
fn look_alike(line: &str) -> Option<&'static str> {
    if line.contains(['\u{A0}', '\u{2007}', '\u{202F}']) {
        Some("there is a no-break space on this line, which has to be an ordinary one")
    } else if line.contains(['\u{201C}', '\u{201D}', '\u{201E}', '\u{2018}', '\u{2019}']) {
        Some("the quotes on this line are typographic, and have to be \" or '")
    } else {
        None
    }
}

/// The name before `=` on this line: if the file is not TOML, nothing else is known. What may be the end of a value, like the `=` of
/// base64, is no name.
fn field_on_line_of(text: &str, at: usize) -> Option<String> {
    let (name, value) = line_at(text, at).split_once('=')?;
    let is_field = !value.starts_with('=') && (name.ends_with(' ') || !value.trim().is_empty());
    let name = name.trim();
    let is_name =
        (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
    (is_field && is_name).then(|| name.to_owned())
}

/// Turns the parser's terms, of TOML and Rust, into those of people.
fn plain(message: &str, may_quote: bool) -> String {
    // A text that begins with t or f is taken for true or false.
    if ["invalid boolean", "string values must be quoted"].iter().any(|of_text| message.starts_with(of_text)) {
        return "a text needs quotes around it".to_owned();
    }
    let Some((found, expected)) = message.strip_prefix("invalid type: ").and_then(|rest| rest.rsplit_once(", expected "))
    else {
        return crate::secret::without_values(message).replace("missing field", "there is no");
    };
    let found = match found.split_once(' ') {
        Some(("string", text)) if may_quote => format!("the text {text}"),
        Some(("integer", number)) if may_quote => format!("the number {}", number.trim_matches('`')),
        Some(("floating", rest)) if may_quote => {
            format!("the number {}", rest.trim_start_matches("point ").trim_matches('`'))
        }
        Some(("boolean", is)) => is.trim_matches('`').to_owned(),
        Some(("string", _)) => "a text".to_owned(),
        Some(("integer" | "floating", _)) => "a number".to_owned(),
        _ if found == "sequence" => "a list".to_owned(),
        _ if found == "map" => "a table".to_owned(),
        _ => crate::secret::without_values(message),
    };
    let expected = match expected {
        "i64" => "a whole number",
        "a string" => "a text",
        "a sequence" => "a list",
        "a map" => "a table",
        other => other,
    };
    format!("it is {found}, and should be {expected}")
}
