//! Splits a Dockerfile into instructions: joins continued lines, drops comments, and collects here-documents.
//!
//! `parse-dockerfile` knows only one here-document, at the start of a `RUN`, so it is given one joined instruction at a time.

use std::collections::HashMap;

use crate::Error;
use crate::expand::raw_words;

/// An instruction on one line.
#[derive(Debug)]
pub(crate) struct Line {
    pub(crate) number: usize,
    pub(crate) text: String,
    pub(crate) heredocs: Vec<Heredoc>,
}

/// A here-document.
#[derive(Clone, Debug)]
pub(crate) struct Heredoc {
    /// The redirection as written, such as `<<-"EOF"`.
    pub(crate) word: String,
    pub(crate) name: String,
    /// Whether variables are expanded in the body, which is so unless the name is quoted.
    pub(crate) expands: bool,
    strips_tabs: bool,
    /// The body as written.
    pub(crate) raw: String,
}

impl Heredoc {
    /// Returns the body, without leading tabs if the redirection is `<<-`.
    pub(crate) fn body(&self) -> String {
        if self.strips_tabs {
            self.raw.split_inclusive('\n').map(|line| line.trim_start_matches('\t')).collect()
        } else {
            self.raw.clone()
        }
    }

    fn is_end(&self, line: &str) -> bool {
        self.name == if self.strips_tabs { line.trim_start_matches('\t') } else { line }
    }
}

/// Splits text whose lines end with LF.
pub(crate) fn split(text: &str, escape: char) -> Result<Vec<Line>, Error> {
    let is_blank = |line: &str| line.trim_start().starts_with('#') || line.trim().is_empty();
    let (mut rest, mut lines) = (text.split('\n').zip(1..), Vec::new());
    let last: HashMap<&str, usize> = rest.clone().map(|(line, number)| (line.trim_start_matches('\t'), number)).collect();
    while let Some((first, number)) = rest.find(|(line, _)| !is_blank(line)) {
        let (mut text, mut next) = (String::new(), Some(first.trim_start()));
        while let Some(line) = next {
            let continued = line.trim_end_matches([' ', '\t']).strip_suffix(escape);
            text.push_str(continued.unwrap_or(line));
            next = continued.and_then(|_| rest.find(|(line, _)| !is_blank(line))).map(|(line, _)| line);
        }
        let mut heredocs = Vec::new();
        for mut heredoc in heredocs_of(&text) {
            // Older versions of Docker leave `<< NAME` to the shell, which accepts it without an end.
            if heredoc.word.contains(' ') && last.get(heredoc.name.as_str()).is_none_or(|end| *end < number) {
                continue;
            }

            // Editors do not show a space after the name. As in Docker, such a line is content if an exact end follows.
            let has_exact_end = last.get(heredoc.name.as_str()).is_some_and(|end| *end > number);
            loop {
                let unterminated = || Error { line: number, message: format!("here-document {} does not end", heredoc.word) };
                let (line, _) = rest.next().ok_or_else(unterminated)?;
                if heredoc.is_end(if has_exact_end { line } else { line.trim_end_matches([' ', '\t']) }) {
                    break;
                }
                heredoc.raw.extend([line, "\n"]);
            }
            heredocs.push(heredoc);
        }
        if !text.trim().is_empty() {
            lines.push(Line { number, text: text.trim().to_owned(), heredocs });
        }
    }
    Ok(lines)
}

/// Finds the here-documents that an instruction starts. Their bodies are still empty.
fn heredocs_of(instruction: &str) -> Vec<Heredoc> {
    let mut words = raw_words(instruction, '\\').into_iter().peekable();
    words.next_if(|keyword| keyword.eq_ignore_ascii_case("ONBUILD"));
    if !words.next().is_some_and(|keyword| ["RUN", "COPY", "ADD"].iter().any(|known| keyword.eq_ignore_ascii_case(known))) {
        return Vec::new();
    }
    let (mut found, mut is_arithmetic) = (Vec::new(), false);
    while let Some(word) = words.next() {
        // In `$(( 1 << n ))` the operator is a shift.
        is_arithmetic = (is_arithmetic || word.contains("((")) && !word.contains("))");
        let Some(rest) = word.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<") else { continue };
        let (strips_tabs, written) = rest.strip_prefix('-').map_or((false, rest), |rest| (true, rest));
        let separate = if written.is_empty() { words.peek().copied() } else { None };
        let written = separate.unwrap_or(written);
        let name = written.replace(['"', '\'', '\\'], "");
        if !is_arithmetic && !name.is_empty() && !name.contains(['<', ')']) {
            let word = separate.map_or_else(|| word.to_owned(), |name| format!("{word} {name}"));
            found.push(Heredoc { word, expands: name == written, name, strips_tabs, raw: String::new() });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_after_the_end_of_a_here_document_is_ignored() {
        for (text, body) in [("RUN <<EOF\na\nEOF \nRUN b\n", "a\n"), ("RUN <<EOF\nEOF \nEOF\nRUN b\n", "EOF \n")] {
            let lines = split(text, '\\').unwrap();
            assert_eq!((lines.len(), lines[0].heredocs[0].raw.as_str()), (2, body));
        }
    }
}
