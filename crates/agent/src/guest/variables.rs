//! Environment variables that all programs get: defaults, those of the image, and those of the machine.

use std::fs;

use crate::sandbox::VARIABLES;

/// The environment that every program starts from.
pub(super) const DEFAULTS: [(&str, &str); 4] = [
    ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
    ("HOME", "/root"),
    ("TERM", "linux"),
    ("LANG", "C.UTF-8"),
];
/// A `NAME=value` on each line; lines that begin with # are comments.
const LINES: &str = "/etc/farfork/environment";
/// The same for values that have several lines: each ends with a zero byte.
const OTHERS: &str = "/etc/farfork/variables";

/// The variables of both files. Those of the first come last, and count.
pub(super) fn of_image() -> Vec<(String, String)> {
    let text = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    parse(&text(LINES), &text(OTHERS))
}

/// The variables that this machine was given.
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
