//! Reads and validates the inputs of a job's tasks before the job is submitted.

use serde::de::IgnoredAny;

use super::error::JobError;
use super::limits::{INPUT_MAX, REQUEST_MAX, TASKS_MAX};
use super::lints;
use super::sheet;
use super::spec::InputsFrom;
use crate::cli::error::CliError;
use crate::cli::{output, text};
use api::wire::Inputs;

/// Source location of the inputs, for error messages.
#[derive(Debug, Default)]
pub(super) struct Origin {
    file: Option<String>,
    /// Line number of each input. Empty if each line holds exactly one input.
    lines: Vec<usize>,
}

impl Origin {
    /// Describes the location of a task's input.
    pub(super) fn of(&self, task: usize) -> String {
        match &self.file {
            Some(file) => format!("{file}, line {}", self.lines.get(task).copied().unwrap_or(task + 1)),
            None => format!("input {task}"),
        }
    }
}

pub(super) fn load(from: InputsFrom) -> Result<(Inputs, Origin), CliError> {
    let mut origin = Origin::default();
    if let InputsFrom::Lines(path) | InputsFrom::Json(path) | InputsFrom::Csv(path) = &from {
        origin.file = Some(text::name(path));
    }
    let list = match from {
        InputsFrom::Count(count) => return Ok((Inputs::Count(count), origin)),
        InputsFrom::List(list) => list,
        InputsFrom::Range(range) => range.map(|number| number.to_string()).collect(),
        InputsFrom::Lines(path) => plain(&text::name(&path), &text::read(&path, REQUEST_MAX)?)?,
        InputsFrom::Json(path) => {
            let mut list = json(&text::name(&path), &text::read(&path, REQUEST_MAX)?)?;
            origin.lines = list.iter().zip(1..).filter(|(line, _)| !line.trim().is_empty()).map(|(_, number)| number).collect();
            list.retain(|line| !line.trim().is_empty());
            list
        }
        InputsFrom::Csv(path) => {
            let sheet = sheet::objects(&text::name(&path), &text::read(&path, REQUEST_MAX)?)?;
            for note in sheet.notes {
                print_note(Some(note));
            }
            origin.lines = sheet.lines;
            sheet.inputs
        }
    };
    if list.is_empty() {
        return Err(JobError::NoInputs { from: "the command line".to_owned() }.into());
    }
    if let Some(at) = list.iter().position(|input| input.len() > INPUT_MAX) {
        return Err(JobError::InputTooLong { place: origin.of(at), bytes: list[at].len() }.into());
    }
    counted(list.len())?;
    Ok((Inputs::List(list), origin))
}

fn print_note(note: Option<String>) {
    if let Some(note) = note {
        stderr_line!("note: {}", output::printable(&note));
    }
}

fn counted(count: usize) -> Result<(), JobError> {
    match u32::try_from(count) {
        Ok(tasks) if tasks <= TASKS_MAX => Ok(()),
        _ => Err(JobError::TooManyInputs { count: count as u64 }),
    }
}

/// Splits text into one input per line. An empty line is an empty input, but trailing blank lines are ignored.
fn lines(from: &str, text: &str) -> Result<Vec<String>, JobError> {
    let at_line = |line, why: String| JobError::Line { from: from.to_owned(), line, why };
    let mut list: Vec<&str> = text.lines().collect();
    if let Some(last) = list.iter().rposition(|line| !line.trim().is_empty()) {
        list.truncate(last + 1);
    }
    if list.is_empty() {
        return Err(JobError::NoInputs { from: from.to_owned() });
    }
    counted(list.len())?;
    if let Some(at) = list.iter().position(|line| line.len() > INPUT_MAX) {
        return Err(at_line(at + 1, format!("{} bytes; an input has at most {INPUT_MAX}", list[at].len())));
    }
    Ok(list.into_iter().map(str::to_owned).collect())
}

/// Reads plain lines. Rejects a multi-line JSON document, which would be split into meaningless fragments.
fn plain(from: &str, text: &str) -> Result<Vec<String>, JobError> {
    let first = text.lines().next().unwrap_or_default();
    if first.trim_start().starts_with(['[', '{'])
        && !is_json(first)
        && let Some(filter) = filter_of(text)
    {
        // Add `-r` to the suggested jq command, so that it prints strings without their quotes.
        let why = not_lines(from, &filter.replace("-c", "-rc"));
        return Err(JobError::Line { from: from.to_owned(), line: 1, why });
    }
    let list = lines(from, text)?;
    print_note(lints::of_lines(from, &list));
    Ok(list)
}

/// Reads lines that must each be valid JSON, or blank.
fn json(from: &str, text: &str) -> Result<Vec<String>, JobError> {
    let wrong = |line, why| JobError::Line { from: from.to_owned(), line, why };
    if text.trim().is_empty() {
        return Err(JobError::NoInputs { from: from.to_owned() });
    }

    for (at, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let Err(error) = serde_json::from_str::<IgnoredAny>(line) else { continue };
        return Err(match filter_of(text) {
            Some(filter) => wrong(1, not_lines(from, filter)),
            None => wrong(at + 1, format!("invalid JSON: {}", without_line(&error))),
        });
    }
    let list = lines(from, text)?;
    print_note(lints::of_json_lines(from, &list));
    Ok(list)
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Command that prints each element of a JSON array on its own line.
const LIST: &str = "jq -c '.[]'";

/// Returns the jq command that converts `text` to JSON Lines, if `text` is valid JSON.
fn filter_of(text: &str) -> Option<&'static str> {
    let values: Result<Vec<IgnoredAny>, _> = serde_json::Deserializer::from_str(text).into_iter().collect();
    match values.ok()?.len() {
        0 => None,
        1 if text.trim_start().starts_with('[') => Some(LIST),
        _ => Some("jq -c ."),
    }
}

fn not_lines(from: &str, filter: &str) -> String {
    let file = if from == text::STDIN { String::new() } else { format!(" {from}") };
    format!("this is a JSON document, not one input per line; convert it with `{filter}{file} > inputs.jsonl`")
}

/// Formats a JSON error without the parser's line number, which is relative to the single line.
fn without_line(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let cut = text.rfind(" at line ").unwrap_or(text.len());
    format!("{}, column {}", &text[..cut], error.column())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn file(bytes: &[u8]) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn read(from: InputsFrom) -> Result<Inputs, CliError> {
        load(from).map(|(inputs, _)| inputs)
    }

    fn lines_of(bytes: &[u8]) -> Result<Inputs, CliError> {
        read(InputsFrom::Lines(file(bytes).path().to_owned()))
    }

    fn jsonl_of(bytes: &[u8]) -> Result<Inputs, CliError> {
        read(InputsFrom::Json(file(bytes).path().to_owned()))
    }

    fn list(items: &[&str]) -> Inputs {
        Inputs::List(items.iter().map(|item| (*item).to_owned()).collect())
    }

    #[test]
    fn inputs_are_lines_without_newlines() {
        assert_eq!(lines_of(b"a\n\n c \nd").unwrap(), list(&["a", "", " c ", "d"]));
        assert_eq!(lines_of(b"a\r\nb\r\n").unwrap(), list(&["a", "b"]));
        assert_eq!(lines_of(b"{index}\n").unwrap(), list(&["{index}"]));
        assert_eq!(read(InputsFrom::Range(-1..2)).unwrap(), list(&["-1", "0", "1"]));
        assert_eq!(jsonl_of(b"{\"a\": 1}\n[2]\n").unwrap(), list(&["{\"a\": 1}", "[2]"]));
        assert_eq!(jsonl_of(b"\n1\n  \n2\n").unwrap(), list(&["1", "2"]));
    }

    #[test]
    fn a_list_is_the_same_however_it_was_saved() {
        let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
        for (clean, read) in [("one\ntwo\n", lines_of as fn(&[u8]) -> _), ("{\"a\": 1}\n{\"a\": 2}\n", jsonl_of)] {
            let expected = read(clean.as_bytes()).unwrap();
            let crlf = clean.replace('\n', "\r\n");
            for bytes in [
                format!("\u{FEFF}{clean}").into_bytes(),
                crlf.clone().into_bytes(),
                clean.replace('\n', "\r").into_bytes(),
                format!("{clean}\n\n").into_bytes(),
                format!("{crlf}\r\n").into_bytes(),
                clean.trim_end().as_bytes().to_vec(),
                utf16(&format!("\u{FEFF}{crlf}")),
            ] {
                assert_eq!(read(&bytes).unwrap(), expected, "{:?}", String::from_utf8_lossy(&bytes));
            }
            assert!(read(&utf16(clean)).unwrap_err().to_string().contains("UTF-16 without a byte order mark"));
        }
        assert_eq!(lines_of(b" a \n\nb\n  \n\n").unwrap(), list(&[" a ", "", "b"]), "spaces belong to inputs");
        assert_eq!(lines_of(b"\n\n").unwrap(), list(&["", ""]), "nothing but empty inputs");
    }

    #[test]
    fn json_document_is_rejected_with_a_jq_hint() {
        for (error, command) in [
            (jsonl_of(b"[\n  {\"a\": 1},\n  {\"a\": 2}\n]\n").unwrap_err(), "`jq -c '.[]' /"),
            (jsonl_of(b"{\n  \"a\": 1\n}\n{\n  \"a\": 2\n}\n").unwrap_err(), "jq -c . "),
            (lines_of(b"[\n  \"a\",\n  \"b\"\n]\n").unwrap_err(), "jq -rc '.[]' "),
        ] {
            assert!(error.to_string().contains(command), "{error}");
        }
        assert_eq!(jsonl_of(b"[1, 2]\n").unwrap(), list(&["[1, 2]"]), "an input may be a list");
        assert_eq!(jsonl_of(b"[{\"a\": 1}, {\"a\": 2}]").unwrap(), list(&["[{\"a\": 1}, {\"a\": 2}]"]), "of objects too");
        assert_eq!(lines_of(b"{\"a\": 1}\n{\"a\": 2}\n").unwrap(), list(&["{\"a\": 1}", "{\"a\": 2}"]));
    }

    #[test]
    fn errors_name_the_line() {
        let long = ["a\n".to_owned(), "x".repeat(INPUT_MAX + 1), "\n".to_owned()].concat();
        for (error, line, why) in [
            (lines_of(b"a\nb\n\xFFc\n").unwrap_err(), 3, "UTF-8"),
            (lines_of(long.as_bytes()).unwrap_err(), 2, "32769 bytes"),
            (jsonl_of(b"1\n{\"a\": }\n").unwrap_err(), 2, "expected value, column 7"),
            (jsonl_of(b"1\n\nx\n").unwrap_err(), 3, "JSON"),
        ] {
            assert!(error.to_string().contains(&format!(", line {line}: ")), "{error}");
            assert!(error.to_string().contains(why), "{error}");
            assert_eq!(error.code(), types::ExitCode::Usage);
        }
    }

    #[test]
    fn no_inputs_and_too_many_are_refused() {
        for error in [
            lines_of(b"").unwrap_err(),
            read(InputsFrom::List(Vec::new())).unwrap_err(),
            lines_of(&b"x\n".repeat(1_000_001)).unwrap_err(),
            read(InputsFrom::List(vec!["x".repeat(INPUT_MAX + 1)])).unwrap_err(),
            read(InputsFrom::Lines("/nowhere/at/all".into())).unwrap_err(),
        ] {
            assert_eq!(error.code(), types::ExitCode::Usage, "{error}");
        }
    }
}
