//! Environment variables that all programs get: the defaults, the container image's, and the machine's.

use std::fs;

use crate::build::{ENVIRONMENT_FILE, MULTILINE_FILE};
use crate::sandbox::VARIABLES;

/// The environment that every program starts from.
pub(super) const DEFAULTS: [(&str, &str); 4] = [
    ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
    ("HOME", "/root"),
    ("TERM", "linux"),
    ("LANG", "C.UTF-8"),
];

/// Returns the image's variables from both files. Those of `ENVIRONMENT_FILE` come last and take precedence.
pub(super) fn of_image() -> Vec<(String, String)> {
    let text = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    parse(&text(ENVIRONMENT_FILE), &text(MULTILINE_FILE))
}

/// Returns the variables that were set for this machine.
pub(super) fn of_machine() -> Vec<(String, String)> {
    parse("", &String::from_utf8_lossy(&fs::read(VARIABLES).unwrap_or_default()))
}

fn parse(lines: &str, others: &str) -> Vec<(String, String)> {
    let lines = lines.lines().filter(|line| !line.starts_with('#'));
    let all = others.split('\0').chain(lines);
    all.filter_map(|one| one.split_once('=')).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_may_have_several_lines() {
        let all = parse("# A=0\nA=b=c\n\nnone\n", "NOTE=first\nB=second\0C=\0");
        let all: Vec<(&str, &str)> = all.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(all, [("NOTE", "first\nB=second"), ("C", ""), ("A", "b=c")]);
    }
}
