//! Placeholders in a job's command, code and variables: `{index}`, `{input}` and `{input.NAME}`. `{literal:index}` is the
//! escape: it becomes `{index}`. Any other text in braces is left unchanged, and so are the shell's `${index}` and `${input}`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;
use thiserror::Error;

const ESCAPE: &str = "literal:";
/// Limits for error messages: the number of fields listed, and the number of characters shown of each name.
const FIELDS_SHOWN: usize = 12;
const NAME_SHOWN: usize = 64;

/// A piece of a job's command, code or variable value: either literal text or one placeholder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Piece<'a> {
    /// Ordinary text.
    Text(&'a str),
    /// An escaped placeholder, `{literal:NAME}`, with its NAME. It expands to the text `{NAME}`.
    Escaped(&'a str),
    /// The placeholder `{index}`.
    Index,
    /// The placeholder `{input}`.
    Input,
    /// The placeholder `{input.NAME}`, with its field name.
    Field(&'a str),
}

/// Splits a text into placeholders and the text between them, in linear time.
pub fn pieces(text: &str) -> impl Iterator<Item = Piece<'_>> {
    let mut rest = text;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let follows_dollar = text[..text.len() - rest.len()].ends_with('$');
        let is_variable = |piece: &Piece<'_>| follows_dollar && matches!(piece, Piece::Index | Piece::Input);
        let placeholder = placeholder_at_start(rest).filter(|(piece, _)| !is_variable(piece));

        let (piece, len) = placeholder.unwrap_or_else(|| {
            let len = rest.bytes().skip(1).position(|byte| byte == b'{').map_or(rest.len(), |at| at + 1);
            (Piece::Text(&rest[..len]), len)
        });
        rest = &rest[len..];
        Some(piece)
    })
}

/// The placeholders that a job uses.
#[derive(Debug, Default)]
pub struct Usage<'a> {
    /// Whether the job uses the `{index}` placeholder.
    pub index: bool,
    /// Whether the job uses the `{input}` placeholder.
    pub input: bool,
    /// The field names that the job uses in `{input.NAME}` placeholders.
    pub fields: BTreeSet<&'a str>,
    /// Whether there is an escaped placeholder.
    pub escape: bool,
}

/// Error for an `{input.NAME}` placeholder that cannot be replaced with a value from a task's input.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{{input.{field}}} cannot be filled in: {why}")]
pub struct FieldError {
    /// Index of the first task whose input causes the error.
    pub task: usize,
    /// The field's name, shortened if it is long.
    pub field: String,
    /// Why the placeholder cannot be filled in.
    pub why: String,
}

/// Error for a placeholder that may also stand for a variable of the script around it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "{{{name}}} may be a placeholder, or the script's own variable `{name}`; \
     write {{literal:{name}}} for the variable, rename the variable, or turn placeholders off"
)]
pub struct AmbiguousError {
    /// `index` or `input`.
    pub name: &'static str,
}

/// Checks that no text has a variable `index` or `input`, and a placeholder where its language would insert that variable.
///
/// # Errors
/// Names the first such variable.
pub fn check_unambiguous<'a>(texts: impl IntoIterator<Item = &'a str>) -> Result<(), AmbiguousError> {
    for text in texts {
        for name in ["index", "input"] {
            if has_variable(text, name) && is_interpolated(text, name) {
                return Err(AmbiguousError { name });
            }
        }
    }
    Ok(())
}

impl<'a> Usage<'a> {
    /// Finds the placeholders in these texts.
    pub fn of(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let mut usage = Self::default();
        for piece in texts.into_iter().flat_map(pieces) {
            match piece {
                Piece::Text(_) => {}
                Piece::Index => usage.index = true,
                Piece::Escaped(_) => usage.escape = true,
                Piece::Input => usage.input = true,
                Piece::Field(name) => usage.fields.extend([name]),
            }
        }
        usage
    }

    /// Whether any placeholder stands for the input or a part of it.
    #[must_use]
    pub fn has_input(&self) -> bool {
        self.input || !self.fields.is_empty()
    }

    /// Checks that every input has every field that an `{input.NAME}` placeholder names. `inputs` is empty for a job that was
    /// given a task count instead of inputs.
    ///
    /// # Errors
    /// Fails for the first input that lacks a field, or has a value that cannot be passed to a program.
    pub fn check_fields(&self, inputs: &[String]) -> Result<(), FieldError> {
        let mut required: BTreeSet<&str> = self.fields.iter().copied().filter(|name| !is_code(name)).collect();
        if required.len() < self.fields.len() {
            // A name that looks like code, such as `trim()`, still counts as a field if any input has a field of that name.
            for input in inputs {
                let fields = Fields::of(input).values.unwrap_or_default();
                required.extend(fields.keys().filter_map(|name| self.fields.get(name.as_str()).copied()));
            }
        }
        let Some(first) = required.first() else { return Ok(()) };
        if inputs.is_empty() {
            return Err(FieldError::new(0, first, "the job has no inputs".to_owned()));
        }
        for (task, input) in inputs.iter().enumerate() {
            let fields = Fields::of(input);
            for name in &required {
                fields.value(name).map_err(|why| FieldError::new(task, name, why))?;
            }
        }
        Ok(())
    }
}

impl FieldError {
    /// Creates the error of a field in the input of a task.
    #[must_use]
    pub fn new(task: usize, field: &str, why: String) -> Self {
        Self { task, field: shown(field), why }
    }
}

/// The fields of an input, each with its value exactly as written. If a name occurs twice, the last value wins, as in Python,
/// JavaScript and jq.
pub struct Fields<'a> {
    /// `None` if the input is not a JSON object.
    values: Option<BTreeMap<String, &'a RawValue>>,
}

impl<'a> Fields<'a> {
    /// Parses an input.
    #[must_use]
    pub fn of(input: &'a str) -> Self {
        Self { values: serde_json::from_str(input).ok() }
    }

    /// Returns whether the input has a field.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.values.as_ref().is_some_and(|values| values.contains_key(name))
    }

    /// Returns the text that replaces `{input.NAME}`: a string without its quotes and escapes, any other value as written.
    ///
    /// # Errors
    /// Why the field cannot be filled in.
    pub fn value(&self, name: &str) -> Result<Cow<'a, str>, String> {
        let values = self.values.as_ref().ok_or("the input is not a JSON object")?;
        let Some(value) = values.get(name).copied() else {
            let mut names: Vec<String> = values.keys().take(FIELDS_SHOWN).map(|name| format!("{:?}", shown(name))).collect();
            if values.len() > FIELDS_SHOWN {
                names.push("...".to_owned());
            }
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            return Err(format!("the input has no such field (it has {names})"));
        };
        if !value.get().starts_with('"') {
            return Ok(Cow::Borrowed(value.get()));
        }
        match serde_json::from_str::<String>(value.get()) {
            Ok(text) if text.contains('\0') => Err("its value has a zero byte".to_owned()),
            Ok(text) => Ok(Cow::Owned(text)),
            Err(_) => Err("its value is not valid Unicode".to_owned()),
        }
    }
}

fn is_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Whether a script seems to assign to `name`, or to have it as a parameter.
fn has_variable(text: &str, name: &str) -> bool {
    text.match_indices(name).any(|(at, _)| {
        let before = &text[..at];
        let after = &text[at + name.len()..];
        if before.ends_with(|last: char| is_word(last) || last == '.')
            || after.starts_with(|next: char| is_word(next) || next == '(')
        {
            return false;
        }

        let before = before.trim_end_matches(' ');
        let last_word = before.rsplit(|character| !is_word(character)).next().unwrap_or_default();
        let after = after.trim_start_matches(' ');
        let begins_statement = before.is_empty() || before.ends_with(['\n', '\t', ';']);
        let ends_parameter = [",", ")", "|", "=>", "in "].iter().any(|end| after.starts_with(end));

        matches!(last_word, "for" | "as" | "lambda" | "const" | "let" | "var")
            || begins_statement && after.starts_with(['=', ','])
            || before.ends_with(['(', ',', '|']) && ends_parameter
    })
}

/// Whether a placeholder with `name` is in a format string of Python, or follows the `$` of JavaScript or the `#` of Ruby.
fn is_interpolated(text: &str, name: &str) -> bool {
    let has_name =
        |piece: Piece<'_>| matches!((piece, name), (Piece::Index, "index") | (Piece::Input | Piece::Field(_), "input"));
    let has_sigil = |piece: Piece<'_>| matches!(piece, Piece::Text(plain) if plain.ends_with(['$', '#']));
    if pieces(text).zip(pieces(text).skip(1)).any(|(before, piece)| has_sigil(before) && has_name(piece)) {
        return true;
    }

    ['"', '\''].into_iter().any(|quote| {
        // Triple quotes leave empty parts.
        let parts = text.split(quote).filter(|part| !part.is_empty());
        let mut before = "";
        for part in parts {
            let prefix = before.trim_end_matches('\\').rsplit(|character| !is_word(character)).next();
            let is_f_string = matches!(prefix, Some("f" | "F" | "rf" | "fr"));
            if is_f_string && pieces(part).any(has_name) || part.starts_with(".format(") && pieces(before).any(has_name) {
                return true;
            }
            before = part;
        }
        false
    })
}

/// Whether the text after `{input.` is more likely a block of code, as in `{input.trim()}`, than the name of a field.
fn is_code(name: &str) -> bool {
    name.contains([';', '=', '"', '\n']) || name.contains("()")
}

/// Returns the placeholder that `text` starts with, and its length in bytes.
fn placeholder_at_start(text: &str) -> Option<(Piece<'_>, usize)> {
    let inner = text.strip_prefix('{')?;
    let end = inner.find(['{', '}']).filter(|end| inner[*end..].starts_with('}'))?;
    let name = &inner[..end];
    let placeholder = match name.trim_start_matches(ESCAPE) {
        "index" => Piece::Index,
        "input" => Piece::Input,
        other => Piece::Field(other.strip_prefix("input.")?),
    };
    Some((name.strip_prefix(ESCAPE).map_or(placeholder, Piece::Escaped), end + 2))
}

fn shown(name: &str) -> String {
    name.chars().take(NAME_SHOWN).map(|c| if c.is_control() { '\u{FFFD}' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(text: &str, inputs: &[&str]) -> Result<(), (usize, String)> {
        let inputs: Vec<String> = inputs.iter().map(|input| (*input).to_owned()).collect();
        Usage::of([text]).check_fields(&inputs).map_err(|error| (error.task, error.to_string()))
    }

    #[test]
    fn variables_of_a_script_are_left_alone_or_refused() {
        for text in ["for index in a b; do printf %s ${index}; done", "input=Z; echo ${input}"] {
            assert!(pieces(text).all(|piece| matches!(piece, Piece::Text(_))), "{text}");
        }

        for (text, expected) in [
            (r#"[f"{index}" for index in "ab"]"#, Some("index")),
            ("for n, index in x: print(f'''a {index}''')", Some("index")),
            (r#"input = 1; print("{input}".format(input=input))"#, Some("input")),
            ("list.map(input => `${input.name}`)", Some("input")),
            (r##"3.times { |index| puts "#{index}" }"##, Some("index")),
            ("for index in a b; do echo ${index} {index}; done", None),
            (r#"print(f"index {index} of {names.index(x)}")"#, None),
            (r#"index = {index}; print(f"{name}")"#, None),
            (r#"[f"{literal:index}" for index in "ab"]"#, None),
            (r#"print(f"index={index}")"#, None),
            (r#"print(f"task {index}, input {input}")"#, None),
            (r#"echo "task #{index}"; ./run --index={index}"#, None),
            ("echo costs ${input.price}", None),
        ] {
            assert_eq!(check_unambiguous([text]).err().map(|error| error.name), expected, "{text}");
        }
    }

    #[test]
    fn field_values_are_passed_as_written() {
        let input = r#"{"big": 123456789012345678901234567890, "v": 1.10, "e": 1e5, "huge": 1e999,
            "o": {"z": 1, "a": [2, "\u00e9"]}, "s": "C:\\new \"é\"", "twice": 1, "twice": 2}"#;
        let fields = Fields::of(input);
        for (name, expected) in [
            ("big", "123456789012345678901234567890"),
            ("v", "1.10"),
            ("e", "1e5"),
            ("huge", "1e999"),
            ("o", r#"{"z": 1, "a": [2, "\u00e9"]}"#),
            ("s", r#"C:\new "é""#),
            ("twice", "2"),
        ] {
            assert_eq!(fields.value(name).unwrap(), expected);
        }
    }

    #[test]
    fn missing_field_is_reported_with_its_task() {
        let missing = r#"{input.city} cannot be filled in: the input has no such field (it has "CITY")"#;
        assert_eq!(checked("{input.city}", &[r#"{"city":1}"#, r#"{"CITY":1}"#]), Err((1, missing.to_owned())));
        let long = format!("{{input.{}}}", "x".repeat(200));
        for (text, inputs, why) in [
            ("{input.a}", &["plain"][..], "not a JSON object"),
            ("{input.a}", &[], "the job has no inputs"),
            ("{input.a}", &[r#"{"a":"x\u0000"}"#], "zero byte"),
            ("{input.a}", &[r#"{"a":"\ud800"}"#], "not valid Unicode"),
            ("{input.a=b}", &["{}", r#"{"a=b":1}"#], "no such field"),
            (long.as_str(), &["{}"], "no such field"),
        ] {
            let (task, message) = checked(text, inputs).unwrap_err();
            assert!(task == 0 && message.contains(why), "{text}: {message}");
        }
        assert_eq!(checked("{input.trim()} {input.n = 1} {literal:input.a}", &["{}"]), Ok(()));
    }
}
