//! The rules of a `.dockerignore` file.

use glob::{MatchOptions, Pattern};

use crate::Error;
use crate::paths::{components, segment_pattern};

const RULES_MAX: usize = 10_000;
const WITHIN_COMPONENTS: MatchOptions =
    MatchOptions { case_sensitive: true, require_literal_separator: true, require_literal_leading_dot: false };

/// Rules that exclude files from a build context. The last rule that matches a path or one of its parents applies.
#[derive(Clone, Debug, Default)]
pub struct Ignore {
    /// Each pattern, and whether it excludes. The others are exceptions, written with `!`.
    rules: Vec<(Pattern, bool)>,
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
            let (written, excludes) = line.trim().strip_prefix('!').map_or((line, true), |rest| (rest, false));
            let parts = components(written.trim());
            if rules.len() == RULES_MAX {
                return Err(Error { line: number, message: format!("there are more than {RULES_MAX} rules") });
            }
            if !parts.is_empty() {
                rules.push((compile(&parts).map_err(Error::at(number))?, excludes));
            }
        }
        Ok(Self { rules })
    }

    /// Returns whether a path, relative to the context, is excluded.
    #[must_use]
    pub fn excludes(&self, path: &str) -> bool {
        let with_parents = || path.match_indices('/').map(|(at, _)| &path[..at]).chain([path]);
        let matches = |pattern: &Pattern| with_parents().any(|path| pattern.matches_with(path, WITHIN_COMPONENTS));
        self.rules.iter().rfind(|(pattern, _)| matches(pattern)).is_some_and(|(_, excludes)| *excludes)
    }

    /// Returns whether an exception may match something inside this directory.
    pub(crate) fn may_include_below(&self, directory: &str) -> bool {
        self.rules.iter().filter(|(_, excludes)| !excludes).any(|(pattern, _)| {
            let mut pairs = pattern.as_str().split('/').zip(directory.split('/')).take_while(|(part, _)| *part != "**");
            pairs.all(|(part, name)| Pattern::new(part).is_ok_and(|part| part.matches(name)))
        })
    }
}

fn compile(parts: &[&str]) -> Result<Pattern, String> {
    let mut converted = Vec::new();
    for part in parts {
        // Docker lets `**` cross directories also at the start of a name, as in `**.log`.
        if part.starts_with("**") {
            converted.push("**".to_owned());
        }
        if *part != "**" {
            converted.push(segment_pattern(part)?.as_str().to_owned());
        }
    }
    Pattern::new(&converted.join("/")).map_err(|error| format!("invalid pattern: {}", error.msg))
}
