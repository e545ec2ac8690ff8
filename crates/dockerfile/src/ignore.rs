//! The rules of a `.dockerignore` file. `tests/dockerignore.json` has the cases that this module and the clients for Python and
//! TypeScript must pass.

use std::iter::Peekable;
use std::str::Chars;

use regex_lite::Regex;

use crate::Error;
use crate::paths::{PATTERN_BYTES_MAX, components};

const RULES_MAX: usize = 10_000;

/// Rules that exclude files from a build context. The last rule that matches a path or one of its parents applies.
#[derive(Clone, Debug, Default)]
pub struct Ignore {
    rules: Vec<Rule>,
}

impl Ignore {
    /// Parses a `.dockerignore` file.
    ///
    /// # Errors
    /// If a pattern is invalid.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let text = text.trim_start_matches('\u{FEFF}').replace("\r\n", "\n");
        Self::from_rules(text.split(['\n', '\r']).map(|line| if line.starts_with('#') { "" } else { line }))
    }

    pub(crate) fn from_rules<'a>(lines: impl IntoIterator<Item = &'a str>) -> Result<Self, Error> {
        let mut rules = Vec::new();
        for (line, number) in lines.into_iter().zip(1..) {
            if rules.len() == RULES_MAX {
                return Err(Error { line: number, message: format!("there are more than {RULES_MAX} rules") });
            }
            rules.extend(Rule::parse(line.trim()).map_err(Error::at(number))?);
        }
        Ok(Self { rules })
    }

    /// Returns whether a path, relative to the context, is excluded.
    #[must_use]
    pub fn excludes(&self, path: &str) -> bool {
        let last = self.rules.iter().rfind(|rule| path.contains(&rule.required_text) && rule.whole.is_match(path));
        last.is_some_and(|rule| rule.excludes)
    }

    /// Returns whether an exception may match something inside this directory.
    pub(crate) fn may_include_below(&self, directory: &str) -> bool {
        let mut exceptions = self.rules.iter().filter(|rule| !rule.excludes);
        exceptions.any(|rule| rule.leading.iter().zip(directory.split('/')).all(|(part, name)| part.is_match(name)))
    }
}

#[derive(Clone, Debug)]
struct Rule {
    /// False for an exception, which is written with `!`.
    excludes: bool,
    /// Matches a path and everything below it.
    whole: Regex,
    /// Text that every matching path contains. Searching for it is much faster than `whole`.
    required_text: String,
    /// For an exception, the components before the first that may match a slash.
    leading: Vec<Regex>,
}

impl Rule {
    /// Returns `None` if the line can match nothing in a context.
    fn parse(line: &str) -> Result<Option<Self>, String> {
        if line.len() > PATTERN_BYTES_MAX {
            return Err(format!("a pattern is longer than {PATTERN_BYTES_MAX} bytes"));
        }
        if line.contains('\0') {
            return Err("the line contains a NUL character: save the file as UTF-8".to_owned());
        }
        if line == "!" {
            return Err("invalid pattern !: an exception needs a pattern".to_owned());
        }

        let excludes = !line.starts_with('!');
        let written = line.trim_prefix('!').trim();
        let parts = components(written);
        if parts.is_empty() || leaves_context(written) {
            return Ok(None);
        }

        let compile = |pattern: &str, end: &str| {
            let source = translate(pattern).map_err(|cause| format!("invalid pattern {line}: {cause}"))?;
            Regex::new(&format!("(?s)^{source}{end}$")).map_err(|error| format!("invalid pattern {line}: {error}"))
        };
        let pattern = parts.join("/");
        let whole = compile(&pattern, "(?:/.*)?")?;

        let mut leading = Vec::new();
        if !excludes {
            for part in parts.iter().take_while(|part| !part.contains("**") && !part.contains(['[', '\\'])) {
                leading.push(compile(part, "")?);
            }
        }

        let plain = pattern.split(['[', '\\']).next().unwrap_or_default();
        let required_text = plain.split(['*', '?', '/']).max_by_key(|text| text.len()).unwrap_or_default().to_owned();
        Ok(Some(Self { excludes, whole, required_text, leading }))
    }
}

/// Returns whether a relative pattern climbs out of the context with `..`.
fn leaves_context(pattern: &str) -> bool {
    let mut depth = 0_usize;
    for part in pattern.split('/') {
        match part {
            "" | "." => {}
            ".." if depth == 0 => return !pattern.starts_with('/'),
            ".." => depth -= 1,
            _ => depth += 1,
        }
    }
    false
}

/// Converts a pattern to a regular expression.
fn translate(pattern: &str) -> Result<String, &'static str> {
    // Only before plain text, as in `**.log`, does `**` also match the start of a name.
    if let Some(suffix) = pattern.strip_prefix("**")
        && !suffix.starts_with('/')
        && !suffix.contains(['*', '?', '[', ']', '\\'])
    {
        return Ok(format!(".*{}", regex_lite::escape(suffix)));
    }

    let mut input = pattern.chars().peekable();
    let mut source = String::new();
    while let Some(character) = input.next() {
        match character {
            '*' if input.next_if_eq(&'*').is_some() => {
                input.next_if_eq(&'/');
                source.push_str(if input.peek().is_some() { "(?:.*/)?" } else { ".*" });
            }
            '*' => source.push_str("[^/]*"),
            '?' => source.push_str("[^/]"),
            '[' => source.push_str(&class(&mut input)?),
            _ => source.push_str(&literal(character, &mut input)?),
        }
    }
    Ok(source)
}

/// Converts a character class whose `[` has been read.
fn class(input: &mut Peekable<Chars<'_>>) -> Result<String, &'static str> {
    const UNCLOSED: &str = "a character class is not closed";

    let negation = if input.next_if_eq(&'^').is_some() { "^" } else { "" };
    let mut members = String::new();
    while input.next_if_eq(&']').is_none() {
        let low = input.next().ok_or(UNCLOSED)?;
        members.push_str(&literal(low, input)?);

        // A hyphen at the end of the class is a member.
        let mut ahead = input.clone();
        if ahead.next() == Some('-')
            && let Some(high) = ahead.next().filter(|high| *high != ']')
        {
            *input = ahead;
            members.push('-');
            members.push_str(&literal(high, input)?);
        }
    }

    if members.is_empty() { Err("a character class is empty") } else { Ok(format!("[{negation}{members}]")) }
}

/// Converts a character. If it is a backslash, converts the next one instead.
fn literal(character: char, input: &mut Peekable<Chars<'_>>) -> Result<String, &'static str> {
    let character = if character == '\\' { input.next().ok_or("it ends with a backslash")? } else { character };
    Ok(format!("\\x{{{:x}}}", u32::from(character)))
}
